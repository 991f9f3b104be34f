//! Where units should be. A pure function of the cluster: the same input gives the same answer, in the same order.
//!
//! What is placed and may stay, stays: nothing is ever moved to even out the load. Everything else goes to the least
//! loaded machine that may run it, machines of equal load in the order of their ids; a machine where the unit runs
//! already comes before all others. What fits nowhere waits, with the reason.

use std::collections::{BTreeMap, BTreeSet};

use crate::ids::{MachineId, UnitName};
use crate::model::failure::Failures;
use crate::model::unit::Desired;

use super::cluster::Cluster;
use super::family::{self, Families};
use super::finished;
use super::fit::{self, Obstacle, Residents, Rules};
use super::reason;
use super::retry::{self, Retry};

/// One change of the schedule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Put a unit on a machine, or move it there.
    Place {
        /// The unit.
        unit: UnitName,
        /// Where it goes.
        machine: MachineId,
        /// Why there, for people.
        reason: String,
    },
    /// Start a unit again that has failed, where it is or elsewhere.
    Retry {
        /// The unit.
        unit: UnitName,
        /// Where it is started.
        machine: MachineId,
        /// What has failed, for people.
        reason: String,
        /// How often it has failed by now.
        failures: Failures,
    },
    /// Note that a unit has no machine, and why.
    Wait {
        /// The unit.
        unit: UnitName,
        /// What stands in its way, for people.
        reason: String,
    },
    /// Note that a unit has done what was asked of it.
    Finish {
        /// The unit.
        unit: UnitName,
    },
    /// Take a unit out of the schedule: nobody wants it there.
    Forget {
        /// The unit.
        unit: UnitName,
    },
}

impl Action {
    /// The unit that it is about.
    pub fn into_unit(self) -> UnitName {
        match self {
            Self::Place { unit, .. }
            | Self::Retry { unit, .. }
            | Self::Wait { unit, .. }
            | Self::Finish { unit }
            | Self::Forget { unit } => unit,
        }
    }
}

/// The changes that the schedule needs now; none if everything is as it should be.
pub fn plan(cluster: &Cluster) -> Vec<Action> {
    let rules: BTreeMap<&UnitName, Rules<'_>> =
        cluster.wanted().map(|(unit, record)| (unit, Rules::new(&record.options))).collect();
    let mut board = Board::new(cluster, &rules);
    let mut homeless = board.keep();
    board.add_globals();
    homeless.extend(board.leave_without_globals());
    let mut actions = forgotten(cluster, &board);
    // A unit may wait for another that is placed later in the same round.
    loop {
        let before = homeless.len();
        homeless.retain(|unit, why_left| match board.place(unit, why_left.as_deref()) {
            Some(action) => {
                actions.extend(action);
                false
            }
            None => true,
        });
        if homeless.len() == before {
            break;
        }
    }
    // A finished unit that fits nowhere else keeps its placement.
    homeless.retain(|unit, _| !cluster.is_finished(unit));
    actions.extend(homeless.iter().filter_map(|(unit, why_left)| board.wait(unit, why_left.as_deref())));
    actions.extend(board.idle_globals());
    let again = retry::retries(cluster).chain(retry::refusals(cluster));
    actions.extend(again.filter_map(|retry| board.retry(retry)));
    // A move already records that the unit has finished.
    let unmoved =
        finished::unrecorded(cluster).filter(|(unit, id)| board.placed.get(unit).is_none_or(|to| to == id));
    actions.extend(unmoved.map(|(unit, _)| Action::Finish { unit: unit.clone() }));
    actions
}

/// Placements of units that nobody wants placed, or that run everywhere anyway.
fn forgotten(cluster: &Cluster, board: &Board<'_>) -> Vec<Action> {
    let needed = |unit: &UnitName| match board.rules.get(unit) {
        Some(rules) if rules.options.global => !board.everywhere.contains(unit),
        Some(_) => true,
        None => cluster.unreadable.contains(unit),
    };
    let unneeded = cluster.schedule.keys().filter(|unit| !needed(unit));
    unneeded.map(|unit| Action::Forget { unit: unit.clone() }).collect()
}

