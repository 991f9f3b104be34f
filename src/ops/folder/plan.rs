//! Compares a folder of unit files with the stored units. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::collect::CollectMap;
use muster_cluster::ClusterView;
use muster_cluster::view::conditions::condition_state;
use muster_cluster::view::update_status::{UpdateState, UpdateStatus};
use muster_model::records::unit::{DesiredUnitState, PartitionPolicy, UnitRecord, UnitState};
use muster_model::replicas;
use muster_model::unitfile::specifiers::HostSpecifiers;
use muster_model::unitfile::{self, quadlet, trigger};

use crate::preview::plan_id;
use crate::unit::change::{ChangeRequest, Replaces, UnitCommand};
use crate::{OpsError, ParsedUnit, Plan, parse_unit};

pub struct UnitFolder {
    pub files: BTreeMap<UnitName, FolderFile>,
    /// Names of the visible files and subfolders that are not applied.
    pub skipped: Vec<String>,
}

impl UnitFolder {
    /// Adds the instances that the folder's timers, paths and sockets activate, if only their templates have files. A change
    /// of such a template then reaches the instance.
    pub fn add_activated_instances(&mut self) -> Result<(), OpsError> {
        for unit in triggers_by_target(self).into_keys() {
            let template = unit.template().and_then(|it| self.files.get(&it));
            let template = template.filter(|it| it.parsed.record.options.replicas.is_none());
            if let Some(template) = template.filter(|_| !self.files.contains_key(&unit)) {
                let parsed = parse_unit(&unit, template.parsed.text.clone())?;
                self.files.insert(unit, FolderFile { path: template.path.clone(), parsed });
            }
        }
        Ok(())
    }
}

pub struct FolderFile {
    /// Path of the file, usable as an argument of `muster unit start`.
    pub path: String,
    pub parsed: ParsedUnit,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ApplyAction {
    Prune,
    Create,
    /// Replace the stored unit file.
    Update,
    /// Load or start a unit whose file is unchanged.
    Start,
    /// Reset the replica count to the unit file's `Replicas=` value, undoing `muster unit scale`.
    Scale,
    Unchanged,
}

impl ApplyAction {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Prune => "prune",
            Self::Create => "create",
            Self::Update => "update",
            Self::Start => "start",
            Self::Scale => "scale",
            Self::Unchanged => "unchanged",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ApplyStep {
    pub unit: UnitName,
    pub action: ApplyAction,
    /// The step raises the unit's desired state to at least this value, in the order inactive < loaded < launched.
    pub desired: DesiredUnitState,
    pub file: Option<String>,
    pub stored_hash: Option<String>,
    pub hash: Option<String>,
    /// Replica count to restore: the unit file's `Replicas=` value. `None` if the cluster already has that count.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scale_to: Option<u32>,
    /// Running copies that the step restarts at once, for which it waits for budget slots. Set by the check of the plan.
    #[serde(skip)]
    pub interrupted: Vec<UnitName>,
    /// Number of rounds that must come first, for the units that this one has conditions on.
    #[serde(skip)]
    pub(super) depth: usize,
    pub notes: Vec<String>,
}

impl ApplyStep {
    /// Returns the change that gives the unit its file and state. A new file replaces only the one that the plan has shown.
    pub fn change(&self, folder: &UnitFolder) -> ChangeRequest {
        let has_new_file = matches!(self.action, ApplyAction::Create | ApplyAction::Update);
        let file = folder.files.get(&self.unit).filter(|_| has_new_file).map(|it| it.parsed.clone());
        let request = match (self.action, self.scale_to, self.desired) {
            (ApplyAction::Prune, ..) => UnitCommand::Destroy,
            (ApplyAction::Scale, Some(count), _) => UnitCommand::Scale(count),
            (.., DesiredUnitState::Launched) => UnitCommand::Start,
            (.., DesiredUnitState::Loaded) => UnitCommand::Load,
            (.., DesiredUnitState::Inactive) => UnitCommand::Submit,
        };
        let replaces = Replaces::Seen(self.stored_hash.clone());
        ChangeRequest { unit: self.unit.clone(), request, file, replaces }
    }

