//! A machine: its power, disk, clock and the supervision of its daemons.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};

use muster_base::ids::MachineId;

use crate::packages::Packages;
use crate::process::{Process, Role};
use crate::systemd::bus::BusState;
use crate::systemd::{JobKind, LOCAL_UNIT, Manager, Origin, guard_unit, name};
use crate::world::{World, after, millis, now, seconds, true_time};

const SHUTDOWN_POLL_INTERVAL: Duration = millis(100);

pub fn id(number: usize) -> MachineId {
    format!("m{number}").parse().expect("a machine id")
}

pub fn number_of(id: &MachineId) -> usize {
    id.as_str()[1..].parse().expect("the id of a simulated machine")
}

pub fn address(number: usize) -> IpAddr {
    [192, 0, 2, 10 + number as u8].into()
}

pub fn number_at(wanted: IpAddr) -> Option<usize> {
    (0..10).find(|number| address(*number) == wanted)
}

pub fn endpoint(number: usize) -> String {
    format!("http://{}:2379", address(number))
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Power {
    #[default]
    Off,
    On,
    /// logind has accepted a reboot.
    ShuttingDown,
}

#[derive(Default)]
pub struct Machine {
    pub root: PathBuf,
    pub power: Power,
    /// Number of starts of userspace, soft-reboots included.
    pub boots: u64,
    pub boot_id: String,
    pub booted_at: Duration,
    pub runs_store: bool,
    pub manager: Manager,
    pub bus: BusState,
    pub daemons: BTreeMap<Role, Process>,
    pub hook_ends_at: Duration,
    pub packages: Packages,
    pub partition_ends_at: Duration,
    pub clock_error: SignedDuration,
    /// Time for which logind delays the next shutdown.
    pub shutdown_delay: Duration,
}

impl Machine {
    pub fn new(number: usize, parent: &Path) -> Self {
        let root = parent.join(id(number).as_str());
        let hooks = root.join(muster_reboot::host::hooks::PRE_REBOOT_DIR);
        std::fs::create_dir_all(&hooks).expect("create a directory");
        std::fs::File::options()
            .create_new(true)
            .write(true)
            .mode(0o755)
            .open(hooks.join("hook"))
            .expect("create a hook");
        Self { root, ..Self::default() }
    }

    /// Returns the directory that stands for `/` in the paths of units' data. It lies beside the files of Muster.
    pub fn data_root(&self) -> PathBuf {
        self.root.with_extension("data")
    }

    pub fn state_directories(&self) -> PathBuf {
        self.data_root().join("var/lib")
    }

    pub fn is_on(&self) -> bool {
        self.power != Power::Off
    }

    pub fn is_in_boot(&self, boot: u64) -> bool {
        self.is_on() && self.boots == boot
    }

    pub fn is_partitioned(&self) -> bool {
        self.partition_ends_at > now()
    }

    pub fn wall_time(&self) -> Timestamp {
        true_time() + self.clock_error
    }

    pub fn process(&self, role: Role) -> Option<&Process> {
        match role {
            Role::Guard => self.manager.units.get(&guard_unit())?.process.as_ref(),
            _ => self.daemons.get(&role),
        }
    }
}

impl World {
    /// Starts systemd and the store's member, but no other daemon.
    pub fn power_on(&mut self, number: usize, is_soft: bool) {
        self.announce(number, "boots".into());
        let machine = &mut self.machines[number];
        (machine.power, machine.runs_store, machine.booted_at) = (Power::On, true, now());
        machine.boots += 1;
        let mut links = std::mem::take(&mut machine.manager.links);
        if !is_soft {
            machine.boot_id = format!("boot-{number}-{}", machine.boots);
            links.clear();
        }
        // A soft-reboot keeps `/run`, except for what `units/tmpfiles.d` removes.
        for path in if is_soft { &["run/muster/acted", "run/muster/beats"][..] } else { &["run"] } {
            let _ = std::fs::remove_dir_all(machine.root.join(path));
        }
        machine.manager =
            Manager::new(number, machine.root.join("run/systemd"), machine.state_directories(), links);
        self.update_topology();
    }

    pub fn boot(&mut self, number: usize, is_soft: bool) {
        self.power_on(number, is_soft);
        self.systemd(number, |manager| manager.enqueue(&name(LOCAL_UNIT), JobKind::Start, Origin::Systemd));
        for role in [Role::Agent, Role::Rebootd] {
            let delay = self.duration_up_to(seconds(2));
            self.start_daemon_after(number, role, delay);
        }
    }

    fn start_daemon_after(&self, number: usize, role: Role, delay: Duration) {
        let boot = self.machines[number].boots;
        after(delay, move |world| {
            let machine = &world.machines[number];
            if machine.is_in_boot(boot) && !machine.manager.is_shutting_down {
                let process = world.start_daemon(number, role);
                world.machines[number].daemons.insert(role, process);
            }
        });
    }

    /// Ends a daemon at once. systemd starts it again after `downtime`.
    pub fn end_daemon(&mut self, number: usize, role: Role, downtime: Duration) {
        if role == Role::Guard {
            return self.systemd(number, |manager| manager.kill(&guard_unit()));
        }
        let Some(process) = self.machines[number].daemons.remove(&role) else { return };
        process.kill();
        if role == Role::Agent {
            self.disconnect_bus(number);
        }
        self.start_daemon_after(number, role, downtime);
    }

    pub fn power_off(&mut self, number: usize, downtime: Duration, is_soft: bool) {
        self.announce(number, "is off".into());
        self.history.note_power_off(number);
        self.history.timeline.note_power_off(number);
        let machine = &mut self.machines[number];
        let of_units =
            std::mem::take(&mut machine.manager.units).into_values().filter_map(|unit| unit.process);
        std::mem::take(&mut machine.daemons).into_values().chain(of_units).for_each(|process| process.kill());
        (machine.power, machine.runs_store, machine.hook_ends_at) = (Power::Off, false, Duration::ZERO);
        machine.bus = BusState::default();
        self.update_topology();
        after(downtime, move |world| world.boot(number, is_soft));
    }

    pub fn reboot(&mut self, number: usize, is_soft: bool) {
        if self.machines[number].power != Power::On {
            return;
        }
        self.announce(number, "shuts down".into());
        self.check_shutdown(number);
        let delay =
            std::mem::take(&mut self.machines[number].shutdown_delay) + self.duration_up_to(millis(500));
        self.faults.last_for(delay);
        let machine = &mut self.machines[number];
        machine.power = Power::ShuttingDown;
        let boot = machine.boots;
        after(delay, move |world| world.continue_shutdown(number, boot, is_soft));
    }

    fn continue_shutdown(&mut self, number: usize, boot: u64, is_soft: bool) {
        if !self.machines[number].is_in_boot(boot) {
            return;
        }
        let has_units = self.systemd(number, |manager| {
            manager.is_shutting_down = true;
            let running = manager.names(|_, unit| !unit.state.is_down() || unit.job.is_some());
            for unit in &running {
                manager.enqueue(unit, JobKind::Stop, Origin::Shutdown);
            }
            !running.is_empty()
        });
        let daemons = &self.machines[number].daemons;
        daemons.values().for_each(|process| process.sigterm.cancel());
        if has_units || !daemons.is_empty() {
            return after(SHUTDOWN_POLL_INTERVAL, move |world| {
                world.continue_shutdown(number, boot, is_soft)
            });
        }
        let limit = *self.rng.pick(&[seconds(3), seconds(30)]);
        let downtime = self.duration_up_to(limit);
        self.power_off(number, downtime, is_soft);
    }
}
