//! Disruption budgets: limits on how many units or machines of a set may be unavailable at once. They apply to all
//! planned disruptions.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

use muster_base::ids::{MachineId, UnitName};

use crate::RecordTime;
use crate::options::UnitPatterns;

pub use crate::options::is_budget_name as is_name;

pub const BUDGETS_DIR: &str = "/muster/budgets";

/// Disruption budget, stored at `/muster/budgets/NAME`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Budget {
    /// Name patterns of the units to which this budget applies. A unit can also name the budget in its `Budget=` option.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub units: Vec<String>,
    /// Metadata filter. The budget covers each machine that has all of these key-value pairs.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[serde(rename = "machines")]
    pub machine_metadata: BTreeMap<String, String>,
    /// Ids of machines to which this budget applies, in addition to the machines that match its metadata filter.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[serde(rename = "only")]
    pub machine_ids: BTreeSet<MachineId>,
    pub max_unavailable: MaxUnavailable,
    /// Machines that this budget is known to cover. An offline machine publishes no metadata, so the budget's metadata
    /// filter cannot match it. This list ensures that such a machine still counts as unavailable.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[serde(rename = "known")]
    pub known_machines: BTreeSet<MachineId>,
    /// Slots reserved for current or imminent disruptions.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "holders")]
    pub reserved_slots: Vec<BudgetSlot>,
}

/// Reservation for one planned disruption.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BudgetSlot {
    /// Name of the unit, or id of the machine, that will be unavailable.
    #[serde(rename = "what")]
    pub unit_or_machine: String,
    #[serde(rename = "by")]
    pub cause: DisruptionCause,
    /// The machine on which the disruption happens, such as the rebooting machine or the machine that a unit moves away
    /// from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<MachineId>,
    pub since: RecordTime,
    /// Human-readable reason.
    pub reason: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DisruptionCause {
    Reboot,
    /// The scheduler moves a unit to another machine, or restarts it for an update.
    Move,
    /// A user stops or restarts a unit.
    Stop,
    /// `muster run` executes a command on the machine.
    Run,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MaxUnavailable {
    Count(u32),
    /// Limit as a percentage of the budget's units and machines. The resulting count is rounded down, but is at least
    /// one.
    Percent(u8),
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid limit \"{0}\": expected a number or a percentage such as 25%")]
pub struct ParseMaxUnavailableError(String);

/// The units or machines that a budget covers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BudgetMembers {
    pub members: BTreeSet<String>,
    /// The budget's units that are not serving and its machines that are offline. Both planned and unplanned outages are
    /// included.
    pub down: BTreeSet<String>,
    /// The units in `down` that may still be serving. Disrupting one of them needs room in the budget.
    pub unconfirmed: BTreeSet<String>,
    /// The budget's adopted units and copies of global units, by machine id. They cannot move, so a slot for a machine
    /// counts them as unavailable too.
    pub by_machine: BTreeMap<String, Vec<String>>,
    /// The members that are copies of global units, with their machines.
    pub global_copies: BTreeMap<String, MachineId>,
}

/// Returns the name under which budgets list an adopted unit, or one copy of a global unit.
pub fn copy_member_name(unit: &UnitName, id: &MachineId) -> String {
    format!("{unit} on {id}")
}

pub fn parse_copy_member_name(name: &str) -> Option<(UnitName, MachineId)> {
    let (unit, id) = name.split_once(" on ")?;
    Some((unit.parse().ok()?, id.parse().ok()?))
}

impl BudgetMembers {
    /// Returns the units and machines that the disruption reserved by `slot` makes unavailable.
    pub fn members_disrupted_by(&self, slot: &BudgetSlot) -> Vec<&String> {
        let copies = self.by_machine.get(&slot.unit_or_machine).into_iter().flatten();
        self.members.get(&slot.unit_or_machine).into_iter().chain(copies).collect()
    }
}

