//! The scheduler of the model: stale mirrors in front of the real `PermitLedger`.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};

use serde_json::{Value, json};

use muster_cluster::{ClusterView, Snapshot};
use muster_model::stops::StopPermit;
use muster_model::tree::VersionedValue;
use muster_schedule::disruption::{PermitLedger, PermitProposal, ServiceGate};

use super::Cluster;
use super::Precaution::*;
use super::transitions::{Keys, unit};
use crate::machine::number_of;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Scheduler {
    pub term: u64,
    mirror: Vec<Keys>,
    ledger: PermitLedger,
    /// For each machine, a permit that is decided and has not reached the store.
    pub unwritten: Vec<Option<StopPermit>>,
}

type Decision = (PermitLedger, Vec<PermitProposal>);
type DecisionInput = (&'static [super::Copies], Vec<Keys>, PermitLedger);

thread_local! {
    /// Most states share their decision, which costs far more than any other step.
    static DECISIONS: RefCell<HashMap<DecisionInput, Decision>> = RefCell::default();
}

impl Scheduler {
    pub fn new(term: u64, store: &[Keys]) -> Self {
        Self {
            term,
            mirror: store.to_vec(),
            ledger: PermitLedger::new(term),
            unwritten: vec![None; store.len()],
        }
    }

    pub fn forget_stored_permits(&mut self) {
        self.mirror.iter_mut().for_each(|keys| keys.permit = None);
    }

    pub(super) fn see_request(&mut self, cluster: &Cluster, number: usize, store: &[Keys]) {
        self.mirror[number].request.clone_from(&store[number].request);
        if let Some((_, request)) =
            self.mirror[number].request.as_mut().filter(|_| !cluster.has(PermitAllCopiesOrNone))
        {
            request.copies = BTreeMap::from_iter(request.copies.pop_first());
        }
        self.decide(cluster, store);
    }

    /// Heartbeats with a long TTL have a directory, and so a mirror, of their own.
    pub(super) fn see_heartbeats(&mut self, cluster: &Cluster, number: usize, store: &[Keys]) {
        self.mirror[number].is_listed = store[number].is_listed;
        self.decide(cluster, store);
    }

    pub fn write_permit(&mut self, number: usize, store: &mut [Keys]) {
        if let Some(permit) = self.unwritten[number].take() {
            (self.mirror[number].permit, store[number].permit) = (Some(permit.clone()), Some(permit));
        }
    }

    fn decide(&mut self, cluster: &Cluster, store: &[Keys]) {
        if !cluster.has(CountPermitFromDecision) {
            self.ledger = PermitLedger::new(self.term);
        }
        let input = (cluster.machines, self.mirror.clone(), self.ledger.clone());
        let (ledger, proposals) =
            DECISIONS.with_borrow_mut(|known| known.entry(input).or_insert_with_key(propose).clone());
        self.ledger = ledger;
        for proposal in proposals {
            if proposal.stand_ins.iter().all(|(_, id)| store[number_of(id)].is_listed)
                || !cluster.has(ConfirmStandIn)
            {
                self.unwritten[number_of(&proposal.copy.1)] = Some(proposal.permit.clone());
                self.ledger.grant(&mut ClusterView::default(), proposal);
            }
        }
    }
}

fn propose((machines, mirror, ledger): &DecisionInput) -> Decision {
    let mut files = BTreeMap::new();
    let mut put = |key: String, modified_index, value: Value| {
        files.insert(format!("/muster/{key}"), VersionedValue { value: value.to_string(), modified_index });
    };
    for (number, (services, keys)) in machines.iter().zip(mirror).enumerate() {
        let id = format!("m{number}");
        put(format!("machines/{id}/info"), 1, json!({"id": id, "hostname": id, "boot_id": "b"}));
        for service in *services {
            let (unit, options) = (
                unit(number, service),
                json!({"heartbeat": true, "heartbeat_service": service, "update": {}}),
            );
            put(
                format!("units/{unit}"),
                1,
                json!({"hash": "new", "options": options, "desired": "launched", "generation": 1}),
            );
            put(
                format!("schedule/{unit}"),
                1,
                json!({"machine": id, "generation": 2, "reason": "", "since": ""}),
            );
            put(
                format!("assignments/{id}/{unit}"),
                1,
                json!({"hash": "new", "desired": "launched", "generation": 2, "request": 1, "ask": true}),
            );
            put(
                format!("machines/{id}/units/{unit}"),
                1,
                json!({"load": "loaded", "active": "active", "sub": "", "hash": "old", "generation": 1, "request": 1}),
            );
            if keys.is_listed {
                put(
                    format!("heartbeats/{unit}/{id}"),
                    1,
                    json!({"since": "2030-01-01T00:00:00Z", "ttl": 60, "source": "agent", "service": service}),
                );
            }
        }
        let root = unit(number, services[0]);
        keys.request
            .iter()
            .for_each(|(index, request)| put(format!("machines/{id}/stops/{root}"), *index, json!(request)));
        keys.permit
            .iter()
            .for_each(|permit| put(format!("assignments/{id}/permits/{root}"), 1, json!(permit)));
    }
    let derived = ClusterView::new(Snapshot::from_files(&files));
    let mut cluster = ClusterView { may_declare_dead: true, budgets: Some(BTreeMap::new()), ..derived };
    let mut ledger = ledger.clone();
    ledger.observe(&mut cluster);
    let proposals = ledger.propose(&cluster, &mut ServiceGate::default());
    (ledger, proposals)
}
