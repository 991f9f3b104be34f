//! The options of a unit that exclude each other.

use super::values::{UnitPatterns, matches};
use super::{ON_HEARTBEAT_LOST_OPTION, REPLICAS_OPTION, UnitOptions};
use crate::unitfile::OptionsError;

/// Maximum number of values for `MachineOf=`, `Conflicts=` or `Replaces=`. The limit bounds the cost of comparing each
/// value with all units.
const MAX_UNIT_PATTERNS: usize = 1000;

impl UnitOptions {
    pub(super) fn check_option_conflicts(&self) -> Result<(), OptionsError> {
        let given = [
            ("MachineID", self.machine_id.is_some()),
            ("MachineOf", !self.machine_of.is_empty()),
            ("Conflicts", !self.conflicts.is_empty()),
            ("Global", self.global),
            ("Replaces", !self.replaces.is_empty()),
            ("OnFailure", !self.on_failure.leaves_unit_failed()),
            (ON_HEARTBEAT_LOST_OPTION, !self.on_heartbeat_lost.takes_no_action()),
            (REPLICAS_OPTION, self.replicas.is_some()),
            ("MaxPerMachine", self.affinity.max_per_machine.is_some()),
            ("Spread", !self.affinity.spread_keys.is_empty()),
            ("Prefer", !self.affinity.rules.is_empty()),
            ("Sticky", self.is_sticky()),
        ];
        let exclusive = [
            ("MachineID", "MachineOf"),
            ("MachineID", "Conflicts"),
            ("MachineID", "Global"),
            ("MachineID", "Replaces"),
            ("Global", "MachineOf"),
            ("Global", "Replaces"),
            ("Global", "OnFailure"),
            ("Global", ON_HEARTBEAT_LOST_OPTION),
            ("Global", REPLICAS_OPTION),
            ("Global", "MaxPerMachine"),
            ("Global", "Spread"),
            ("Global", "Prefer"),
            ("Global", "Sticky"),
            ("Conflicts", "Replaces"),
        ];
        if self.is_sticky() && self.moves_after_failure() {
            return Err(OptionsError::StickyMove);
        }
        let is_given = |name: &str| given.iter().any(|(option, set)| *option == name && *set);
        for (one, other) in exclusive {
            if is_given(one) && is_given(other) {
                return Err(OptionsError::Exclusive { one, other });
            }
        }
        for (option, count) in [
            ("MachineOf", self.machine_of.len()),
            ("Conflicts", self.conflicts.len()),
            ("Replaces", self.replaces.len()),
        ] {
            if count > MAX_UNIT_PATTERNS {
                return Err(OptionsError::TooMany { option, most: MAX_UNIT_PATTERNS });
            }
        }
        for (by, list) in [("Conflicts", &self.conflicts), ("Replaces", &self.replaces)] {
            let compiled = UnitPatterns::new(list);
            if let Some(target) = self.machine_of.iter().find(|target| compiled.matches(target)) {
                let pattern =
                    list.iter().find(|pattern| matches(pattern, target)).cloned().unwrap_or_default();
                return Err(OptionsError::Contradiction { target: target.clone(), by, pattern });
            }
        }
        Ok(())
    }
}