    /// Returns the change that restores the file's count of replicas. It follows [`Self::change`], or is the same.
    pub(super) fn scale(&self) -> Option<ChangeRequest> {
        Some(ChangeRequest::new(self.unit.clone(), UnitCommand::Scale(self.scale_to?)))
    }
}

#[derive(Debug)]
pub struct ApplyPlan {
    /// Name that marks the stored units as belonging to this folder.
    pub folder_name: String,
    pub steps: Vec<ApplyStep>,
    /// Units that are still in the store although their files were deleted from this folder. With `--prune`, this list
    /// is empty and the plan destroys those units.
    pub orphans: Vec<UnitName>,
    /// Whether units have been applied under `folder_name`, and this folder lacks most of them, but has others.
    pub is_folder_unfamiliar: bool,
    pub questions: Vec<String>,
    /// The effects of the changes, and then of the services that their timers and sockets need. Set by the check of the plan.
    pub checked: Plan,
}

impl ApplyPlan {
    /// Computes the steps that make the cluster match `folder`. Units in `same_text` count as unchanged: their files
    /// differ only in line endings or a byte order mark.
    pub fn new(
        folder: &UnitFolder,
        folder_name: &str,
        view: &ClusterView,
        same_text: &BTreeSet<UnitName>,
        prune: bool,
    ) -> Self {
        let triggers = triggers_by_target(folder);
        let roles = dependent_roles(folder, view);
        let mut questions = Vec::new();
        let step = |(unit, file): (&UnitName, &FolderFile)| {
            let mut step = plan_step_for_file(
                unit,
                file,
                view,
                triggers.get(unit),
                roles.get(unit),
                same_text.contains(unit),
            );
            let previous = stored_record(view, unit).and_then(|record| record.folder.as_deref());
            let previous = previous.filter(|previous| *previous != folder_name);
            step.notes.extend(previous.map(|previous| format!("taken over from folder {previous}")));
            let replaced = previous.filter(|_| step.action == ApplyAction::Update);
            questions
                .extend(replaced.map(|previous| format!("Replace the {unit} of the folder {previous}?")));
            step
        };
        let mut steps: Vec<ApplyStep> = folder.files.iter().map(step).collect();
        let is_own = |unit: &&UnitName| {
            stored_record(view, unit).is_some_and(|record| record.folder.as_deref() == Some(folder_name))
        };
        let mut orphans: Vec<UnitName> = view
            .units
            .keys()
            .filter(is_own)
            .filter(|unit| !folder.files.contains_key(*unit))
            .cloned()
            .collect();
        let shared = folder.files.keys().filter(is_own).count();
        // Two checkouts may both have a unit with a common name, such as proxy.service.
        let is_folder_unfamiliar = orphans.len() > shared && shared < folder.files.len().max(1);
        if prune && is_folder_unfamiliar && shared == 0 {
            questions.push(format!("Destroy every unit that was applied as \"{folder_name}\"?"));
        }
        if prune {
            steps.extend(orphans.drain(..).map(|unit| prune_step(view, unit)));
        }
        steps.sort_by(|a, b| (a.action, &a.unit).cmp(&(b.action, &b.unit)));

        Self {
            folder_name: folder_name.into(),
            steps,
            orphans,
            is_folder_unfamiliar,
            questions,
            checked: Plan::default(),
        }
    }

    pub fn changes(&self) -> impl Iterator<Item = &ApplyStep> {
        self.steps.iter().filter(|step| step.action != ApplyAction::Unchanged)
    }

