//! Evaluates conditions against one state of the cluster.

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::{ClusterView, CopyStatus, Health};
use muster_model::options::conditions::{
    Condition, ConditionOptions, ConditionSubject, CopySpecifiers, grant_command, unusable_value_reason,
};
use muster_model::providers::{Providers, heartbeat_aliases, is_named_by, tags_and_services};
use muster_model::records::conditions::{KeyDigests, WaitKind, key_digest};
use muster_model::records::heartbeat::{HeartbeatName, HeartbeatRecord, HeartbeatSource};
use muster_model::records::job::RunOutcome;
use muster_model::records::unit::{DesiredUnitState, UnitRecord, UnitState};

use super::keys::KeyValues;

/// How far the stored unit states and heartbeats reflect the machines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReportTrust {
    /// After a store outage, records of live machines may have expired, and records of dead ones may not have.
    Nothing,
    /// A record that exists is true, but a missing one proves nothing.
    Presence,
    Complete,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// `None` if the condition is unknown.
    pub holds: Option<bool>,
    /// Human-readable state of the condition's subject. It never has a key's actual value.
    pub reason: String,
    /// The kind of wait that results if the condition does not hold.
    pub kind: WaitKind,
}

/// A heartbeat's name and machine, and its record. A key with any value counts, as in `muster heartbeat ls`.
type LiveHeartbeat<'a> = (&'a (HeartbeatName, MachineId), Option<&'a HeartbeatRecord>);

pub struct ConditionFacts<'a> {
    pub(super) cluster: &'a ClusterView,
    pub(super) trust: ReportTrust,
    keys: KeyValues<'a>,
    providers: OnceCell<Providers<'a>>,
    heartbeats: OnceCell<BTreeMap<&'a str, Vec<LiveHeartbeat<'a>>>>,
    verdicts: RefCell<BTreeMap<ConditionSubject, Verdict>>,
    digests: RefCell<BTreeMap<String, Option<u64>>>,
}

impl<'a> ConditionFacts<'a> {
    pub fn new(cluster: &'a ClusterView, trust: ReportTrust, keys: KeyValues<'a>) -> Self {
        let (providers, heartbeats, verdicts, digests) = Default::default();
        Self { cluster, trust, keys, providers, heartbeats, verdicts, digests }
    }

    /// Evaluates a condition whose specifiers are expanded.
    pub fn evaluate(&self, Condition { is_negated, subject }: &Condition) -> Verdict {
        let verdict = match subject {
            ConditionSubject::Key { path, value } => self.key_verdict(path, value.as_deref()),
            ConditionSubject::Heartbeat { name, min_count } => {
                self.trusted_verdict(subject, || self.heartbeat_verdict(subject, name, *min_count))
            }
            ConditionSubject::Unit(name) => {
                self.trusted_verdict(subject, || self.unit_verdict(subject, name))
            }
        };
        Verdict { holds: verdict.holds.map(|holds| holds != *is_negated), ..verdict }
    }

    /// Returns the first condition or key that keeps a copy from starting.
    pub fn start_blocker(
        &self,
        options: &ConditionOptions,
        specifiers: &CopySpecifiers<'_>,
    ) -> Option<(Condition, Verdict)> {
        let conditions = options.start_conditions().map(|condition| {
            let condition = condition.expand(specifiers);
            let verdict = self.evaluate(&condition);
            (condition, verdict)
        });
        let variables = options.environment.iter().map(|(name, path)| (Some(name), path));
        let watched = options.restart_on.iter().chain(&options.reload_on).map(|path| (None, path));
        let keys = variables.chain(watched).filter_map(|(variable, path)| {
            let path = specifiers.expand(path).into_owned();
            let verdict = self.key_problem(&path, variable)?;
            Some((
                Condition { is_negated: false, subject: ConditionSubject::Key { path, value: None } },
                verdict,
            ))
        });
        conditions.chain(keys).find(|(_, verdict)| verdict.holds != Some(true))
    }