impl MaxUnavailable {
    /// Returns how many units or machines may be unavailable at once, if the budget covers `total` of them.
    pub fn to_count(self, total: usize) -> usize {
        match self {
            Self::Count(count) => count as usize,
            Self::Percent(percent) => (total * usize::from(percent) / 100).max(1),
        }
    }
}

impl FromStr for MaxUnavailable {
    type Err = ParseMaxUnavailableError;

    fn from_str(text: &str) -> Result<Self, ParseMaxUnavailableError> {
        let parse_error = || ParseMaxUnavailableError(text.into());
        match text.strip_suffix('%') {
            Some(percent) => percent
                .parse()
                .ok()
                .filter(|percent| (1..=100).contains(percent))
                .map(Self::Percent)
                .ok_or_else(parse_error),
            None => text.parse().map(Self::Count).map_err(|_| parse_error()),
        }
    }
}

impl fmt::Display for MaxUnavailable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Count(count) => write!(f, "{count}"),
            Self::Percent(percent) => write!(f, "{percent}%"),
        }
    }
}

impl Serialize for MaxUnavailable {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Count(count) => serializer.serialize_u32(*count),
            Self::Percent(_) => serializer.collect_str(self),
        }
    }
}

impl<'de> Deserialize<'de> for MaxUnavailable {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum NumberOrText {
            Number(u32),
            Text(String),
        }
        match NumberOrText::deserialize(deserializer)? {
            NumberOrText::Number(count) => Ok(Self::Count(count)),
            NumberOrText::Text(text) => text.parse().map_err(D::Error::custom),
        }
    }
}

impl Budget {
    pub fn unit_patterns(&self) -> UnitPatterns {
        UnitPatterns::new(&self.units)
    }

    pub fn covers_machine(&self, id: &MachineId, metadata: &BTreeMap<String, String>) -> bool {
        let has = |(key, value): (&String, &String)| metadata.get(key) == Some(value);
        self.machine_ids.contains(id)
            || !self.machine_metadata.is_empty() && self.machine_metadata.iter().all(has)
    }

    /// Returns the units and machines that count against the budget, because they are down or are reserved for a planned
    /// disruption.
    pub fn unavailable_members(&self, covered: &BudgetMembers) -> BTreeSet<String> {
        let reserved = self.reserved_slots.iter().flat_map(|slot| covered.members_disrupted_by(slot));
        covered.down.iter().chain(reserved).cloned().collect()
    }

