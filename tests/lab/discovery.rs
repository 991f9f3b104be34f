//! Measures how quickly the store, a hook, DNS and a load balancer notice service failures on real machines.

use crate::common;

use std::fs;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use common::lab::{Lab, WEB_SERVER, binary, sample_until, wait_for};
use common::{TIMEOUT, http};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

const REBOOT_TIMEOUT: Duration = Duration::from_secs(150);
/// Heartbeat TTL, equal to the machine's presence TTL.
const TTL: Duration = Duration::from_secs(6);
/// Health checks run every third of the TTL, so the last one can precede a fault by this much.
const CHECK_INTERVAL: Duration = Duration::from_millis(2100);
/// Allowance for propagation and polling delays while other labs share the processors.
const SLACK: Duration = Duration::from_secs(3);
/// Added if the store loses its leader as well: TTLs stand still until the next one is elected.
const ELECTION_SLACK: Duration = Duration::from_secs(4);
/// Time without changes after which the load balancer's configuration is rewritten.
const RENDER_DEBOUNCE: Duration = Duration::from_secs(1);

const WEB: &str = "[Service]\nExecStart=/usr/local/bin/web %i\n\
    [X-Fleet]\nConflicts=web@*\n\
    [X-Muster]\nHeartbeat=yes\nPort=%i\nTag=rack=%i\nHealthCheck=http://127.0.0.1:%i/\n";

const HAPROXY_TEMPLATE: &str = "\
defaults
    mode http
    timeout connect 1s
    timeout client 5s
    timeout server 5s
frontend statistics
    bind 127.0.0.1:8404
    stats enable
    stats uri /
frontend customers
    bind 127.0.0.1:8080
    default_backend web
backend web
{% for it in services.web %}
    server {{ it.name | replace('@', '-') }} {{ it.address }}:{{ it.port }}
{% endfor %}
";

/// A host process in the lab's network, terminated on drop.
pub struct HostProcess(Child);

impl HostProcess {
    pub fn start(lab: &Lab, words: &[&str]) -> Self {
        let mut command: Command = lab.exec(words);
        command.stdout(Stdio::null()).stderr(Stdio::null());
        Self(command.spawn().expect("contrib/lab can be run"))
    }
}

impl Drop for HostProcess {
    fn drop(&mut self) {
        let pid = Pid::from_raw(self.0.id().try_into().expect("a process id"));
        // SIGTERM lets the process stop its children.
        let _ = kill(pid, Signal::SIGTERM);
        let _ = self.0.wait();
    }
}

/// The consumers of service discovery: hook, DNS server and load balancer.
struct Observers<'a> {
    lab: &'a Lab,
    directory: TempDir,
    _programs: Vec<HostProcess>,
}

impl<'a> Observers<'a> {
    fn start(lab: &'a Lab) -> Self {
        let directory = TempDir::new().expect("create a directory");
        let path = |name: &str| directory.path().join(name).display().to_string();
        fs::write(path("haproxy.cfg.j2"), HAPROXY_TEMPLATE).expect("the template");
        let (hook, reload) = (
            format!("echo $MUSTER_HEARTBEAT_EVENT $MUSTER_HEARTBEAT_NAME >>{}", path("hook")),
            format!("kill -USR2 $(cat {})", path("pid")),
        );
        // Render HAProxy's initial configuration.
        let template = path("haproxy.cfg.j2");
        let first = lab
            .exec(&[binary(), "heartbeat", "render", &template, "--once"])
            .output()
            .expect("run the command");
        assert!(first.status.success(), "{first:?}");
        let programs = [
            vec![binary(), "heartbeat", "watch", "web", "--exec", &hook],
            vec![binary(), "dns"],
            vec!["haproxy", "-W", "-db", "-f", &path("haproxy.cfg"), "-p", &path("pid")],
        ]
        .map(|words| HostProcess::start(lab, &words));
        wait_for("the load balancer", TIMEOUT, || directory.path().join("pid").exists());
        let render =
            HostProcess::start(lab, &[binary(), "heartbeat", "render", &template, "--exec", &reload]);
        Self { lab, _programs: programs.into_iter().chain([render]).collect(), directory }
    }

    fn dig(&self, name: &str, kind: &str) -> Vec<String> {
        let mut command =
            self.lab.exec(&["dig", "+short", "+tries=1", "+time=2", "@127.0.0.1", "-p", "8600", name, kind]);
        let said = command.output().expect("contrib/lab can be run").stdout;
        let mut lines: Vec<String> = String::from_utf8_lossy(&said).lines().map(Into::into).collect();
        lines.sort();
        lines
    }

    /// How often the hook was run for an event.
    fn hook_runs(&self, event: &str) -> usize {
        let told = fs::read_to_string(self.directory.path().join("hook")).unwrap_or_default();
        told.lines().filter(|line| *line == event).count()
    }

