//! Saves the units that run here, and starts them after a boot if the store is unreachable.

use std::collections::BTreeMap;
use std::pin::pin;

use tokio::time::Instant;

use muster_base::ids::UnitName;
use muster_base::util::collect::CollectMap;
use muster_model::options::conditions::ConditionOptions;
use muster_model::records::unit::{AssignmentRecord, DesiredUnitState};
use muster_model::unitfile;

use super::UnitDriver;
use super::interrupted_starts::resolve_interrupted_starts;
use crate::assignments::valid_records;
use crate::steps::{UnitAssignment, UnitRequest};
use crate::units::saved_units::{SavedUnit, SavedUnits};

impl UnitDriver {
    /// Keeps the unit states current until `until` resolves, without starting or stopping anything. Otherwise the
    /// registration would publish the states of the time when the agent started.
    pub(crate) async fn observe_until<T>(&mut self, until: impl Future<Output = T>) -> T {
        let (mut until, mut retry_at) = (pin!(until), None);
        loop {
            let wake = self.finish_round(retry_at);
            tokio::select! {
                output = &mut until => return output,
                () = self.wait_for_changes(wake) => {}
            }
            self.units.expire_retry_delays(Instant::now());
            retry_at = self.refresh_statuses(None).await;
            self.handle_lease_loss().await;
        }
    }

    /// Starts the units that were running before the reboot, and leaves all other units alone. Does not contact the
    /// store. Keeps reconciling until `until` resolves, because starts may wait for each other or need a retry.
    pub(crate) async fn start_saved_units<T>(
        &mut self,
        saved: &SavedUnits,
        until: impl Future<Output = T>,
    ) -> T {
        resolve_interrupted_starts(&self.context, &mut self.units).await;
        let to_start = |(unit, saved): (&UnitName, &SavedUnit)| {
            Some((unit.clone(), self.offline_assignment(unit, saved)?))
        };
        let mut desired: BTreeMap<_, _> = saved.units.iter().filter_map(to_start).collect_map();
        if desired.is_empty() {
            return Box::pin(self.observe_until(until)).await;
        }
        tracing::warn!(
            units = desired.len(),
            "store unreachable; starting the units that were running before this machine rebooted"
        );
        for unit in self.units.managed_names() {
            desired.entry(unit.clone()).or_insert(UnitAssignment::Unchanged);
        }
        self.units.mark_stale(desired.keys());
        self.tasks.offline_units = Some(saved.clone());
        let mut until = pin!(until);
        loop {
            self.units.expire_retry_delays(Instant::now());
            let retry_at = self.refresh_statuses(None).await;
            self.apply_assignments(&desired).await;
            let wake = self.finish_round(retry_at);
            tokio::select! {
                output = &mut until => {
                    self.tasks.offline_units = None;
                    return output;
                }
                () = self.wait_for_changes(wake) => {}
            }
        }
    }

    /// Returns the assignment that starts a saved unit. Returns `None` if the agent has handled the unit since the
    /// boot, or if the unit has `OnPartition=stop`, `RunWhile=` or `KeyEnvironment=`.
    fn offline_assignment(&self, unit: &UnitName, saved: &SavedUnit) -> Option<UnitAssignment> {
        let (assigned, installed) = (&saved.assignment, self.units[unit].managed.as_ref());
        if assigned.stop_seconds.is_some()
            || !ConditionOptions::of_unit_file(unit, &saved.text).allows_offline_start()
            || installed.is_some_and(|it| it.completed.is_some() || it.stop_within.is_some())
        {
            return None;
        }
        // A soft-reboot keeps the installed file, which may be newer than the saved one.
        let (hash, generation) = installed
            .and_then(|installed| Some((installed.hash.clone(), installed.generation?)))
            .unwrap_or_else(|| (unitfile::hash(&saved.text), assigned.generation));
        let request = UnitRequest { generation, ..UnitRequest::new(assigned) };
        Some(UnitAssignment::Assigned { hash, request, stop_within: None })
    }

    /// Updates the saved list of running units if their assignments have changed. After a reboot, the agent starts the
    /// units on this list if the store is unreachable.
    pub(super) fn save_running_units(&self) {
        let Some(assigned) = self.context.assignments.read(|tree| valid_records(tree).collect_map()) else {
            return;
        };
        let runs = |unit: &UnitName, assigned: &AssignmentRecord| {
            let written =
                self.units[unit].managed.as_ref().is_some_and(|installed| installed.hash == assigned.hash);
            // A timer or socket cannot start without its service, which is only loaded.
            written && assigned.desired > DesiredUnitState::Inactive && assigned.moved_to.is_none()
        };
        let assigned: BTreeMap<_, _> =
            assigned.into_iter().filter(|(unit, assigned)| runs(unit, assigned)).collect_map();
        self.context.saved_units.send_if_modified(|saved| {
            let entry = saved.units.iter().map(|(unit, entry)| (unit, &entry.assignment));
            if entry.eq(assigned.iter()) {
                return false;
            }
            let read = |(unit, assigned): (UnitName, AssignmentRecord)| {
                let text = self.context.files.read_unit_source(&unit).ok()?;
                let secrets = self.context.files.credentials.sealed_secrets(&unit, &assigned.hash);
                let service = std::fs::read_to_string(self.context.files.unit_path(&unit)).ok()?;
                let image = unitfile::image::pinned_digest(&service);
                Some((unit, SavedUnit { assignment: assigned, text, secrets, image }))
            };
            saved.units = assigned.into_iter().filter_map(read).collect_map();
            true
        });
    }
}

#[cfg(test)]
mod tests {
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
            stops: crate::stops::SharedStops::new(),
            followed_keys: FollowedKeys::new(&client, &files, &machine_id),
            old_data: crate::units::old_data::OldData::load(directory, &machine_id, "m1"),
            known_data: crate::units::known_data::KnownData::load(directory),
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
        start_offline(directory.path(), &systemd, &[("a.service", SERVICE), ("unsaved.service", SERVICE)])
            .await;
        let jobs =
            start_offline(directory.path(), &systemd, &[("a.service", SERVICE), ("b.service", SERVICE)])
                .await;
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

    #[tokio::test]
    async fn every_option_that_pulls_a_service_in_waits_for_its_socket() {
        for option in ["Requires", "Wants", "BindsTo", "Upholds"] {
            let (directory, systemd) = (tempfile::tempdir().unwrap(), FakeSystemd::default());
            let pulling = format!("{SERVICE}[Unit]\n{option}=b.service\n");
            let units = [
                ("a.service", pulling.as_str()),
                ("b.service", SERVICE),
                ("b.socket", "[Socket]\nListenStream=80\n"),
            ];
            let jobs = start_offline(directory.path(), &systemd, &units).await;
            assert_eq!(jobs[0], "start b.socket", "{option}");
        }
    }
}
