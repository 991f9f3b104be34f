//! What the engine's decisions cost the budgets: which moves they allow now, and which slots have served. Decides and never acts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::budget::{account, newcomers, runs};
use super::cluster::Cluster;
use super::plan::Action;
use super::runs::{self, Runs, Step};
use crate::ids::{MachineId, UnitName};
use crate::model::Moment;
use crate::model::budget::{Account, Budget, Cause, Slot};
use crate::model::run::RunId;

/// How long somebody who has taken a slot to stop a unit has time to do so.
pub const GRACE: Duration = Duration::from_secs(5);

/// What is to be done, and what has to be written into budgets before.
#[derive(Debug, Default)]
pub struct Books {
    /// Budgets that change.
    pub budgets: BTreeMap<String, Budget>,
    /// What may be done, each with the budgets that have to be written first.
    pub actions: Vec<(Action, BTreeSet<String>)>,
    /// The same for commands that people run on many machines.
    pub steps: Vec<(Step, BTreeSet<String>)>,
}

/// Keeps the books: `held` says of slots how long they have been seen, `now` is written into new ones.
/// If `read_error` is set, `budgets` may be incomplete and everything that needs a slot waits.
pub fn keep(
    cluster: &Cluster,
    budgets: &BTreeMap<String, Budget>,
    read_error: Option<&str>,
    actions: Vec<Action>,
    runs: &Runs,
    held: &BTreeMap<(String, Slot), Duration>,
    now: Moment,
) -> Books {
    let mut ledger = Ledger::open(cluster, budgets, runs, held);
    let mut books = Books::default();
    let mut take = |slots: &[Slot]| match read_error {
        Some(error) if !slots.is_empty() => Err(error.to_string()),
        _ => ledger.take(slots),
    };
    for action in actions {
        // What is not allowed now is planned again when something has changed.
        if let Ok(needed) = take(price(cluster, &action, now).as_slice()) {
            books.actions.push((action, needed));
        }
    }
    let slots = |run: &RunId, machine: &MachineId| runs::price(cluster, run, machine, now);
    books.steps = runs::steps(cluster, runs, |run, machine| match cluster.locked {
        Some(_) => take(&slots(run, machine)),
        None => Err("the reboot records have not been loaded".into()),
    });
    books.budgets =
        ledger.now.into_iter().filter(|(name, budget)| budgets.get(name) != Some(budget)).collect();
    books
}

/// The budgets while decisions are made.
struct Ledger {
    now: BTreeMap<String, Budget>,
    /// What each counts.
    accounts: BTreeMap<String, Account>,
}

impl Ledger {
    /// Gives back what has served.
    fn open(
        cluster: &Cluster,
        budgets: &BTreeMap<String, Budget>,
        runs: &Runs,
        held: &BTreeMap<(String, Slot), Duration>,
    ) -> Self {
        let mut now = budgets.clone();
        for (name, budget) in &mut now {
            let has_served = |slot: &Slot| {
                let time = held.get(&(name.clone(), slot.clone())).copied().unwrap_or_default();
                has_served(cluster, runs, slot, time)
            };
            budget.holders.retain(|slot| !has_served(slot));
            // One that has become something else is counted where it belongs now.
            let (all, machines) = (std::mem::take(&mut budget.known), &cluster.machines);
            let is_of_it =
                |id: &MachineId| machines.get(id).is_none_or(|one| budget.counts_machine(id, &one.metadata));
            budget.known = all.into_iter().filter(is_of_it).collect();
            budget.known.extend(newcomers(cluster, budget));
        }
        let accounts =
            now.iter().map(|(name, budget)| (name.clone(), account(cluster, name, budget))).collect();
        Self { now, accounts }
    }

    /// Takes slots in every budget that counts any of it, in all or in none. Gives back those that change.
    ///
    /// # Errors
    /// More would be away than may be, for people.
    fn take(&mut self, slots: &[Slot]) -> Result<BTreeSet<String>, String> {
        let mut changed = BTreeMap::new();
        for (name, account) in &self.accounts {
            let Some(budget) = self.now.get(name) else { continue };
            if !slots.iter().any(|slot| account.members.contains(&slot.what)) {
                continue;
            }
            let mut then = budget.clone();
            if then.take(account, slots).map_err(|why| format!("budget {name}: {why}"))? {
                changed.insert(name.clone(), then);
            }
        }
        let names = changed.keys().cloned().collect();
        self.now.extend(changed);
        Ok(names)
    }
}

