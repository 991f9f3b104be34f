//! How far a request for a unit has come, as the store shows it.

use std::collections::{BTreeMap, BTreeSet};

use super::view::View;
use crate::ids::{MachineId, UnitName};
use crate::model::trigger::missing_target;
use crate::model::unit::{Desired, UnitState, Verb};

/// What is to be waited for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Goal {
    /// systemd says the unit is active, by a request of this generation or a later one.
    Started(u64),
    /// A machine has it, by a request of this generation or a later one.
    Loaded(u64),
    /// systemd says the unit is inactive, by a request of this generation or a later one.
    Stopped(u64),
    /// No machine has anything of it, which this word says.
    Gone(&'static str),
}

/// How far it has come.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    /// There, with a word on it.
    Reached(String),
    /// On its way, with where it is.
    Under(String),
    /// It went wrong, and is tried again.
    Again(String),
    /// Nothing will happen until the cluster changes, and why.
    Blocked(String),
    /// It went wrong, and why.
    Failed(String),
}

use Progress::{Again, Blocked, Failed, Reached, Under};

/// How far `unit` has come towards `goal`.
pub(super) fn progress(view: &View, unit: &UnitName, goal: Goal) -> Progress {
    if let Some(progress) = of_replicas(view, unit, goal) {
        return progress;
    }
    let is_replica =
        unit.template().is_some() && view.units.contains_key(unit) && !view.indices.contains_key(unit);
    match goal {
        Goal::Gone(_) if is_replica => Reached("one of its template's replicas now".into()),
        Goal::Started(request) => started(view, unit, request),
        Goal::Loaded(request) => loaded(view, unit, request),
        Goal::Stopped(request) => stopped(view, unit, request),
        Goal::Gone(word) => match view.states.get(unit).and_then(|states| states.iter().next()) {
            Some((id, state)) => Under(format!("being removed from {}{}", view.name(id), problem(state))),
            None => match view.told.get(unit).and_then(|machines| machines.iter().next()) {
                Some(id) => Under(left_on(view, unit, id)),
                None => Reached(word.into()),
            },
        },
    }
}

/// How far all those have come that a template stands for; `None` if it is none, or nothing is left of them.
fn of_replicas(view: &View, template: &UnitName, goal: Goal) -> Option<Progress> {
    let is_one = |unit: &&UnitName| unit.template().as_ref() == Some(template);
    // Those that somebody has made have records of their own.
    let instances: BTreeSet<&UnitName> = match goal {
        _ if !template.is_template() => return None,
        Goal::Gone(_) => {
            let left = view.states.keys().chain(view.told.keys()).filter(is_one);
            left.filter(|unit| !view.units.contains_key(*unit)).collect()
        }
        _ => view.units.keys().filter(is_one).filter(|unit| !view.indices.contains_key(*unit)).collect(),
    };
    let count = instances.len();
    let (mut reached, mut under) = (0, None);
    for unit in instances {
        match progress(view, unit, goal) {
            Reached(_) => reached += 1,
            Under(text) => drop(under.get_or_insert(format!("{unit} {text}"))),
            Again(text) => return Some(Again(format!("{unit} {text}"))),
            Blocked(text) => return Some(Blocked(format!("{unit}: {text}"))),
            Failed(text) => return Some(Failed(format!("{unit} {text}"))),
        }
    }
    let word = match goal {
        Goal::Started(_) => "active",
        Goal::Loaded(_) => "loaded",
        Goal::Stopped(_) => "inactive",
        Goal::Gone(_) if count == 0 => return None,
        Goal::Gone(word) => word,
    };
    Some(match under {
        Some(text) => Under(format!("{reached} of {count} {word}; {text}")),
        None => Reached(format!("{count} {word}")),
    })
}

