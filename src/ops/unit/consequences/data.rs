//! Words what a plan does to the data of sticky groups: what it leaves behind, and what its units find or miss.

use std::collections::BTreeSet;

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::text::abridged_list;
use muster_cluster::ClusterView;
use muster_cluster::view::placement_notes::describe_split_group;
use muster_model::groups::group_members;
use muster_model::homes::Home;
use muster_model::homes::pending::{MissedOnTarget, PendingMoves};
use muster_model::homes::verdict::{PlannedStart, RecordedCopy, UNNAMED_LOCATION, judge_data};
use muster_model::options::local_data::dropped_locations;
use muster_model::records::unit::{DesiredUnitState, UnitRecord};
use muster_model::replicas;
use muster_model::unitfile::quadlet::data_volume_prefix;
use muster_model::unitfile::specifiers::expand_location;
use muster_schedule::placement::planner::homes::{hostname, is_home_in_use, named_data, only_machine};
use muster_schedule::{PlacementAction, forecast};

use super::{Consequences, is_removal};
use crate::left_behind::{self, LeftData};
use crate::unit::change::{UnitCommand, UnitEffect, simulate_effects};

/// The cluster before and after a plan.
struct PlanOutcome<'a> {
    before: &'a ClusterView,
    after: &'a ClusterView,
    actions: Vec<PlacementAction>,
    /// The owners of recorded data that the plan removes or retires, and those that are gone already.
    removed: Vec<&'a UnitName>,
    destroyed_earlier: Vec<&'a UnitName>,
    left_behind: Vec<LeftData>,
}

impl Consequences {
    pub(super) fn add_data_notes(
        &mut self,
        cluster: &ClusterView,
        effects: &[UnitEffect],
        retired: &[UnitName],
    ) {
        for effect in effects {
            match &effect.after {
                None => self.add_destroyed(cluster, &effect.change.unit),
                Some(_) if effect.new_file().is_some() => self.add_new_file(cluster, effect),
                Some(_) => {}
            }
        }
        let has_moves = !cluster.moves.is_empty() || !cluster.transfers.is_empty();
        if cluster.homes.is_empty() || !has_moves && !effects.iter().any(may_change_data) {
            return;
        }
        let mut after = cluster.clone();
        simulate_effects(effects, &mut after);
        let owners = BTreeSet::from_iter(
            cluster.homes.iter().flat_map(|(sticky, home)| home.group_data.keys().chain([sticky])),
        );
        let is_leaving = |unit: &UnitName| {
            !is_home_in_use(&after, unit)
                || retired.contains(unit)
                || unit.template().is_some_and(|template| retired.contains(&template))
        };
        let (removed, mut destroyed_earlier): (_, Vec<_>) = owners
            .into_iter()
            .filter(|unit| is_leaving(unit))
            .partition(|unit| is_home_in_use(cluster, unit));
        let (actions, left_behind) = (forecast(&after), left_behind::list(&after));
        destroyed_earlier.retain(|unit| left_behind.iter().any(|left| left.unit == **unit));
        let outcome =
            PlanOutcome { before: cluster, after: &after, actions, removed, destroyed_earlier, left_behind };
        for effect in effects.iter().filter(|effect| may_change_data(effect)) {
            let copies = replicas::copies(&effect.change.unit, effect.after.as_ref(), |_| false);
            let split = |state: &ClusterView, unit| describe_split_group(&state.units, &cluster.homes, unit);
            let mut joined = copies.iter().filter(|unit| split(cluster, *unit).is_none());
            self.split_group =
                self.split_group.take().or_else(|| joined.find_map(|unit| split(&after, unit)));
            copies.iter().for_each(|unit| self.add_start(&outcome, effect, unit));
        }
        self.empty_starts.dedup();
        self.add_starts_after_moves(&outcome, effects);
    }

