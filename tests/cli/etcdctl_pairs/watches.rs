//! `watch` and `exec-watch`.

use std::io::{BufRead, BufReader};
use std::process::Child;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::matrix::{Matrix, command, exit_code, normalize};
use crate::common::{TIMEOUT, http, wait_for};

#[test]
fn watch_after_index_prints_past_event() {
    let Some(matrix) = Matrix::start() else { return };
    let start = matrix.align_indexes();
    matrix.run(&["set", "/w/a", "1"], "", 0);
    matrix.run(&["set", "/w/b", "2", "--ttl", "1000"], "", 0);
    matrix.run(&["mkdir", "/w/d"], "", 0);
    matrix.run(&["rm", "/w/a"], "", 0);
    matrix.run(&["set", "/w/c", "3"], "", 0);
    matrix.run(&["rm", "--with-value", "3", "/w/c"], "", 0);
    let after = |n: u64| (start + n).to_string();
    for (n, key) in [(0, "/w/a"), (0, "/w/b"), (1, "/w/a"), (4, "/w/c"), (5, "/w/c")] {
        for form in ["simple", "extended", "json", "yaml"] {
            matrix.run(&["-o", form, "watch", key, "--after-index", &after(n)], "", 0);
        }
    }
    for n in 0..6 {
        for form in ["simple", "extended", "json"] {
            matrix.run(&["-o", form, "watch", "--recursive", "--after-index", &after(n), "/w"], "", 0);
        }
    }
    matrix.run(&["watch", "--after-index", &after(0), "-r", "/w"], "", 0);
    matrix.run(&["--no-sync", "watch", "-after-index", &after(0), "/w/a"], "", 0);
}

#[test]
fn expiry_prints_empty_line() {
    let Some(matrix) = Matrix::start() else { return };
    let start = matrix.align_indexes();
    matrix.run(&["set", "/gone", "1", "--ttl", "1"], "", 0);
    matrix.run(&["watch", "/gone", "--after-index", &(start + 1).to_string()], "", 0);
    matrix.run(&["-o", "json", "watch", "/gone", "-r", "--after-index", &(start + 1).to_string()], "", 0);
}

/// A command that runs; killed when dropped.
struct RunningCommand(Child);

impl RunningCommand {
    fn spawn_all(matrix: &Matrix, args: &[&str]) -> Vec<Self> {
        let start = |pair: super::matrix::Pair| {
            command(pair.program, &pair.url, args).spawn().expect("spawn the command")
        };
        matrix.pairs().into_iter().map(|pair| Self(start(pair))).collect()
    }

    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(i32::try_from(self.0.id()).expect("a process id")), signal).expect("signalled");
    }

    /// Waits for the exit and returns the status and the remaining output lines.
    fn finish(&mut self) -> (i32, Vec<String>) {
        let lines = BufReader::new(self.0.stdout.take().expect("piped stdout")).lines();
        let lines = lines.map(|line| line.expect("a line")).collect();
        (exit_code(self.0.wait().expect("the process exits")), lines)
    }

    /// The next lines of its output.
    fn lines(&mut self, count: usize) -> Vec<String> {
        let output = self.0.stdout.as_mut().expect("piped stdout");
        let mut lines = Vec::new();
        // Read byte by byte, because a buffer would consume later lines.
        let mut line = String::new();
        while lines.len() < count {
            let mut byte = [0];
            std::io::Read::read_exact(output, &mut byte).expect("more output");
            match byte {
                [b'\n'] => lines.push(std::mem::take(&mut line)),
                [byte] => line.push(char::from(byte)),
            }
        }
        lines
    }
}

