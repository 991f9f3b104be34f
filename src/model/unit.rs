//! Records of units: what users want, where the engine puts it, what came of it.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::ids::{MachineId, UnitName};

use super::Moment;
use super::failure::Failures;
use super::options::Options;

/// How far a unit is to be taken, as in fleet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Desired {
    /// Known to the cluster, placed nowhere.
    Inactive,
    /// Placed, its file known to systemd there; not started.
    Loaded,
    /// Placed and started.
    Launched,
}

impl fmt::Display for Desired {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Inactive => "inactive",
            Self::Loaded => "loaded",
            Self::Launched => "launched",
        })
    }
}

/// A word that names no desired state.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("\"{0}\" is none of inactive, loaded, launched")]
pub struct UnknownDesired(String);

impl FromStr for Desired {
    type Err = UnknownDesired;

    fn from_str(word: &str) -> Result<Self, UnknownDesired> {
        [Self::Inactive, Self::Loaded, Self::Launched]
            .into_iter()
            .find(|desired| desired.to_string() == word)
            .ok_or_else(|| UnknownDesired(word.into()))
    }
}

/// What is done about a unit that is to run and does already. One that does not is started in any case.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verb {
    /// Nothing.
    #[default]
    Start,
    /// It is stopped and started.
    Restart,
    /// It is told to read its configuration again. One that does not run is not started, and that is an error.
    Reload,
}

impl Verb {
    /// Whether there is nothing special about it.
    pub fn is_start(&self) -> bool {
        *self == Self::Start
    }
}

/// What a machine does with a unit that runs once when it is cut off from the store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Partition {
    /// Lets it run. It may run twice until the split heals.
    #[default]
    Keep,
    /// Stops it before another machine may start it: see [`guard`](super::guard).
    Stop,
}

/// `/muster/units/NAME`: what users want of a unit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitRecord {
    /// SHA-1 of the text in hex; the text lies under `/muster/files/HASH`.
    pub hash: String,
    /// What the text asks of the cluster.
    pub options: Options,
    /// How far it is to be taken.
    pub desired: Desired,
    /// Raised by one whenever a user asks for something, be it the same again: agents act once on each. Begins with the store's index,
    /// and so above that of any earlier unit of the name.
    pub generation: u64,
    /// What to do on a machine that is cut off.
    #[serde(default)]
    pub partition: Partition,
    /// How many seconds it takes at most to stop, which others wait for if `partition` is `stop`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_within: Option<u64>,
    /// What this request asks of a unit that runs.
    #[serde(default, skip_serializing_if = "Verb::is_start")]
    pub verb: Verb,
    /// The template that has to be on the machine beside the unit: see [`socket`](super::socket).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub template: Option<UnitName>,
    /// How many instances of this template there are to be, whatever its text says.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scale: Option<u32>,
}

/// `/muster/schedule/NAME`: where the engine puts a unit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduleRecord {
    /// The machine; `null` while there is none for it.
    pub machine: Option<MachineId>,
    /// The fencing token, handed to the unit as `MUSTER_GENERATION`: the store's index at which the engine decided.
    /// Every later placement of the unit has a greater one, even if the unit was destroyed meanwhile.
    pub generation: u64,
    /// Why it is there, or what stands in its way, for people.
    pub reason: String,
    /// When the engine decided (RFC 3339).
    pub since: String,
    /// The generation of the unit's record that this answers.
    #[serde(default)]
    pub request: u64,
    /// The request that was done with: a service of the type `oneshot` has ended successfully. It is not started again for that, here
    /// or elsewhere.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub finished: Option<u64>,
    /// How often it has failed in a row, and was started again for that.
    #[serde(default, skip_serializing_if = "Failures::is_none")]
    pub failures: Failures,
}

/// So long takes what does not stop by itself on a machine that is cut off.
pub const UNBOUND: u64 = u64::MAX;

/// `/muster/assignments/ID/NAME`: what the engine wants of one machine. A unit that is not mentioned there stays as it is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AssignmentRecord {
    /// SHA-1 of the text.
    pub hash: String,
    /// How far it is to be taken there; `inactive`: nothing of it is to stay.
    pub desired: Desired,
    /// The placement's generation; a global unit's is that of its record.
    pub generation: u64,
    /// The generation of the unit's record that this answers.
    pub request: u64,
    /// What that asks of a unit that runs.
    #[serde(default, skip_serializing_if = "Verb::is_start")]
    pub verb: Verb,
    /// It must not run twice: it runs only under the machine's guard, and takes so many seconds at most to stop.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_within: Option<u64>,
    /// How many seconds what the machine was told before may take to stop, [`UNBOUND`] if nothing stops that for certain. It matters until
    /// the machine says that it has acted on this record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub earlier: Option<u64>,
    /// The machine that has the unit now: here it goes on until it runs there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moved_to: Option<MachineId>,
}