fn started(view: &View, unit: &UnitName, request: u64) -> Progress {
    let reloads = match view.units.get(unit) {
        Some(record) if record.desired != Desired::Launched => {
            return Failed(format!("somebody wants it {} now", record.desired));
        }
        Some(record) if record.options.global => return started_everywhere(view, unit, request),
        Some(record) => record.verb == Verb::Reload,
        None => return Failed("somebody destroyed it".into()),
    };
    let (name, state) = match acted(view, unit, request) {
        Ok(acted) => acted,
        Err(progress) => return progress,
    };
    if let Some(target) = awaited_target(view, unit, state) {
        return Under(format!("waiting for {target} on {name}"));
    }
    let (active, sub) = (&state.active, &state.sub);
    match active.as_str() {
        "active" | "reloading" if reloads && !state.problem.is_empty() => {
            Failed(format!("{active} ({sub}) on {name}, and not reloaded: {}", state.problem))
        }
        "active" | "reloading" => Reached(format!("active ({sub}) on {name}")),
        "activating" | "deactivating" => Under(format!("{active} ({sub}) on {name}")),
        _ if !state.problem.is_empty() => Failed(format!("{active} on {name}: {}", state.problem)),
        "inactive" if state.finished => Reached(format!("finished on {name}")),
        "inactive" if state.result != "success" && !state.result.is_empty() => {
            Failed(format!("inactive on {name}: {}", state.result))
        }
        "inactive" => Reached(format!("started and ended on {name}")),
        _ if is_tried_again(view, unit) => {
            Again(format!("{active} on {name}, to be started again: {}", failure(state)))
        }
        _ => Failed(format!("{active} on {name}: {}", failure(state))),
    }
}

/// Returns the unit that a trigger lacks, if that unit is on its way to the trigger's machine.
fn awaited_target(view: &View, trigger: &UnitName, state: &UnitState) -> Option<UnitName> {
    let target = missing_target(&state.problem).filter(|_| state.active != "active")?;
    let record = view
        .units
        .get(&target)
        .filter(|record| record.desired > Desired::Inactive || target.is_template())?;
    let Some(placement) = view.schedule.get(&target) else { return Some(target) };
    let is_coming = if placement.machine.as_ref() == view.placed_on(trigger) {
        !matches!(acted(view, &target, 0), Err(Failed(_) | Blocked(_)))
    } else {
        // A follower is placed up to one scheduling round after its trigger.
        record.options.machine_of.contains(trigger) && placement.generation < state.generation
    };
    is_coming.then_some(target)
}

/// Whether the engine does something about a unit's failure.
fn is_tried_again(view: &View, unit: &UnitName) -> bool {
    let (Some(record), Some(placement)) = (view.units.get(unit), view.schedule.get(unit)) else {
        return false;
    };
    let tries = placement.failures.since(record.generation);
    !record.options.on_failure.is_give_up() && tries < record.options.failure_limit()
}

/// How a unit has failed, with what it has written last.
fn failure(state: &UnitState) -> String {
    let status = match (state.result.as_str(), state.exit) {
        ("exit-code", Some(status)) => format!("exit-code, status {status}"),
        ("signal" | "core-dump", Some(signal)) => format!("{}, signal {signal}", state.result),
        _ => state.result.clone(),
    };
    state.log.iter().fold(status, |text, line| format!("{text}\n    {line}"))
}

fn loaded(view: &View, unit: &UnitName, request: u64) -> Progress {
    match view.units.get(unit) {
        Some(record) if record.desired == Desired::Inactive => {
            return Failed("somebody wants it inactive now".into());
        }
        Some(record) if record.options.global => return Reached("loaded wherever it may run".into()),
        Some(_) => {}
        None => return Failed("somebody destroyed it".into()),
    }
    match acted(view, unit, request) {
        Ok((name, state)) if !state.problem.is_empty() => Failed(format!("on {name}: {}", state.problem)),
        Ok((name, _)) => Reached(format!("loaded on {name}")),
        Err(progress) => progress,
    }
}

