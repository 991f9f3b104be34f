//! Enumerates every interleaving of the real `StopProtocol` and `PermitLedger`. Only the store, the mirrors and the order of
//! the calls are a model.
//!
//! The model is harsher than a cluster: a stopped copy never returns, and the scheduler never learns that it has stopped. It
//! assumes that an agent notices a late write of a heartbeat before it stops that copy.

mod scheduler;
mod transitions;

use stateright::{Checker, Model, Property};

use transitions::{Action, State};

/// A machine's copies, each named after its service. The agent stops the first one, and systemd the others with it.
type Copies = &'static [&'static str];

#[derive(Clone, Copy)]
struct Cluster {
    machines: &'static [Copies],
    /// The copies of this many machines must be able to stop.
    possible_stops: usize,
    /// Whether the assignments have `ask`.
    asks: bool,
    /// Limit on cancelled stops, killed agents, new schedulers and late writes together.
    max_faults: u8,
    omitted: Option<Precaution>,
}

const THREE_COPIES: Cluster = Cluster {
    machines: &[&["a"], &["a"], &["a"]],
    possible_stops: 2,
    asks: true,
    max_faults: 0,
    omitted: None,
};
const TWO_COPIES: Cluster = Cluster { machines: &[&["a"], &["a"]], possible_stops: 1, ..THREE_COPIES };
/// The stop on the first machine needs a stand-in on each of the others.
const TWO_SERVICES: Cluster = Cluster { machines: &[&["a", "b"], &["a"], &["b"]], ..THREE_COPIES };
/// The end of a move under a scheduler that gives no permits.
const WITHOUT_PERMITS: Cluster = Cluster { machines: &[&["a"]], asks: false, ..TWO_COPIES };

/// A part of the protocol that the model can take out, by misleading the real code or by going around it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Precaution {
    WaitForDrainTime,
    CountWritesUnderWay,
    ResetTimerAfterLateWrite,
    ReadHeartbeatsAtStart,
    RestartTimersAtStart,
    AskForPermit,
    MatchRequestIndex,
    CheckTerm,
    KeepRequest,
    WriteRequestsConditionally,
    CountPermitFromDecision,
    CountEarlierPermits,
    ConfirmStandIn,
    NeverRevoke,
    PermitAllCopiesOrNone,
}

const DRAINS: &str = "no copy stops while it has clients";
const SERVES: &str = "each service keeps a copy";

impl Model for Cluster {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::new(self)]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        state.add_actions(self, actions);
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        next.apply(self, action);
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(DRAINS, |_, state: &State| !state.has_lost_request),
            Property::always(SERVES, |cluster: &Self, state: &State| {
                let runs = |service| state.running(cluster).any(|copies| copies.contains(service));
                !cluster.asks || cluster.machines.iter().copied().flatten().all(runs)
            }),
            Property::sometimes("all copies stop that may", |cluster: &Self, state: &State| {
                cluster.machines.len() - state.running(cluster).count() == cluster.possible_stops
            }),
        ]
    }
}

fn assert_safe((cluster, max_faults): (Cluster, u8)) {
    let cluster = Cluster { max_faults, ..cluster };
    let checker = cluster.checker().spawn_bfs().join();
    checker.assert_properties();
    eprintln!(
        "{:?}, {} faults: {} states",
        cluster.machines,
        cluster.max_faults,
        checker.unique_state_count()
    );
}

#[test]
fn no_interleaving_costs_a_request_or_the_last_copy() {
    [(WITHOUT_PERMITS, 3), (TWO_COPIES, 1), (THREE_COPIES, 0), (TWO_SERVICES, 0)]
        .into_iter()
        .for_each(assert_safe);
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_no_interleaving_with_more_faults_does() {
    [(TWO_COPIES, 2), (TWO_SERVICES, 1), (THREE_COPIES, 1)].into_iter().for_each(assert_safe);
}

#[test]
fn each_precaution_is_needed() {
    use Precaution::*;
    for (precaution, cluster, max_faults, property) in [
        (WaitForDrainTime, WITHOUT_PERMITS, 0, DRAINS),
        (CountWritesUnderWay, WITHOUT_PERMITS, 1, DRAINS),
        (ResetTimerAfterLateWrite, WITHOUT_PERMITS, 2, DRAINS),
        (ReadHeartbeatsAtStart, WITHOUT_PERMITS, 1, DRAINS),
        (RestartTimersAtStart, WITHOUT_PERMITS, 1, DRAINS),
        (AskForPermit, TWO_COPIES, 0, SERVES),
        (MatchRequestIndex, TWO_COPIES, 1, SERVES),
        (CheckTerm, TWO_COPIES, 1, SERVES),
        (KeepRequest, TWO_COPIES, 0, SERVES),
        (WriteRequestsConditionally, TWO_COPIES, 1, SERVES),
        (CountPermitFromDecision, TWO_COPIES, 0, SERVES),
        (CountEarlierPermits, TWO_COPIES, 1, SERVES),
        (ConfirmStandIn, TWO_COPIES, 0, SERVES),
        (NeverRevoke, TWO_COPIES, 0, SERVES),
        (PermitAllCopiesOrNone, TWO_SERVICES, 0, SERVES),
    ] {
        let checker = Cluster { omitted: Some(precaution), max_faults, ..cluster }.checker();
        let checker = checker.finish_when(stateright::HasDiscoveries::AnyFailures).spawn_bfs().join();
        let path = checker.discovery(property).unwrap_or_else(|| panic!("{precaution:?} is not needed"));
        eprintln!("without {precaution:?}: {:?}", path.into_actions());
    }
}