    /// Whether the load balancer has `unit` as a backend.
    fn has_backend(&self, unit: &str) -> bool {
        let row = format!("web,{},", unit.replace('@', "-"));
        let table = http::request("http://127.0.0.1:8404", "GET", "/;csv", None);
        // HAProxy may be reloading.
        table.map_or(true, |response| response.text().lines().any(|line| line.starts_with(&row)))
    }

    /// Whether the store has a key for a unit.
    fn has_heartbeat(&self, unit: &str) -> bool {
        let output = self.lab.exec(&[binary(), "heartbeat", "ls", unit]).output().expect("run the command");
        String::from_utf8_lossy(&output.stdout).contains(unit)
    }

    /// Returns the time until the store, the hook, DNS and HAProxy each report `unit` as gone. `earlier_events` counts
    /// the hook's runs for `event` before the fault.
    fn measure_removal(
        &self,
        unit: &str,
        event: &str,
        earlier_events: usize,
        started: Instant,
    ) -> [Duration; 4] {
        let name = format!("{unit}.muster");
        let event = format!("{event} {unit}");
        let is_gone = |from: &str| match from {
            "the store" => !self.has_heartbeat(unit),
            "the hook" => self.hook_runs(&event) > earlier_events,
            "the DNS" => self.dig(&name, "A").is_empty(),
            _ => !self.has_backend(unit),
        };
        let wait = |from: &str| {
            sample_until(&format!("{unit} to be gone from {from}"), TIMEOUT, || is_gone(from));
            started.elapsed()
        };
        let wait = &wait;
        // Poll in parallel, because a command that tries the lost machine first is slow.
        thread::scope(|scope| {
            ["the store", "the hook", "the DNS", "HAProxy"]
                .map(|from| scope.spawn(move || wait(from)))
                .map(|time| time.join().expect("the unit is removed"))
        })
    }

    /// Waits until the store, DNS and HAProxy all list `unit`.
    fn wait_for(&self, unit: &str) {
        let name = format!("{unit}.muster");
        wait_for(&format!("{unit} to be found"), REBOOT_TIMEOUT, || {
            self.has_heartbeat(unit) && !self.dig(&name, "A").is_empty() && self.has_backend(unit)
        });
    }

    /// Asserts that every observer notices the loss of `unit` after about one TTL.
    fn assert_lost(&self, fault: &str, unit: &str, started: Instant, election: Duration) {
        let times = self.measure_removal(unit, "lost", self.hook_runs(&format!("lost {unit}")), started);
        let [key, hook, dns, balancer] = times;
        println!(
            "  {fault}: key gone after {key:.1?}, hook {hook:.1?}, DNS {dns:.1?}, HAProxy {balancer:.1?}"
        );
        assert!(times.iter().all(|time| *time >= TTL - CHECK_INTERVAL), "{fault}: {times:?}");
        assert_in_time!(
            [key, hook, dns].iter().all(|time| *time <= TTL + election + SLACK),
            "{fault}: {times:?}"
        );
        assert_in_time!(balancer <= TTL + election + SLACK + RENDER_DEBOUNCE, "{fault}: {times:?}");
    }
}

/// Three machines with a web server each.
fn start_web_cluster() -> Lab {
    let lab = Lab::up_timed(3);
    lab.enter_network();
    let one = lab.machine(1);
    for machine in lab.machines() {
        machine.write("/etc/muster/muster.toml.d/presence.toml", "[agent]\npresence_ttl = '6s'");
        machine.ok(&["systemctl", "restart", "muster-agent"]);
        machine.write("/usr/local/bin/web", WEB_SERVER);
        machine.ok(&["chmod", "+x", "/usr/local/bin/web"]);
    }
    one.write("/root/web@.service", WEB);
    one.ok(&["muster", "unit", "start", "/root/web@{8081..8083}.service"]);
    lab
}

#[test]
fn discovery_lists_live_services_and_drops_dead_ones_in_time() {
    let lab = start_web_cluster();
    let observers = Observers::start(&lab);
    let units = ["web@8081.service", "web@8082.service", "web@8083.service"];
    units.iter().for_each(|unit| observers.wait_for(unit));
    let ports = observers.dig("_web._tcp.service.muster", "SRV");
    assert!(ports.len() == 3 && ports[0].starts_with("1 1 8081 m"), "{ports:?}");
    assert_eq!(observers.dig("web@8082.service.muster", "TXT"), ["\"rack=8082\""]);
    assert_eq!(observers.dig("m2.machine.muster", "A"), [lab.machine(2).address()]);

    step!(killed_service_is_dropped(&observers, units[0]));
    step!(hung_service_is_dropped(&observers, units[1]));
    // The worst case: the clients outside ask m1 first.
    let on_first =
        units.iter().find(|unit| lab.machine_running(unit).name() == "m1").expect("each machine runs one");
    step!(service_on_lost_machine_is_dropped(&observers, on_first));
    step!(poweroff_drops_service_before_ttl(&observers, units[0]));
    step!(store_outage_drops_no_service(&observers, &units));
    step!(only_copy_keeps_its_address_without_an_agent(&observers));
}