/// The machine that has acted on a request, and what it says; or how far it has come.
fn acted<'a>(view: &'a View, unit: &UnitName, request: u64) -> Result<(String, &'a UnitState), Progress> {
    let Some(placement) = view.schedule.get(unit) else {
        return Err(Under("waiting to be placed".into()));
    };
    let Some(id) = &placement.machine else {
        let answered = placement.request >= request;
        return Err(if answered {
            Blocked(placement.reason.clone())
        } else {
            Under("waiting to be placed".into())
        });
    };
    let name = view.name(id);
    if !view.machines.contains_key(id) {
        return Err(Under(format!("placed on {name}, which is absent")));
    }
    let Some(state) = view.states.get(unit).and_then(|states| states.get(id)) else {
        if let Some(other) = view.waits_for(unit, id) {
            let other = view.name(other);
            return Err(Under(format!(
                "placed on {name}, and waits until {other} has stopped it for certain"
            )));
        }
        return Err(Under(format!("placed on {name}")));
    };
    if state.request < request || state.generation < placement.generation {
        return Err(Under(format!("{} ({}) on {name}{}", state.active, state.sub, problem(state))));
    }
    if state.refused {
        let says = view.says(id, state);
        // The engine looks for another machine, and notes that there is none.
        let is_final = placement.failures.has(state.request, id);
        return Err(if is_final {
            Failed(says)
        } else {
            Under(format!("{says}; another machine is looked for"))
        });
    }
    Ok((name, state))
}

/// What keeps a machine from going on, to be put behind what it is at.
fn problem(state: &UnitState) -> String {
    if state.problem.is_empty() { String::new() } else { format!(": {}", state.problem) }
}

/// What becomes of a unit on a machine that says nothing.
fn left_on(view: &View, unit: &UnitName, id: &MachineId) -> String {
    match view.absent_with(unit) {
        Some(absent) => format!("{} is absent, and stops it when it is back", view.name(absent)),
        None => format!("being removed from {}", view.name(id)),
    }
}

/// A global unit: where it runs is each machine's own affair.
fn started_everywhere(view: &View, unit: &UnitName, request: u64) -> Progress {
    let waits =
        view.schedule.get(unit).filter(|record| record.machine.is_none() && record.request >= request);
    if let Some(record) = waits {
        return Blocked(record.reason.clone());
    }
    let answers: Vec<_> =
        view.states.get(unit).into_iter().flatten().filter(|(_, state)| state.request >= request).collect();
    let on = |is_it: fn(&UnitState) -> bool| {
        let names = answers.iter().filter(|(_, state)| is_it(state)).map(|(id, _)| view.name(id));
        Some(names.collect::<Vec<_>>().join(", ")).filter(|names| !names.is_empty())
    };
    if let Some(on) = on(|state| state.active == "active") {
        return Reached(format!("active on {on} and wherever else it may run"));
    }
    if let Some(on) = on(|state| state.finished) {
        return Reached(format!("finished on {on} and wherever else it may run"));
    }
    let complaint = |id: &MachineId, state: &UnitState| match state.active.as_str() {
        _ if state.refused => Some(view.says(id, state)),
        _ if missing_target(&state.problem).is_some() && awaited_target(view, unit, state).is_none() => {
            Some(format!("inactive on {}: {}", view.name(id), state.problem))
        }
        "failed" => Some(format!("failed on {}: {}", view.name(id), failure(state))),
        _ => None,
    };
    let refused: BTreeMap<_, _> =
        answers.iter().filter_map(|(id, state)| Some((*id, complaint(id, state)?))).collect();
    let why = refused.values().map(String::as_str).collect::<Vec<_>>().join("; ");
    if why.is_empty() {
        Under("waiting for the first machine".into())
    } else if view.machines.keys().all(|id| refused.contains_key(id)) {
        Failed(why)
    } else {
        Under(format!("waiting for the first machine; {why}"))
    }
}