/// Units on machines while the plan is made.
pub(super) struct Board<'a> {
    cluster: &'a Cluster,
    rules: &'a BTreeMap<&'a UnitName, Rules<'a>>,
    residents: BTreeMap<&'a MachineId, Residents<'a>>,
    /// The machines by how many units they have, so that most units find theirs without a look at all of them.
    by_load: BTreeSet<(usize, &'a MachineId)>,
    placed: BTreeMap<&'a UnitName, &'a MachineId>,
    /// The placed units that replace others, by machine.
    replacing: BTreeMap<&'a MachineId, Residents<'a>>,
    /// Global units that run on at least one machine.
    everywhere: BTreeSet<&'a UnitName>,
    families: Families<'a>,
}

/// How good a machine is for a unit; the least is the best.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank<'a> {
    /// The unit does not run there yet.
    moves: bool,
    /// How many instances of its template are where that is, by each key of `Spread=`.
    crowd: Vec<usize>,
    /// How many units the machine has, and for how many more it counts.
    load: i64,
    id: &'a MachineId,
}

/// Units without a machine, each with why it has to leave the one it was on.
pub(super) type Homeless<'a> = BTreeMap<&'a UnitName, Option<String>>;

impl<'a> Board<'a> {
    pub(super) fn new(cluster: &'a Cluster, rules: &'a BTreeMap<&'a UnitName, Rules<'a>>) -> Self {
        let residents = cluster.machines.keys().map(|id| (id, Residents::new())).collect();
        Self {
            cluster,
            rules,
            residents,
            by_load: cluster.machines.keys().map(|id| (0, id)).collect(),
            placed: BTreeMap::new(),
            replacing: BTreeMap::new(),
            everywhere: BTreeSet::new(),
            families: Families::new(rules.keys().copied()),
        }
    }

