//! What becomes of services on real machines, and what the store, a hook, the DNS and a load balancer make of that, in seconds after the fact.

use crate::common;

use std::fs;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use common::http;
use common::lab::{Lab, WEB_SERVER, binary, sample_until, wait_for};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

const SOON: Duration = Duration::from_secs(60);
const REBOOT: Duration = Duration::from_secs(150);
/// How long a service may be silent: as long as its machine.
const TTL: Duration = Duration::from_secs(6);
/// A look every third of that; the last one may have been just before.
const LOOK: Duration = Duration::from_millis(2100);
/// Until the store, the DNS and this test have noticed, with other labs on the same processors.
const SLACK: Duration = Duration::from_secs(3);
/// Added if the store loses its leader as well: TTLs stand still until the next one is elected.
const ELECTION: Duration = Duration::from_secs(4);
/// A load balancer is given a new file once nothing has changed for a moment.
const QUIET: Duration = Duration::from_secs(1);

const WEB: &str = "[Service]\nExecStart=/usr/local/bin/web %i\n\
    [X-Fleet]\nConflicts=web@*\n\
    [X-Muster]\nHeartbeat=yes\nPort=%i\nTag=rack=%i\nHealthCheck=http://127.0.0.1:%i/\n";

const BALANCER: &str = "\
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

/// A program of this computer inside the lab's network, until it is dropped.
struct Program(Child);

impl Program {
    fn start(lab: &Lab, words: &[&str]) -> Self {
        let mut command: Command = lab.exec(words);
        command.stdout(Stdio::null()).stderr(Stdio::null());
        Self(command.spawn().expect("contrib/lab can be run"))
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        let pid = Pid::from_raw(self.0.id().try_into().expect("a process id"));
        // It has processes of its own to end.
        let _ = kill(pid, Signal::SIGTERM);
        let _ = self.0.wait();
    }
}

/// All that looks at the services from outside.
struct Outside<'a> {
    lab: &'a Lab,
    folder: TempDir,
    _programs: Vec<Program>,
}

impl<'a> Outside<'a> {
    fn start(lab: &'a Lab) -> Self {
        let folder = TempDir::new().expect("a folder");
        let path = |name: &str| folder.path().join(name).display().to_string();
        fs::write(path("haproxy.cfg.j2"), BALANCER).expect("the template");
        let (hook, reload) = (
            format!("echo $MUSTER_HEARTBEAT_EVENT $MUSTER_HEARTBEAT_NAME >>{}", path("hook")),
            format!("kill -USR2 $(cat {})", path("pid")),
        );
        // The first file, for it to begin with.
        let template = path("haproxy.cfg.j2");
        let first =
            lab.exec(&[binary(), "heartbeat", "render", &template, "--once"]).output().expect("it is run");
        assert!(first.status.success(), "{first:?}");
        let programs = [
            vec![binary(), "heartbeat", "watch", "web", "--exec", &hook],
            vec![binary(), "dns"],
            vec!["haproxy", "-W", "-db", "-f", &path("haproxy.cfg"), "-p", &path("pid")],
        ]
        .map(|words| Program::start(lab, &words));
        wait_for("the load balancer", SOON, || folder.path().join("pid").exists());
        let render = Program::start(lab, &[binary(), "heartbeat", "render", &template, "--exec", &reload]);
        Self { lab, _programs: programs.into_iter().chain([render]).collect(), folder }
    }

    /// What the DNS says.
    fn dig(&self, name: &str, kind: &str) -> Vec<String> {
        let mut command =
            self.lab.exec(&["dig", "+short", "+tries=1", "+time=2", "@127.0.0.1", "-p", "8600", name, kind]);
        let said = command.output().expect("contrib/lab can be run").stdout;
        let mut lines: Vec<String> = String::from_utf8_lossy(&said).lines().map(Into::into).collect();
        lines.sort();
        lines
    }

