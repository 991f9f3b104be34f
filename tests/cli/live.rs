//! Tests against a running cluster: tab completion in real shells, and `muster demo`.

use crate::common;

use std::io::{Read, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::{Arc, Mutex};

use common::store::Cluster;
use common::{TIMEOUT, skip, wait_for};

const MUSTER: &str = env!("CARGO_BIN_EXE_muster");

/// An interactive shell on a terminal of its own (script(1)).
struct Shell {
    child: Child,
    stdin: ChildStdin,
    screen: Arc<Mutex<String>>,
}

impl Shell {
    fn start(shell: &str, endpoints: &str) -> Self {
        let directory = Path::new(MUSTER).parent().expect("a parent directory").display().to_string();
        let mut child = Command::new("script")
            .args(["--quiet", "--flush", "--command", shell, "/dev/null"])
            .env_clear()
            .env("PATH", format!("{directory}:/usr/bin:/bin"))
            .env("HOME", "/nonexistent")
            .env("TERM", "dumb")
            .env("MUSTER_ENDPOINTS", endpoints)
            .env("MUSTER_CONFIG", "/dev/null")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("script is part of every Debian");
        let (keys, mut output) = (child.stdin.take().expect("keys"), child.stdout.take().expect("a screen"));
        let screen = Arc::new(Mutex::new(String::new()));
        let shown = Arc::clone(&screen);
        std::thread::spawn(move || {
            let mut bytes = [0; 4096];
            while let Ok(count @ 1..) = output.read(&mut bytes) {
                shown.lock().expect("the screen").push_str(&String::from_utf8_lossy(&bytes[..count]));
            }
        });
        Self { child, stdin: keys, screen }
    }

    /// Types `keys` and waits until the screen contains `expected`.
    #[track_caller]
    fn type_until(&mut self, keys: &str, expected: &str) {
        self.screen.lock().expect("the screen").clear();
        self.stdin.write_all(keys.as_bytes()).expect("keys");
        wait_for(&format!("\"{expected}\" after {keys:?}"), TIMEOUT, || {
            let screen = self.screen.lock().expect("the screen").replace(['\u{7}', '\r'], "");
            screen.contains(expected)
        });
        // Ctrl-U discards the line.
        self.stdin.write_all(b"\x15").expect("keys");
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[test]
fn bash_and_zsh_complete_units_machines_and_keys_of_the_cluster() {
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    let set = |key: &str, value: &str| {
        let response = node.request("PUT", &format!("/v2/keys{key}"), Some(&format!("value={value}")));
        assert_eq!(response.status, 201, "{key}");
    };
    let unit = r#"{"hash":"h","options":{},"desired":"inactive","generation":1}"#;
    set("/muster/units/web@1.service", unit);
    set("/muster/units/nightly.timer", unit);
    let id = "8cd4acaff41c4de68c0a81e5d0070daa";
    let info = format!(r#"{{"id":"{id}","hostname":"rack7","boot_id":"b"}}"#);
    set(&format!("/muster/machines/{id}/info"), &info);
    set("/app/colour", "blue");
    // Completion must escape shell metacharacters in key names.
    set("/harm%3Btouch%20x", "");

    let zsh = "autoload -U compinit && compinit -u -D && source <(muster completion zsh) && echo rea''dy\n";
    for (shell, begin) in [
        ("bash --norc --noprofile -i", "source <(muster completion bash) && echo rea''dy\n"),
        ("zsh -f -i", zsh),
    ] {
        if shell.starts_with("zsh") && !Path::new("/usr/bin/zsh").exists() {
            skip("there is no zsh");
            continue;
        }
        let mut terminal = Shell::start(shell, &node.url());
        terminal.type_until(begin, "ready\n");
        for (typed, completed) in [
            ("muster unit stop nigh\t", "muster unit stop nightly.timer "),
            // `@` is a word-break character in bash.
            ("muster unit status web@\t", "muster unit status web@1.service "),
            ("muster machine cordon ra\t", "muster machine cordon rack7 "),
            ("muster machine drain 8cd\t", &format!("muster machine drain {id} ")),
            ("muster kv get /ap\t", "/app/"),
            ("muster kv get /app/c\t", "/app/colour "),
            ("muster doc\t", "muster doctor "),
            ("muster help troub\t", "muster help trouble "),
            ("muster kv get /har\t", "m\\;touch\\ x"),
        ] {
            terminal.type_until(typed, completed.trim_start_matches(typed.trim_end_matches('\t')));
        }
    }
}

fn demo(args: &[&str]) -> std::process::Output {
    Command::new(MUSTER)
        .arg("demo")
        .args(args)
        .env_clear()
        .env("PATH", "/usr/bin:/bin")
        .output()
        .expect("it runs")
}

#[test]
fn demo_shows_cluster_and_cleans_up() {
    let directory = tempfile::tempdir().expect("create a directory");
    let run = |args: &[&str]| {
        let mut command = Command::new(MUSTER);
        command
            .arg("demo")
            .args(args)
            .env_clear()
            .env("PATH", "/usr/bin:/bin")
            .env("TMPDIR", directory.path());
        let output = command.output().expect("run the command");
        (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned(), output.stderr)
    };
    let (status, screen, stderr) = run(&[]);
    assert_eq!(status, Some(0), "{screen}{}", String::from_utf8_lossy(&stderr));
    for part in ["Healthy\n", "leader", "m3", "web@4.service", "database.service", "alive"] {
        assert!(screen.contains(part), "{part}: {screen}");
    }
    let (status, endpoints, _) = run(&["--", "sh", "-c", "echo $MUSTER_ENDPOINTS; exit 7"]);
    assert_eq!(status, Some(7));
    for endpoint in endpoints.trim().split(',') {
        let address = endpoint.strip_prefix("http://").expect("a URL");
        wait_for("the nodes to be gone", TIMEOUT, || !common::daemon::is_listening(address));
    }
    assert_eq!(std::fs::read_dir(directory.path()).expect("the folder").count(), 0);
}

#[test]
fn demo_exits_127_for_missing_command() {
    let output = demo(&["--", "no-such-program"]);
    assert_eq!(output.status.code(), Some(127), "{}", String::from_utf8_lossy(&output.stderr));
}