    /// Keeps what is placed and may stay, the oldest placements first. Gives back everything else.
    pub(super) fn keep(&mut self) -> Homeless<'a> {
        let cluster = self.cluster;
        let single = |unit: &UnitName| self.rules.get(unit).is_some_and(|rules| !rules.options.global);
        let mut homeless: Homeless<'a> =
            self.rules.keys().filter(|unit| single(unit)).map(|unit| (*unit, None)).collect();
        let mut placed: Vec<_> = cluster
            .schedule
            .iter()
            .filter(|(unit, _)| homeless.contains_key(*unit))
            .filter_map(|(unit, record)| Some((record.generation, unit, record.machine.as_ref()?)))
            .collect();
        placed.sort();
        // Where units are counts as it is now: whoever follows a unit that moves does so in the next round.
        for (_, unit, machine) in &placed {
            self.count(unit, machine);
        }
        let colocated = finished::colocated(cluster);
        for (_, unit, machine) in placed {
            let may_move = !cluster.is_finished(unit) || colocated.contains(unit);
            match self.reason_to_leave(unit, machine).filter(|_| may_move) {
                None => {
                    homeless.remove(unit);
                    self.settle(unit, machine);
                }
                Some(why) => {
                    homeless.insert(unit, Some(why));
                }
            }
        }
        for unit in homeless.keys() {
            self.discount(unit);
        }
        homeless
    }

    /// Units that were kept for the sake of a global unit which then found no room beside them.
    fn leave_without_globals(&mut self) -> Homeless<'a> {
        let cluster = self.cluster;
        let lonely = self.placed.iter().filter_map(|(unit, id)| {
            let (machine, rules) = (cluster.machines.get(*id)?, self.rules.get(unit)?);
            let obstacle = self.without(rules, id).filter(|obstacle| self.is_about_global(obstacle))?;
            Some((*unit, Some(reason::here(machine, &obstacle))))
        });
        let lonely: Homeless<'a> = lonely.collect();
        for unit in lonely.keys() {
            self.discount(unit);
        }
        lonely
    }

    fn is_about_global(&self, obstacle: &Obstacle) -> bool {
        match obstacle {
            Obstacle::Without { unit, .. } => self.rules.get(unit).is_some_and(|rules| rules.options.global),
            _ => false,
        }
    }

    fn reason_to_leave(&self, unit: &UnitName, id: &MachineId) -> Option<String> {
        let Some(machine) = self.cluster.machines.get(id) else {
            return self.cluster.may_bury.then(|| format!("machine {} is gone", id.short()));
        };
        // Which global units run is found out later.
        let obstacle = self.obstacle(unit, id, true).filter(|obstacle| !self.is_about_global(obstacle));
        let obstacle = obstacle.or_else(|| self.replaced(unit, id));
        // It may be at work that would be done twice.
        let is_starting =
            self.cluster.starting.contains(&(unit.clone(), id.clone())) && !self.cluster.is_finished(unit);
        let obstacle = obstacle.or_else(|| fit::emptied(machine).filter(|_| !is_starting))?;
        Some(reason::here(machine, &obstacle))
    }

    /// Whether a unit scheduled to the same machine takes this one's place there.
    fn replaced(&self, unit: &UnitName, id: &MachineId) -> Option<Obstacle> {
        let by = fit::replacement(unit, self.rules.get(unit)?, self.replacing.get(id)?)?;
        Some(Obstacle::ReplacedBy { unit: by.clone() })
    }

    /// What keeps a unit off a machine, or from staying there if it `is_there`, apart from the machine taking no new units.
    fn obstacle(&self, unit: &UnitName, id: &MachineId, is_there: bool) -> Option<Obstacle> {
        let (rules, machine) = (self.rules.get(unit)?, self.cluster.machines.get(id)?);
        if let Some(obstacle) = fit::unsuitable(rules.options, id, machine) {
            return Some(obstacle);
        }
        if let Some(with) = fit::conflict(unit, rules, self.residents.get(id)?) {
            let stopped =
                self.cluster.units.get(with).is_some_and(|record| record.desired == Desired::Loaded);
            return Some(Obstacle::Conflict { with: with.clone(), stopped });
        }
        let most = rules.options.taste.max_per_machine;
        if let Some(most) = most.filter(|most| self.is_full(unit, id, *most, is_there)) {
            return Some(Obstacle::Full { most });
        }
        self.without(rules, id)
    }

    /// Whether a machine has so many instances of a unit's template already. Those without such a limit may come beside one that `is_there`.
    fn is_full(&self, unit: &UnitName, id: &MachineId, most: u32, is_there: bool) -> bool {
        let others = || {
            let is_limited = |(other, rules): &(&&UnitName, &&Rules<'_>)| {
                rules.options.taste.max_per_machine.is_some() && other.template() == unit.template()
            };
            self.residents.get(id).map_or(0, |residents| residents.iter().filter(is_limited).count())
        };
        let most = most as usize;
        self.families.on(unit, id) >= most && (!is_there || others() >= most)
    }

    /// The first unit of `MachineOf=` that is not on the machine.
    fn without(&self, rules: &Rules<'_>, id: &MachineId) -> Option<Obstacle> {
        rules.options.machine_of.iter().find_map(|unit| {
            let here = self.placed.get(unit) == Some(&id)
                || self.residents.get(id).is_some_and(|residents| residents.contains_key(unit));
            let placed = self.placed.contains_key(unit) || self.everywhere.contains(unit);
            (!here).then(|| Obstacle::Without { unit: unit.clone(), placed })
        })
    }

    /// Counts a unit as placed, without putting it into anyone's way.
    fn count(&mut self, unit: &'a UnitName, id: &'a MachineId) {
        self.placed.insert(unit, id);
        if let Some(rules) = self.rules.get(unit).filter(|rules| !rules.options.replaces.is_empty()) {
            self.replacing.entry(id).or_default().insert(unit, rules);
        }
    }

    /// The reverse of counting and settling.
    fn discount(&mut self, unit: &UnitName) {
        let Some(machine) = self.placed.remove(unit) else { return };
        if let Some(residents) = self.replacing.get_mut(machine) {
            residents.remove(unit);
        }
        let Some(residents) = self.residents.get_mut(machine) else { return };
        if residents.remove(unit).is_some() {
            self.by_load.remove(&(residents.len() + 1, machine));
            self.by_load.insert((residents.len(), machine));
            self.families.remove(unit, machine);
        }
    }

    fn settle(&mut self, unit: &'a UnitName, id: &'a MachineId) {
        self.count(unit, id);
        if let (Some(residents), Some(rules)) = (self.residents.get_mut(id), self.rules.get(unit))
            && residents.insert(unit, rules).is_none()
        {
            self.by_load.remove(&(residents.len() - 1, id));
            self.by_load.insert((residents.len(), id));
            self.families.add(unit, id);
        }
    }

    pub(super) fn add_globals(&mut self) {
        let globals: Residents<'a> =
            self.rules.iter().filter(|(_, rules)| rules.options.global).map(|(unit, r)| (*unit, r)).collect();
        for (id, machine) in &self.cluster.machines {
            let Some(residents) = self.residents.get_mut(id) else { continue };
            let chosen = fit::globals_on(id, machine, residents, &globals);
            self.everywhere.extend(chosen.keys());
            residents.extend(chosen);
        }
        self.by_load = self.loads().into_iter().collect();
    }

    /// How many units machines have.
    pub(super) fn loads(&self) -> Vec<(usize, &'a MachineId)> {
        self.residents.iter().map(|(id, residents)| (residents.len(), *id)).collect()
    }

    /// The other machine with the fewest units that may run one of `from`'s and is as good for it, and how many units it has.
    pub(super) fn emptier(
        &mut self,
        unit: &'a UnitName,
        from: &'a MachineId,
    ) -> Option<(&'a MachineId, usize)> {
        self.discount(unit);
        let load = |id: &MachineId| self.residents.get(id).map_or(0, BTreeMap::len);
        // What it would like is looked at apart from how many units there are.
        let likes = |rank: &Rank| (rank.crowd.clone(), rank.load - load(rank.id) as i64);
        let ranks = self.candidates(unit);
        let here = ranks.iter().find(|rank| rank.id == from).map(likes);
        let others = ranks
            .iter()
            .filter(|rank| rank.id != from && here.as_ref().is_none_or(|here| likes(rank) <= *here));
        let others = others.filter(|rank| self.refusal(unit, rank.id).is_none());
        let others = others.filter(|rank| !self.cluster.has_failed_on(unit, rank.id));
        let best = others.map(|rank| (load(rank.id), rank.id)).min().map(|(load, id)| (id, load));
        self.settle(unit, from);
        best
    }

    /// How good each machine is for a unit.
    fn candidates(&self, unit: &UnitName) -> Vec<Rank<'a>> {
        let cluster = self.cluster;
        let runs_on = cluster.running.get(unit);
        let taste = self.rules.get(unit).map(|rules| &rules.options.taste).filter(|taste| !taste.is_none());
        let spread = taste.map(|taste| taste.spread.as_slice()).unwrap_or_default();
        let crowds: Vec<_> =
            spread.iter().map(|key| (key, self.families.by_value(unit, key, &cluster.machines))).collect();
        let rank = |(id, residents): (&&'a MachineId, &Residents<'a>)| {
            let machine = cluster.machines.get(*id);
            let crowd = |(key, by_value): &(&String, BTreeMap<Option<&str>, usize>)| {
                by_value.get(&family::value(machine, key)).copied().unwrap_or_default()
            };
            let aversion = taste.zip(machine).map_or(0, |(taste, machine)| taste.aversion(&machine.metadata));
            Rank {
                moves: !runs_on.is_some_and(|machines| machines.contains(*id)),
                crowd: crowds.iter().map(crowd).collect(),
                load: residents.len() as i64 + aversion,
                id,
            }
        };
        self.residents.iter().map(rank).collect()
    }

    /// Starts a unit again that has failed, if its time has come and nothing else has given it another machine.
    fn retry(&mut self, retry: Retry<'a>) -> Option<Action> {
        let Retry { unit, from, failures, limit, .. } = retry;
        if !retry.wait.is_zero() || self.placed.get(unit) != Some(&from) {
            return None;
        }
        self.discount(unit);
        let others = self.candidates(unit).into_iter().filter(|rank| retry.moves && rank.id != from);
        let others = others.filter(|rank| self.refusal(unit, rank.id).is_none());
        let others = others.filter(|rank| !retry.refused || !failures.on.contains(rank.id));
        let best = others.min_by_key(|rank| (rank.moves, failures.on.contains(rank.id), rank.clone()));
        let id = best.map(|rank| rank.id).or(retry.stays.then_some(from));
        self.settle(unit, id.unwrap_or(from));
        let id = id?;
        let on = self.cluster.machines.get(from).map_or(from.short(), |machine| &machine.hostname);
        let limit = if limit == u32::MAX { String::new() } else { format!(" of {limit}") };
        let reason = match (self.cluster.refused.get(unit), retry.silent) {
            (Some((_, why)), _) => format!("refused by {on}: {why}"),
            (_, true) => format!("its heartbeat was lost on {on}; try {}{limit}", failures.count),
            _ => format!("it has failed on {on}; try {}{limit}", failures.count),
        };
        Some(Action::Retry { unit: unit.clone(), machine: id.clone(), reason, failures })
    }

    /// The best machine for a unit among those that may run it.
    fn best(&self, unit: &UnitName) -> Option<Rank<'a>> {
        let has_taste = self.rules.get(unit).is_some_and(|rules| !rules.options.taste.is_none());
        let has_failures = self.cluster.schedule.get(unit).is_some_and(|record| !record.failures.is_none());
        if has_taste || has_failures || self.cluster.running.contains_key(unit) {
            let mut candidates = self.candidates(unit);
            candidates.sort();
            candidates.sort_by_key(|rank| (rank.moves, self.cluster.has_failed_on(unit, rank.id)));
            return candidates.into_iter().find(|rank| self.refusal(unit, rank.id).is_none());
        }
        let (load, id) = self.by_load.iter().find(|(_, id)| self.refusal(unit, id).is_none())?;
        Some(Rank { moves: true, crowd: Vec::new(), load: *load as i64, id })
    }

    /// Finds a machine for a unit; `None` if there is none. No action is needed if it is the one that it was on: what
    /// drove it away has left, too.
    fn place(&mut self, unit: &'a UnitName, why_left: Option<&str>) -> Option<Option<Action>> {
        let Rank { moves, crowd, load, id } = self.best(unit)?;
        self.settle(unit, id);
        if self.cluster.schedule.get(unit).is_some_and(|record| record.machine.as_ref() == Some(id)) {
            return Some(None);
        }
        let mut reason = why_left.map(|why| format!("{why}; ")).unwrap_or_default();
        let spread =
            self.rules.get(unit).map(|rules| rules.options.taste.spread.as_slice()).unwrap_or_default();
        for (key, others) in spread.iter().zip(crowd).filter(|_| moves) {
            let value = family::value(self.cluster.machines.get(id), key).unwrap_or("none");
            reason.push_str(&format!("{others} more in {key}={value}, "));
        }
        reason.push_str(&if moves { format!("least loaded ({load})") } else { "runs there already".into() });
        Some(Some(Action::Place { unit: unit.clone(), machine: id.clone(), reason }))
    }

    /// What keeps a unit from being placed on a machine.
    fn refusal(&self, unit: &UnitName, id: &MachineId) -> Option<Obstacle> {
        let found = self.obstacle(unit, id, false).or_else(|| self.replaced(unit, id));
        let machine = self.cluster.machines.get(id)?;
        found
            .or_else(|| fit::emptied(machine))
            .or_else(|| machine.cordon.then_some(Obstacle::Cordoned))
            .or_else(|| machine.agent_stopped.then_some(Obstacle::AgentStopped))
    }

    /// Notes why a unit waits, unless that is noted already.
    fn wait(&self, unit: &UnitName, why_left: Option<&str>) -> Option<Action> {
        let machines = self.cluster.machines.iter();
        let refusals = machines.filter_map(|(id, machine)| Some((machine, self.refusal(unit, id)?)));
        let reason = reason::nowhere(refusals);
        let request = self.cluster.units.get(unit).map_or(0, |record| record.generation);
        let noted = self.cluster.schedule.get(unit).is_some_and(|record| {
            // Why it had to leave its last machine was told behind and need not be told again.
            let same = record.reason == reason || record.reason.starts_with(&format!("{reason} ("));
            record.machine.is_none() && record.request == request && same
        });
        let reason = match why_left {
            Some(why) if !reason.contains(why) => format!("{reason} ({why})"),
            _ => reason,
        };
        (!noted).then(|| Action::Wait { unit: unit.clone(), reason })
    }

    /// Global units that no machine may run.
    fn idle_globals(&self) -> Vec<Action> {
        let idle = self.rules.iter().filter(|(unit, r)| r.options.global && !self.everywhere.contains(*unit));
        idle.filter_map(|(unit, _)| self.wait(unit, None)).collect()
    }
}

#[cfg(test)]
#[path = "plan_test.rs"]
mod tests;
