//! Adopts and releases units of the machines, and keeps the changes of cluster units away from them.

use std::time::Duration;

use tokio::time::Instant;

use muster_base::ids::{MachineId, UnitName};
use muster_client::{Client, ClientError, DeleteOptions, PutOptions};
use muster_cluster::{ClusterView, Snapshot};
use muster_model as model;
use muster_model::records::adoption::{
    self, ADOPTED_UNITS_DIR, AdoptedUnit, AdoptionRecord, MAX_ADOPTED_UNITS_PER_MACHINE,
};
use muster_model::tree::VersionedValue;

use super::OpsError;
use super::budget::require_budget_name;

/// Time to wait for an agent to report the state of a newly adopted unit.
const STATE_REPORT_TIMEOUT: Duration = Duration::from_secs(30);

/// Time for which the command waits for the first health check of an active unit to pass.
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(6);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Fails if one of `units` is adopted on any machine. A name that also belongs to a cluster unit is accepted, so that
/// users can still destroy the cluster unit.
pub async fn require_not_adopted(client: &Client, units: &[UnitName]) -> Result<(), OpsError> {
    if units.is_empty() {
        return Ok(());
    }
    let records = match client.read_tree(ADOPTED_UNITS_DIR).await {
        // Skip the check if the user may not read adoption records. Agents still refuse a name that a local unit has.
        Err(error) if error.is_denied() => return Ok(()),
        records => records?.files,
    };
    for (_, unit) in records.keys().filter_map(|key| adoption::parse_record_key(key)) {
        if units.contains(&unit) && client.read_value(&model::unit_record_key(&unit)).await?.is_none() {
            return Err(OpsError::Refused(format!(
                "{unit} is adopted, so Muster only observes it; use systemctl on its machine, or run `muster unit \
                 release {unit}`"
            )));
        }
    }
    Ok(())
}

/// Releases all adopted units of a machine that is removed from the cluster.
pub async fn release_adopted_units(client: &Client, id: &MachineId) -> Result<(), ClientError> {
    for key in client.read_tree(&adoption::records_dir(id)).await?.files.keys() {
        client.delete_if_present(key, false).await?;
    }
    Ok(())
}

pub async fn release_unit(client: &Client, unit: &UnitName, id: &MachineId) -> Result<(), ClientError> {
    client.delete_if_present(&adoption::record_key(id, unit), false).await.map(drop)
}

pub fn require_valid_adoption(record: &AdoptionRecord) -> Result<(), OpsError> {
    record.heartbeat_options().map_err(|error| OpsError::Usage(error.to_string()))?;
    record.budgets.iter().try_for_each(|name| require_budget_name(name))
}

pub fn require_adoptable_name(view: &ClusterView, unit: &UnitName) -> Result<(), OpsError> {
    let refusal = |reason: &str| format!("cannot adopt {unit}: {reason}");
    Err(if unit.is_template() {
        let example = unit.as_str().replace('@', "@main");
        OpsError::Usage(refusal(&format!("it is a template; specify an instance, such as {example}")))
    } else if unit.as_str().starts_with('_') {
        OpsError::Usage(refusal("the name must not begin with '_'"))
    } else if unit.as_str().starts_with("muster-") {
        OpsError::Refused(refusal(
            "it is one of Muster's own units; `muster status` and `muster doctor` cover them",
        ))
    } else if view.is_cluster_unit(unit) {
        OpsError::Refused(refusal(&format!("it is a cluster unit already; run `muster unit status {unit}`")))
    } else {
        return Ok(());
    })
}

/// Resolves a machine's name, and checks that the machine can adopt `units` now.
pub fn resolve_machine_for_adoption(
    view: &ClusterView,
    name: &str,
    units: &[UnitName],
) -> Result<MachineId, OpsError> {
    let id = view.find_machine(name).map_err(OpsError::Refused)?;
    let others = view.adopted.iter().filter(|it| it.machine == id && !units.contains(&it.unit)).count();
    let reason = match view.machine_info(&id) {
        Some(info) if info.agent_stopped => "its agent is stopped; start muster-agent there".into(),
        _ if others + units.len() > MAX_ADOPTED_UNITS_PER_MACHINE => {
            format!("a machine can have at most {MAX_ADOPTED_UNITS_PER_MACHINE} adopted units")
        }
        _ => return Ok(id),
    };
    Err(OpsError::Refused(format!("cannot adopt units on {}: {reason}", view.machine_name(&id))))
}

