//! Has what runs on a machine run elsewhere, before that machine is worked on or leaves the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::progress::{Goal, Progress, progress};
use super::view::{Live, View};
use crate::cli::Failure;
use crate::client::{Client, GetOptions, PutOptions};
use crate::ids::{MachineId, UnitName};
use crate::model;
use crate::model::machine::MachineInfo;
use crate::model::unit::{Desired, ScheduleRecord};

/// How long it may take until the store has told what runs where.
const FIRST_LOOK: Duration = Duration::from_secs(10);

/// How often the machine's description may change while it is written.
const TRIES: usize = 5;

/// What came of a machine's units.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::cli) struct Drained {
    /// They run on other machines.
    pub moved: Vec<UnitName>,
    /// They have left for other machines and do not run there, and why.
    pub failed: Vec<(UnitName, String)>,
    /// They are here still, and why.
    pub left: Vec<(UnitName, String)>,
}

/// Has everything that runs on `machine` run elsewhere: `ask` says so to the cluster, if there is anything. Waits for `patience` at
/// most until it is gone from here, and tells of each unit on standard error.
///
/// # Errors
/// The store does not answer, or `ask` fails.
pub(in crate::cli) async fn drain(
    client: &Client,
    machine: &MachineId,
    patience: Duration,
    ask: impl AsyncFn() -> Result<(), Failure>,
) -> Result<Drained, Failure> {
    let began = Instant::now();
    let until = began + patience;
    let mut live = Live::open(client);
    let mut open: Option<BTreeMap<UnitName, String>> = None;
    let mut drained = Drained::default();
    loop {
        if let Some(view) = live.view() {
            let first = open.is_none();
            let open = open.get_or_insert_with(|| {
                running(&view, machine)
                    .into_iter()
                    .map(|unit| (unit, "not placed elsewhere yet".into()))
                    .collect()
            });
            if first {
                if !open.is_empty() {
                    let names: Vec<&str> = open.keys().map(UnitName::as_str).collect();
                    errln!("waiting until what runs here runs elsewhere: {}", names.join(", "));
                }
                ask().await?;
            }
            open.retain(|unit, at| match settled(&view, unit, machine) {
                Settled::Elsewhere(how) => {
                    errln!("{unit}: {how}");
                    drained.moved.push(unit.clone());
                    false
                }
                Settled::Finished => {
                    errln!("{unit}: finished");
                    false
                }
                Settled::Failed(why) => {
                    errln!("{unit}: has left, and does not run: {why}");
                    drained.failed.push((unit.clone(), why));
                    false
                }
                Settled::Nowhere(why) => {
                    errln!("{unit}: runs nowhere else: {why}");
                    drained.left.push((unit.clone(), why));
                    false
                }
                Settled::Open(where_it_is) => {
                    *at = where_it_is;
                    true
                }
            });
            if open.is_empty() {
                return Ok(drained);
            }
        }
        let until = if open.is_none() { began + FIRST_LOOK } else { until };
        tokio::select! {
            () = live.changed() => {}
            () = sleep_until(until) => break,
        }
    }
    let Some(open) = open else { return Err(Failure::new("the store does not answer")) };
    for (unit, at) in open {
        errln!("{unit}: {at}, and time is up");
        drained.left.push((unit, at));
    }
    Ok(drained)
}

/// The units that are to run here and nowhere else.
fn running(view: &View, machine: &MachineId) -> BTreeSet<UnitName> {
    let is_wanted = |unit: &UnitName| {
        if view.is_finished(unit) {
            return is_up_on(view, unit, machine);
        }
        view.units
            .get(unit)
            .is_some_and(|record| record.desired == Desired::Launched && !record.options.global)
    };
    // Also those that are on their way to another machine.
    let is_here = |unit: &UnitName, record: &ScheduleRecord| {
        record.machine.as_ref() == Some(machine) || is_up_on(view, unit, machine)
    };
    let here = view.schedule.iter().filter(|(unit, record)| is_here(unit, record));
    here.map(|(unit, _)| unit.clone()).filter(is_wanted).collect()
}

fn is_up_on(view: &View, unit: &UnitName, machine: &MachineId) -> bool {
    let state = view.states.get(unit).and_then(|states| states.get(machine));
    state.is_some_and(|state| !matches!(state.active.as_str(), "inactive" | "failed"))
}

/// What came of a unit that was here.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Settled {
    /// It runs on another machine, and nothing of it is here.
    Elsewhere(String),
    /// A oneshot service that has completed and need not run elsewhere.
    Finished,
    /// Another machine has it, where it does not run, and why.
    Failed(String),
    /// No other machine can take it, and why.
    Nowhere(String),
    /// That is not known yet.
    Open(String),
}