    /// Returns the writes that carry out `steps`, in the order in which systemd needs their units.
    pub fn batches(&self, steps: &[&ApplyStep]) -> [Vec<ChangeRequest>; 4] {
        let [mut stored, mut loaded, mut started, mut scaled]: [Vec<_>; 4] = Default::default();
        let changes = self.changes().zip(self.checked.effects.iter().map(|it| it.change.clone()));
        for (step, change) in changes.filter(|(step, _)| steps.contains(step)) {
            if change.request == UnitCommand::Load && change.file.is_some() {
                stored.push(ChangeRequest { request: UnitCommand::Submit, ..change.clone() });
            }
            match change.request {
                UnitCommand::Destroy | UnitCommand::Submit => stored.push(change),
                UnitCommand::Load => loaded.push(change),
                UnitCommand::Scale(_) => {}
                _ => started.push(change),
            }
            scaled.extend(step.scale());
        }
        [stored, loaded, started, scaled]
    }

    pub fn pruned_units(&self) -> Vec<UnitName> {
        self.changes()
            .filter(|step| step.action == ApplyAction::Prune)
            .map(|step| step.unit.clone())
            .collect()
    }

    /// Finds a unit that `--prune` would destroy while a timer or similar unit in the folder still activates it.
    /// Returns the pruned unit and the activating unit.
    pub fn find_pruned_trigger_target(&self, folder: &UnitFolder) -> Option<(UnitName, UnitName)> {
        let pruned = self.pruned_units();
        triggers_by_target(folder).into_iter().find(|(target, _)| pruned.contains(target))
    }

    /// Returns the plan's ID for `--if-plan`: a hash of the steps and of the old and new content of each changed file.
    /// Paths and machines are left out, so that the ID is the same in every copy of the folder.
    pub fn id(&self) -> String {
        let line = |step: &ApplyStep| {
            let ApplyStep { unit, action, desired, stored_hash, hash, scale_to, .. } = step;
            let [from, to] = [stored_hash, hash].map(|hash| hash.as_deref().unwrap_or_default());
            let scale = scale_to.map(|count| count.to_string()).unwrap_or_default();
            format!("{} {unit} {desired} {from} {to} {scale}\n", action.as_str())
        };
        let lines: String = self.changes().map(line).collect();
        plan_id(&format!("{}\n{lines}", self.folder_name))
    }
}

/// Returns the record stored for `unit`. Returns `None` for a replica, which only shares its template's record.
pub(crate) fn stored_record<'a>(view: &'a ClusterView, unit: &UnitName) -> Option<&'a UnitRecord> {
    view.units.get(unit).filter(|_| view.is_stored(unit)).map(UnitRecord::latest)
}

pub(crate) fn replicas_or_self(view: &ClusterView, unit: &UnitName) -> Vec<UnitName> {
    replicas::copies(unit, view.units.get(unit), |it| stored_record(view, it).is_some())
}

pub(crate) fn running_replicas_or_self(view: &ClusterView, unit: &UnitName) -> Vec<UnitName> {
    replicas_or_self(view, unit)
        .into_iter()
        .filter(|unit| view.machine_running_unit(unit).is_some())
        .collect()
}

/// Finds the folder's timer, path, socket and automount units. Returns them keyed by the unit that each activates.
fn triggers_by_target(folder: &UnitFolder) -> BTreeMap<UnitName, UnitName> {
    let pair = |(unit, file): (&UnitName, &FolderFile)| {
        Some((trigger::triggered_unit(unit, &file.parsed.text, &HostSpecifiers::new())?, unit.clone()))
    };
    folder.files.iter().filter_map(pair).collect_map()
}

/// The state that the folder asks for, and a note that explains it.
type UnitRole = (DesiredUnitState, String);

