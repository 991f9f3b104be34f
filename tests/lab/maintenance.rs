//! Maintains a web service and its PostgreSQL database in every planned way, while clients call the service through an
//! nginx that retries nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::Range;
use std::process::Command;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, SystemTime};

use serde_json::Value;
use tempfile::TempDir;

use crate::common::lab::{Lab, Machine, binary, step, wait_for};
use crate::common::{self, http};
use crate::discovery::HostProcess;
use crate::patching::{Repository, assert_prints, sh};

const TIMEOUT: Duration = Duration::from_secs(300);
/// Time between the starts of two requests, which alternate between the two paths.
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);
/// Limits a direct request to a copy, whose machine may be down.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const PROXY_URL: &str = "http://127.0.0.1:8080";
const REPLICAS: usize = 3;
/// `MESSAGE_ID` of the entry in the system journal with which logind begins a shutdown.
const SHUTDOWN_MESSAGE_ID: &str = "98268866d1d54a499c4e98921d93bc40";

/// One SCRAM iteration and no TLS keep a connection cheap, because the web program opens one for each row.
const DATABASE_UNIT: &str = r#"[Service]
Type=notify
User=postgres
StateDirectory=db
RuntimeDirectory=db
Environment=PGDATA=/var/lib/db/data
ExecSearchPath=/usr/lib/postgresql/17/bin:/usr/bin
ExecStartPre=sh -c "test -d /var/lib/db/data || initdb --no-sync"
ExecStart=postgres -h * -k /run/db -c hba_file=%d/pg_hba.conf -c scram_iterations=1
KillMode=mixed
KillSignal=SIGINT
TimeoutStartSec=5min

[X-Muster]
File=pg_hba.conf
Sticky=yes
Heartbeat=yes
HeartbeatTTL=30s
Port=5432
HealthCheck=/usr/lib/postgresql/17/bin/pg_isready -q -U postgres -h /run/db"#;

const DATABASE_ACCESS: &str = "local all postgres trust\nhost all all 10.77.0.0/24 scram-sha-256";

/// Starts slowly, and dies on SIGTERM with its requests in flight. `POST /rows/N` inserts the row N. Any other request
/// returns the process ID and systemd's invocation ID. The latter is unique across reboots.
const WEB_PROGRAM: &str = r#"use DBI;
use DBD::Pg;
use IO::Socket::INET;
my ($port, $database) = @ARGV;
open my $secret, '<', "$ENV{CREDENTIALS_DIRECTORY}/login" or die $!;
my ($user, $password) = split /:/, <$secret>;
sub insert {
    my $source = "dbi:Pg:host=$database;dbname=postgres;sslmode=disable;gssencmode=disable;connect_timeout=20";
    my $connection = DBI->connect($source, $user, $password) or return;
    $connection->do('INSERT INTO entries VALUES (?)', undef, @_);
}
sleep 2;
$SIG{CHLD} = 'IGNORE';
my $listener = IO::Socket::INET->new(LocalPort => $port, Listen => 128, ReuseAddr => 1) or die $!;
while (1) {
    my $client = $listener->accept or next;
    my ($row) = <$client> =~ m{^POST /rows/(\d+)};
    while (<$client>) { last unless /\w/ }
    if (!defined $row) {
        print $client "HTTP/1.0 200 OK\r\n\r\n$$ $ENV{INVOCATION_ID}";
    } elsif (!fork) {
        # A child inserts the row, so that an unreachable database delays no other request.
        close $listener;
        print $client 'HTTP/1.0 ', insert($row) ? '200 OK' : '503 No Database', "\r\n\r\n";
        exit;
    }
}"#;

/// With `MaxPerMachine=1`, a copy can move while there are two replicas, and must stop in place while there are three.
const WEB_UNIT: &str = "[Service]
ExecStart=/usr/bin/perl %d/web.pl 808%i DATABASE_ADDRESS
Environment=VERSION=1

[X-Muster]
File=web.pl
Secret=login
Replicas=3
MaxPerMachine=1
Heartbeat=yes
HeartbeatTTL=30s
Port=808%i
HealthCheck=http://127.0.0.1:808%i/
RestartOn=key:/muster/flags/web
Update=rolling
UpdateHealthy=1s
UpdateDrain=5s
UpdateDeadline=3min";