impl Drop for RunningCommand {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn watch_exits_after_first_change() {
    let Some(matrix) = Matrix::start() else { return };
    for (args, key) in [
        (&["watch", "/live"][..], "/live"),
        (&["watch", "--recursive", "/tree"], "/tree/deep"),
        (&["-o", "json", "watch", "/other", "-r", "--after-index", "-1"], "/other"),
    ] {
        let mut running = RunningCommand::spawn_all(&matrix, args);
        for (pair, running) in matrix.pairs().iter().zip(&mut running) {
            // The start of the watch is not observable, so write until it fires.
            wait_for("the watch to receive an event", TIMEOUT, || {
                let target = format!("/v2/keys{key}?noValueOnSuccess=true");
                http::request(&pair.url, "PUT", &target, Some("value=heard")).expect("written");
                running.0.try_wait().expect("poll the process").is_some()
            });
        }
        let results: Vec<(i32, Vec<String>)> = running.iter_mut().map(RunningCommand::finish).collect();
        for (status, lines) in &results {
            assert_eq!((*status, lines.len()), (0, results[0].1.len()), "{args:?}: {results:?}");
            if !args.contains(&"json") {
                assert_eq!(*lines, results[0].1, "{args:?}");
            }
        }
    }
}

#[test]
fn watch_forever_runs_until_signal() {
    let Some(matrix) = Matrix::start() else { return };
    for (signal, status) in [(Signal::SIGINT, 0), (Signal::SIGTERM, 128 + 15)] {
        let start = matrix.align_indexes().to_string();
        let mut running =
            RunningCommand::spawn_all(&matrix, &["watch", "--after-index", &start, "-r", "--forever", "/w"]);
        for value in ["1", "2"] {
            matrix.request("PUT", "/v2/keys/w/a", Some(&format!("value={value}")));
        }
        for running in &mut running {
            assert_eq!(running.lines(4), ["[set] /w/a", "1", "[set] /w/a", "2"]);
            running.signal(signal);
            assert_eq!(running.finish(), (status, vec![]), "{signal}");
        }
    }
}

#[test]
fn exec_watch_passes_event_in_environment() {
    let Some(matrix) = Matrix::start() else { return };
    let start = matrix.align_indexes();
    matrix.request("PUT", "/v2/keys/w/a", Some("value=1"));
    let after = start.to_string();
    let script = "echo \"$ETCD_WATCH_ACTION $ETCD_WATCH_KEY $ETCD_WATCH_VALUE $ETCD_WATCH_MODIFIED_INDEX\"; cat; exit 3";
    for args in [
        &["exec-watch", "--after-index", &after, "--recursive", "/w", "--", "sh", "-c", script][..],
        &["exec-watch", "sh", "-c", script, "/w/a", "--after-index", &after],
    ] {
        for (signal, status) in [(Signal::SIGINT, 0), (Signal::SIGTERM, 128 + 15)] {
            for (pair, mut running) in matrix.pairs().iter().zip(RunningCommand::spawn_all(&matrix, args)) {
                assert_eq!(running.lines(1), [format!("set /w/a 1 {}", start + 1)], "{}", pair.name);
                running.signal(signal);
                assert_eq!(running.finish(), (status, vec![]), "{}: {args:?}: {signal}", pair.name);
            }
        }
    }
    matrix.run(&["exec-watch", "--after-index", &after, "-r", "/w", "--", "/no/such/program"], "", 1);
}

#[test]
fn watch_with_cleared_history_exits_4() {
    let Some(matrix) = Matrix::start() else { return };
    // etcd remembers 1,000 changes.
    for pair in matrix.pairs() {
        let mut connection = http::Connection::open(&pair.url).expect("connected");
        let wanted = if pair.name.ends_with("etcd") { 1010 } else { 0 };
        for _ in 0..wanted {
            connection.request("PUT", "/v2/keys/filler", Some("value=")).expect("written");
        }
        if wanted > 0 {
            let child = command(pair.program, &pair.url, &["watch", "/w", "--after-index", "2"]).spawn();
            let result = super::matrix::wait_with_input(child.expect("it runs"), "");
            assert_eq!(result.status, 4, "{}: {result:?}", pair.name);
            let refusal = "Error:  401: The event in requested index is outdated and cleared";
            assert!(result.stderr.starts_with(refusal), "{}: {result:?}", pair.name);
            assert_eq!(normalize(&pair.url, result.stdout), "");
        }
    }
}
