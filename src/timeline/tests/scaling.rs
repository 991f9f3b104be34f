//! Changes of a template's replica count.

use super::*;

const TEMPLATE: &str = "web@.service";

fn template(hash: &str, in_file: u32, scale: Option<u32>, desired: &str) -> Value {
    json!({"hash": hash, "desired": desired, "generation": 1, "options": {"replicas": in_file}, "scale": scale})
}

/// ann has started three replicas, and bob has added two.
fn scaled_to_five() -> Scenario {
    let mut scenario = Scenario::default();
    scenario.boot("m1");
    for (user, scale, numbers) in [("ann", None, 1..=3), ("bob", Some(5), 4..=5)] {
        scenario.set_as(user, "units/web@.service", template("a", 3, scale, "launched"));
        for unit in numbers.map(|number| format!("web@{number}.service")) {
            scenario.place(&unit, Some("m1"), "").start(&unit, "m1");
        }
    }
    scenario
}

#[test]
fn each_change_of_the_count_has_an_event_with_its_author() {
    let mut scenario = scaled_to_five();
    scenario.set_as("eve", "units/web@.service", template("b", 4, None, "launched"));
    scenario.set_as("ann", "units/web@.service", template("b", 4, Some(0), "launched"));
    let changes = scenario.events().into_iter().filter(|event| event.kind == EventKind::UnitChanged);
    assert_eq!(
        Vec::from_iter(changes.map(|event| format!("{}: {}", event.user.unwrap(), event.text))),
        [
            "bob: web@.service was scaled from 3 to 5 replicas",
            "eve: web@.service was scaled from 5 to 4 replicas",
            "eve: web@.service got a new unit file",
            "ann: web@.service was scaled from 4 to 0 replicas",
        ]
    );
    assert_eq!(
        scenario.explain_lines(TEMPLATE),
        ["web@.service has no replicas", "web@.service was scaled from 4 to 0 replicas, asked for by ann"]
    );
}

#[test]
fn a_scale_explains_only_the_replicas_that_it_adds() {
    let mut scenario = scaled_to_five();
    scenario.crash("web@1.service", "m1", 3).start("web@1.service", "m1");
    let names_bob = |unit: &str| scenario.explain_lines(unit).concat().contains("bob");
    assert_eq!((names_bob("web@1.service"), names_bob("web@5.service")), (false, true));
}

#[test]
fn replicas_that_were_scaled_away_do_not_count() {
    let mut scenario = scaled_to_five();
    for desired in ["launched", "loaded"] {
        scenario.set_as("bob", "units/web@.service", template("a", 3, Some(3), desired));
    }
    for number in 1..=5 {
        scenario.stop(&format!("web@{number}.service"), "m1");
    }
    let summary = &scenario.explain_lines(TEMPLATE)[0];
    assert!(summary.starts_with("0 of 3 instances run"), "{summary}");
}
