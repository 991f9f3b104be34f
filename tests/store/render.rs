//! `muster heartbeat render` against a real store.

use std::io::ErrorKind;
use std::net::TcpListener;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::common::daemon::Daemon;
use crate::common::store::Cluster;
use crate::common::{TIMEOUT, time_limit, wait_for};

/// The default of `UpdateDrain=`: a copy stops this long after it has left service discovery.
const DRAIN_TIME: Duration = Duration::from_secs(5);

fn muster(url: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_muster"));
    command.args(["--endpoints", url]);
    command
}

/// Writes the number of instances to the file `servers`, and sends the watchdog's pings to the socket `notify`.
fn start_render(url: &str, directory: &Path) -> Daemon {
    let template = directory.join("servers.j2");
    std::fs::write(&template, "{{ instances | length }}").expect("a template");
    let mut command = muster(url);
    command.args(["heartbeat", "render"]).arg(template);
    command.env("NOTIFY_SOCKET", directory.join("notify")).env("WATCHDOG_USEC", "60000000");
    Daemon::start(command.env_remove("WATCHDOG_PID"), &directory.join("log"))
}

#[test]
fn steady_changes_do_not_delay_the_file_beyond_the_drain_time() {
    let (cluster, directory) = (Cluster::start(1, &[]), tempfile::tempdir().expect("a directory"));
    let (url, output) = (cluster.nodes[0].url(), directory.path().join("servers"));
    let mut render = start_render(&url, directory.path());
    render.wait_until("the first output", || output.exists());

    let mut instances = 0;
    wait_for("the file to follow the changes", time_limit(DRAIN_TIME), || {
        instances += 1;
        let name = format!("web@{instances}");
        let beat = muster(&url).args(["heartbeat", "beat", &name, "--machine", "m1", "--ttl", "1h"]).output();
        assert!(beat.as_ref().is_ok_and(|beat| beat.status.success()), "{beat:?}");
        std::fs::read_to_string(&output).expect("the output") != "0"
    });
}

#[test]
fn the_only_copy_stays_while_it_is_placed_on_a_silent_machine() {
    let (cluster, directory) = (Cluster::start(1, &[]), tempfile::tempdir().expect("a directory"));
    let (node, output) = (&cluster.nodes[0], directory.path().join("servers"));
    let assign = |desired: &str| {
        let record = format!(r#"{{"hash":"h","desired":"{desired}","generation":1,"request":1}}"#);
        node.muster(&["kv", "set", "/muster/assignments/m1/db.service", &record]);
    };
    assign("launched");
    let serving =
        r#"{"version":"9","hostname":"one","addresses":["10.0.0.1"],"units":{"db.service":{"port":5432}}}"#;
    node.muster(&["kv", "set", "/muster/heartbeats/.serving/m1", serving]);

    let template = directory.path().join("once.j2");
    let text = "{% for it in services.db %}{{ it.machine }} {{ it.address }}:{{ it.port }}{% endfor %}";
    std::fs::write(&template, text).expect("a template");
    let once =
        muster(&node.url()).args(["heartbeat", "render", "--once", "--to", "-"]).arg(template).output();
    assert_eq!(String::from_utf8_lossy(&once.expect("muster runs").stdout), "one 10.0.0.1:5432");
    assert!(!node.muster(&["heartbeat", "ls"]).contains("db.service"));

    let mut render = start_render(&node.url(), directory.path());
    let has_instances = |count: &str| std::fs::read_to_string(&output).is_ok_and(|text| text == count);
    render.wait_until("the silent copy", || has_instances("1"));
    assign("inactive");
    render.wait_until("the stop of the unit", || has_instances("0"));
}

#[test]
fn the_watchdog_is_fed_only_once_the_store_has_answered() {
    let directory = tempfile::tempdir().expect("a directory");
    let systemd = UnixDatagram::bind(directory.path().join("notify")).expect("a socket");
    systemd.set_nonblocking(true).expect("a socket that does not block");
    let receive = || systemd.recv(&mut [0; 64]).map_err(|error| error.kind());

    let broken_store = TcpListener::bind("127.0.0.1:0").expect("a port");
    broken_store.set_nonblocking(true).expect("a listener that does not block");
    let url = format!("http://{}", broken_store.local_addr().expect("an address"));
    let mut render = start_render(&url, directory.path());
    for _ in 0..3 {
        render.wait_until("another attempt to connect", || broken_store.accept().is_ok());
    }
    drop(render);
    assert_eq!(receive(), Err(ErrorKind::WouldBlock));

    let cluster = Cluster::start(1, &[]);
    let _render = start_render(&cluster.nodes[0].url(), directory.path());
    wait_for("a ping", TIMEOUT, || receive().is_ok());
}