    /// Notes the data that the plan makes a pending move leave behind, also that of units which the plan does not change.
    fn add_starts_after_moves(
        &mut self,
        PlanOutcome { before, after, .. }: &PlanOutcome<'_>,
        effects: &[UnitEffect],
    ) {
        let pending = PendingMoves { requests: &before.moves, transfers: &before.transfers };
        let changed_owner = |unit: &UnitName| {
            let mut owners = effects.iter().map(|effect| &effect.change.unit);
            owners.find(|owner| *owner == unit || Some(*owner) == unit.template().as_ref())
        };
        for MissedOnTarget { unit, target, copy } in
            pending.missed_copies(&before.homes, &before.units, &after.units)
        {
            let text = describe_missed(before, (unit, &copy.location), None, &copy);
            let text = format!("{text} and a move to {} is under way", hostname(before, target));
            let owner = changed_owner(unit).unwrap_or(unit);
            // A printed plan has rows only for its own units.
            let cause = group_members(&after.units, unit).into_iter().find_map(changed_owner);
            self.notes.push(match cause.filter(|_| changed_owner(unit).is_none()) {
                Some(cause) => (cause.clone(), format!("is tied to {unit}, which {text}")),
                None => (owner.clone(), text),
            });
            if !self.empty_starts.contains(owner) {
                self.empty_starts.push(owner.clone());
            }
        }
    }

    /// Notes the data that one copy of `effect` stops using, misses or finds.
    fn add_start(&mut self, outcome: &PlanOutcome<'_>, effect: &UnitEffect, unit: &UnitName) {
        let (PlanOutcome { before, after, .. }, owner) = (outcome, &effect.change.unit);
        let is_wanted =
            |record: &&UnitRecord| record.desired > DesiredUnitState::Inactive || effect.before.is_none();
        let Some(options) = after.units.get(unit).filter(is_wanted).map(|record| &record.options) else {
            return;
        };
        let present = before.placements.get(unit).and_then(|placement| placement.machine.as_ref());
        let likely = outcome.planned_machine(unit).or(present);
        let certain = only_machine(after, unit).or(likely.filter(|_| present.is_some()));
        let (group, old) = (group_members(&after.units, unit), named_data(before, unit));
        let is_member =
            before.homes.iter().any(|(sticky, home)| group.contains(&sticky) || home.has_had_member(unit));
        // `add_new_file` has this note for a unit with a home of its own.
        if let Some(machine) = present.or(likely).filter(|_| is_member && !before.homes.contains_key(unit)) {
            for location in dropped_locations(&old, &named_data(after, unit)) {
                let text = format!("no longer uses the data in {location} on {}", hostname(before, machine));
                self.notes.push((owner.clone(), text));
                self.empty_starts.push(owner.clone());
            }
        }
        let is_new = effect.before.is_none();
        let unnamed = (is_new && options.is_sticky() && options.data.is_empty()).then_some(UNNAMED_LOCATION);
        for named in options.data.iter().map(String::as_str).chain(unnamed) {
            let location = expand_location(unit, named);
            if present.is_some() && present == certain && old.contains(&location) {
                continue;
            }
            let judge = |removed, machine| {
                judge_data(&before.homes, PlannedStart { unit, group: &group, removed, machine }, named)
            };
            let is_first_start = options.is_sticky() && !before.homes.contains_key(unit);
            let may_follow_destroyed = |copy: &RecordedCopy<'_>| {
                // Another name with another directory is another unit, unless Muster has derived the directory from the name.
                let is_derived =
                    !named.contains(unit.prefix()) || named.starts_with(&data_volume_prefix(unit));
                is_first_start && named != UNNAMED_LOCATION && (is_derived || copy.location == location)
                    || is_new && has_left_home(before, unit, copy)
            };
            let of_destroyed = judge(&outcome.destroyed_earlier, certain).missed.filter(may_follow_destroyed);
            let missed = judge(if is_new { &outcome.removed } else { &[] }, certain).missed.or(of_destroyed);
            let missed = missed.or_else(|| outcome.uncopied_data(&location).filter(|_| is_new));
            let (subject, text) = if let Some(missed) = missed {
                self.empty_starts.push(owner.clone());
                (owner, describe_missed(before, (unit, &location), certain, &missed))
            } else {
                let foreign = judge(&[], certain.or(likely)).foreign.into_iter().filter(|_| is_first_start);
                let Some((text, question)) =
                    foreign.filter_map(|copy| outcome.describe_foreign(&copy)).next()
                else {
                    continue;
                };
                self.other_questions.extend(question);
                (unit, text)
            };
            let note = (subject.clone(), text);
            if !self.notes.contains(&note) {
                self.notes.push(note);
            }
        }
    }

    fn add_destroyed(&mut self, cluster: &ClusterView, owner: &UnitName) {
        for (unit, home) in homes_of(cluster, owner) {
            let text = if cluster.machines.contains_key(&home.machine) {
                format!(
                    "leaves {}; `muster unit forget {unit}` keeps a new {unit} from returning to it",
                    describe(home)
                )
            } else {
                format!(
                    "leaves {}, which is unreachable; a new {unit} waits for that until `muster unit forget {unit}`",
                    describe(home)
                )
            };
            self.notes.push((owner.clone(), text));
        }
    }

    fn add_new_file(&mut self, cluster: &ClusterView, effect: &UnitEffect) {
        let Some((owner, record)) = effect.new_record() else { return };
        let locations =
            |unit| BTreeSet::from_iter(record.options.data.iter().map(|it| expand_location(unit, it)));
        for (unit, home) in homes_of(cluster, owner) {
            let unused = Home {
                data: dropped_locations(&home.data, &locations(unit)),
                ..Home::new(home.machine.clone(), &home.hostname)
            };
            let was_named = |location: &String| {
                let named =
                    |it: &BTreeSet<String>| it.iter().any(|it| expand_location(unit, it) == *location);
                // After a revert, the stored file is not the one that runs.
                cluster
                    .units
                    .get(unit)
                    .or(effect.before.as_ref())
                    .is_none_or(|running| named(&running.options.data))
            };
            let mut add = |text| self.notes.push((owner.clone(), text));
            let was_sticky = effect.before.as_ref().is_some_and(|before| before.options.is_sticky());
            if !record.options.is_sticky() {
                if record.options.gives_up_data() {
                    add(format!("is not sticky, so a move leaves {} behind", describe(home)));
                } else if was_sticky {
                    add(format!("leaves {}; `muster unit data` lists it", describe(home)));
                    self.empty_starts.push(owner.clone());
                }
                continue;
            }
            if !was_sticky && (home.data.is_empty() || unused.data != home.data) {
                add(format!(
                    "returns to {}",
                    describe(&Home { data: &home.data - &unused.data, ..home.clone() })
                ));
            }
            if unused.data.iter().any(was_named) {
                add(format!("no longer uses {}", describe(&unused)));
                self.empty_starts.push(owner.clone());
            }
        }
    }

    /// Notes the units that may move once the plan has removed the sticky unit that requires them.
    pub(super) fn add_released_units(&mut self, cluster: &ClusterView, effects: &[UnitEffect]) {
        let removed = BTreeSet::from_iter(
            effects.iter().filter(|effect| is_removal(effect)).flat_map(|effect| &effect.copies),
        );
        for (sticky, home) in removed.iter().filter_map(|unit| cluster.homes.get_key_value(*unit)) {
            let Some(record) = cluster.units.get(sticky) else { continue };
            let is_released = |unit: &&UnitName| {
                let relies_on_group =
                    |other: &UnitRecord| other.options.sticky.is_none() && other.options.stays_with_data();
                !removed.contains(*unit) && cluster.units.get(*unit).is_some_and(relies_on_group)
            };
            let text = format!(
                "is no longer kept on {} by {sticky}; if it has data there, give it Sticky=yes",
                home.hostname
            );
            self.notes.extend(
                record
                    .options
                    .ties
                    .requires
                    .iter()
                    .filter(is_released)
                    .map(|unit| (unit.clone(), text.clone())),
            );
        }
    }
}