/// In seconds.
const YEAR: u64 = 365 * 24 * 60 * 60;

impl AssignmentRecord {
    /// How many seconds it takes at most until the machine runs nothing of the unit any more, counted from when its guard has gone. `None`:
    /// nobody knows.
    pub fn bound(&self) -> Option<u64> {
        let bound = self.stop_within?.max(self.earlier.unwrap_or_default());
        // Whoever has written more has not meant it, and clocks end somewhere.
        (bound != UNBOUND).then_some(bound.min(YEAR))
    }

    /// The same record for a machine that was told `before` something else of the unit, and may not have heard this yet.
    pub fn after(self, before: &Self) -> Self {
        let is_same = (&self.hash, self.stop_within) == (&before.hash, before.stop_within);
        let earlier = match self.stop_within {
            None => None,
            Some(_) if is_same => before.earlier,
            Some(_) => Some(before.bound().unwrap_or(UNBOUND)),
        };
        Self { earlier, ..self }
    }

    /// Whether a machine that says so of the unit has acted on this record.
    pub fn is_done(&self, state: &UnitState) -> bool {
        state.hash == self.hash && state.request >= self.request && state.generation >= self.generation
    }
}

/// `/muster/machines/ID/units/NAME`: what a machine's systemd says of a unit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitState {
    /// systemd's load state: `loaded`, `not-found`, …
    pub load: String,
    /// systemd's active state: `active`, `failed`, …
    pub active: String,
    /// systemd's sub state: `running`, `dead`, …
    pub sub: String,
    /// How a service's last run ended: `success`, `exit-code`, …; empty if unknown.
    #[serde(default)]
    pub result: String,
    /// SHA-1 of the text that systemd has; empty if it has none.
    #[serde(default)]
    pub hash: String,
    /// The placement's generation that the machine has acted on.
    pub generation: u64,
    /// The generation of the unit's record that the machine has acted on: its job is over.
    #[serde(default)]
    pub request: u64,
    /// When the state changed last (RFC 3339); empty if never.
    #[serde(default)]
    pub since: String,
    /// The main process, while there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub main_pid: Option<u32>,
    /// The exit status of a service that has failed, or the number of the signal that has ended it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit: Option<i32>,
    /// The last lines that a unit has written which has failed, the oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub log: Vec<String>,
    /// It did what it is for and has ended: a service of the type `oneshot` that was successful.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub finished: bool,
    /// The machine refuses the unit, and `problem` says why. `hash` then identifies the refused text.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub refused: bool,
    /// What the machine has of the unit that the cluster has not given it, for people: a mask, a drop-in, another text.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub drift: Vec<String>,
    /// Since when its heartbeat is lost, if something is to be done about that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost: Option<Moment>,
    /// What keeps the machine from doing what is wanted, for people.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub problem: String,
}

impl UnitState {
    /// Returns whether the machine refuses the unit's name, whatever its text. The state does not describe the host's unit.
    pub fn is_name_refused(&self) -> bool {
        self.refused && self.hash.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_written_by_hand_may_leave_out_the_policy() {
        let text = r#"{"hash":"ab","options":{},"desired":"launched","generation":1}"#;
        let record: UnitRecord = serde_json::from_str(text).unwrap();
        assert_eq!((record.desired, record.partition), (Desired::Launched, Partition::Keep));
    }

    #[test]
    fn a_record_without_options_or_with_another_desire_is_refused() {
        for bad in [
            r#"{"hash":"ab","desired":"launched","generation":1}"#,
            r#"{"hash":"ab","options":{},"desired":"started","generation":1}"#,
        ] {
            assert!(serde_json::from_str::<UnitRecord>(bad).is_err());
        }
    }

    #[test]
    fn desired_states_are_ordered_and_have_words() {
        assert!(Desired::Inactive < Desired::Loaded && Desired::Loaded < Desired::Launched);
        assert_eq!("loaded".parse(), Ok(Desired::Loaded));
        assert!("started".parse::<Desired>().is_err());
    }

    #[test]
    fn states_leave_out_what_is_not() {
        let state = UnitState {
            load: "loaded".into(),
            active: "inactive".into(),
            sub: "dead".into(),
            result: String::new(),
            hash: "ab".into(),
            generation: 7,
            request: 1,
            since: String::new(),
            main_pid: None,
            exit: None,
            log: Vec::new(),
            finished: false,
            refused: false,
            drift: Vec::new(),
            lost: None,
            problem: String::new(),
        };
        let text = serde_json::to_string(&state).unwrap();
        assert!(!text.contains("main_pid") && !text.contains("problem"), "{text}");
        assert_eq!(serde_json::from_str::<UnitState>(&text).unwrap(), state);
    }
}
