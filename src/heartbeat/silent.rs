//! Decides which copies stay in DNS and templates although their heartbeats are lost.
//!
//! A silent machine may still run its units. If a service has no other copy, that address is the best answer for its
//! clients. Everything that judges health ignores this module.

use std::collections::BTreeSet;

use muster_base::ids::{MachineId, UnitName};
use muster_model::machine_info_key;
use muster_model::records::heartbeat::{
    HeartbeatName, HeartbeatRecord, HeartbeatSource, ServiceInfo, heartbeat_key, machine_heartbeat_key,
    parse_heartbeat_key,
};
use muster_model::records::machine::MachineInfo;
use muster_model::records::serving::{SERVING_DIR, ServingCopies, parse_serving_key};
use muster_model::records::unit::{AssignmentRecord, DesiredUnitState};
use muster_model::tree::DirectoryTree;

/// A copy that was serving when its machine fell silent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SilentCopy {
    pub name: HeartbeatName,
    pub machine: MachineId,
    pub hostname: String,
    /// The machine's announced addresses, unchecked.
    pub addresses: Vec<String>,
    pub service_info: ServiceInfo,
}

/// Returns the copies that their agents last found serving, whose services have no live heartbeat, and that are still placed
/// on their machines. `assignment` is called only for copies that meet the other conditions.
///
/// An agent that can reach the store takes a failed, stopped or withdrawn copy out of its record. A listed copy without a
/// heartbeat therefore has a silent agent, even if the machine's presence has not expired yet.
pub(super) fn silent_copies(
    heartbeats: &DirectoryTree,
    machines: &DirectoryTree,
    mut assignment: impl FnMut(&MachineId, &UnitName) -> Option<AssignmentRecord>,
) -> Vec<SilentCopy> {
    let mut copies = copies_without_heartbeat(heartbeats, machines);
    if copies.is_empty() {
        return Vec::new();
    }
    let live = live_services(heartbeats, machines);
    let is_placed = |it: AssignmentRecord| it.desired == DesiredUnitState::Launched && it.moved_to.is_none();
    copies.retain(|(unit, copy)| {
        !live.contains(copy.service_info.service_name(&copy.name))
            && assignment(&copy.machine, unit).is_some_and(is_placed)
    });
    copies.into_iter().map(|(_, copy)| copy).collect()
}

fn copies_without_heartbeat(
    heartbeats: &DirectoryTree,
    machines: &DirectoryTree,
) -> Vec<(UnitName, SilentCopy)> {
    let mut copies = Vec::new();
    for (key, file) in heartbeats.files_at(SERVING_DIR) {
        let (Some(id), Ok(record)) = (parse_serving_key(key), serde_json::from_str(&file.value)) else {
            continue;
        };
        let ServingCopies { version, hostname, addresses, units } = record;
        let info = machines.files.get(&machine_info_key(&id));
        // After a downgrade, the machine's agent may not maintain the record.
        let is_outdated = || {
            let info = info.and_then(|file| serde_json::from_str::<MachineInfo>(&file.value).ok());
            info.is_some_and(|info| info.version != version)
        };
        for (unit, service_info) in units {
            let Ok(name) = unit.as_str().parse() else { continue };
            let has_heartbeat = machines.files.contains_key(&machine_heartbeat_key(&id, &name))
                || heartbeats.files.contains_key(&heartbeat_key(&name, &id));
            if !(info.is_some() && has_heartbeat || is_outdated()) {
                let (machine, hostname, addresses) = (id.clone(), hostname.clone(), addresses.clone());
                copies.push((unit, SilentCopy { name, machine, hostname, addresses, service_info }));
            }
        }
    }
    copies
}

/// An agent's heartbeat with a long TTL outlasts its machine's presence. It has no address then, and does not count.
fn live_services(heartbeats: &DirectoryTree, machines: &DirectoryTree) -> BTreeSet<String> {
    let services = heartbeats.files.iter().chain(&machines.files).filter_map(|(key, file)| {
        let (name, id) = parse_heartbeat_key(key)?;
        let record = serde_json::from_str::<HeartbeatRecord>(&file.value).ok();
        let is_from_agent = record.as_ref().is_some_and(|it| it.source == HeartbeatSource::Agent);
        (!is_from_agent || machines.files.contains_key(&machine_info_key(&id)))
            .then(|| record.map(|it| it.service_info).unwrap_or_default().service_name(&name).to_string())
    });
    services.collect()
}

