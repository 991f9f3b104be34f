//! Starts Muster's real services in simulated processes, as their commands in `src/cli` do.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use serde_json::json;

use muster_agent::fencing::{lease_guard, start_permission};
use muster_agent::{self as agent, AgentMetrics};
use muster_base::ids::UnitName;
use muster_client::Client;
use muster_config::{
    AgentFragment, AgentSettings, ClientFragment, ClientSettings, HumanDuration, RebootdFragment,
};
use muster_model::records::reboot::RebootMethod;
use muster_reboot::host::RebootHost;
use muster_reboot::policy::method::RebootCapabilities;
use muster_reboot::{RebootCoordinator, RebootError};
use muster_systemd::HostUnit;
use muster_systemd::transient::TransientUnitOutcome;

use crate::machine::{Power, address, endpoint, id};
use crate::packages::PackageManager;
use crate::process::{Process, Role};
use crate::systemd::bus;
use crate::world::{World, now, seconds, with};

/// `RestartSec=` of the daemons.
pub const RESTART_DELAY: Duration = seconds(1);

/// Returns a client of all members. `timeout` replaces the default.
pub fn client(timeout: Option<Duration>) -> Client {
    let endpoints = Some((0..with(|world| world.store.members.len())).map(endpoint).collect());
    let fragment =
        ClientFragment { endpoints, request_timeout: timeout.map(HumanDuration), ..Default::default() };
    let client = Client::new(&ClientSettings::try_from(fragment).expect("valid settings")).expect("a client");
    client.choose_preferred_endpoint();
    client
}

impl World {
    pub fn start_daemon(&mut self, number: usize, role: Role) -> Process {
        let process = Process::new(Some(number), role);
        let own = process.clone();
        process.start(Box::pin(async move {
            match role {
                Role::Agent => run_agent(number, &own).await,
                _ => drop(own.sigterm.run_until_cancelled(Box::pin(run_rebootd(number))).await),
            }
            with(|world| world.end_daemon(number, role, RESTART_DELAY));
        }));
        process
    }

    /// Runs the lease guard, or the start check of `unit`.
    pub fn start_unit_process(&self, number: usize, unit: UnitName, process: &Process, generation: u64) {
        let (own, boot_id) = (process.clone(), self.machines[number].boot_id.clone());
        process.start(Box::pin(async move {
            let (client, me, began) = (client(None), id(number), now());
            let has_failed = match own.role {
                Role::Guard => lease_guard::run(&client, &me, &boot_id, own.sigterm).await.is_err(),
                _ => start_permission::wait_for_start_permission(&client, &me, &unit, generation, |_| {})
                    .await
                    .inspect_err(|error| with(|world| world.check_refusal(&unit, error, now() - began)))
                    .is_err(),
            };
            with(|world| world.systemd(number, |manager| manager.exit(&unit, has_failed.into())));
        }));
    }
}

async fn run_agent(number: usize, process: &Process) {
    let (fragment, info) = with(|world| {
        let (machine, schedulers) = (&world.machines[number], &world.setup.schedulers);
        let fragment = AgentFragment {
            engine: Some(schedulers.is_empty() || schedulers.contains(&number)),
            run_directory: Some(machine.root.join("run/muster")),
            systemd_directory: Some(machine.root.join("run/systemd")),
            state_directory: Some(machine.root.join("state")),
            ..Default::default()
        };
        let info = json!({
            "id": id(number), "hostname": id(number), "boot_id": machine.boot_id,
            "since": format!("{:.0}", machine.wall_time()), "metadata": { "role": "edge" },
            "resources": { "cpus": 1, "memory_bytes": 1 << 30, "allocatable": { "cpu_millis": 1000, "memory_bytes": 1 << 30 } },
        });
        (fragment, serde_json::from_value(info).expect("valid machine info"))
    });
    let settings = AgentSettings::try_from(fragment).expect("valid agent settings");
    let client = client(Some(settings.presence_ttl / 4));
    let _refresh = client.spawn_endpoint_refresh();
    if number == 0 {
        muster_base::process::spawn(agent::unit_records::maintain(client.clone(), self::client(None)));
    }
    let metrics = AgentMetrics::new().expect("register the metrics");
    let disk = std::sync::Arc::new(crate::data::Disk(number));
    let result = agent::run(
        &settings,
        client,
        bus::connect(process),
        info,
        metrics,
        Some(disk),
        process.sigterm.clone(),
    )
    .await;
    result.expect("the agent exits without an error");
}