/// The slot that an action needs: it takes a unit from a machine where it runs well.
fn price(cluster: &Cluster, action: &Action, now: Moment) -> Option<Slot> {
    let Action::Place { unit, machine, reason } = action else { return None };
    // A unit that is waiting for a machine has no placement, but keeps running on its previous machine.
    let running_on = || cluster.running.get(unit).and_then(|all| all.get(machine).or(all.first()));
    let from =
        cluster.schedule.get(unit)?.machine.as_ref().or_else(running_on).filter(|from| *from != machine)?;
    let is_there = cluster.machines.contains_key(from) && runs(cluster, unit);
    is_there.then(|| Slot {
        what: unit.to_string(),
        by: Cause::Move,
        machine: Some(from.clone()),
        since: now,
        reason: reason.clone(),
    })
}

/// Whether what was taken away is well again, or is away by itself by now, which counts as much.
fn has_served(cluster: &Cluster, under_way: &Runs, slot: &Slot, held: Duration) -> bool {
    match slot.by {
        Cause::Reboot => cluster.locked.as_ref().is_some_and(|locked| {
            slot.machine.as_ref().is_none_or(|id| !cluster.rebooting.contains(id) && !locked.contains(id))
        }),
        Cause::Move => {
            let Ok(unit) = slot.what.parse() else { return true };
            let placed = cluster.schedule.get(&unit).and_then(|record| record.machine.as_ref());
            let running = cluster.running.get(&unit);
            let is_alone = running.is_some_and(|all| all.len() == 1 && all.first() == placed);
            !cluster.units.contains_key(&unit) || is_alone && runs(cluster, &unit)
        }
        Cause::Stop => held >= GRACE,
        Cause::Run => {
            let machine = slot.machine.as_ref();
            // One that is absent counts as away by itself.
            let is_well = |id: &MachineId| !under_way.is_busy(id);
            let unit = slot
                .what
                .parse::<UnitName>()
                .ok()
                .filter(|_| machine.is_none_or(|id| id.as_str() != slot.what));
            let wanted = unit.filter(|unit| cluster.wanted().any(|(wanted, _)| wanted == unit));
            machine.is_none_or(is_well)
                && wanted.is_none_or(|unit| runs(cluster, &unit) || cluster.is_finished(&unit))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schedule::Machine;
    use crate::schedule::plan;

    fn id(name: &str) -> MachineId {
        name.parse().unwrap()
    }

    fn unit(name: &str) -> UnitName {
        format!("{name}.service").parse().unwrap()
    }

    /// Units that run on machines, all in a budget of one.
    fn scene(units: &[(&str, &str)]) -> (Cluster, BTreeMap<String, Budget>) {
        let mut cluster = Cluster { may_bury: true, locked: Some(Default::default()), ..Cluster::default() };
        for name in ["m1", "m2", "m3"] {
            let machine = Machine { hostname: name.into(), ..Machine::default() };
            cluster.machines.insert(id(name), machine);
        }
        for (name, on) in units {
            let record = r#"{"hash":"h","options":{},"desired":"launched","generation":1}"#;
            let placement =
                format!(r#"{{"machine":"{on}","generation":7,"reason":"","since":"","request":1}}"#);
            cluster.units.insert(unit(name), serde_json::from_str(record).unwrap());
            cluster.schedule.insert(unit(name), serde_json::from_str(&placement).unwrap());
            cluster.running.insert(unit(name), [id(on)].into());
        }
        let budget = serde_json::from_str(r#"{"units":["db*"],"max_unavailable":1}"#).unwrap();
        (cluster, [("db".to_string(), budget)].into())
    }

    fn now() -> Moment {
        Moment::new("2026-01-31T12:00:00Z".parse().unwrap())
    }

    fn names(books: &Books) -> Vec<String> {
        books.actions.iter().map(|(action, _)| action.clone().into_unit().to_string()).collect()
    }

    #[test]
    fn of_a_drained_machines_units_as_many_move_at_a_time_as_may_be_away() {
        let (mut cluster, mut budgets) = scene(&[("db1", "m1"), ("db2", "m1"), ("web", "m1")]);
        cluster.machines.get_mut(&id("m1")).unwrap().drained = true;
        let books = keep(&cluster, &budgets, None, plan(&cluster), &Runs::default(), &BTreeMap::new(), now());
        assert_eq!(names(&books), ["db1.service", "web.service"]);
        budgets.extend(books.budgets);
        assert_eq!(budgets["db"].holders[0].what, "db1.service");

        // It is on its way: nothing else goes.
        cluster.schedule.get_mut(&unit("db1")).unwrap().machine = Some(id("m2"));
        let books = keep(&cluster, &budgets, None, plan(&cluster), &Runs::default(), &BTreeMap::new(), now());
        assert!(!names(&books).contains(&"db2.service".to_string()) && books.budgets.is_empty());

        // It runs there and there alone.
        cluster.running.insert(unit("db1"), [id("m2")].into());
        let books = keep(&cluster, &budgets, None, plan(&cluster), &Runs::default(), &BTreeMap::new(), now());
        assert!(names(&books).contains(&"db2.service".to_string()));
        assert_eq!(books.budgets["db"].holders.len(), 1);
    }

    #[test]
    fn what_has_lost_its_machine_goes_at_once_whatever_the_budget_says() {
        let (mut cluster, budgets) = scene(&[("db1", "m1"), ("db2", "m1")]);
        cluster.machines.remove(&id("m1"));
        cluster.running.clear();
        let books = keep(&cluster, &budgets, None, plan(&cluster), &Runs::default(), &BTreeMap::new(), now());
        assert_eq!(names(&books), ["db1.service", "db2.service"]);
    }

    #[test]
    fn slots_are_given_back_when_they_have_served() {
        let (mut cluster, mut budgets) = scene(&[("db1", "m1")]);
        let slot = |by, machine: Option<MachineId>| Slot {
            what: "db1.service".into(),
            by,
            machine,
            since: now(),
            reason: String::new(),
        };
        let (stop, reboot) = (slot(Cause::Stop, None), slot(Cause::Reboot, Some(id("m1"))));
        budgets.get_mut("db").unwrap().holders = vec![stop.clone(), reboot];
        cluster.rebooting.insert(id("m1"));
        let books = |cluster: &Cluster, held| {
            let held = BTreeMap::from([(("db".to_string(), stop.clone()), held)]);
            keep(cluster, &budgets, None, Vec::new(), &Runs::default(), &held, now()).budgets
        };
        assert!(books(&cluster, Duration::ZERO).is_empty());
        assert_eq!(books(&cluster, GRACE)["db"].holders[0].by, Cause::Reboot);
        cluster.rebooting.clear();
        assert_eq!(books(&cluster, GRACE)["db"].holders, []);
    }

    #[test]
    fn unreadable_budgets_block_a_drain_but_not_a_failover() {
        let (mut cluster, _) = scene(&[("db1", "m1"), ("db2", "m2")]);
        cluster.machines.get_mut(&id("m1")).unwrap().drained = true;
        cluster.machines.remove(&id("m2"));
        cluster.running.remove(&unit("db2"));
        let (budgets, runs, held) = Default::default();
        let books = keep(&cluster, &budgets, Some("not loaded"), plan(&cluster), &runs, &held, now());
        assert_eq!(names(&books), ["db2.service"]);
    }

    #[test]
    fn running_units_that_waited_for_a_machine_move_within_the_budget() {
        let (mut cluster, budgets) = scene(&[("db1", "m1"), ("db2", "m1")]);
        cluster.machines.get_mut(&id("m1")).unwrap().drained = true;
        cluster.schedule.values_mut().for_each(|placement| placement.machine = None);
        let books = keep(&cluster, &budgets, None, plan(&cluster), &Runs::default(), &BTreeMap::new(), now());
        assert_eq!(names(&books), ["db1.service"]);
    }
}
