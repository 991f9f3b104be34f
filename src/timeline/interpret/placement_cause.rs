//! Reads the cause of a placement from its record.

use serde::Deserialize;
use serde_json::Value;

use muster_model::records::unit::PlacementCause;

use crate::event::PlacementDetails;

/// The phrases with which releases up to 0.3.0 gave a cause, by precedence. Their records have no field for it.
const RELEASED_PHRASES: [(&[&str], PlacementCause); 6] = [
    (&["is absent", "is unreachable"], PlacementCause::MachineLost),
    (&["heartbeat lost on"], PlacementCause::HeartbeatLost),
    (&["failed on", "refused by"], PlacementCause::UnitFailed),
    (&["about to reboot"], PlacementCause::Reboot),
    (&["drained"], PlacementCause::Drain),
    (&["leaving the cluster", "lacks"], PlacementCause::MachineChanged),
];

pub(super) fn placement_details(record: &Value) -> PlacementDetails {
    match PlacementCause::deserialize(&record["cause"]) {
        Ok(cause) => {
            PlacementDetails { cause, cordoned: Vec::deserialize(&record["cordoned"]).unwrap_or_default() }
        }
        Err(_) => details_in_released_text(record["reason"].as_str().unwrap_or_default()),
    }
}

fn details_in_released_text(reason: &str) -> PlacementDetails {
    let says = |phrases: &[&str]| phrases.iter().any(|phrase| reason.contains(phrase));
    let found = RELEASED_PHRASES.iter().find(|(phrases, _)| says(phrases));
    // Any word may be a host name.
    let words = says(&["cordoned", "drained"]).then(|| reason.split([' ', ',', ';', '(']).map(String::from));
    PlacementDetails {
        cause: found.map_or(PlacementCause::Other, |(_, cause)| *cause),
        cordoned: words.into_iter().flatten().collect(),
    }
}