fn settled(view: &View, unit: &UnitName, machine: &MachineId) -> Settled {
    if view.is_finished(unit) {
        return if is_up_on(view, unit, machine) {
            Settled::Open("still running its job".into())
        } else {
            Settled::Finished
        };
    }
    if view.placed_on(unit) == Some(machine) {
        return Settled::Open("not placed elsewhere yet".into());
    }
    let new_state = view.placed_on(unit).and_then(|id| view.states.get(unit)?.get(id));
    let is_refused = new_state.is_some_and(|state| state.refused);
    match progress(view, unit, Goal::Started(0)) {
        Progress::Reached(_) if view.states.get(unit).is_some_and(|states| states.contains_key(machine)) => {
            Settled::Open("being stopped here".into())
        }
        Progress::Reached(how) => Settled::Elsewhere(how),
        Progress::Failed(why) if is_refused && is_up_on(view, unit, machine) => Settled::Nowhere(why),
        // The engine tries it elsewhere, as long as the old copy runs.
        Progress::Failed(how) if view.running_on(unit) == Some(machine) => Settled::Open(how),
        Progress::Failed(how) => Settled::Failed(how),
        Progress::Blocked(why) => Settled::Nowhere(why),
        Progress::Under(at) | Progress::Again(at) => Settled::Open(at),
    }
}

/// Writes into the machine's description whether it leaves the cluster. Its agent leaves that there.
///
/// # Errors
/// The store does not answer, or does not take it.
pub(in crate::cli) async fn announce_leaving(
    client: &Client,
    machine: &MachineId,
    leaving: bool,
) -> Result<(), Failure> {
    let key = model::machine_info(machine);
    for _ in 0..TRIES {
        let found = match client.get(&key, &GetOptions::linearizable()).await {
            // Nothing is placed on a machine whose agent has gone.
            Err(error) if error.is_not_found() => return Ok(()),
            found => found.map_err(Failure::new)?,
        };
        let text = found.node.value.unwrap_or_default();
        let info: MachineInfo = serde_json::from_str(&text).map_err(Failure::new)?;
        let value = serde_json::to_string(&MachineInfo { leaving, ..info }).map_err(Failure::new)?;
        let prev_index = Some(found.node.modified_index);
        let put = PutOptions { value: Some(value), prev_index, ..PutOptions::default() };
        match client.put(&key, &put).await {
            Err(error) if error.is_compare_failed() => {}
            other => return other.map(drop).map_err(Failure::new),
        }
    }
    Err(Failure::new("this machine's description changes all the time"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unit_is_settled_when_it_runs_elsewhere_or_cannot() {
        let unit: UnitName = "a.service".parse().unwrap();
        let (m1, m2) = ("m1".parse().unwrap(), "m2".parse().unwrap());
        let mut view = View {
            machines: serde_json::from_str(r#"{"m2":{"id":"m2","hostname":"two","boot_id":"b"}}"#).unwrap(),
            units: serde_json::from_str(
                r#"{"a.service":{"hash":"h","options":{},"desired":"launched","generation":3}}"#,
            )
            .unwrap(),
            ..View::default()
        };
        let mut place = |record: &str, state: &str| {
            view.schedule = serde_json::from_str(&format!(r#"{{"a.service":{record}}}"#)).unwrap();
            view.states = serde_json::from_str(&format!(r#"{{"a.service":{state}}}"#)).unwrap();
            (running(&view, &m1).len(), settled(&view, &unit, &m1))
        };
        let on = |id: &MachineId| {
            format!(
                r#"{{"machine":"{id}","generation":7,"request":3,"reason":"r","since":"2026-01-31T12:00:00Z"}}"#
            )
        };
        let open = |at: &str| Settled::Open(at.into());
        assert_eq!(place(&on(&m1), "{}"), (1, open("not placed elsewhere yet")));
        assert_eq!(place(&on(&m2), "{}"), (0, open("placed on two/m2")));
        let runs = r#"{"m2":{"load":"loaded","active":"active","sub":"running","generation":7,"request":3}}"#;
        let there = Settled::Elsewhere("active (running) on two/m2".into());
        assert_eq!(place(&on(&m2), runs), (0, there));
        let failed = runs.replace(r#""active":"active""#, r#""active":"failed","result":"exit-code""#);
        assert_eq!(place(&on(&m2), &failed), (0, Settled::Failed("failed on two/m2: exit-code".into())));
        let both = runs.replace(
            r#"{"m2""#,
            r#"{"m1":{"load":"loaded","active":"active","sub":"running","generation":7},"m2""#,
        );
        assert_eq!(place(&on(&m2), &both), (1, open("being stopped here")), "it is waited for");
        let finished = on(&m1).replace('}', r#","finished":3}"#);
        assert_eq!(place(&finished, "{}"), (0, Settled::Finished));
        let triggered = r#"{"m1":{"load":"loaded","active":"activating","sub":"start","generation":7}}"#;
        assert_eq!(place(&finished, triggered), (1, open("still running its job")));
        let nowhere =
            r#"{"generation":7,"request":3,"reason":"two is cordoned","since":"2026-01-31T12:00:00Z"}"#;
        assert_eq!(place(nowhere, "{}").1, Settled::Nowhere("two is cordoned".into()));
    }
}