fn stopped(view: &View, unit: &UnitName, request: u64) -> Progress {
    let empty = Default::default();
    let states = view.states.get(unit).unwrap_or(&empty);
    let up = states.iter().find(|(_, state)| !matches!(state.active.as_str(), "inactive" | "failed"));
    if let Some((id, state)) = up {
        return Under(format!("{} ({}) on {}", state.active, state.sub, view.name(id)));
    }
    if let Some(id) = view.absent_with(unit) {
        return Under(left_on(view, unit, id));
    }
    let placed = view.placed_on(unit).filter(|id| view.machines.contains_key(*id));
    let global = view.units.get(unit).is_some_and(|record| record.options.global);
    match placed.filter(|_| !global) {
        Some(id) if states.get(id).is_none_or(|state| state.request < request) => {
            Under(format!("waiting for {}", view.name(id)))
        }
        _ => Reached("inactive".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(record: &str, placement: &str, state: &str) -> View {
        let machine = r#"{"id":"m1","hostname":"one","boot_id":"b"}"#;
        let one = |name: &str, value: &str| match value {
            "" => "{}".to_string(),
            value => format!("{{\"{name}\":{value}}}"),
        };
        let states = if state.is_empty() { String::new() } else { one("m1", state) };
        View {
            units: serde_json::from_str(&one("a.service", record)).unwrap(),
            schedule: serde_json::from_str(&one("a.service", placement)).unwrap(),
            states: serde_json::from_str(&one("a.service", &states)).unwrap(),
            machines: serde_json::from_str(&one("m1", machine)).unwrap(),
            ..View::default()
        }
    }

    fn unit() -> UnitName {
        "a.service".parse().unwrap()
    }

    const LAUNCHED: &str = r#"{"hash":"h","options":{},"desired":"launched","generation":3}"#;
    const LOADED: &str = r#"{"hash":"h","options":{},"desired":"loaded","generation":4}"#;
    const PLACED: &str = r#"{"machine":"m1","generation":7,"reason":"","since":"","request":2}"#;

    fn state(active: &str, generation: u64, request: u64) -> String {
        format!(
            r#"{{"load":"loaded","active":"{active}","sub":"x","result":"exit-code","generation":{generation},"request":{request}}}"#
        )
    }

    #[test]
    fn a_start_is_over_when_the_machine_has_acted_on_it() {
        let at = |state: String| progress(&view(LAUNCHED, PLACED, &state), &unit(), Goal::Started(3));
        assert_eq!(at(state("active", 7, 3)), Reached("active (x) on one/m1".into()));
        assert_eq!(at(state("failed", 7, 2)), Under("failed (x) on one/m1".into()));
        assert_eq!(at(state("active", 6, 3)), Under("active (x) on one/m1".into()));
        assert_eq!(at(state("failed", 7, 3)), Failed("failed on one/m1: exit-code".into()));
        assert_eq!(at(String::new()), Under("placed on one/m1".into()));
    }

    #[test]
    fn a_failure_is_final_once_nothing_is_done_about_it() {
        let at = |options: &str, count: u32| {
            let record = LAUNCHED.replace("{}", options);
            let failures = format!(r#""request":2,"failures":{{"request":3,"count":{count},"on":["m1"]}}"#);
            let placed = PLACED.replace(r#""request":2"#, &failures);
            progress(&view(&record, &placed, &state("failed", 7, 3)), &unit(), Goal::Started(3))
        };
        assert!(matches!(at("{}", 0), Failed(_)));
        let restarts = r#"{"on_failure":"restart","failure_limit":2}"#;
        assert_eq!(at(restarts, 1), Again("failed on one/m1, to be started again: exit-code".into()));
        assert_eq!(at(restarts, 2), Failed("failed on one/m1: exit-code".into()));
    }

    #[test]
    fn only_an_answer_to_this_request_blocks_it() {
        let at = |request: u64| {
            let waits = format!(
                r#"{{"machine":null,"generation":7,"reason":"full","since":"","request":{request}}}"#
            );
            progress(&view(LAUNCHED, &waits, ""), &unit(), Goal::Started(3))
        };
        assert_eq!(at(3), Blocked("full".into()));
        assert_eq!(at(2), Under("waiting to be placed".into()));
    }

    #[test]
    fn a_stop_is_over_when_nothing_is_up_and_the_machine_has_acted() {
        let at = |state: String| progress(&view(LOADED, PLACED, &state), &unit(), Goal::Stopped(4));
        assert_eq!(at(state("active", 7, 3)), Under("active (x) on one/m1".into()));
        assert_eq!(at(state("inactive", 7, 3)), Under("waiting for one/m1".into()));
        assert_eq!(at(state("inactive", 7, 4)), Reached("inactive".into()));
        assert_eq!(progress(&view(LOADED, "", ""), &unit(), Goal::Stopped(4)), Reached("inactive".into()));
    }

    #[test]
    fn a_global_unit_fails_only_if_every_machine_refuses_this_very_request() {
        let at = |one: &str, two: &str| {
            let global = LAUNCHED.replace("{}", r#"{"global":true}"#);
            let mut view = view(&global, "", "");
            let machine = r#"{"id":"m2","hostname":"two","boot_id":"b"}"#;
            view.machines.insert("m2".parse().unwrap(), serde_json::from_str(machine).unwrap());
            let states = [("m1", one), ("m2", two)].into_iter().filter(|(_, state)| !state.is_empty());
            let states =
                states.map(|(id, state)| (id.parse().unwrap(), serde_json::from_str(state).unwrap()));
            view.states.insert(unit(), states.collect());
            assert_eq!(view.refusal(&unit()), None, "it may be asked for again");
            progress(&view, &unit(), Goal::Started(3))
        };
        let refused = |request: u64| {
            state("inactive", 3, request)
                .replace("\"request\"", "\"refused\":true,\"problem\":\"it is taken\",\"request\"")
        };
        assert_eq!(
            at(&refused(3), &state("active", 3, 3)),
            Reached("active on two/m2 and wherever else it may run".into())
        );
        let waits = Under("waiting for the first machine; one/m1 says that it is taken".into());
        assert_eq!(at(&refused(3), ""), waits);
        assert_eq!(at(&refused(3), &refused(2)), waits);
        assert_eq!(at(&refused(2), &refused(2)), Under("waiting for the first machine".into()));
        assert_eq!(
            at(&refused(3), &refused(4)),
            Failed("one/m1 says that it is taken; two/m2 says that it is taken".into())
        );
    }

    #[test]
    fn a_request_that_somebody_takes_back_fails() {
        assert!(matches!(progress(&view(LOADED, PLACED, ""), &unit(), Goal::Started(3)), Failed(_)));
        assert!(matches!(progress(&view("", "", ""), &unit(), Goal::Started(3)), Failed(_)));
    }

    #[test]
    fn a_trigger_fails_only_if_its_service_is_not_on_its_way() {
        let timer: UnitName = "a.timer".parse().unwrap();
        let at = |service: &str, placement: &str| {
            let mut view = view(service, placement, "");
            let problem = crate::model::trigger::missing_target_problem(&timer, &unit());
            let state = UnitState { problem, ..serde_json::from_str(&state("inactive", 7, 3)).unwrap() };
            view.units.insert(timer.clone(), serde_json::from_str(LAUNCHED).unwrap());
            view.schedule.insert(timer.clone(), serde_json::from_str(PLACED).unwrap());
            view.states.insert(timer.clone(), [("m1".parse().unwrap(), state)].into());
            progress(&view, &timer, Goal::Started(3))
        };
        assert_eq!(at(LOADED, PLACED), Under("waiting for a.service on one/m1".into()));
        for failed in [at("", ""), at(LOADED, &PLACED.replace("m1", "m2"))] {
            assert!(matches!(&failed, Failed(why) if why.contains("MachineOf=a.timer")), "{failed:?}");
        }
    }
}