#[cfg(test)]
mod tests {
    use muster_model::tree::VersionedValue;

    use super::*;

    const RECORD: (&str, &str) = (
        "/muster/heartbeats/.serving/m1",
        r#"{"version":"9","hostname":"one","addresses":["10.0.0.1"],"units":{"db@1.service":{"port":5432}}}"#,
    );
    const M1: (&str, &str) =
        ("/muster/machines/m1/info", r#"{"id":"m1","hostname":"one","boot_id":"b","version":"9"}"#);
    const M2: (&str, &str) = ("/muster/machines/m2/info", r#"{"id":"m2","hostname":"two","boot_id":"b"}"#);
    const BEAT: &str = r#"{"since":"2026-01-31T12:00:00Z","ttl":10,"source":"agent"}"#;
    const LAUNCHED: &str = r#""desired":"launched""#;

    /// Returns whether db@1 on m1 is kept. `fields` complete its assignment.
    fn is_kept(keys: &[(&str, &str)], fields: &str) -> bool {
        let tree = |directory: &str| {
            let files = keys.iter().filter(|(key, _)| key.starts_with(directory)).map(|(key, value)| {
                (key.to_string(), VersionedValue { value: value.to_string(), modified_index: 1 })
            });
            DirectoryTree { exists: true, files: files.collect(), index: 1 }
        };
        let assignment = format!(r#"{{"hash":"h","generation":1,"request":1,{fields}}}"#);
        let copies = silent_copies(&tree("/muster/heartbeats"), &tree("/muster/machines"), |_, _| {
            serde_json::from_str(&assignment).ok()
        });
        !copies.is_empty()
    }

    #[test]
    fn a_copy_is_kept_while_it_is_placed_on_its_silent_machine() {
        assert!(is_kept(&[RECORD], LAUNCHED));
        assert!(!is_kept(&[], LAUNCHED), "it was not serving");
        let moved = r#""desired":"launched","moved_to":"m2""#;
        for fields in [r#""desired":"loaded""#, r#""desired":"inactive""#, moved, "no assignment"] {
            assert!(!is_kept(&[RECORD], fields), "{fields}");
        }
    }

    #[test]
    fn any_live_heartbeat_of_the_service_takes_its_place() {
        let named = r#"{"since":"2026-01-31T12:00:00Z","ttl":10,"source":"agent","service":"db"}"#;
        for live in [
            [M1, ("/muster/machines/m1/beats/db@1.service", BEAT)],
            [M1, ("/muster/heartbeats/db@1.service/m1", BEAT)],
            [M2, ("/muster/machines/m2/beats/db@2.service", BEAT)],
            [M2, ("/muster/machines/m2/beats/other.service", named)],
            [M2, ("/muster/heartbeats/db/m3", "alive")],
        ] {
            assert!(!is_kept(&[RECORD, live[0], live[1]], LAUNCHED), "{live:?}");
        }
        assert!(is_kept(&[RECORD, M2, ("/muster/machines/m2/beats/web.service", BEAT)], LAUNCHED));
    }

    #[test]
    fn the_ttl_of_the_heartbeat_leaves_no_gap() {
        assert!(is_kept(&[RECORD, M1], LAUNCHED), "it is shorter than that of the presence");
        assert!(is_kept(&[RECORD, ("/muster/heartbeats/db@1.service/m1", BEAT)], LAUNCHED), "it is longer");
    }

    #[test]
    fn a_record_counts_only_under_the_agent_version_that_wrote_it() {
        let downgraded = r#"{"id":"m1","hostname":"one","boot_id":"b","version":"8"}"#;
        assert!(!is_kept(&[RECORD, (M1.0, downgraded)], LAUNCHED));
        assert!(!is_kept(&[(RECORD.0, "text")], LAUNCHED));
    }
}