impl PlanOutcome<'_> {
    /// Returns the newest data in `location` of a removed unit that has moved without it.
    fn uncopied_data(&self, location: &str) -> Option<RecordedCopy<'_>> {
        self.removed.iter().find_map(|owner| {
            let place = self
                .before
                .homes
                .get(*owner)?
                .home_of_uncopied_data()
                .filter(|it| it.has_current(location))?;
            Some(RecordedCopy { owner, place, location: location.into() })
        })
    }

    fn planned_machine(&self, unit: &UnitName) -> Option<&MachineId> {
        self.actions.iter().rev().find_map(|action| match action {
            PlacementAction::Place { unit: placed, machine, .. } if placed == unit => Some(machine),
            _ => None,
        })
    }

    /// Words a first start on another unit's `copy`, if that is left behind or its unit is retired. The latter has a question.
    fn describe_foreign(
        &self,
        RecordedCopy { owner, place, location }: &RecordedCopy<'_>,
    ) -> Option<(String, Option<String>)> {
        let is_left = |left: &LeftData| {
            left.unit == **owner && left.machine == place.machine && left.data.contains(location)
        };
        let host = &place.hostname;
        if self.left_behind.iter().any(is_left) {
            Some((format!("starts on {host} and finds the data that {owner} has left in {location}"), None))
        } else {
            let is_kept = self.removed.contains(owner) && is_home_in_use(self.after, owner);
            is_kept.then(|| {
                (
                    format!(
                        "starts on {host} and shares {location} with {owner}, which only --prune removes"
                    ),
                    Some(format!("Let a second unit write to {location} beside {owner}?")),
                )
            })
        }
    }
}