/// Records that machine `id` adopts `unit`, and waits for the machine to report the unit's state. If the machine cannot
/// load the unit or does not report, deletes the record unless it existed before.
pub async fn adopt_unit(
    client: &Client,
    unit: &UnitName,
    id: &MachineId,
    record: &AdoptionRecord,
) -> Result<AdoptedUnit, OpsError> {
    let key = adoption::record_key(id, unit);
    let before = client.read_tree(&adoption::records_dir(id)).await?.files.remove(&key);
    let parse = |file: &VersionedValue| serde_json::from_str::<AdoptionRecord>(&file.value).ok();
    let since = before.as_ref().and_then(parse).map_or(record.since, |before| before.since);
    let value =
        serde_json::to_string(&AdoptionRecord { since, ..record.clone() }).expect("records have string keys");
    let modified_index = match &before {
        // Leave an identical record untouched, because rewriting it would restart the unit's health checks.
        Some(before) if before.value == value => before.modified_index,
        _ => {
            let put = PutOptions {
                value: Some(value.clone()),
                prev_index: before.as_ref().map(|file| file.modified_index),
                prev_exist: before.is_none().then_some(false),
                ..PutOptions::default()
            };
            client.put(&key, &put).await?.node.modified_index
        }
    };
    let outcome = wait_for_adoption_report(client, id, &key, VersionedValue { value, modified_index }).await;
    if outcome.is_err() && before.is_none() {
        let options = DeleteOptions { prev_index: Some(modified_index), ..DeleteOptions::default() };
        client.delete(&key, &options).await?;
    }
    outcome
}

async fn wait_for_adoption_report(
    client: &Client,
    id: &MachineId,
    key: &str,
    record: VersionedValue,
) -> Result<AdoptedUnit, OpsError> {
    let key = key.to_string();
    let started_at = Instant::now();
    loop {
        let machine = client.read_tree(&model::machine_dir(id)).await?.files;
        if let Some(adopted) =
            Snapshot::from_files(machine.iter().chain([(&key, &record)])).adopted_units().pop()
            && let Some(report) = adopted.report.as_ref().filter(|report| report.state.load != "unknown")
        {
            if !report.state.error.is_empty() {
                return Err(OpsError::Refused(report.state.error.clone()));
            }
            let awaits_check = report.state.active.is_running() && !report.healthy;
            if !awaits_check || started_at.elapsed() >= HEALTH_CHECK_TIMEOUT {
                return Ok(adopted);
            }
        }
        if started_at.elapsed() >= STATE_REPORT_TIMEOUT {
            let seconds = STATE_REPORT_TIMEOUT.as_secs();
            return Err(OpsError::Refused(format!("no report within {seconds}s; check muster-agent there")));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(info: &str) -> ClusterView {
        let machines = format!(r#"{{"m1":{{"id":"m1","hostname":"one","boot_id":"b"{info}}}}}"#);
        let units = r#"{"web.service":{"hash":"h","options":{},"desired":"inactive","generation":3}}"#;
        let absent_machines = [("m2".parse().unwrap(), Some("two".into()))].into();
        ClusterView { absent_machines, ..ClusterView::from_json(&machines, units, "{}", "{}") }
    }

    #[test]
    fn machine_needs_a_running_agent() {
        let find = |info: &str, name: &str| resolve_machine_for_adoption(&view(info), name, &[]);
        assert!(find("", "one").is_ok());
        assert!(
            find(r#","agent_stopped":true"#, "one").unwrap_err().to_string().contains("agent is stopped")
        );
        assert!(find("", "two").unwrap_err().to_string().contains("is unreachable"));
        let units = vec!["a.service".parse().unwrap(); MAX_ADOPTED_UNITS_PER_MACHINE + 1];
        let view = view("");
        assert!(resolve_machine_for_adoption(&view, "one", &units[1..]).is_ok());
        assert!(
            resolve_machine_for_adoption(&view, "one", &units)
                .unwrap_err()
                .to_string()
                .contains("at most 256")
        );
    }

    #[test]
    fn system_units_can_be_adopted_but_not_cluster_units_or_templates() {
        let is_adoptable = |name: &str| require_adoptable_name(&view(""), &name.parse().unwrap()).is_ok();
        assert!(is_adoptable("ssh.service") && is_adoptable("postgresql@15-main.service"));
        for name in ["web.service", "postgresql@.service", "muster-agent.service", "_a.service"] {
            assert!(!is_adoptable(name), "{name}");
        }
    }
}
