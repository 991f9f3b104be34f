//! Runs the scheduling agent in its own process, to measure its CPU time, its memory and the stalls of its main thread.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use crate::counters::thread_cpu_time;
use crate::machines::{Machine, SCHEDULER, Services};
use crate::progress::{milliseconds, report};
use crate::store::{Process, client_settings};

/// Interval of the timer that detects stalls. A reported stall may be too long by this much.
const TICK_INTERVAL: Duration = Duration::from_millis(10);

pub struct Scheduler(Process);

impl Scheduler {
    pub fn start() -> Self {
        // A session has its own share of the processors, as for the store's members.
        let mut command = Command::new("setsid");
        command.arg(std::env::current_exe().expect("find this program"));
        command.arg("--scheduler").args(std::env::args().skip(1));
        Self(Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped())))
    }

    pub fn pid(&self) -> u32 {
        self.0.pid()
    }

    /// Describes the longest stall since the previous call.
    pub fn take_stall(&mut self) -> String {
        let Process(child) = &mut self.0;
        writeln!(child.stdin.as_mut().expect("piped input")).expect("the scheduler is running");
        let reply = BufReader::new(child.stdout.as_mut().expect("piped output")).lines().next();
        reply.expect("the scheduler is running").expect("read the scheduler's reply")
    }

    pub fn report_stall(&mut self) {
        report("  longest stall of the scheduling agent", self.take_stall());
    }
}

/// Main function of the child process. Answers each input line with the longest stall.
pub async fn run() {
    let (sender, requests) = mpsc::channel();
    std::thread::spawn(move || std::io::stdin().lines().try_for_each(|_| sender.send(())));
    tokio::spawn(async move {
        let (mut max_cpu, mut max_elapsed) = (Duration::ZERO, Duration::ZERO);
        loop {
            let (cpu, started) = (thread_cpu_time(), Instant::now());
            tokio::time::sleep(TICK_INTERVAL).await;
            max_cpu = max_cpu.max(thread_cpu_time() - cpu);
            max_elapsed = max_elapsed.max(started.elapsed());
            if requests.try_recv().is_ok() {
                println!("{} CPU, {} elapsed", milliseconds(max_cpu), milliseconds(max_elapsed));
                (max_cpu, max_elapsed) = (Duration::ZERO, Duration::ZERO);
            }
        }
    });
    Machine::new(SCHEDULER, &client_settings(), Path::new("/dev/shm")).run(Services::Agent).await;
}