    pub(super) fn key_problem(&self, path: &str, variable: Option<&String>) -> Option<Verdict> {
        let Some(tree) = self.keys.tree_of(path) else { return Some(unreadable_key(path)) };
        let variable = variable?;
        let (problem, kind) = match tree.files.get(path) {
            Some(file) => (unusable_value_reason(&file.value)?, WaitKind::Error),
            None if tree.files_at(path).next().is_some() => ("is a directory", WaitKind::Error),
            None => ("is missing", WaitKind::Idle),
        };
        Some(Verdict { holds: Some(false), reason: format!("key {path} for {variable} {problem}"), kind })
    }

    fn key_verdict(&self, path: &str, expected: Option<&str>) -> Verdict {
        let Some(tree) = self.keys.tree_of(path) else { return unreadable_key(path) };
        let value = tree.files.get(path).map(|file| file.value.as_str());
        let (holds, reason) = match expected {
            _ if value.is_none() && tree.files_at(path).next().is_none() => {
                (false, ["key ", path, " is missing"].concat())
            }
            None => (true, ["key ", path, " is set"].concat()),
            Some(wanted) if value == expected => (true, format!("key {path} is \"{wanted}\"")),
            Some(wanted) => (false, format!("key {path} is not \"{wanted}\"")),
        };
        Verdict { holds: Some(holds), reason, kind: WaitKind::Idle }
    }

    /// Returns the present digests of a copy's keys, or `None` if one of them cannot be read.
    pub(super) fn digests(
        &self,
        options: &ConditionOptions,
        specifiers: &CopySpecifiers<'_>,
    ) -> Option<KeyDigests> {
        let mut known = self.digests.borrow_mut();
        let mut digest = |path: &String| {
            *known
                .entry(specifiers.expand(path).into())
                .or_insert_with_key(|path| Some(key_digest(self.keys.tree_of(path)?, path)))
        };
        Some(KeyDigests {
            restart: options.restart_on.iter().map(&mut digest).sum::<Option<u64>>()?,
            reload: options.reload_on.iter().map(&mut digest).sum::<Option<u64>>()?,
            environment: options.environment.values().map(&mut digest).sum::<Option<u64>>()?,
        })
    }

    /// Computes a verdict on reports once, and makes it unknown if those cannot be trusted.
    fn trusted_verdict(&self, subject: &ConditionSubject, compute: impl FnOnce() -> Verdict) -> Verdict {
        if let Some(verdict) = self.verdicts.borrow().get(subject) {
            return verdict.clone();
        }
        let mut verdict = compute();
        if !matches!(
            (self.trust, verdict.holds),
            (ReportTrust::Complete, _) | (ReportTrust::Presence, Some(true))
        ) {
            let condition = Condition { is_negated: false, subject: subject.clone() };
            let reason = format!("{condition} is unknown until all machines have reported");
            verdict = Verdict { holds: None, reason, kind: WaitKind::Transient };
        }
        self.verdicts.borrow_mut().insert(subject.clone(), verdict.clone());
        verdict
    }