async fn run_rebootd(number: usize) {
    let fragment = with(|world| RebootdFragment {
        strategy: Some("lock".into()),
        sentinels: Some(Vec::new()),
        notify_command: Some(vec!["/root/notify".into()]),
        drain: Some(world.setup.drains_before_reboot),
        method: world.setup.soft_reboots.then(|| "soft-reboot".into()),
        hooks: Some(world.machines[number].root.clone()),
        ..Default::default()
    });
    let (client, packages) = (client(None), Arc::new(PackageManager(number)));
    let _refresh = client.spawn_endpoint_refresh();
    let coordinator =
        RebootCoordinator::with_policy(client, Host(number), id(number), fragment, Some(packages));
    let Err(error) = coordinator.expect("valid rebootd settings").run().await;
    panic!("rebootd of m{number} exited: {error}");
}

/// A machine without inhibitors, users or other reboot managers.
struct Host(usize);

impl RebootHost for Host {
    fn boot_id(&self) -> Result<String, RebootError> {
        Ok(with(|world| world.machines[self.0].boot_id.clone()))
    }

    fn hostname(&self) -> String {
        id(self.0).to_string()
    }

    fn addresses(&self) -> Result<BTreeSet<IpAddr>, RebootError> {
        Ok([address(self.0)].into())
    }

    async fn userspace_start_monotonic_us(&self) -> Result<u64, RebootError> {
        Ok(with(|world| world.machines[self.0].booted_at.as_micros() as u64))
    }

    async fn userspace_start_time(&self) -> Result<Timestamp, RebootError> {
        Ok(with(|world| world.machines[self.0].wall_time() - (now() - world.machines[self.0].booted_at)))
    }

    async fn other_reboot_managers(&self) -> Vec<String> {
        Vec::new()
    }

    async fn capabilities(&self) -> RebootCapabilities {
        RebootCapabilities { soft_reboot: true, kexec: false }
    }

    async fn system_state(&self) -> Result<String, RebootError> {
        Ok(if with(|world| world.machines[self.0].power == Power::On) { "running" } else { "stopping" }
            .into())
    }

    async fn inhibitors(&self) -> Result<Vec<String>, RebootError> {
        Ok(Vec::new())
    }

    async fn host_units(&self, names: &BTreeSet<String>) -> Result<Vec<HostUnit>, RebootError> {
        Ok(with(|world| world.host_units(self.0, names)))
    }

    async fn host_units_fingerprint(&self) -> Result<String, RebootError> {
        let units = self.host_units(&BTreeSet::new()).await?;
        Ok(units.iter().map(|unit| format!("{} {}", unit.name(), unit.status.sub)).collect())
    }

    async fn logged_in_users(&self) -> Result<BTreeSet<String>, RebootError> {
        Ok(BTreeSet::new())
    }

    /// Runs `muster reboot outdated`, `notify_command`, or the pre-reboot hook, which outlives rebootd.
    async fn run(
        &self,
        purpose: &'static str,
        _: &[String],
        mut environment: BTreeMap<String, String>,
    ) -> Result<TransientUnitOutcome, RebootError> {
        if purpose == "outdated" {
            let is_outdated = with(|world| {
                world.machines[self.0].packages.outdated_in_boot == Some(world.machines[self.0].boots)
            });
            return Ok(TransientUnitOutcome::Exited(is_outdated.into()));
        }
        if purpose == "notify" {
            with(|world| {
                world.machines[self.0].packages.notifications.extend(environment.remove("MUSTER_REASON"))
            });
            return Ok(TransientUnitOutcome::Exited(0));
        }
        let time = with(|world| {
            world.announce(self.0, "runs its hook".into());
            let previous_end =
                std::mem::replace(&mut world.machines[self.0].hook_ends_at, now() + world.setup.hook_time);
            require!(previous_end <= now(), "S2: the reboot hook of m{} runs twice at once", self.0);
            world.setup.hook_time
        });
        tokio::time::sleep(time).await;
        Ok(TransientUnitOutcome::Exited(0))
    }

    async fn running_commands(&self, _: &[&str]) -> Result<Vec<String>, RebootError> {
        Ok(Vec::from_iter(with(|world| world.machines[self.0].hook_ends_at > now()).then(|| "hook".into())))
    }

    async fn shut_down(&self, method: RebootMethod) -> Result<(), RebootError> {
        with(|world| world.reboot(self.0, method == RebootMethod::SoftReboot));
        Ok(())
    }
}