/// Finds the units whose state follows from other units: handlers, which systemd starts, and sidecar templates.
fn dependent_roles(folder: &UnitFolder, view: &ClusterView) -> BTreeMap<UnitName, UnitRole> {
    let record_of =
        |unit: &UnitName| folder.files.get(unit).map(|it| &it.parsed.record).or(stored_record(view, unit));
    let mut roles = BTreeMap::new();
    for (unit, record) in folder.files.keys().filter_map(|unit| Some((unit, record_of(unit)?))) {
        for handler in &record.options.ties.handlers {
            let stored =
                Some(handler.clone()).filter(|it| folder.files.contains_key(it)).or(handler.template());
            let is_idle = |it: &UnitName| {
                record_of(it).is_some_and(|it| {
                    it.options.replicas.is_none()
                        && !it.options.job.is_scheduled()
                        && it.on_partition == PartitionPolicy::Keep
                })
            };
            roles.extend(
                stored
                    .filter(is_idle)
                    .map(|it| (it, (DesiredUnitState::Inactive, format!("handler of {unit}")))),
            );
        }
        let target = replicas::sidecar_target(unit, record);
        if let Some(target) =
            target.filter(|it| record_of(it).is_some_and(|it| it.options.replicas.is_some()))
        {
            roles.insert(
                unit.clone(),
                (DesiredUnitState::Launched, format!("one for each replica of {target}")),
            );
        }
    }
    roles
}

fn plan_step_for_file(
    unit: &UnitName,
    file: &FolderFile,
    view: &ClusterView,
    trigger: Option<&UnitName>,
    role: Option<&UnitRole>,
    has_same_text: bool,
) -> ApplyStep {
    let (record, stored) = (&file.parsed.record, stored_record(view, unit));
    let count = replicas::count(unit, record);
    let (desired, role) = match role.filter(|_| trigger.is_none()) {
        Some((desired, note)) => (*desired, Some(note.clone())),
        None if trigger.is_none()
            && (count.is_some() || !unit.is_template())
            && !quadlet::starts_with_pod(&unitfile::parse(&file.parsed.text).unwrap_or_default()) =>
        {
            (DesiredUnitState::Loaded, Some("not started, because of StartWithPod=false".into()))
        }
        None => desired_state_and_role(unit, trigger, count),
    };
    // A changed `Replicas=` needs no scale step: replacing the file clears the count set by `muster unit scale`.
    let stored_count = stored
        .filter(|stored| stored.options.replicas == record.options.replicas)
        .and_then(|stored| replicas::count(unit, stored));
    let scale_to = count.filter(|count| stored_count.is_some_and(|stored| stored != *count));
    let stopped_on =
        machine_with_inactive_copy(view, unit, false).filter(|_| desired == DesiredUnitState::Launched);
    let action = match stored {
        None => ApplyAction::Create,
        Some(stored) if stored.hash != record.hash && !has_same_text => ApplyAction::Update,
        Some(stored) if stored.desired < desired || stopped_on.is_some() => ApplyAction::Start,
        Some(_) if scale_to.is_some() => ApplyAction::Scale,
        Some(_) => ApplyAction::Unchanged,
    };
    let mut notes: Vec<String> = role.into_iter().collect();
    notes.extend(scale_to.and(stored_count).map(|count| format!("was scaled to {count} by hand")));
    notes.extend(match (action, stored) {
        (ApplyAction::Update, Some(stored)) => {
            update_note(view, unit, (stored, record), trigger.is_some()).map(String::from)
        }
        (ApplyAction::Start, _) => stopped_on.map(|id| format!("inactive on {}", view.machine_name(id))),
        (ApplyAction::Unchanged, _) => unchanged_unit_note(view, unit),
        _ => None,
    });
    let (stored_hash, hash) = (stored.map(|stored| stored.hash.clone()), Some(record.hash.clone()));
    let file = Some(file.path.clone());
    ApplyStep {
        unit: unit.clone(),
        action,
        desired,
        file,
        stored_hash,
        hash,
        scale_to,
        interrupted: Vec::new(),
        depth: 0,
        notes,
    }
}

/// Says what replacing `stored` by `record` does to the running copies of `unit`.
fn update_note(
    view: &ClusterView,
    unit: &UnitName,
    (stored, record): (&UnitRecord, &UnitRecord),
    is_activated: bool,
) -> Option<&'static str> {
    if unit.is_template() && stored.options.replicas.is_some() && replicas::count(unit, record).is_none() {
        // The check of the plan has the note.
        None
    } else if crate::is_updated_in_steps(unit, stored, record) {
        Some("rolling update")
    } else if is_activated && stored.desired != DesiredUnitState::Launched {
        let mut states = view.states_of(unit).map(|(_, state)| state);
        states
            .any(|state| state.active.is_running_or_starting())
            .then_some("stops until it is activated again")
    } else {
        (!running_replicas_or_self(view, unit).is_empty()).then_some("restarts")
    }
}