/// Returns whether `copy` has moved on from the home of `unit`, as it does after a rename.
fn has_left_home(cluster: &ClusterView, unit: &UnitName, copy: &RecordedCopy<'_>) -> bool {
    let is_own_home =
        |place: &Home| cluster.homes.get(unit).is_some_and(|home| home.machine == place.machine);
    copy.place.earlier.iter().any(|place| is_own_home(place) && place.has_current(&copy.location))
}

/// Words a start of `unit` on `machine` that does not find `missed` in `location`.
fn describe_missed(
    cluster: &ClusterView,
    (unit, location): (&UnitName, &str),
    machine: Option<&MachineId>,
    missed: &RecordedCopy<'_>,
) -> String {
    let (RecordedCopy { owner, place, location: former }, host) = (missed, &missed.place.hostname);
    if *owner == unit || machine.is_some() && former == location {
        let start = machine.map_or("may start".into(), |id| format!("starts on {}", hostname(cluster, id)));
        let data = if *owner == unit { "its data".into() } else { format!("the data of {owner}") };
        let location = if location == UNNAMED_LOCATION { "copy" } else { location };
        return format!("{start} with an empty or old {location}, because {data} is on {host}");
    }
    let setting = match former.strip_prefix("/var/lib/") {
        _ if former == location => None,
        Some(name) => Some(format!("use StateDirectory={name}")),
        None => Some(format!("use Volume={former}:PATH")),
    };
    let pin = (machine != Some(&place.machine)).then(|| format!("set [X-Fleet] MachineID={host}"));
    let advice = Vec::from_iter(setting.into_iter().chain(pin)).join(" and ");
    let data = if former == UNNAMED_LOCATION { "its data".into() } else { format!("the data in {former}") };
    format!("may start empty: {owner} leaves {data} on {host}; to keep that, keep the name, or {advice}")
}

/// Returns whether a unit that may have data gets another file, a machine or more replicas.
pub(super) fn may_change_data(effect: &UnitEffect) -> bool {
    let may_have_data = |record: &UnitRecord| record.options.is_sticky() || !record.options.data.is_empty();
    effect.after.as_ref().is_some_and(|record| record.options.sticky != Some(false) && !record.options.global)
        && effect.before.iter().chain(&effect.after).any(may_have_data)
        && may_change_group(effect)
}

/// Returns whether the new file of a sticky unit lacks one of its locations. That needs no right to read the homes.
pub(super) fn drops_location(effect: &UnitEffect) -> bool {
    effect.before.as_ref().zip(effect.after.as_ref()).is_some_and(|(before, after)| {
        before.options.is_sticky()
            && !after.options.gives_up_data()
            && !dropped_locations(&before.options.data, &after.options.data).is_empty()
    })
}

/// Returns whether a unit gets another file, a machine or more replicas. Even one without data can tie others together.
pub(super) fn may_change_group(effect: &UnitEffect) -> bool {
    let was_placed = effect.before.as_ref().is_some_and(|record| record.desired > DesiredUnitState::Inactive);
    effect.new_file().is_some() || !was_placed || matches!(effect.change.request, UnitCommand::Scale(_))
}

/// Returns the homes of a unit, or of a template's replicas.
fn homes_of<'a>(
    cluster: &'a ClusterView,
    owner: &'a UnitName,
) -> impl Iterator<Item = (&'a UnitName, &'a Home)> {
    cluster.homes.iter().filter(move |(unit, _)| *unit == owner || unit.template().as_ref() == Some(owner))
}

fn describe(home: &Home) -> String {
    let data = abridged_list(BTreeSet::from_iter(home.all_data()).into_iter().map(String::as_str));
    if data.is_empty() {
        format!("its data on {}", home.hostname)
    } else {
        format!("the data in {data} on {}", home.hostname)
    }
}