    /// How often the hook was run for an event.
    fn heard(&self, event: &str) -> usize {
        let told = fs::read_to_string(self.folder.path().join("hook")).unwrap_or_default();
        told.lines().filter(|line| *line == event).count()
    }

    /// Whether the load balancer sends customers to a unit.
    fn balances(&self, unit: &str) -> bool {
        let row = format!("web,{},", unit.replace('@', "-"));
        let table = http::request("http://127.0.0.1:8404", "GET", "/;csv", None);
        // It may be just changing.
        table.map_or(true, |answer| answer.text().lines().any(|line| line.starts_with(&row)))
    }

    /// Whether the store has a key for a unit.
    fn lists(&self, unit: &str) -> bool {
        let output = self.lab.exec(&[binary(), "heartbeat", "ls", unit]).output().expect("it is run");
        String::from_utf8_lossy(&output.stdout).contains(unit)
    }

    /// Waits until all four know that a unit is gone by `event`, and says of each after how long.
    /// `heard` is the number of such events before the fault.
    fn gone(&self, unit: &str, event: &str, heard: usize, began: Instant) -> [Duration; 4] {
        let name = format!("{unit}.muster");
        let event = format!("{event} {unit}");
        let is_gone = |from: &str| match from {
            "the store" => !self.lists(unit),
            "the hook" => self.heard(&event) > heard,
            "the DNS" => self.dig(&name, "A").is_empty(),
            _ => !self.balances(unit),
        };
        let wait = |from: &str| {
            sample_until(&format!("{unit} to be gone from {from}"), SOON, || is_gone(from));
            began.elapsed()
        };
        let wait = &wait;
        // Each by itself: a command that first asks the machine that is lost takes a while.
        thread::scope(|scope| {
            ["the store", "the hook", "the DNS", "HAProxy"]
                .map(|from| scope.spawn(move || wait(from)))
                .map(|time| time.join().expect("it is gone"))
        })
    }

    /// Waits until all know that a unit is there.
    fn wait_for(&self, unit: &str) {
        let name = format!("{unit}.muster");
        wait_for(&format!("{unit} to be found"), REBOOT, || {
            self.lists(unit) && !self.dig(&name, "A").is_empty() && self.balances(unit)
        });
    }

    /// One unit is lost, and all are told of that between its time and a moment later.
    fn assert_lost(&self, how: &str, unit: &str, began: Instant, election: Duration) {
        let times = self.gone(unit, "lost", self.heard(&format!("lost {unit}")), began);
        let [key, hook, dns, balancer] = times;
        println!("  {how}: key gone after {key:.1?}, hook {hook:.1?}, DNS {dns:.1?}, HAProxy {balancer:.1?}");
        assert!(times.iter().all(|time| *time >= TTL - LOOK), "{how}: {times:?}");
        assert!([key, hook, dns].iter().all(|time| *time <= TTL + election + SLACK), "{how}: {times:?}");
        assert!(balancer <= TTL + election + SLACK + QUIET, "{how}: {times:?}");
    }
}