/// Returns the state that the folder asks for, and a note that explains it. `count` is the number of replicas.
fn desired_state_and_role(
    unit: &UnitName,
    trigger: Option<&UnitName>,
    count: Option<u32>,
) -> (DesiredUnitState, Option<String>) {
    match (trigger, count) {
        (_, None) if unit.is_template() => (DesiredUnitState::Inactive, Some("template, only stored".into())),
        (Some(trigger), _) => {
            // A timer's service can stay inactive, because Muster loads it automatically along with the timer.
            let is_timer_service = trigger.suffix() == "timer" && unit.suffix() == "service";
            let desired =
                if is_timer_service { DesiredUnitState::Inactive } else { DesiredUnitState::Loaded };
            (desired, Some(format!("activated by {trigger}")))
        }
        (None, count) => (DesiredUnitState::Launched, count.map(|count| format!("{count} replica(s)"))),
    }
}

/// Returns whether `unit` is started and is expected to run all the time.
pub(crate) fn should_be_running(view: &ClusterView, unit: &UnitName) -> bool {
    let is_started =
        |it: &UnitRecord| it.desired == DesiredUnitState::Launched && !it.options.job.is_scheduled();
    view.units.get(unit).is_some_and(is_started) && !view.is_finished(unit)
}

/// Returns a machine on which `unit` or one of its replicas should run but is inactive, if a start can change that.
/// `has_exited` selects the copies that have exited by themselves, or the others.
fn machine_with_inactive_copy<'a>(
    view: &'a ClusterView,
    unit: &UnitName,
    has_exited: bool,
) -> Option<&'a MachineId> {
    if UpdateStatus::latest(view, unit).is_some_and(|update| update.state != UpdateState::Done) {
        return None;
    }
    replicas_or_self(view, unit).iter().filter(|unit| should_be_running(view, unit)).find_map(|unit| {
        let is_global = view.units.get(unit)?.options.global;
        let (id, _) = view.states_of(unit).find(|(id, state)| {
            let is_expected = state.finished
                || state.refused
                || condition_state(view, unit, id).is_some_and(|it| it.stopped)
                || state.is_skipped_by_systemd()
                || has_exited_by_itself(unit, state) != has_exited;
            state.active.is_inactive() && !is_expected && (is_global || view.placed_on(unit) == Some(*id))
        })?;
        Some(id)
    })
}

/// Returns whether an inactive service has done its work, as far as its machine knows. A start would repeat that work.
fn has_exited_by_itself(unit: &UnitName, state: &UnitState) -> bool {
    unit.suffix() == "service"
        && !state.was_stopped
        && state.stopped_with.is_empty()
        && state.error.is_empty()
}

/// Returns a note for the plan if a unit's file is unchanged, but the unit is unhealthy, has failed or exited, or its
/// rolling update is incomplete.
fn unchanged_unit_note(view: &ClusterView, unit: &UnitName) -> Option<String> {
    if let Some(update) = UpdateStatus::latest(view, unit).filter(|update| update.state != UpdateState::Done)
    {
        return Some(format!("update not complete ({}); see `muster unit status {unit}`", update.state));
    }
    let units = replicas_or_self(view, unit);
    let states = || units.iter().flat_map(|unit| view.states_of(unit));
    if let Some((id, _)) = states().find(|(_, state)| state.unhealthy_check().is_some()) {
        return Some(format!("unhealthy on {}; see `muster unit status {unit}`", view.machine_name(id)));
    }
    let Some((id, _)) = states().find(|(_, state)| state.active.is_failed()) else {
        let id = machine_with_inactive_copy(view, unit, true)?;
        return Some(format!(
            "exited on {}; run `muster unit start {unit}` to repeat it",
            view.machine_name(id)
        ));
    };
    let is_job = view.units.get(unit).is_some_and(|record| record.options.job.is_scheduled());
    let command = if is_job { "run-now" } else { "start" };
    Some(format!("failed on {}; run `muster unit {command} {unit}` to retry", view.machine_name(id)))
}

