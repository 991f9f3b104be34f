//! Commands that people run on many machines, and what came of them on each.
//!
//! The command line writes a [`Run`]. The engine calls one machine after the other: a [`Call`] among what that machine is to do. Its agent writes
//! a [`Turn`] before it starts the command, so that nothing is done twice, and what came of it afterwards.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::budget::{Budget, Limit};
use super::{ASSIGNMENTS, Moment};
use crate::ids::{MachineId, UnitName};

/// Folder with one folder per run.
pub const RUNS: &str = "/muster/runs";

/// How long the store remembers a run, in seconds.
pub const KEPT_SECONDS: u64 = 7 * 24 * 60 * 60;

/// What keys of calls begin with; the name of no unit does, for want of a suffix.
const CALL: &str = "run-";

/// Hexadecimal digits of a run's name.
const DIGITS: usize = 8;

/// A run's name: 8 lower-case hexadecimal digits.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct RunId(Box<str>);

/// `/muster/runs/ID/run`: what is run, and where.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// The program and its arguments.
    pub command: Vec<String>,
    /// The machines that it is for.
    pub machines: BTreeSet<MachineId>,
    /// Machines that it was for as well, and that were not there.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub absent: BTreeSet<MachineId>,
    /// Since when.
    pub since: Moment,
    /// Who has asked for it, for people.
    #[serde(default)]
    pub by: String,
    /// A machine counts as away while it runs there: budgets and the store's quorum say how many may be at a time.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub careful: bool,
    /// How many of its machines may be away at a time, if it says so itself: the engine makes a budget of that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_away: Option<Limit>,
    /// After a failure nobody else begins.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fail_fast: bool,
    /// How long it may take on one machine, in seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<u64>,
    /// Whom it runs as; root if nobody is named.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Somebody wants it to end.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
}

/// `/muster/runs/ID/machines/MACHINE`: how far a machine is. There before anything is done.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Turn {
    /// The boot in which it began.
    pub boot_id: String,
    /// Which process of the agent has begun it.
    pub agent: String,
    /// When it began.
    pub since: Moment,
    /// What came of it; absent while it runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outcome: Option<Outcome>,
    /// How long it took, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub took: Option<u64>,
    /// The last lines that it has written, for those who cannot read the machine's journal.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub last_words: Vec<String>,
}

/// What came of a command on one machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Outcome {
    /// It ended with this status.
    Exited(i32),
    /// A signal ended it.
    Killed(i32),
    /// It took too long.
    TimedOut,
    /// Somebody ended it.
    Stopped,
    /// It was not started, and why.
    Refused(String),
    /// Nobody knows, and why not: it may have done all, some or nothing of its work.
    Unknown(String),
}

/// `/muster/assignments/MACHINE/run-ID`: it is this machine's turn.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Call {
    /// It is to end at once.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stop: bool,
}

/// Why a text is no [`RunId`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("\"{0}\" is no name of a run: {DIGITS} digits such as 3f80ac12")]
pub struct BadRunId(String);

impl RunId {
    /// The run with this number.
    pub fn new(number: u32) -> Self {
        Self(format!("{number:08x}").into())
    }

    /// The digits.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The service that the command is on each machine.
    pub fn unit(&self) -> UnitName {
        format!("muster-run-{self}.service").parse().expect("the name of a unit")
    }

    /// The budget of a run that says itself how many machines may be away.
    pub fn budget(&self) -> String {
        format!("{CALL}{self}")
    }

    /// The run that such a budget is for.
    pub fn of_budget(name: &str) -> Option<Self> {
        name.strip_prefix(CALL)?.parse().ok()
    }

    /// Folder of everything about it.
    pub fn folder(&self) -> String {
        format!("{RUNS}/{self}")
    }

    /// Key of its [`Run`].
    pub fn key(&self) -> String {
        format!("{RUNS}/{self}/run")
    }

    /// Key of a machine's [`Turn`].
    pub fn turn(&self, machine: &MachineId) -> String {
        format!("{RUNS}/{self}/machines/{machine}")
    }

    /// Key of a [`Turn`] that somebody else has given up for a machine that does not say what came of it.
    pub fn given_up(&self, machine: &MachineId) -> String {
        format!("{RUNS}/{self}/given-up/{machine}")
    }

    /// Key of what keeps the next machine from its turn, for people.
    pub fn obstacle(&self) -> String {
        format!("{RUNS}/{self}/obstacle")
    }

    /// Key of a machine's [`Call`].
    pub fn call(&self, machine: &MachineId) -> String {
        format!("{ASSIGNMENTS}/{machine}/{CALL}{self}")
    }
}

impl fmt::Display for RunId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl FromStr for RunId {
    type Err = BadRunId;