    /// Adds the reservations in `slots` to the budget. Ignores reservations for units or machines that the budget does
    /// not cover. Returns whether any was added.
    ///
    /// # Errors
    /// Returns a human-readable message if the limit would be exceeded. The budget is then unchanged.
    pub fn reserve_slots(&mut self, covered: &BudgetMembers, slots: &[BudgetSlot]) -> Result<bool, String> {
        let counted: Vec<&BudgetSlot> =
            slots.iter().filter(|slot| !covered.members_disrupted_by(slot).is_empty()).collect();
        if counted.is_empty() {
            return Ok(false);
        }
        let unavailable = self.unavailable_members(covered);
        let mut unavailable_after = unavailable.clone();
        unavailable_after.extend(counted.iter().flat_map(|slot| covered.members_disrupted_by(slot)).cloned());
        let limit = self.max_unavailable.to_count(covered.members.len());
        let may_be_serving = |slot: &&BudgetSlot| {
            covered.members_disrupted_by(slot).iter().any(|member| covered.unconfirmed.contains(*member))
                && self.reserved_slots.iter().all(|held| held.unit_or_machine != slot.unit_or_machine)
        };
        // Allow a reservation that makes no further unit or machine unavailable, even above the limit.
        let is_disruptive = unavailable_after != unavailable || counted.iter().any(may_be_serving);
        // Nothing can part a machine from its global copies, so they share a slot with whatever else stops there.
        let is_bound_here = |member: &&String| {
            let machine = covered.global_copies.get(*member);
            machine.is_some() && counted.iter().all(|slot| slot.machine.as_ref() == machine)
        };
        let [others, others_after] = [&unavailable, &unavailable_after]
            .map(|members| members.iter().filter(|member| !is_bound_here(member)).count());
        if others_after.max(others + 1).min(unavailable_after.len()) > limit && is_disruptive {
            let names = unavailable.iter().cloned().collect::<Vec<_>>().join(", ");
            let unavailable = if names.is_empty() && unavailable_after.len() > 1 {
                format!("but this would stop {} at once", unavailable_after.len())
            } else if names.is_empty() {
                "currently unavailable: none".into()
            } else {
                format!("currently unavailable: {names}")
            };
            return Err(format!(
                "at most {limit} of {} may be unavailable, {unavailable}",
                covered.members.len()
            ));
        }
        let is_new = |slot: &&BudgetSlot| {
            !self
                .reserved_slots
                .iter()
                // The reboot of a unit's former machine ends at another time.
                .filter(|held| held.cause != DisruptionCause::Reboot || held.machine == slot.machine)
                .any(|held| (&held.unit_or_machine, held.cause) == (&slot.unit_or_machine, slot.cause))
        };
        let new: Vec<BudgetSlot> = counted.into_iter().filter(is_new).cloned().collect();
        let changed = !new.is_empty();
        self.reserved_slots.extend(new);
        Ok(changed)
    }
}

pub fn record_key(name: &str) -> String {
    format!("{BUDGETS_DIR}/{name}")
}