fn prune_step(view: &ClusterView, unit: UnitName) -> ApplyStep {
    let is_running = !running_replicas_or_self(view, &unit).is_empty();
    ApplyStep {
        action: ApplyAction::Prune,
        desired: DesiredUnitState::Inactive,
        file: None,
        stored_hash: stored_record(view, &unit).map(|record| record.hash.clone()),
        hash: None,
        scale_to: None,
        interrupted: Vec::new(),
        depth: 0,
        notes: is_running.then(|| "stops".into()).into_iter().collect(),
        unit,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parse_unit;

    const SERVICE: &str = "[Service]\nExecStart=/bin/true\n";
    const REPLICAS: &str = "[Service]\nExecStart=/bin/true\n[X-Muster]\nReplicas=2\n";

    fn folder(files: &[(&str, &str)]) -> UnitFolder {
        let file = |(name, text): &(&str, &str)| {
            let unit: UnitName = name.parse().unwrap();
            let parsed = parse_unit(&unit, text.to_string()).unwrap();
            (unit, FolderFile { path: name.to_string(), parsed })
        };
        UnitFolder { files: files.iter().map(file).collect(), skipped: Vec::new() }
    }

    /// Returns the cluster after `files` have been applied as the folder `prod`.
    fn applied(files: &[(&str, &str)]) -> ClusterView {
        let (folder, mut records) = (folder(files), Vec::new());
        for step in ApplyPlan::new(&folder, "prod", &ClusterView::default(), &BTreeSet::new(), false).steps {
            let record = folder.files[&step.unit].parsed.record.clone();
            let record = UnitRecord { desired: step.desired, folder: Some("prod".into()), ..record };
            records.push((muster_model::unit_record_key(&step.unit), serde_json::json!(record)));
        }
        ClusterView::new(muster_cluster::Snapshot::from_values(records))
    }

    fn plan(files: &[(&str, &str)], view: &ClusterView, name: &str) -> ApplyPlan {
        ApplyPlan::new(&folder(files), name, view, &BTreeSet::new(), true)
    }

    fn changes(plan: &ApplyPlan) -> Vec<String> {
        plan.changes()
            .map(|step| format!("{} {} {}", step.action.as_str(), step.unit, step.desired))
            .collect()
    }

    #[test]
    fn templates_and_triggered_services_are_not_started() {
        let timer = "[Timer]\nOnCalendar=daily\nUnit=job.service\n";
        let files = [
            ("a@.service", SERVICE),
            ("b@.service", REPLICAS),
            ("job.service", SERVICE),
            ("p.path", "[Path]\nPathExists=/a\n"),
            ("p.service", SERVICE),
            ("t.timer", timer),
        ];
        assert_eq!(
            changes(&plan(&files, &ClusterView::default(), "prod")),
            [
                "create a@.service inactive",
                "create b@.service launched",
                "create job.service inactive",
                "create p.path launched",
                "create p.service loaded",
                "create t.timer launched"
            ]
        );
        assert_eq!(changes(&plan(&files, &applied(&files), "prod")), [""; 0]);
    }

    #[test]
    fn pruning_the_service_of_a_remaining_timer_is_noticed() {
        let files = [("r.timer", "[Timer]\nOnCalendar=daily\n"), ("r.service", SERVICE)];
        let target = |kept| plan(kept, &applied(&files), "prod").find_pruned_trigger_target(&folder(kept));
        assert_eq!(target(&files[..1]).unwrap().0.as_str(), "r.service");
        assert_eq!(target(&files[1..]), None);
    }

    #[test]
    fn a_changed_template_reaches_the_instance_that_a_timer_starts() {
        let complete = |service: &str| {
            let timer = "[Timer]\nOnCalendar=daily\n";
            let mut folder = folder(&[("b@.timer", timer), ("b@home.timer", timer), ("b@.service", service)]);
            folder.add_activated_instances().unwrap();
            folder
        };
        let (old, new) = (complete(SERVICE), complete("[Service]\nExecStart=/bin/false\n"));
        let files: Vec<_> =
            old.files.iter().map(|(unit, it)| (unit.as_str(), it.parsed.text.as_str())).collect();
        let plan = ApplyPlan::new(&new, "prod", &applied(&files), &BTreeSet::new(), true);
        assert_eq!(changes(&plan), ["update b@.service inactive", "update b@home.service inactive"]);
    }

    #[test]
    fn changes_by_hand_are_undone() {
        let files = [("a.service", SERVICE), ("b@.service", REPLICAS)];
        let mut view = applied(&files);
        view.units.get_mut(&"a.service".parse().unwrap()).unwrap().desired = DesiredUnitState::Loaded;
        view.units.get_mut(&"b@.service".parse().unwrap()).unwrap().replicas_override = Some(5);
        assert_eq!(
            changes(&plan(&files, &view, "prod")),
            ["start a.service launched", "scale b@.service launched"]
        );
    }

    #[test]
    fn prune_removes_only_records_of_the_same_folder() {
        let mut view =
            applied(&[("a.service", SERVICE), ("b@.service", REPLICAS), ("hand.service", SERVICE)]);
        view.units.get_mut(&"hand.service".parse().unwrap()).unwrap().folder = None;
        let kept = [("a.service", SERVICE)];
        assert_eq!(changes(&plan(&kept, &view, "prod")), ["prune b@.service inactive"]);
        assert_eq!(changes(&plan(&kept, &view, "test")), [""; 0]);
        let without_prune = ApplyPlan::new(&folder(&kept), "prod", &view, &BTreeSet::new(), false);
        assert_eq!((without_prune.changes().count(), without_prune.orphans.len()), (0, 1));
        assert!(!without_prune.is_folder_unfamiliar);
        assert!(plan(&[("other.service", SERVICE)], &view, "prod").is_folder_unfamiliar);
    }

    #[test]
    fn plan_id_depends_on_both_versions_of_a_file() {
        let id = |stored: &str, new: &str| {
            let (stored, new) = (format!("{SERVICE}#{stored}"), format!("{SERVICE}#{new}"));
            plan(&[("a.service", &new)], &applied(&[("a.service", &stored)]), "prod").id()
        };
        assert_eq!(id("1", "2"), id("1", "2"));
        assert!(id("1", "2") != id("1", "3") && id("1", "2") != id("0", "2"));
    }

    #[test]
    fn a_unit_that_should_run_and_was_stopped_is_started() {
        let files = [("a.service", SERVICE), ("b@.service", REPLICAS)];
        let changes_with = |unit: &str, machine: &str, fields: &str| {
            let mut view = applied(&files);
            let placement = r#"{"machine":"m1","generation":7,"reason":"","since":""}"#;
            let state =
                format!(r#"{{"load":"loaded","active":"inactive","sub":"dead","generation":7{fields}}}"#);
            view.placements.insert(unit.parse().unwrap(), serde_json::from_str(placement).unwrap());
            view.write(&format!("machines/{machine}/units/{unit}"), state);
            changes(&plan(&files, &view, "prod"))
        };
        let stopped = r#","was_stopped":true"#;
        assert_eq!(changes_with("a.service", "m1", stopped), ["start a.service launched"]);
        assert_eq!(changes_with("b@2.service", "m1", stopped), ["start b@.service launched"]);
        assert_eq!(changes_with("a.service", "m2", stopped), [""; 0]);
        assert_eq!(changes_with("a.service", "m1", ""), [""; 0], "it has exited by itself");
        for expected in [r#","finished":true"#, r#","refused":true"#, r#","problem":"not started: x""#] {
            assert_eq!(changes_with("a.service", "m1", &format!("{stopped}{expected}")), [""; 0]);
        }
    }
}
