//! A package manager with one package, and the properties of patch rollouts.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::BoxFuture;

use muster_model::records::patch::{RolloutProgress, RolloutStage, UpdateKind};
use muster_model::records::reboot::{RebootGroup, RebootRecord};
use muster_reboot::RebootError;
use muster_reboot::patch::driver::{DriverCall, DriverOutcome, DriverVerb, PatchHost};
use muster_systemd::{HostUnit, Startup, UnitStatus};

use crate::machine::{id, number_of};
use crate::world::{World, after, now, seconds, with};

const INSTALL_TIME: Duration = seconds(8);

#[derive(Default)]
pub struct Packages {
    /// The version in the repository as this machine sees it. Odd versions need a reboot.
    pub offered: u32,
    /// The version in the security archive.
    pub security_fix: u32,
    /// A conflict keeps every update back.
    pub keeps_back: bool,
    /// The driver knows no `--security`.
    pub has_old_driver: bool,
    /// The host has one enabled service, which an installation stops if this is set.
    pub stops_service: bool,
    pub is_service_down: bool,
    /// Further enabled services.
    pub services: BTreeSet<String>,
    /// The boot in which somebody has started `manual.service`, which is not enabled.
    pub manual_service_boot: Option<u64>,
    /// The boot in which another installer has replaced a library that is in use.
    pub outdated_in_boot: Option<u64>,
    pub has_failed_source: bool,
    pub installed: u32,
    pub installed_at: Duration,
    pub installations: u32,
    pub failing_verb: Option<DriverVerb>,
    pub failed_units: BTreeSet<String>,
    pub restarts: u32,
    /// The reasons that `notify_command` has received.
    pub notifications: Vec<String>,
    frozen: u32,
    runs: Vec<DriverRun>,
}

struct DriverRun {
    call: DriverCall,
    boot_id: String,
    boot: u64,
    outcome: Option<DriverOutcome>,
}

pub struct PackageManager(pub usize);

impl PatchHost for PackageManager {
    fn run_driver(&self, call: DriverCall) -> BoxFuture<'_, Result<DriverOutcome, RebootError>> {
        Box::pin(async move {
            loop {
                if let Some(outcome) = with(|world| world.poll_driver(self.0, &call)) {
                    return Ok(outcome);
                }
                tokio::time::sleep(seconds(1)).await;
            }
        })
    }

    fn other_installers(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(async { Vec::new() })
    }
}

impl World {
    pub fn rollout(&self) -> Option<RolloutProgress> {
        self.store.read("/muster/patch/default/progress")
    }

    pub fn host_units(&self, number: usize, names: &BTreeSet<String>) -> Vec<HostUnit> {
        let machine = &self.machines[number];
        let host = &machine.packages;
        let enabled = |name: &String| name == "host.service" || host.services.contains(name);
        let runs = |name: &String| match name.as_str() {
            "host.service" => !host.is_service_down,
            "manual.service" => host.manual_service_boot == Some(machine.boots),
            _ => enabled(name),
        };
        let known = ["host.service".into(), "manual.service".into()];
        let active = known.iter().chain(&host.services).filter(|name| runs(name));
        let unit = |name: &String| {
            let (active, sub, startup) = match runs(name) {
                _ if host.failed_units.contains(name) => ("failed", "failed", Startup::Incidental),
                true => {
                    ("active", "running", if enabled(name) { Startup::Automatic } else { Startup::Manual })
                }
                false => ("inactive", "dead", Startup::Incidental),
            };
            let status = UnitStatus {
                load: "loaded".into(),
                active: active.into(),
                sub: sub.into(),
                restarts: if name == "host.service" { host.restarts } else { 0 },
                ..UnitStatus::not_found(name.parse().expect("a unit name"))
            };
            HostUnit { startup, is_missing: enabled(name) && !runs(name), ..HostUnit::new(status) }
        };
        BTreeSet::from_iter(active.chain(&host.failed_units).chain(names)).into_iter().map(unit).collect()
    }

