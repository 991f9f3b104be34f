//! Prometheus's standard `process_*` metrics, read from proc(5).

use std::fs;
use std::io;
use std::sync::Mutex;

use nix::sys::resource::{Resource, getrlimit};
use nix::unistd::{SysconfVar, sysconf};
use prometheus::{Counter, IntGauge, Opts, Registry};

use muster_raft::metrics::{new_gauge, register_metric};

#[derive(Debug)]
pub(crate) struct ProcessMetrics {
    cpu: Mutex<Counter>,
    open_files: IntGauge,
    max_files: IntGauge,
    address_space: IntGauge,
    resident_bytes: IntGauge,
    threads: IntGauge,
    start_time_seconds: IntGauge,
}

impl ProcessMetrics {
    pub(crate) fn new(r: &Registry) -> prometheus::Result<Self> {
        let cpu = Opts::new("process_cpu_seconds_total", "Total user and system CPU time spent in seconds.");
        Ok(Self {
            cpu: Mutex::new(register_metric(r, Counter::with_opts(cpu)?)?),
            open_files: new_gauge(r, "process_open_fds", "Number of open file descriptors.")?,
            max_files: new_gauge(r, "process_max_fds", "Maximum number of open file descriptors.")?,
            address_space: new_gauge(r, "process_virtual_memory_bytes", "Virtual memory size in bytes.")?,
            resident_bytes: new_gauge(r, "process_resident_memory_bytes", "Resident memory size in bytes.")?,
            threads: new_gauge(r, "process_threads", "Number of OS threads in the process.")?,
            start_time_seconds: new_gauge(
                r,
                "process_start_time_seconds",
                "Start time of the process since unix epoch in seconds.",
            )?,
        })
    }

    /// Updates the metrics from `/proc`.
    pub(crate) fn update(&self) -> io::Result<()> {
        let stat = fs::read_to_string("/proc/self/stat")?;
        let stat = ProcStat::parse(&stat).ok_or_else(|| io::Error::other("cannot parse /proc/self/stat"))?;
        let tick = sysconf_value(SysconfVar::CLK_TCK)?;
        let page = sysconf_value(SysconfVar::PAGE_SIZE)?;
        #[expect(clippy::cast_precision_loss, reason = "CPU time in ticks stays far below 2^52")]
        let seconds = stat.cpu_ticks as f64 / tick as f64;
        {
            // Lock, so that concurrent scrapes do not both add the same CPU time.
            let cpu = self.cpu.lock().expect("CPU counter lock poisoned");
            cpu.inc_by((seconds - cpu.get()).max(0.0));
        }
        let (max_files, _) = getrlimit(Resource::RLIMIT_NOFILE)?;
        set_gauge(&self.open_files, fs::read_dir("/proc/self/fd")?.count() as u64);
        set_gauge(&self.max_files, max_files);
        set_gauge(&self.address_space, stat.address_space);
        set_gauge(&self.resident_bytes, stat.resident_pages * page);
        set_gauge(&self.threads, stat.threads);
        set_gauge(
            &self.start_time_seconds,
            boot_time(&fs::read_to_string("/proc/stat")?)? + stat.start_time_ticks / tick,
        );
        Ok(())
    }
}

fn set_gauge(gauge: &IntGauge, value: u64) {
    gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
}

/// Selected fields of `/proc/PID/stat`; see proc_pid_stat(5).
#[derive(Debug, PartialEq, Eq)]
struct ProcStat {
    /// Time in user mode and in the kernel, in clock ticks.
    cpu_ticks: u64,
    threads: u64,
    /// Process start time, in clock ticks since boot.
    start_time_ticks: u64,
    /// Virtual memory size in bytes.
    address_space: u64,
    resident_pages: u64,
}

impl ProcStat {
    fn parse(text: &str) -> Option<Self> {
        // Field 2, the command name, may contain spaces and parentheses, so count from the last `)`.
        let (_, fields) = text.rsplit_once(')')?;
        let fields: Vec<&str> = fields.split_ascii_whitespace().collect();
        let field = |number: usize| fields.get(number - 3)?.parse().ok();
        Some(Self {
            cpu_ticks: field(14)? + field(15)?,
            threads: field(20)?,
            start_time_ticks: field(22)?,
            address_space: field(23)?,
            resident_pages: field(24)?,
        })
    }
}

/// Parses the boot time, in seconds since 1970, from the contents of `/proc/stat`.
fn boot_time(stat: &str) -> io::Result<u64> {
    let time = stat.lines().find_map(|line| line.strip_prefix("btime ")?.trim().parse().ok());
    time.ok_or_else(|| io::Error::other("boot time not found in /proc/stat"))
}

fn sysconf_value(variable: SysconfVar) -> io::Result<u64> {
    let value = sysconf(variable)?.and_then(|value| u64::try_from(value).ok()).filter(|value| *value > 0);
    value.ok_or_else(|| io::Error::other(format!("sysconf returned no value for {variable:?}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_fields_start_after_the_last_parenthesis() {
        let text =
            "7 (a) (b c) S 1 7 7 0 -1 4194560 100 0 0 0 31 11 0 0 20 0 5 0 4711 8192000 321 1844 1 1\n";
        let stat = ProcStat {
            cpu_ticks: 42,
            threads: 5,
            start_time_ticks: 4711,
            address_space: 8_192_000,
            resident_pages: 321,
        };
        assert_eq!(ProcStat::parse(text), Some(stat));
        for broken in
            ["", "7 (a", "7 (a) S 1 7 7", "7 (a) S 1 7 7 0 -1 4194560 100 0 0 0 x 11 0 0 20 0 5 0 1 2 3"]
        {
            assert_eq!(ProcStat::parse(broken), None, "{broken}");
        }
    }

    #[test]
    fn boot_time_is_parsed() {
        assert_eq!(boot_time("cpu 1 2\nbtime 1700000000\nprocesses 5\n").unwrap(), 1_700_000_000);
        assert!(boot_time("cpu 1 2\n").is_err());
    }

    #[test]
    fn process_metrics_are_plausible() {
        let process = ProcessMetrics::new(&Registry::new()).unwrap();
        process.update().unwrap();
        let before = process.cpu.lock().unwrap().get();
        assert!(process.open_files.get() >= 3 && process.open_files.get() <= process.max_files.get());
        assert!(
            process.resident_bytes.get() > 1 << 20
                && process.resident_bytes.get() < process.address_space.get()
        );
        assert!(process.threads.get() >= 1);
        assert!(process.start_time_seconds.get() > 1_600_000_000);
        process.update().unwrap();
        assert!(process.cpu.lock().unwrap().get() >= before);
    }
}
