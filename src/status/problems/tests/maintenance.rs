//! What reboots, installations and drains excuse, and what they do not.

use muster_model::records::adoption::{AdoptedUnit, AdoptedUnitReport};

use super::*;

const STATE: &str = "machines/m1/units/a.service";
const REBOOT: &str = "reboot/default/holders/m1";

fn reboot(phase: &str) -> Value {
    json!({"since": TIME, "boot_id": "b", "reason": "", "phase": phase, "preparation_started_at": TIME})
}

#[test]
fn planned_work_excuses_a_stopped_unit_for_ten_minutes_and_a_broken_one_never() {
    for (state, is_planned) in [
        (json!({"active": "inactive"}), true),
        (json!({"active": "failed"}), false),
        (json!({"failing_check": {"error": "e", "since": TIME}}), false),
        (json!({"crash_loop": {"restarts": 6, "last_exit": "e", "since": TIME}}), false),
    ] {
        for phase in ["draining", "checking"] {
            let mut view = view(json!({STATE: state, REBOOT: reboot(phase)}));
            let report = AdoptedUnitReport {
                state: serde_json::from_value(records(json!({STATE: state}))[STATE].clone()).unwrap(),
                healthy: false,
                agent_since: TIME.into(),
                disabled: false,
            };
            let (unit, machine) = ("dns.service".parse().unwrap(), "m1".parse().unwrap());
            view.adopted.push(AdoptedUnit { unit, machine, record: None, report: Some(report) });
            let planned = |seconds| {
                Vec::from_iter(problems(&view, &store(&[true]), seconds).iter().map(Problem::is_planned))
            };
            assert_eq!([planned(600), planned(601)], [[is_planned; 2], [false; 2]], "{phase} {state}");
        }
    }
}