    pub(super) fn providers(&self, subject: &ConditionSubject) -> Vec<&'a UnitName> {
        self.providers.get_or_init(|| Providers::new(&self.cluster.units)).of(subject)
    }

    /// Returns whether some unit or live heartbeat has the name in `subject`.
    pub fn is_known(&self, subject: &ConditionSubject) -> bool {
        let is_unmanaged = match subject {
            ConditionSubject::Key { .. } => true,
            ConditionSubject::Heartbeat { name, .. } => tags_and_services(name).any(|(_, service)| {
                !self.heartbeats_of(service).is_empty()
                    || self.cluster.adopted.iter().any(|it| it.unit.prefix() == service)
            }),
            ConditionSubject::Unit(name) => self.adopted_health(name).next().is_some(),
        };
        is_unmanaged || !self.providers(subject).is_empty()
    }

    fn heartbeats_of(&self, alias: &str) -> &[LiveHeartbeat<'a>] {
        let by_alias = self.heartbeats.get_or_init(|| {
            let mut by_alias: BTreeMap<_, Vec<_>> = BTreeMap::new();
            for beat @ ((name, _), record) in self.cluster.snapshot.all_heartbeats() {
                for alias in
                    heartbeat_aliases(name.as_str(), record.and_then(|it| it.service_info.service.as_deref()))
                {
                    by_alias.entry(alias).or_default().push(beat);
                }
            }
            by_alias
        });
        by_alias.get(alias).map_or(&[], Vec::as_slice)
    }

    /// Returns whether a machine's reports may be left over from before a shutdown.
    fn has_no_agent(&self, id: &MachineId) -> bool {
        self.cluster.machines.get(id).is_none_or(|machine| machine.agent_stopped)
    }

    fn heartbeat_verdict(&self, subject: &ConditionSubject, name: &str, min_count: usize) -> Verdict {
        let (mut all, mut current) = (BTreeSet::new(), BTreeSet::new());
        for (tag, service) in tags_and_services(name) {
            for ((own_name, id), record) in self.heartbeats_of(service) {
                let mut tags = record.iter().flat_map(|it| &it.service_info.tags);
                if tag.is_none_or(|tag| tags.any(|it| it.eq_ignore_ascii_case(tag))) {
                    all.insert((own_name, id));
                    if record.is_none_or(|it| it.source != HeartbeatSource::Agent) || !self.has_no_agent(id) {
                        current.insert((own_name, id));
                    }
                }
            }
        }
        let (holds, state, kind) = match all.len() {
            _ if current.len() >= min_count => (Some(true), "is alive".into(), WaitKind::Idle),
            count if count >= min_count => {
                (None, "is on a machine without an agent".into(), WaitKind::Transient)
            }
            0 if !self.is_known(subject) => {
                (Some(false), "is missing, and no unit sends it".into(), WaitKind::Dependency)
            }
            0 => (Some(false), "is missing".into(), self.kind_of_absence(subject)),
            count => {
                (Some(false), format!("has {count} of {min_count} instances"), self.kind_of_absence(subject))
            }
        };
        Verdict { holds, reason: format!("heartbeat {name} {state}"), kind }
    }

    fn kind_of_absence(&self, subject: &ConditionSubject) -> WaitKind {
        let is_coming = self.providers(subject).into_iter().any(|unit| self.is_about_to_run(unit));
        if is_coming { WaitKind::Transient } else { WaitKind::Dependency }
    }

    /// Returns whether a unit is on its way to its first start under the latest request.
    fn is_about_to_run(&self, unit: &UnitName) -> bool {
        let record = &self.cluster.units[unit];
        if record.desired != DesiredUnitState::Launched || unit.is_template() || record.options.global {
            return false;
        }
        let Some(placement) = self.cluster.placements.get(unit) else { return true };
        if let Some(wait) = placement.conditions.as_ref().and_then(|it| it.waits_for.as_ref()) {
            return wait.kind == WaitKind::Transient;
        }
        placement.machine.as_ref().filter(|id| !self.has_no_agent(id)).is_some_and(|id| {
            self.state(unit, id).is_none_or(|state| {
                state.error.is_empty()
                    && (state.generation < placement.generation || state.unit_generation < record.generation)
            })
        })
    }

    /// Returns whether a unit that provides `subject` is starting, or runs and may only be warming up.
    pub(super) fn may_appear_soon(&self, subject: &ConditionSubject) -> bool {
        self.providers(subject)
            .into_iter()
            .any(|unit| self.is_about_to_run(unit) || self.cluster.running.contains_key(unit))
    }

    fn adopted_health(&self, name: &str) -> impl Iterator<Item = bool> {
        let wanted = name.parse::<UnitName>().ok();
        let adopted = self.cluster.adopted.iter();
        adopted
            .filter(move |it| wanted.as_ref().is_some_and(|wanted| is_named_by(&it.unit, wanted)))
            .map(|it| it.is_healthy())
    }

    fn unit_verdict(&self, subject: &ConditionSubject, name: &str) -> Verdict {
        let units = self.providers(subject);
        let mut states: BTreeSet<_> = self.adopted_health(name).map(Some).collect();
        states.extend(units.iter().flat_map(|unit| self.activity_of_copies(unit)));
        let (holds, state, kind) = if units.iter().any(|unit| self.has_succeeded(unit)) {
            (Some(true), "has finished", WaitKind::Idle)
        } else if states.contains(&Some(true)) {
            (Some(true), "is active", WaitKind::Idle)
        } else if states.contains(&None) {
            (None, "has not confirmed its latest request", self.kind_of_absence(subject))
        } else if self.cluster.unreadable_units.iter().any(|unit| unit.as_str() == name) {
            (None, "has an invalid record", WaitKind::Error)
        } else if !self.is_known(subject) {
            (Some(false), "does not exist", WaitKind::Dependency)
        } else if units.iter().any(|unit| self.cluster.failed.contains_key(*unit)) {
            (Some(false), "has failed", WaitKind::Dependency)
        } else {
            (Some(false), "is not active", self.kind_of_absence(subject))
        };
        Verdict { holds, reason: format!("unit {name} {state}"), kind }
    }

    /// Returns whether a oneshot service has finished its latest request, or a scheduled job its latest run.
    fn has_succeeded(&self, unit: &UnitName) -> bool {
        let record = &self.cluster.units[unit];
        if let Some(job) = self.cluster.placements.get(unit).and_then(|it| it.job.as_ref()) {
            return job.current.is_none()
                && job.history.last().is_some_and(|it| it.outcome == RunOutcome::Succeeded);
        }
        let is_done = |state: &UnitState| state.finished && state.unit_generation >= record.generation;
        record.desired == DesiredUnitState::Launched
            && (self.cluster.is_finished(unit)
                || record.options.global && self.states_of(unit).any(|(_, it)| is_done(it)))
    }

    /// Returns for each copy of a unit whether it is active; `None` if its report may be about to change.
    fn activity_of_copies(&self, unit: &UnitName) -> Vec<Option<bool>> {
        let (record, placement) = (&self.cluster.units[unit], self.cluster.placements.get(unit));
        let is_left_running = placement
            .is_some_and(|it| it.machine.is_none() || it.is_waiting() && !it.is_stopped_by_condition());
        let activity = |(id, state): (&MachineId, &UnitState)| {
            match Health::of_report(state) {
                Health::Unknown => return None,
                health if !health.is_active() => return Some(false),
                _ => {}
            }
            // Without a process, the state is that of an earlier run with `RemainAfterExit=`.
            let is_current = runs_wanted_file(record, state) && state.unit_generation >= record.generation
                || is_left_running && state.main_pid.is_some();
            (is_current && !self.has_no_agent(id)).then_some(true)
        };
        self.states_of(unit).map(activity).collect()
    }

    pub(super) fn states_of(&self, unit: &UnitName) -> impl Iterator<Item = (&'a MachineId, &'a UnitState)> {
        let machines = self.cluster.reported_by.get(unit).into_iter().flatten();
        machines.filter_map(move |id| Some((id, self.state(unit, id)?)))
    }

    pub(super) fn state(&self, unit: &UnitName, machine: &MachineId) -> Option<&'a UnitState> {
        self.cluster.snapshot.states.valid(&(unit.clone(), machine.clone()))
    }
}

/// Returns whether a copy serves or has finished with the wanted file. Its machine may not have confirmed its placement.
pub(super) fn is_working(status: CopyStatus) -> bool {
    match status.health {
        Health::Serving { .. } | Health::Finished => !status.lag.file && !status.is_withdrawn,
        Health::Starting(_) | Health::Unhealthy | Health::Down(_) | Health::Unknown => false,
    }
}

/// Returns whether a copy works as its latest placement says.
pub(super) fn is_healthy(status: CopyStatus) -> bool {
    is_working(status) && !status.lag.placement
}

/// The copies of a global unit run different versions during an update.
fn runs_wanted_file(record: &UnitRecord, state: &UnitState) -> bool {
    state.hash == record.hash || record.options.global && record.versions().any(|it| it.hash == state.hash)
}

fn unreadable_key(path: &str) -> Verdict {
    let reason = format!("machines may not read key {path}; run `{}`", grant_command(path));
    Verdict { holds: None, reason, kind: WaitKind::Error }
}
