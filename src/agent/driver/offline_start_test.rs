//! Offline starts with a fake systemd and a store that never answers.

use std::path::Path;
use std::time::Duration;

use tokio::sync::watch;

use muster_client::{Client, Mirror};
use muster_cluster::id_claim::MachineIdClaim;
use muster_config::{ClientFragment, ClientSettings};
use muster_systemd::Systemd;
use muster_systemd::fake::FakeSystemd;

use super::*;
use crate::AgentMetrics;
use crate::driver::DriverContext;
use crate::units::files::AgentFiles;
use crate::units::followed_keys::FollowedKeys;

const SERVICE: &str = "[Service]\nExecStart=/bin/true\n";

/// Runs a new driver until the saved `units` are active. Returns the systemd jobs that it has requested.
async fn start_offline(directory: &Path, systemd: &FakeSystemd, units: &[(&str, &str)]) -> Vec<String> {
    let store = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoints = Some(vec![format!("http://{}", store.local_addr().unwrap())]);
    let settings = ClientSettings::try_from(ClientFragment { endpoints, ..Default::default() }).unwrap();
    let client = Client::new(&settings).unwrap();
    let ((_registered, registrations), (_losses, health_reports)) =
        (watch::channel(None), watch::channel(Default::default()));
    let (states, mut published) = watch::channel(Default::default());
    let (files, machine_id) =
        (AgentFiles::open(directory, &directory.join("systemd")).unwrap(), "m1".parse().unwrap());
    let context = DriverContext {
        followed_keys: FollowedKeys::new(&client, &files, &machine_id),
        old_data: crate::units::old_data::OldData::load(directory, &machine_id),
        images: crate::images::PulledImages::load(directory, Systemd::new(systemd.clone())),
        agent_session: String::new(),
        assignments: Mirror::open(&client, "/muster/assignments/m1"),
        client,
        systemd: Systemd::new(systemd.clone()),
        files,
        machine_id,
        boot_id: "boot".into(),
        saved_units: watch::Sender::default(),
        states,
        events: crate::events::UnitEventLog::open(directory),
        id_claim: MachineIdClaim::new(registrations),
        health_reports,
        metrics: AgentMetrics::new().unwrap(),
        container_dns: None,
    };
    // A unit whose last request was a reload must start like any other.
    let record = r#"{"hash":"h","desired":"launched","generation":7,"request":3,"verb":"reload"}"#;
    let save = |(unit, text): &(&str, &str)| {
        (
            unit.parse().unwrap(),
            SavedUnit {
                assignment: serde_json::from_str(record).unwrap(),
                text: text.to_string(),
                secrets: None,
                image: None,
            },
        )
    };
    let saved = SavedUnits { units: units.iter().map(save).collect(), ..Default::default() };
    systemd.clear_calls();
    let mut driver = UnitDriver::new(context).await.unwrap();
    let all_active = published.wait_for(|states| {
        saved.units.keys().all(|unit| states.get(unit).is_some_and(|state| state.active.is_running()))
    });
    assert!(
        driver
            .start_saved_units(&saved, tokio::time::timeout(Duration::from_secs(60), all_active))
            .await
            .is_ok()
    );
    systemd.calls().into_iter().filter(|call| call != "reload" && !call.starts_with("link")).collect()
}

#[tokio::test]
async fn an_offline_start_leaves_running_units_alone() {
    let (directory, systemd) = (tempfile::tempdir().unwrap(), FakeSystemd::default());
    start_offline(directory.path(), &systemd, &[("a.service", SERVICE), ("unsaved.service", SERVICE)]).await;
    let jobs =
        start_offline(directory.path(), &systemd, &[("a.service", SERVICE), ("b.service", SERVICE)]).await;
    assert_eq!(jobs, ["start b.service"]);
}

#[tokio::test]
async fn an_offline_start_after_a_soft_reboot_uses_the_installed_files() {
    let (directory, systemd) = (tempfile::tempdir().unwrap(), FakeSystemd::default());
    start_offline(directory.path(), &systemd, &[("a.service", SERVICE)]).await;
    systemd.set_active_state(&"a.service".parse().unwrap(), "inactive");
    std::fs::remove_dir_all(directory.path().join("acted")).unwrap();
    assert_eq!(
        start_offline(directory.path(), &systemd, &[("a.service", "# older")]).await,
        ["start a.service"]
    );
    assert_eq!(std::fs::read_to_string(directory.path().join("units/a.service")).unwrap(), SERVICE);
}

#[tokio::test]
async fn an_offline_start_reaches_units_that_wait_for_others() {
    let (directory, systemd) = (tempfile::tempdir().unwrap(), FakeSystemd::default());
    let follower = format!("{SERVICE}[Unit]\nAfter=b.service\n[X-Fleet]\nMachineOf=b.service\n");
    let units = [
        ("a.service", follower.as_str()),
        ("b.service", SERVICE),
        ("b.socket", "[Socket]\nListenStream=80\n"),
    ];
    let jobs = start_offline(directory.path(), &systemd, &units).await;
    assert_eq!(jobs, ["start b.socket", "start b.service", "start a.service"]);
}