/// Returns the budget name in a key below [`BUDGETS_DIR`].
pub fn parse_budget_key(key: &str) -> Option<&str> {
    key.strip_prefix(BUDGETS_DIR)?.strip_prefix('/').filter(|name| is_name(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_global_copies_of_a_machine_share_a_slot_with_its_other_units() {
        let mut covered = budget_members(&["db", "web"], &[]);
        for (unit, id) in [("a", "m1"), ("b", "m1"), ("a", "m2")] {
            let member = format!("{unit} on {id}");
            covered.members.insert(member.clone());
            covered.by_machine.entry(id.into()).or_default().push(member.clone());
            covered.global_copies.insert(member, id.parse().unwrap());
        }
        let mut budget: Budget = serde_json::from_str(r#"{"max_unavailable":1}"#).unwrap();
        let mut is_granted = |what: &str, id: &str| {
            let slot = serde_json::json!({"what": what, "by": "reboot", "machine": id, "since": "2030-01-01T00:00:00Z", "reason": ""});
            budget.reserve_slots(&covered, &[serde_json::from_value(slot).unwrap()]).is_ok()
        };
        let granted =
            [("m1", "m1"), ("m2", "m2"), ("db", "m1"), ("web", "m1")].map(|(what, id)| is_granted(what, id));
        assert_eq!(granted, [true, false, true, false]);
    }

    fn slot(what: &str, by: DisruptionCause) -> BudgetSlot {
        let since = RecordTime::new("2026-01-31T12:00:00Z".parse().unwrap());
        BudgetSlot { unit_or_machine: what.into(), cause: by, machine: None, since, reason: "r".into() }
    }

    fn budget_members(members: &[&str], down: &[&str]) -> BudgetMembers {
        let set = |list: &[&str]| list.iter().map(|text| text.to_string()).collect();
        BudgetMembers { members: set(members), down: set(down), ..BudgetMembers::default() }
    }

    fn budget_with_limit(limit: &str) -> Budget {
        serde_json::from_str(&format!(r#"{{"units":["db@*"],"max_unavailable":{limit}}}"#)).unwrap()
    }

    #[test]
    fn members_already_down_count_against_the_budget() {
        let total = ["a", "b", "c"];
        let mut budget = budget_with_limit("1");
        assert!(
            budget
                .reserve_slots(&budget_members(&total, &["c"]), &[slot("a", DisruptionCause::Move)])
                .is_err()
        );
        assert!(budget.reserved_slots.is_empty(), "nothing was taken");
        // A member that is already down can always be reserved.
        assert_eq!(
            budget.reserve_slots(&budget_members(&total, &["c"]), &[slot("c", DisruptionCause::Stop)]),
            Ok(true)
        );
        assert_eq!(
            budget
                .reserve_slots(&budget_members(&total, &[]), &[slot("a", DisruptionCause::Move)])
                .unwrap_err(),
            "at most 1 of 3 may be unavailable, currently unavailable: c"
        );
    }

    #[test]
    fn an_unconfirmed_member_needs_room_although_it_counts_as_down() {
        let reserve = |down: &[&str]| {
            let covered =
                BudgetMembers { unconfirmed: ["a".into()].into(), ..budget_members(&["a", "b"], down) };
            budget_with_limit("1").reserve_slots(&covered, &[slot("a", DisruptionCause::Reboot)])
        };
        assert_eq!(reserve(&["a"]), Ok(true));
        assert!(reserve(&["a", "b"]).is_err());
    }

    #[test]
    fn reservation_is_atomic_and_idempotent() {
        let total = ["a", "b", "c", "d"];
        let mut budget = budget_with_limit("\"50%\"");
        let both = [
            slot("a", DisruptionCause::Reboot),
            slot("b", DisruptionCause::Reboot),
            slot("x", DisruptionCause::Reboot),
        ];
        assert_eq!(budget.reserve_slots(&budget_members(&total, &[]), &both), Ok(true));
        assert_eq!(
            (budget.reserve_slots(&budget_members(&total, &[]), &both), budget.reserved_slots.len()),
            (Ok(false), 2)
        );
        assert_eq!(
            budget.reserve_slots(&budget_members(&total, &[]), &[slot("a", DisruptionCause::Move)]),
            Ok(true),
            "another one has a slot of its own"
        );
        assert!(
            budget.reserve_slots(&budget_members(&total, &[]), &[slot("c", DisruptionCause::Move)]).is_err()
        );
        assert_eq!(
            budget.reserve_slots(&budget_members(&total, &[]), &[slot("x", DisruptionCause::Move)]),
            Ok(false),
            "it is not counted"
        );
    }

    #[test]
    fn slot_of_a_machine_covers_its_adopted_units() {
        let adopted = ["m1", "m2"].map(|id| (id.to_string(), vec![format!("a on {id}")])).into();
        let covered = BudgetMembers { by_machine: adopted, ..budget_members(&["a on m1", "a on m2"], &[]) };
        let mut budget = budget_with_limit("1");
        assert_eq!(budget.reserve_slots(&covered, &[slot("m1", DisruptionCause::Reboot)]), Ok(true));
        assert_eq!(
            budget.reserve_slots(&covered, &[slot("m2", DisruptionCause::Run)]).unwrap_err(),
            "at most 1 of 2 may be unavailable, currently unavailable: a on m1"
        );
        assert_eq!(budget.reserve_slots(&covered, &[slot("m3", DisruptionCause::Reboot)]), Ok(false));
    }

    #[test]
    fn limits_are_numbers_or_percentages() {
        assert_eq!(
            (
                "25%".parse::<MaxUnavailable>().unwrap().to_count(9),
                "10%".parse::<MaxUnavailable>().unwrap().to_count(3)
            ),
            (2, 1)
        );
        assert_eq!(
            serde_json::to_string(&budget_with_limit("\"25%\"")).unwrap(),
            r#"{"units":["db@*"],"max_unavailable":"25%"}"#
        );
        for parse_error in ["", "-1", "0%", "101%", "1.5", "%"] {
            assert!(parse_error.parse::<MaxUnavailable>().is_err(), "{parse_error}");
        }
    }
}