/// Three machines with a web server each.
fn site() -> Lab {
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
fn who_beats_is_found_and_who_does_not_is_gone_in_time() {
    let lab = site();
    let outside = Outside::start(&lab);
    let units = ["web@8081.service", "web@8082.service", "web@8083.service"];
    units.iter().for_each(|unit| outside.wait_for(unit));
    let ports = outside.dig("_web._tcp.service.muster", "SRV");
    assert!(ports.len() == 3 && ports[0].starts_with("1 1 8081 m"), "{ports:?}");
    assert_eq!(outside.dig("web@8082.service.muster", "TXT"), ["\"rack=8082\""]);
    assert_eq!(outside.dig("m2.machine.muster", "A"), [lab.machine(2).address()]);

    step!(one_is_killed(&outside, units[0]));
    step!(one_hangs(&outside, units[1]));
    // The worst case: the clients outside ask m1 first.
    let on_first = units.iter().find(|unit| lab.home(unit).name() == "m1").expect("each machine runs one");
    step!(its_machine_is_lost(&outside, on_first));
    step!(its_machine_is_switched_off(&outside, units[0]));
    step!(a_store_that_is_away_is_no_death(&outside, &units));
}

fn one_is_killed(outside: &Outside<'_>, unit: &str) {
    let began = Instant::now();
    outside.lab.home(unit).ok(&["systemctl", "kill", "-s", "KILL", unit]);
    // A check may miss it before systemd says so: then it counts when it last answered.
    outside.assert_lost("killed", unit, began, Duration::ZERO);
    outside.lab.machine(1).ok(&["muster", "unit", "start", unit]);
    outside.wait_for(unit);
}

/// systemd still calls it active.
fn one_hangs(outside: &Outside<'_>, unit: &str) {
    let home = outside.lab.home(unit);
    let began = Instant::now();
    home.ok(&["systemctl", "kill", "-s", "STOP", unit]);
    // What counts is when it last answered.
    outside.assert_lost("frozen", unit, began, Duration::ZERO);
    home.ok(&["systemctl", "kill", "-s", "CONT", unit]);
    outside.wait_for(unit);
}

/// Cut off as the store's leader, and without power as a follower.
fn its_machine_is_lost(outside: &Outside<'_>, unit: &str) {
    let home = outside.lab.home(unit);
    let other =
        outside.lab.machines().find(|machine| machine.name() != home.name()).expect("there are three");
    let move_leader = |name: String| {
        wait_for(&format!("{name} to lead"), SOON, || {
            other.succeeds(&["muster", "member", "move-leader", &name])
        })
    };
    move_leader(home.name());
    let began = Instant::now();
    home.cut();
    outside.assert_lost("cut off", unit, began, ELECTION);
    home.heal();
    outside.wait_for(unit);
    move_leader(other.name());
    let began = Instant::now();
    home.kill();
    outside.assert_lost("without power", unit, began, Duration::ZERO);
    home.start();
    outside.wait_for(unit);
}

/// That is an end on purpose: it is told before the network is gone, and nobody waits for a TTL.
fn its_machine_is_switched_off(outside: &Outside<'_>, unit: &str) {
    let home = outside.lab.home(unit);
    let heard = outside.heard(&format!("stopped {unit}"));
    let began = Instant::now();
    home.run(&["systemctl", "poweroff"]);
    let times = outside.gone(unit, "stopped", heard, began);
    println!("  switched off: {times:.1?}");
    let [key, hook, dns, balancer] = times;
    assert!(
        [key, hook, dns].iter().all(|time| *time < TTL - LOOK) && balancer < TTL - LOOK + QUIET,
        "{times:?}"
    );
    home.start();
    outside.wait_for(unit);
}

/// One node first, then all of them.
fn a_store_that_is_away_is_no_death(outside: &Outside<'_>, units: &[&str]) {
    let before = outside.dig("web.service.muster", "A");
    assert_eq!(before.len(), units.len());
    let lost = || units.iter().map(|unit| outside.heard(&format!("lost {unit}"))).sum::<usize>();
    let before_that = lost();
    for count in [1, 3] {
        let nodes = || outside.lab.machines().take(count);
        nodes().for_each(|machine| drop(machine.ok(&["systemctl", "stop", "muster-store"])));
        let began = Instant::now();
        sample_until("more than the TTL to pass", SOON, || {
            assert_eq!(outside.dig("web.service.muster", "A"), before, "{count} away");
            began.elapsed() > TTL + SLACK
        });
        nodes().for_each(|machine| drop(machine.ok(&["systemctl", "start", "--no-block", "muster-store"])));
        units.iter().for_each(|unit| outside.wait_for(unit));
    }
    assert_eq!(lost(), before_that, "nobody was lost");
}