    fn from_str(text: &str) -> Result<Self, BadRunId> {
        let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        let is_name = text.len() == DIGITS && text.bytes().all(is_digit);
        if is_name { Ok(Self(text.into())) } else { Err(BadRunId(text.into())) }
    }
}

impl TryFrom<String> for RunId {
    type Error = BadRunId;

    fn try_from(text: String) -> Result<Self, BadRunId> {
        text.parse()
    }
}

impl From<RunId> for String {
    fn from(id: RunId) -> Self {
        id.0.into()
    }
}

impl Run {
    /// The budget that goes with it, which everybody heeds who takes machines away.
    pub fn own_budget(&self) -> Option<Budget> {
        let max_unavailable = self.max_away?;
        let (units, machines, holders) = Default::default();
        // Who was absent may begin later, and is not missed before that.
        let only = self.machines.union(&self.absent).cloned().collect();
        let known = self.machines.clone();
        Some(Budget { units, machines, only, max_unavailable, known, holders })
    }
}

impl Turn {
    /// Whether nothing more happens there.
    pub fn is_over(&self) -> bool {
        self.outcome.is_some()
    }
}

impl Outcome {
    /// Whether the command did what it should.
    pub fn is_success(&self) -> bool {
        *self == Self::Exited(0)
    }

    /// The exit status that stands for it, as shells, timeout(1) and container engines have them.
    pub fn code(&self) -> u8 {
        match self {
            Self::Exited(status) => u8::try_from(*status).unwrap_or(u8::MAX),
            Self::Killed(signal) => u8::try_from(128 + signal).unwrap_or(u8::MAX),
            Self::TimedOut => 124,
            Self::Stopped => 130,
            Self::Refused(_) | Self::Unknown(_) => 125,
        }
    }
}

/// For people, such as "ended with status 1".
impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exited(0) => f.write_str("done"),
            Self::Exited(status) => write!(f, "ended with status {status}"),
            Self::Killed(signal) => write!(f, "was ended by signal {signal}"),
            Self::TimedOut => f.write_str("took too long"),
            Self::Stopped => f.write_str("was stopped"),
            Self::Refused(why) => write!(f, "not started: {why}"),
            Self::Unknown(why) => write!(f, "nobody knows: {why}"),
        }
    }
}

/// What a key below [`RUNS`] is about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RunKey {
    /// The run itself.
    Run,
    /// A machine's turn.
    Turn(MachineId),
    /// The same as others see it.
    GivenUp(MachineId),
    /// What keeps the next machine from its turn.
    Obstacle,
}

/// Takes such a key apart.
pub fn run_key(key: &str) -> Option<(RunId, RunKey)> {
    let (id, rest) = key.strip_prefix(RUNS)?.strip_prefix('/')?.split_once('/')?;
    let what = match rest.split_once('/') {
        None if rest == "run" => RunKey::Run,
        None if rest == "obstacle" => RunKey::Obstacle,
        Some(("machines", machine)) => RunKey::Turn(machine.parse().ok()?),
        Some(("given-up", machine)) => RunKey::GivenUp(machine.parse().ok()?),
        _ => return None,
    };
    Some((id.parse().ok()?, what))
}

/// The machine and the run that a key in [`ASSIGNMENTS`] calls.
pub fn call_key(key: &str) -> Option<(MachineId, RunId)> {
    let (machine, run) = key.strip_prefix(ASSIGNMENTS)?.strip_prefix('/')?.split_once('/')?;
    Some((machine.parse().ok()?, run.strip_prefix(CALL)?.parse().ok()?))
}

/// A run with what is known of its machines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The run.
    pub run: Run,
    /// What machines have done, or are doing.
    pub turns: BTreeMap<MachineId, Turn>,
    /// What keeps the next machine from its turn, for people.
    pub obstacle: Option<String>,
    /// Machines that were given up and say themselves that they are at it.
    pub doubtful: BTreeSet<MachineId>,
}