    pub fn running_verb(&self, number: usize) -> Option<DriverVerb> {
        let machine = &self.machines[number];
        machine
            .packages
            .runs
            .last()
            .filter(|run| run.outcome.is_none() && machine.is_in_boot(run.boot))
            .map(|run| run.call.verb)
    }

    fn poll_driver(&mut self, number: usize, call: &DriverCall) -> Option<DriverOutcome> {
        if self.running_verb(number).is_some() {
            return None;
        }
        let machine = &mut self.machines[number];
        if let Some(run) =
            machine.packages.runs.iter().find(|run| run.call == *call && run.boot_id == machine.boot_id)
        {
            return Some(run.outcome.clone().unwrap_or_default());
        }
        let (verb, updates, boot) = (call.verb, call.updates, machine.boots);
        machine.packages.runs.push(DriverRun {
            call: call.clone(),
            boot_id: machine.boot_id.clone(),
            boot,
            outcome: None,
        });
        if verb == DriverVerb::Install {
            machine.packages.installations += 1;
            self.check_installation(number, call);
        }
        self.announce(number, format!("runs its driver: {}", verb.as_str()));
        after(if verb == DriverVerb::Install { INSTALL_TIME } else { seconds(1) }, move |world| {
            if world.machines[number].is_in_boot(boot) {
                world.machines[number].packages.finish(verb, updates);
            }
        });
        None
    }

    fn check_installation(&self, number: usize, call: &DriverCall) {
        let record = self.store.read::<RebootRecord>(&RebootGroup::default().record_key(&id(number)));
        require!(
            self.lock_holders().contains(&number)
                && record.is_some_and(|it| it.evicts_units() == self.setup.drains_before_reboot),
            "S8: m{number} installs without a slot or a drain"
        );
        let own = &self.machines[number].packages;
        require!(
            own.runs.iter().filter(|run| run.call == *call).count() == 1,
            "S8: m{number} installs twice"
        );
        let rollout = self.rollout().expect("a rollout");
        // A delayed machine may begin just after a cancellation, even if another rollout has followed.
        if rollout.stage != RolloutStage::Installing
            || !call.rollout.starts_with(&format!("{}-", rollout.order.number))
        {
            return;
        }
        let earlier = rollout.waves.iter().take_while(|wave| !wave.contains(&id(number))).flatten();
        for other in earlier.filter(|it| !rollout.excluded.contains_key(*it)) {
            let packages = &self.machines[number_of(other)].packages;
            require!(
                packages.installed == own.frozen
                    && now() >= packages.installed_at + rollout.order.options.soak(),
                "S8: m{number} installs version {} before it has soaked on {other}",
                own.frozen
            );
        }
    }
}

impl Packages {
    fn finish(&mut self, verb: DriverVerb, updates: UpdateKind) {
        let mut outcome = DriverOutcome {
            status: Some(0),
            output: "platform test\nrepair repair-it\n".into(),
            log: Vec::new(),
        };
        let is_security = !updates.is_all() && !self.has_old_driver;
        outcome.output += if is_security { "only security\n" } else { "" };
        outcome.output +=
            if self.has_failed_source { "failed-source vendor: its key has expired\n" } else { "" };
        let offered = if is_security { self.security_fix } else { self.offered };
        match verb {
            _ if self.failing_verb == Some(verb) => outcome.status = Some(100),
            DriverVerb::Freeze if offered <= self.installed => {}
            DriverVerb::Freeze if self.keeps_back => outcome.output += "kept app\n",
            DriverVerb::Freeze => {
                self.frozen = offered;
                outcome.output += &format!("package app {}\n", self.frozen);
            }
            DriverVerb::Install => {
                (self.installed, self.installed_at, self.is_service_down) =
                    (self.frozen, now(), self.stops_service);
            }
            DriverVerb::Verify => outcome.status = Some(if self.installed == self.frozen { 0 } else { 10 }),
            DriverVerb::NeedsReboot => outcome.status = Some(i32::from(self.installed % 2 == 1)),
        }
        self.runs.last_mut().expect("a run").outcome = Some(outcome);
    }
}
