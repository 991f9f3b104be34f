//! What would happen: the engine's own plan for a cluster that is changed in thought only.

use super::change::another_text;
use super::view::View;
use super::{source, unit_name};
use crate::cli::Failure;
use crate::client::Client;
use crate::ids::{MachineId, UnitName};
use crate::model::unit::{Desired, UnitRecord};
use crate::model::{replicas, unitfile};
use crate::registry;
use crate::schedule::budget;
use crate::schedule::{Action, Cluster, plan};

/// Exit status of a dry run after which something would change.
const CHANGES: u8 = 2;

/// How many digits a plan's number has.
const DIGITS: usize = 8;

/// Whether something is done, only told, or done if it is as it was told.
#[derive(clap::Args, Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::cli) struct Caution {
    /// Only say what would happen; status 0: nothing, 2: something, 1: it cannot be done
    #[arg(long, conflicts_with = "if_plan")]
    pub dry_run: bool,

    /// Do it only if that is still the plan which --dry-run has told under this number
    #[arg(long, value_name = "NUMBER")]
    pub if_plan: Option<String>,
}

/// A plan for people.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Preview {
    lines: Vec<String>,
    /// Something finds no place.
    is_impossible: bool,
}

impl Preview {
    fn of(cluster: &Cluster, actions: &[Action]) -> Self {
        let name = |id: &MachineId| match cluster.machines.get(id) {
            Some(machine) => format!("{}/{}", machine.hostname, id.short()),
            None => id.short().into(),
        };
        let line = |action: &Action| match action {
            Action::Place { unit, machine, reason } | Action::Retry { unit, machine, reason, .. } => {
                format!("{unit}: to {} ({reason})", name(machine))
            }
            Action::Wait { unit, reason } => format!("{unit}: to no machine ({reason})"),
            Action::Forget { unit } => format!("{unit}: placed no more"),
            Action::Finish { unit } => format!("{unit}: finished"),
        };
        Self {
            lines: actions.iter().map(line).collect(),
            is_impossible: actions.iter().any(|action| matches!(action, Action::Wait { .. })),
        }
    }

    /// The same for the same plan.
    fn number(&self) -> String {
        unitfile::hash(&self.lines.join("\n")).chars().take(DIGITS).collect()
    }
}

/// A unit that is to be started.
pub(super) struct Start {
    unit: UnitName,
    record: UnitRecord,
    /// The store has another text for it, whose place its own takes.
    replaces: bool,
    runs: bool,
    /// Where it is, or will be without being placed.
    at: Option<String>,
}

impl Start {
    fn of(view: &View, unit: UnitName, record: UnitRecord) -> Self {
        let replaces = view.units.get(&unit).is_some_and(|before| before.hash != record.hash);
        let placed = view.placed_on(&unit).filter(|id| view.machines.contains_key(*id));
        let at = match record.options.global {
            true => Some("every machine that may run it".into()),
            false => placed.map(|id| view.name(id)),
        };
        Self { replaces, runs: view.running_on(&unit).is_some(), at, unit, record }
    }

    /// What happens to it beside the `actions` that the engine takes.
    fn told(&self, actions: &[Action]) -> Option<String> {
        let is_placed = |action: &Action| matches!(action, Action::Place { unit, .. } | Action::Wait { unit, .. } if *unit == self.unit);
        let start = match &self.at {
            Some(at) if !actions.iter().any(is_placed) => match (self.runs, self.replaces) {
                (false, _) => Some(format!("started on {at}")),
                (true, true) => Some(format!("restarted on {at}")),
                (true, false) => None,
            },
            _ => None,
        };
        let text = self.replaces.then(|| "another text".to_string());
        let told: Vec<String> = text.into_iter().chain(start).collect();
        (!told.is_empty()).then(|| format!("{}: {}", self.unit, told.join(", ")))
    }
}

impl Caution {
    /// Tells what would come of `change`, or makes sure that it is what was told. False: nothing is to be done.
    ///
    /// # Errors
    /// The store does not answer, or the plan is another one. For a dry run: its exit status.
    pub async fn allows(&self, client: &Client, change: impl FnOnce(&mut Cluster)) -> Result<bool, Failure> {
        self.agrees(client, |cluster| news(cluster, change)).await
    }

    /// The same for starting units.
    ///
    /// # Errors
    /// As above.
    pub(super) async fn allows_start(&self, client: &Client, starts: &[Start]) -> Result<bool, Failure> {
        self.judge(client, |cluster| {
            let records = starts.iter().map(|start| (start.unit.clone(), start.record.clone()));
            let actions = news(cluster, |cluster| {
                cluster.units.extend(records);
                replicas::add(&mut cluster.units);
            });
            let mut preview = Preview::of(cluster, &actions);
            preview.lines.splice(0..0, starts.iter().filter_map(|start| start.told(&actions)));
            preview
        })
        .await
    }

    /// The same for what `plan` says.
    ///
    /// # Errors
    /// As above.
    pub async fn agrees(
        &self,
        client: &Client,
        plan: impl FnOnce(&Cluster) -> Vec<Action>,
    ) -> Result<bool, Failure> {
        self.judge(client, |cluster| Preview::of(cluster, &plan(cluster))).await
    }