impl Progress {
    /// Reads all runs from files in the order of their keys; those that cannot be read are left out.
    pub fn read<'a>(files: impl IntoIterator<Item = (&'a str, &'a str)>) -> BTreeMap<RunId, Self> {
        let (mut runs, mut obstacles) = (BTreeMap::new(), BTreeMap::new());
        let mut turns: BTreeMap<RunId, BTreeMap<MachineId, Turn>> = BTreeMap::new();
        let mut doubts: BTreeMap<RunId, BTreeSet<MachineId>> = BTreeMap::new();
        let mut note = |id: RunId, machine: MachineId, value: &str| {
            let Ok(turn) = serde_json::from_str::<Turn>(value) else { return };
            let known = turns.entry(id.clone()).or_default();
            // What the machine says itself counts, once it has done.
            if turn.is_over() || !known.get(&machine).is_some_and(Turn::is_over) {
                known.insert(machine, turn);
            } else {
                doubts.entry(id).or_default().insert(machine);
            }
        };
        for (key, value) in files {
            match run_key(key) {
                Some((id, RunKey::Run)) => {
                    if let Ok(run) = serde_json::from_str::<Run>(value) {
                        runs.insert(id, run);
                    }
                }
                // "given-up" comes before "machines" in the order of keys.
                Some((id, RunKey::GivenUp(machine) | RunKey::Turn(machine))) => note(id, machine, value),
                Some((id, RunKey::Obstacle)) => drop(obstacles.insert(id, value.to_string())),
                None => {}
            }
        }
        let whole = |(id, run): (RunId, Run)| {
            let (turns, obstacle) = (turns.remove(&id).unwrap_or_default(), obstacles.remove(&id));
            let obstacle = obstacle.filter(|text| !text.is_empty());
            let doubtful = doubts.remove(&id).unwrap_or_default();
            (id, Self { run, turns, obstacle, doubtful })
        };
        runs.into_iter().map(whole).collect()
    }

    /// The machines on which the command runs.
    pub fn running(&self) -> impl Iterator<Item = &MachineId> {
        self.turns.iter().filter(|(_, turn)| !turn.is_over()).map(|(machine, _)| machine)
    }

    /// The machines that have not begun.
    pub fn waiting(&self) -> impl Iterator<Item = &MachineId> {
        self.run.machines.iter().filter(|machine| !self.turns.contains_key(*machine))
    }

    /// Whether a machine that is called has anything to do, now or still, whoever has called it: nobody begins what was stopped, or what people
    /// were told that it did not begin.
    pub fn concerns(&self, machine: &MachineId) -> bool {
        let has_begun = self.doubtful.contains(machine);
        let may_begin = match self.turns.get(machine) {
            Some(turn) => !turn.is_over(),
            None => !self.is_closed(),
        };
        self.run.machines.contains(machine) && (has_begun || may_begin)
    }

    /// Whether `machine`, which has just written its claim, may start the command: the run is open and the scheduler has not given it up.
    pub fn may_start(&self, machine: &MachineId) -> bool {
        !self.is_closed() && self.running().any(|running| running == machine)
    }

    /// Whether nobody else begins any more.
    pub fn is_closed(&self) -> bool {
        let has_failed =
            || self.turns.values().any(|turn| turn.outcome.as_ref().is_some_and(|it| !it.is_success()));
        self.run.stopped || self.run.fail_fast && has_failed()
    }

    /// Whether nothing more will happen.
    pub fn is_over(&self) -> bool {
        self.running().next().is_none() && (self.is_closed() || self.waiting().next().is_none())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: u32) -> RunId {
        RunId::new(number)
    }

    fn machine(name: &str) -> MachineId {
        name.parse().unwrap()
    }

    #[test]
    fn keys_are_taken_apart_as_they_are_put_together() {
        let (run, m1) = (id(0x3f80_ac12), machine("m1"));
        assert_eq!(run_key(&run.key()), Some((run.clone(), RunKey::Run)));
        assert_eq!(run_key(&run.turn(&m1)), Some((run.clone(), RunKey::Turn(m1.clone()))));
        assert_eq!(run_key(&run.given_up(&m1)), Some((run.clone(), RunKey::GivenUp(m1.clone()))));
        assert_eq!(run_key(&run.obstacle()), Some((run.clone(), RunKey::Obstacle)));
        assert_eq!(call_key(&run.call(&m1)), Some((m1.clone(), run.clone())));
        assert_eq!(super::super::assignment_key(&run.call(&m1)), None, "no unit is called so");
        assert_eq!(call_key(&super::super::assignment(&m1, &"run-1.service".parse().unwrap())), None);
        assert_eq!(RunId::of_budget(&run.budget()), Some(run));
        for other in ["", "3f80", "3f80ac123", "3F80AC12", "muster-1"] {
            assert!(other.parse::<RunId>().is_err(), "{other}");
        }
    }

    fn progress(fail_fast: bool, turns: &[(&str, Option<Outcome>)]) -> Progress {
        let since = Moment::new("2026-01-31T12:00:00Z".parse().unwrap());
        let run = Run {
            command: vec!["true".into()],
            machines: ["m1", "m2", "m3"].map(machine).into(),
            since,
            absent: BTreeSet::new(),
            by: String::new(),
            careful: false,
            max_away: None,
            fail_fast,
            limit: None,
            user: None,
            stopped: false,
        };
        let turn = |outcome: &Option<Outcome>| Turn {
            boot_id: "b".into(),
            agent: "a".into(),
            since,
            outcome: outcome.clone(),
            took: None,
            last_words: Vec::new(),
        };
        let turns = turns.iter().map(|(name, outcome)| (machine(name), turn(outcome))).collect();
        Progress { run, turns, obstacle: None, doubtful: BTreeSet::new() }
    }

    #[test]
    fn a_run_is_over_when_nobody_runs_and_nobody_else_will() {
        let done = Some(Outcome::Exited(0));
        let failed = Some(Outcome::Exited(1));
        assert!(!progress(false, &[("m1", done.clone())]).is_over());
        assert!(!progress(false, &[("m1", failed.clone())]).is_over());
        assert!(progress(true, &[("m1", failed.clone())]).is_over());
        assert!(!progress(true, &[("m1", failed), ("m2", None)]).is_over(), "one is at it still");
        assert!(progress(false, &[("m1", done.clone()), ("m2", done.clone()), ("m3", done)]).is_over());
    }

    #[test]
    fn nobody_begins_what_was_stopped_or_has_failed_or_was_given_up_whoever_calls() {
        let (m1, m2, m4) = (machine("m1"), machine("m2"), machine("m4"));
        let mut scene = progress(true, &[("m1", None)]);
        assert!(scene.concerns(&m1) && scene.concerns(&m2) && !scene.concerns(&m4));
        scene.run.stopped = true;
        assert!(scene.concerns(&m1) && !scene.concerns(&m2), "who is at it is told to end");
        let failed = progress(true, &[("m1", Some(Outcome::Exited(1)))]);
        assert!(!failed.concerns(&m1) && !failed.concerns(&m2));
        let mut given_up = progress(false, &[("m1", Some(Outcome::Unknown("gone".into())))]);
        assert!(!given_up.concerns(&m1));
        given_up.doubtful.insert(m1.clone());
        assert!(given_up.concerns(&m1), "it is at it still");
        assert!(!given_up.may_start(&m1) && !scene.may_start(&m1));
        assert!(progress(true, &[("m1", None)]).may_start(&m1));
    }

    #[test]
    fn who_was_absent_counts_once_it_is_back_and_not_before() {
        let (m4, mut run) = (machine("m4"), progress(false, &[]).run);
        (run.max_away, run.absent) = (Some(Limit::Count(1)), [m4.clone()].into());
        let budget = run.own_budget().unwrap();
        assert!(budget.counts_machine(&m4, &BTreeMap::new()) && !budget.known.contains(&m4));
    }

    #[test]
    fn what_is_written_is_read_again() {
        let Progress { run, turns, .. } = progress(true, &[("m2", Some(Outcome::Refused("no".into())))]);
        let id = id(7);
        let files = [
            (id.key(), serde_json::to_string(&run).unwrap()),
            (id.turn(&machine("m2")), serde_json::to_string(&turns[&machine("m2")]).unwrap()),
            (id.obstacle(), "wait".into()),
            ("/muster/runs/00000008/run".into(), "nonsense".into()),
        ];
        let read = Progress::read(files.iter().map(|(key, value)| (key.as_str(), value.as_str())));
        assert_eq!(
            read,
            [(id, Progress { run, turns, obstacle: Some("wait".into()), doubtful: BTreeSet::new() })].into()
        );
    }

    #[test]
    fn what_a_machine_says_itself_counts_more_than_what_others_make_of_its_silence() {
        let id = id(7);
        let outcome = |own: Option<Outcome>| {
            let text = |outcome: Option<Outcome>| {
                let turns = progress(false, &[("m1", outcome)]).turns;
                serde_json::to_string(&turns[&machine("m1")]).unwrap()
            };
            let files = [
                (id.given_up(&machine("m1")), text(Some(Outcome::Unknown("gone".into())))),
                (id.turn(&machine("m1")), text(own)),
                (id.key(), serde_json::to_string(&progress(false, &[]).run).unwrap()),
            ];
            let all = Progress::read(files.iter().map(|(key, value)| (key.as_str(), value.as_str())));
            all[&id].turns[&machine("m1")].outcome.clone()
        };
        assert_eq!(outcome(Some(Outcome::Exited(0))), Some(Outcome::Exited(0)));
        assert_eq!(outcome(None), Some(Outcome::Unknown("gone".into())));
    }

    #[test]
    fn outcomes_end_a_command_as_others_do() {
        let all =
            [Outcome::Exited(3), Outcome::Killed(9), Outcome::TimedOut, Outcome::Unknown(String::new())];
        assert_eq!(all.map(|outcome| outcome.code()), [3, 137, 124, 125]);
    }
}