fn killed_service_is_dropped(observers: &Observers<'_>, unit: &str) {
    let host = observers.lab.machine_running(unit);
    let started = Instant::now();
    host.ok(&["systemctl", "kill", "-s", "KILL", unit]);
    // If a health check fails before systemd reports the exit, the TTL counts from the last successful check.
    observers.assert_lost("killed", unit, started, Duration::ZERO);
    observers.lab.machine(1).ok(&["muster", "unit", "start", unit]);
    observers.wait_for(unit);
}

/// systemd still reports a frozen service as active.
fn hung_service_is_dropped(observers: &Observers<'_>, unit: &str) {
    let host = observers.lab.machine_running(unit);
    let started = Instant::now();
    host.ok(&["systemctl", "kill", "-s", "STOP", unit]);
    // The TTL counts from the last successful health check.
    observers.assert_lost("frozen", unit, started, Duration::ZERO);
    host.ok(&["systemctl", "kill", "-s", "CONT", unit]);
    observers.wait_for(unit);
}

/// Partitions the machine while it is the store leader, then kills it while it is a follower.
fn service_on_lost_machine_is_dropped(observers: &Observers<'_>, unit: &str) {
    let host = observers.lab.machine_running(unit);
    let other =
        observers.lab.machines().find(|machine| machine.name() != host.name()).expect("there are three");
    let move_leader = |name: String| {
        wait_for(&format!("{name} to lead"), TIMEOUT, || {
            other.succeeds(&["muster", "member", "move-leader", &name])
        })
    };
    move_leader(host.name());
    let started = Instant::now();
    host.cut();
    observers.assert_lost("cut off", unit, started, ELECTION_SLACK);
    host.heal();
    observers.wait_for(unit);
    move_leader(other.name());
    let started = Instant::now();
    host.kill();
    observers.assert_lost("without power", unit, started, Duration::ZERO);
    host.start();
    observers.wait_for(unit);
}

/// A clean shutdown is reported before the network stops, without waiting for the TTL.
fn poweroff_drops_service_before_ttl(observers: &Observers<'_>, unit: &str) {
    let host = observers.lab.machine_running(unit);
    let earlier_events = observers.hook_runs(&format!("stopped {unit}"));
    let started = Instant::now();
    host.run(&["systemctl", "poweroff"]);
    let times = observers.measure_removal(unit, "stopped", earlier_events, started);
    println!("  switched off: {times:.1?}");
    let [key, hook, dns, balancer] = times;
    // An expired key would have given the event `lost` instead of `stopped`.
    assert_in_time!(
        [key, hook, dns].iter().all(|time| *time < TTL) && balancer < TTL + RENDER_DEBOUNCE,
        "{times:?}"
    );
    host.start();
    observers.wait_for(unit);
}

/// Stops one store node, then all three.
fn store_outage_drops_no_service(observers: &Observers<'_>, units: &[&str]) {
    let before = observers.dig("web.service.muster", "A");
    assert_eq!(before.len(), units.len());
    let lost = || units.iter().map(|unit| observers.hook_runs(&format!("lost {unit}"))).sum::<usize>();
    let lost_before = lost();
    for count in [1, 3] {
        let nodes = || observers.lab.machines().take(count);
        nodes().for_each(|machine| drop(machine.ok(&["systemctl", "stop", "muster-store"])));
        let started = Instant::now();
        sample_until("more than the TTL to pass", TIMEOUT, || {
            assert_eq!(observers.dig("web.service.muster", "A"), before, "{count} away");
            started.elapsed() > TTL + SLACK
        });
        nodes().for_each(|machine| drop(machine.ok(&["systemctl", "start", "--no-block", "muster-store"])));
        units.iter().for_each(|unit| observers.wait_for(unit));
    }
    assert_eq!(lost(), lost_before, "a service was reported as lost");
}

fn only_copy_keeps_its_address_without_an_agent(observers: &Observers<'_>) {
    let db =
        "[Service]\nExecStart=/usr/local/bin/web 5432\n[X-Muster]\nHeartbeat=yes\nPort=5432\nSticky=yes\n";
    let one = observers.lab.machine(1);
    one.write("/root/db.service", db);
    one.ok(&["muster", "unit", "start", "/root/db.service"]);
    let host = observers.lab.machine_running("db.service");
    let addresses = || observers.dig("db.service.muster", "A");
    wait_for("the name to resolve", TIMEOUT, || addresses() == [host.address()]);
    host.ok(&["systemctl", "stop", "muster-agent"]);
    sample_until("the heartbeat to be lost", TIMEOUT, || {
        let is_lost = !observers.has_heartbeat("db.service");
        assert_eq!(addresses(), [host.address()]);
        is_lost
    });
    // The command would wait for the silent machine.
    one.ok(&["muster", "unit", "stop", "--no-block", "db.service"]);
    wait_for("the name of the stopped unit to go", TIMEOUT, || addresses().is_empty());
}