    async fn judge(
        &self,
        client: &Client,
        preview: impl FnOnce(&Cluster) -> Preview,
    ) -> Result<bool, Failure> {
        if !self.dry_run && self.if_plan.is_none() {
            return Ok(true);
        }
        let preview = preview(&cluster(client).await?);
        let number = preview.number();
        if let Some(expected) = &self.if_plan {
            return match *expected == number {
                true => Ok(true),
                false => Err(Failure::new(format!(
                    "nothing was done: plan {expected} is out of date, and would be {number} now; look at it with --dry-run"
                ))),
            };
        }
        if preview.lines.is_empty() {
            outln!("nothing would change");
            return Ok(false);
        }
        for line in &preview.lines {
            outln!("{line}");
        }
        outln!("plan {number}: --if-plan {number} does this and nothing else");
        Err(Failure::with_code(if preview.is_impossible { 1 } else { CHANGES }, ""))
    }
}

/// The cluster as the engine sees it.
///
/// # Errors
/// The store does not answer.
pub(super) async fn cluster(client: &Client) -> Result<Cluster, Failure> {
    let cluster = budget::survey(client).await.map_err(Failure::new)?;
    Ok(Cluster { may_bury: true, ..cluster })
}

/// What comes of a change, without what would have happened anyway.
fn news(cluster: &Cluster, change: impl FnOnce(&mut Cluster)) -> Vec<Action> {
    let anyway = plan(cluster);
    let mut cluster = cluster.clone();
    change(&mut cluster);
    plan(&cluster).into_iter().filter(|action| !anyway.contains(action)).collect()
}

/// What `muster unit start` would make of its arguments.
pub(super) async fn started(
    client: &Client,
    arguments: &[String],
    replace: bool,
) -> Result<Vec<Start>, Failure> {
    let view = View::load(client).await?;
    super::verify::verify_new_files(arguments, &view, replace).await?;
    let mut starts = Vec::new();
    for argument in arguments {
        let unit = unit_name(argument)?;
        let mut record = match registry::stored(client, &unit).await? {
            None => source::find(client, argument, &unit).await?.record,
            Some(stored) => match another_text(client, argument, &unit, &stored, replace).await? {
                Some(text) if replace => text.record,
                _ => stored.record,
            },
        };
        record.desired = Desired::Launched;
        starts.push(Start::of(&view, unit, record));
    }
    Ok(starts)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::options::Options;
    use crate::schedule::Machine;

    fn compare(cluster: &Cluster, change: impl FnOnce(&mut Cluster)) -> Preview {
        Preview::of(cluster, &news(cluster, change))
    }

    fn cluster() -> Cluster {
        let machine = |name: &str| {
            let machine = Machine { hostname: name.into(), ..Machine::default() };
            (name.parse::<MachineId>().unwrap(), machine)
        };
        Cluster { machines: ["m1", "m2"].map(machine).into(), may_bury: true, ..Cluster::default() }
    }

    fn add(cluster: &mut Cluster, name: &str, options: Options) {
        let text = r#"{"hash":"h","options":{},"desired":"launched","generation":1}"#;
        let record: UnitRecord = serde_json::from_str(text).unwrap();
        cluster.units.insert(name.parse().unwrap(), UnitRecord { options, ..record });
    }

    #[test]
    fn only_what_the_change_brings_is_told_and_numbered() {
        let mut before = cluster();
        add(&mut before, "old.service", Options::default());
        let told = compare(&before, |cluster| add(cluster, "web.service", Options::default()));
        assert_eq!(told.lines, ["web.service: to m2/m2 (least loaded (0))"]);
        assert!(!told.is_impossible);
        let other = compare(&before, |cluster| add(cluster, "db.service", Options::default()));
        assert!(told.number().len() == DIGITS && told.number() != other.number());
        assert_eq!(compare(&before, |_| {}).lines, Vec::<String>::new());
    }

    #[test]
    fn a_unit_that_has_its_machine_is_started_or_restarted_there() {
        let told = |replaces: bool, runs: bool, actions: &[Action]| {
            let text = r#"{"hash":"h","options":{},"desired":"launched","generation":1}"#;
            let (unit, record) = ("a.service".parse().unwrap(), serde_json::from_str(text).unwrap());
            Start { unit, record, replaces, runs, at: Some("m1".into()) }.told(actions)
        };
        assert_eq!(told(true, true, &[]).unwrap(), "a.service: another text, restarted on m1");
        assert_eq!(told(false, false, &[]).unwrap(), "a.service: started on m1");
        assert_eq!(told(false, true, &[]), None);
        let moves = Action::Wait { unit: "a.service".parse().unwrap(), reason: String::new() };
        assert_eq!(told(true, true, &[moves]).unwrap(), "a.service: another text");
    }

    #[test]
    fn what_finds_no_place_cannot_be_done() {
        let nowhere = Options { machine_id: Some("m9".into()), ..Options::default() };
        let told = compare(&cluster(), |cluster| add(cluster, "web.service", nowhere));
        assert!(told.is_impossible && told.lines[0].starts_with("web.service: to no machine"), "{told:?}");
    }
}