/// nginx hides no failure: it tries one server for each request, and never marks a server as failed. It chooses at
/// random, because round-robin over two servers would send each path to only one. Relative paths are below its prefix.
const NGINX_TEMPLATE: &str = r#"daemon off;
pid nginx.pid;
events {}
http {
    access_log off;
    {% for kind in ["client_body", "fastcgi", "proxy", "scgi", "uwsgi"] %}
    {{ kind }}_temp_path temp;
    {% endfor %}
    upstream web {
        random;
        {% for it in services.web %}
        server {{ it.address }}:{{ it.port }} max_fails=0;
        {% else %}
        server 127.0.0.1:1 down;
        {% endfor %}
    }
    server {
        listen 127.0.0.1:8080;
        add_header X-Listed "{% for it in services.web %}{{ it.address }}:{{ it.port }} {% endfor %}" always;
        add_header X-Upstream $upstream_addr always;
        location / {
            proxy_pass http://web;
            proxy_next_upstream off;
            proxy_connect_timeout 20s;
            proxy_read_timeout 30s;
        }
    }
}
"#;

/// The serving copies of the web program: the page of each, which identifies its process, by `address:port`.
type Copies = BTreeMap<String, String>;
/// The name and the period of each step.
type Steps = Vec<(&'static str, Range<SystemTime>)>;

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_planned_maintenance_fails_no_request_and_loses_no_row() {
    // The database's machine reboots once on request, and once for the patch.
    check_requests_during(maintain, 2);
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_an_update_a_drain_and_a_reboot_rollout_overlap_without_a_budget() {
    check_requests_during(overlap, 1);
}

fn check_requests_during(work: fn(&Lab, Machine<'_>, &Repository) -> Steps, database_reboots: usize) {
    if Command::new("nginx").arg("-v").output().is_err() {
        return common::skip("needs nginx");
    }
    let lab = Lab::up_with_releases(3, "trixie+podman");
    let repository = Repository::serve(&lab, &["app"]);
    let database = step!(start_database(&lab));
    step!(start_web(&lab, database));
    let _proxy = Proxy::start(&lab);
    wait_for_copies(&lab, REPLICAS, |_| true);

    let (steps, requests) = requests_during(|| work(&lab, database, &repository));

    let outages = database_outages(database);
    print_table(&steps, &requests, &outages);
    let stored = sql(database, "SELECT id FROM entries");
    let stored: BTreeSet<u64> = stored.lines().map(|it| it.parse().expect("a number")).collect();
    let acknowledged = requests.iter().filter(|it| it.error.is_none()).filter_map(|it| it.row);
    let lost: Vec<u64> = acknowledged.filter(|row| !stored.contains(row)).collect();
    assert!(lost.is_empty(), "PostgreSQL lacks acknowledged rows: {lost:?}");
    assert_eq!(outages.len(), database_reboots);
    let failed = requests.iter().filter(|it| it.error.is_some() && !it.needed_database_during(&outages));
    assert_eq!(failed.count(), 0, "requests failed; see the table");
}

/// Starts PostgreSQL with a table and two users who may write to it. Returns its machine.
fn start_database(lab: &Lab) -> Machine<'_> {
    let one = lab.machine(1);
    one.write("/root/db.service", DATABASE_UNIT);
    one.write("/root/pg_hba.conf", DATABASE_ACCESS);
    sh(&one, "muster unit start --wait 5m /root/db.service; muster wait heartbeat:db --timeout 5m");
    let database = lab.machine_running("db.service");
    sql(
        database,
        "CREATE TABLE entries (id bigint PRIMARY KEY); \
         CREATE USER blue PASSWORD 'first'; CREATE USER green PASSWORD 'second'; \
         GRANT INSERT ON entries TO blue, green",
    );
    database
}

#[track_caller]
fn sql(database: Machine<'_>, statements: &str) -> String {
    database.ok(&["psql", "-h", "/run/db", "-U", "postgres", "-Atc", statements])
}

fn start_web(lab: &Lab, database: Machine<'_>) {
    let one = lab.machine(1);
    one.write("/root/web.pl", WEB_PROGRAM);
    one.write("/root/web@.service", &WEB_UNIT.replace("DATABASE_ADDRESS", &database.address()));
    sh(&one, "printf blue:first | muster secret set login; muster kv set /muster/flags/web 1");
    sh(&one, "muster unit start --wait 5m /root/web@.service");
}

/// nginx and the process that renders its configuration. Both run on the host, so that they survive the reboots.
struct Proxy {
    _render: HostProcess,
    _nginx: HostProcess,
    _directory: TempDir,
}

impl Proxy {
    fn start(lab: &Lab) -> Self {
        let directory = TempDir::new().expect("create a directory");
        let path = |name: &str| directory.path().join(name).display().to_string();
        let template = path("nginx.conf.j2");
        fs::write(&template, NGINX_TEMPLATE).expect("write the template");
        assert_prints(lab, &format!("heartbeat render {template} --once"), 0, &[]);
        let nginx =
            HostProcess::start(lab, &["nginx", "-p", &path(""), "-c", "nginx.conf", "-e", "error.log"]);
        wait_for("nginx", TIMEOUT, || http::request(PROXY_URL, "GET", "/", None).is_ok());
        let reload = format!("kill -HUP $(cat {})", path("nginx.pid"));
        let render =
            HostProcess::start(lab, &[binary(), "heartbeat", "render", &template, "--exec", &reload]);
        Self { _render: render, _nginx: nginx, _directory: directory }
    }
}

/// Runs all steps, one after the other.
fn maintain(lab: &Lab, database: Machine<'_>, repository: &Repository) -> Steps {
    let actions: [(&str, &dyn Fn()); 10] = [
        ("update", &|| update(lab)),
        ("restart", &|| restart(lab)),
        ("key change", &|| change_key(lab)),
        ("secret", &|| rotate_secret(lab, database)),
        ("scale down", &|| scale(lab, REPLICAS - 1)),
        ("drain", &|| drain(lab, database)),
        ("rebalance", &|| rebalance(lab)),
        ("scale up", &|| scale(lab, REPLICAS)),
        ("reboot", &|| reboot_machines(lab, "reboot request --all --wait")),
        ("patch", &|| patch(lab, repository)),
    ];
    run_steps(&actions)
}

/// Leaves two replicas that need 20 s to start, and then orders all three steps at once.
fn overlap(lab: &Lab, database: Machine<'_>, _: &Repository) -> Steps {
    let all_at_once = || {
        let before = wait_for_copies(lab, REPLICAS - 1, |_| true);
        let boot_ids: Vec<_> = lab.machines().map(|machine| machine.boot_id()).collect();
        let drained =
            lab.machines().find(|machine| machine.name() != database.name() && has_copy(&before, *machine));
        let drained = drained.expect("two copies run on two machines").name();
        let script = format!(
            "cd /root; sed -i 's/^sleep 2;/sleep 20;/' web.pl; sed -i s/Replicas=3/Replicas=2/ web@.service; \
             muster unit update web@.service; muster machine drain {drained} --wait 1s || true"
        );
        sh(&lab.machine(1), &script);
        assert_prints(lab, "reboot request --all --wait", 0, &[]);
        lab.machines()
            .zip(boot_ids)
            .for_each(|(machine, before)| machine.wait_until_booted(before.as_deref()));
        assert_prints(lab, "wait heartbeat:db --timeout 5m", 0, &[]);
        wait_for("the end of the update", TIMEOUT, || {
            sh(&lab.machine(1), "muster kv get /muster/schedule/updates/web@.service")
                .contains(r#""phase":"done""#)
        });
        wait_for_copies(lab, REPLICAS - 1, |copies| {
            copies.values().all(|page| !before.values().any(|old| old == page))
        });
    };
    run_steps(&[("scale down", &|| scale(lab, REPLICAS - 1)), ("all three", &all_at_once)])
}

/// The periods of the steps adjoin, so that each request belongs to one.
fn run_steps(actions: &[(&'static str, &dyn Fn())]) -> Steps {
    let mut start = SystemTime::UNIX_EPOCH;
    let run = |(name, action)| {
        step(name, action);
        let period = start..SystemTime::now();
        start = period.end;
        (name, period)
    };
    actions.iter().copied().map(run).collect()
}

fn update(lab: &Lab) {
    let script =
        "sed -i s/VERSION=1/VERSION=2/ /root/web@.service; muster unit update /root/web@.service --watch";
    replace_copies_in_place(lab, || println!("{}", sh(&lab.machine(1), script)));
}

fn restart(lab: &Lab) {
    replace_copies_in_place(lab, || assert_prints(lab, "unit restart web@ --wait 5m", 0, &[]));
}

fn change_key(lab: &Lab) {
    replace_copies_in_place(lab, || assert_prints(lab, "kv set /muster/flags/web 2", 0, &[]));
}

/// Dropping the old user afterwards makes any copy fail that still has the old secret.
fn rotate_secret(lab: &Lab, database: Machine<'_>) {
    let script = "printf green:second | muster secret set login --wait 5m";
    replace_copies_in_place(lab, || println!("{}", sh(&lab.machine(1), script)));
    sql(database, "DROP OWNED BY blue; DROP USER blue");
}

fn scale(lab: &Lab, replicas: usize) {
    assert_prints(lab, &format!("unit scale web@ {replicas} --wait 5m"), 0, &[]);
    wait_for_copies(lab, replicas, |_| true);
}

/// Leaves one machine without units, and the database's machine with two, so that rebalancing has a copy to move.
fn drain(lab: &Lab, database: Machine<'_>) {
    let before = wait_for_copies(lab, REPLICAS - 1, |_| true);
    let drained = lab.machines().find(|it| it.name() != database.name() && has_copy(&before, *it));
    let drained = drained.expect("two copies run on two machines");
    assert_prints(lab, &format!("machine drain {}", drained.name()), 0, &[]);
    wait_for_copies(lab, REPLICAS - 1, |copies| !has_copy(copies, drained));
    assert_prints(lab, &format!("machine undrain {}", drained.name()), 0, &[]);
}

fn rebalance(lab: &Lab) {
    let before = wait_for_copies(lab, REPLICAS - 1, |_| true);
    assert_prints(lab, "unit rebalance --wait 5m", 0, &[]);
    wait_for_copies(lab, REPLICAS - 1, |copies| copies.keys().ne(before.keys()));
}

/// Runs a `muster` command that reboots every machine and waits for that.
fn reboot_machines(lab: &Lab, line: &str) {
    let boot_ids: Vec<_> = lab.machines().map(|it| it.boot_id().expect("the machine is up")).collect();
    replace_copies_in_place(lab, || assert_prints(lab, line, 0, &[]));
    for (machine, before) in lab.machines().zip(boot_ids) {
        machine.wait_until_booted(Some(&before));
    }
    assert_prints(lab, "wait heartbeat:db --timeout 5m", 0, &[]);
}

fn patch(lab: &Lab, repository: &Repository) {
    repository.publish(&["app", "2", "touch /run/reboot-required"]);
    reboot_machines(lab, "patch start --soak 1s --wait");
    for machine in lab.machines() {
        assert_eq!(sh(&machine, "dpkg-query -Wf '${Version}' app"), "2");
    }
}

/// Runs `action`, and waits until a new process has replaced each copy on the same machine.
fn replace_copies_in_place(lab: &Lab, action: impl FnOnce()) {
    let before = wait_for_copies(lab, REPLICAS, |_| true);
    action();
    wait_for_copies(lab, REPLICAS, |copies| {
        copies.iter().all(|(address, page)| before.get(address).is_some_and(|old| old != page))
    });
}

fn has_copy(copies: &Copies, machine: Machine<'_>) -> bool {
    copies.keys().any(|it| it.starts_with(&format!("{}:", machine.address())))
}

/// Waits until `count` copies serve and meet `condition`, and the heartbeats and nginx list exactly these.
#[track_caller]
fn wait_for_copies(lab: &Lab, count: usize, condition: impl Fn(&Copies) -> bool) -> Copies {
    let mut copies = Copies::new();
    wait_for(&format!("the expected {count} copies behind nginx"), TIMEOUT, || {
        copies = serving_copies(lab);
        copies.len() == count
            && condition(&copies)
            && http::request(PROXY_URL, "GET", "/", None)
                .is_ok_and(|it| listed_copies(&it).iter().eq(copies.keys()))
            && have_own_heartbeats(lab, &copies)
    });
    copies
}

/// Whether the heartbeats come from these processes, and not from their predecessors on the same ports.
fn have_own_heartbeats(lab: &Lab, copies: &Copies) -> bool {
    let output = lab.exec(&[binary(), "heartbeat", "ls", "web", "-o", "json"]).output().expect("run muster");
    let heartbeats: Vec<Value> = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let is_current = |it: &Value| {
        let address = format!("{}:{}", it["address"].as_str().unwrap_or_default(), it["beat"]["port"]);
        copies.get(&address).is_some_and(|page| page.starts_with(&format!("{} ", it["beat"]["pid"])))
    };
    heartbeats.len() == copies.len() && heartbeats.iter().all(is_current)
}

/// Asks every port that a copy may have, and so also finds the copies that have left service discovery.
fn serving_copies(lab: &Lab) -> Copies {
    let addresses = |machine: Machine<'_>| {
        let host = machine.address();
        (1..=REPLICAS).map(move |replica| format!("{host}:808{replica}"))
    };
    let probe = |address: String| {
        let mut connection = http::Connection::open_with_timeout(&address, PROBE_TIMEOUT).ok()?;
        Some((address, connection.request("GET", "/", None).ok()?.text()))
    };
    lab.machines().flat_map(addresses).filter_map(probe).collect()
}

/// Returns the `address:port` of each server in the configuration with which nginx has answered.
fn listed_copies(response: &http::RawResponse) -> BTreeSet<String> {
    response.header("x-listed").unwrap_or_default().split_whitespace().map(Into::into).collect()
}

/// A client's request through nginx, and its outcome.
struct Request {
    /// The row to insert, or `None` for the page, which needs no database.
    row: Option<u64>,
    period: Range<SystemTime>,
    /// Number of copies that nginx listed, if it answered.
    listed: Option<usize>,
    error: Option<String>,
}

impl Request {
    fn send(row: Option<u64>) -> Self {
        let start = SystemTime::now();
        let response = match row {
            Some(row) => http::request(PROXY_URL, "POST", &format!("/rows/{row}"), None),
            None => http::request(PROXY_URL, "GET", "/", None),
        };
        let error = match &response {
            Ok(it) if it.status == 200 => None,
            Ok(it) => {
                Some(format!("status {} for {}", it.status, it.header("x-upstream").unwrap_or("nginx")))
            }
            Err(error) => Some(error.to_string()),
        };
        let listed = response.ok().map(|it| listed_copies(&it).len());
        Self { row, period: start..SystemTime::now(), listed, error }
    }

    fn needed_database_during(&self, outages: &[Range<SystemTime>]) -> bool {
        self.row.is_some()
            && outages.iter().any(|it| self.period.start < it.end && it.start < self.period.end)
    }
}

/// Sends requests while `work` runs. Each has its own thread, so that a request that hangs delays no other.
fn requests_during(work: impl FnOnce() -> Steps + Send) -> (Steps, Vec<Request>) {
    let (sender, receiver) = mpsc::channel();
    let steps = thread::scope(|scope| {
        let worker = scope.spawn(work);
        for number in (0..).take_while(|_| !worker.is_finished()) {
            let sender = sender.clone();
            scope.spawn(move || sender.send(Request::send((number % 2 == 1).then_some(number))));
            thread::sleep(REQUEST_INTERVAL);
        }
        worker.join().expect("all steps end")
    });
    (steps, receiver.try_iter().collect())
}

/// Returns the periods from each shutdown of the database's machine until PostgreSQL accepted connections again. The
/// machines share the host's clock.
fn database_outages(database: Machine<'_>) -> Vec<Range<SystemTime>> {
    let times = |filter: &str| -> Vec<SystemTime> {
        let entries = sh(&database, &format!("journalctl --quiet -o short-unix {filter}"));
        let seconds = entries.lines().filter_map(|line| line.split(' ').next()?.parse().ok());
        seconds.map(|it| SystemTime::UNIX_EPOCH + Duration::from_secs_f64(it)).collect()
    };
    let starts = times("-u db.service --grep 'ready to accept connections'");
    let outage = |shutdown: SystemTime| {
        shutdown..*starts.iter().filter(|it| **it > shutdown).min().expect("PostgreSQL starts after a reboot")
    };
    times(&format!("MESSAGE_ID={SHUTDOWN_MESSAGE_ID}")).into_iter().map(outage).collect()
}

/// Prints a line for each step, and then the errors. "db down" counts the inserts that failed during `outages`, which
/// "failed" leaves out. "fewest copies" is the shortest list of servers that nginx had.
fn print_table(steps: &Steps, requests: &[Request], outages: &[Range<SystemTime>]) {
    let mut errors = BTreeMap::new();
    println!("step        pages  failed  inserts  failed  db down  fewest copies");
    for (index, (name, period)) in steps.iter().enumerate() {
        let of_step = || requests.iter().filter(|it| period.contains(&it.period.start));
        let (inserts, pages): (Vec<_>, Vec<_>) = of_step().partition(|it| it.row.is_some());
        let (excused, failed): (Vec<_>, Vec<_>) =
            of_step().filter(|it| it.error.is_some()).partition(|it| it.needed_database_during(outages));
        let failed_inserts = failed.iter().filter(|it| it.row.is_some()).count();
        println!(
            "{name:<10} {:>6} {:>7} {:>8} {failed_inserts:>7} {:>8} {:>14}",
            pages.len(),
            failed.len() - failed_inserts,
            inserts.len(),
            excused.len(),
            of_step().filter_map(|it| it.listed).min().unwrap_or(0),
        );
        for error in failed.iter().filter_map(|it| it.error.as_ref()) {
            *errors.entry((index, name, error)).or_insert(0) += 1;
        }
    }
    for ((_, name, error), count) in errors {
        println!("{name}: {count} times {error}");
    }
}
