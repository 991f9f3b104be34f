//! Collects facts about this machine: ids, host name, addresses, resources and podman's version.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use nix::sys::socket::SockaddrStorage;

use muster_base::ids::MachineId;
use muster_base::process;
use muster_config::{AgentSettings, is_routable};
use muster_model::options::resources::ResourceAmounts;
use muster_model::records::machine::{self, MachineInfo, MachineResources};
use muster_systemd::quadlet_generator::{
    GENERATOR_DIRECTORIES, GeneratorFileIdentity, find_quadlet_generator,
};
use muster_systemd::{self as systemd, BOOT_ID_PATH};

const MACHINE_ID_PATH: &str = "/etc/machine-id";
const MEMINFO_PATH: &str = "/proc/meminfo";
const STAT_PATH: &str = "/proc/stat";

/// Time over which CPU use is averaged.
const CPU_SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

const PODMAN_VERSION_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_PODMAN_VERSION_BYTES: usize = 64;

#[derive(Debug, thiserror::Error)]
pub enum FactsError {
    #[error("cannot read {path}")]
    Read {
        path: &'static str,
        #[source]
        cause: std::io::Error,
    },
    #[error("{MACHINE_ID_PATH}: {0}")]
    MachineId(#[from] muster_base::ids::NameError),
}

/// Builds the machine's registration record. `since` is an RFC 3339 timestamp.
///
/// # Errors
/// The machine id or boot id is unavailable.
pub fn gather_machine_info(settings: &AgentSettings, since: String) -> Result<MachineInfo, FactsError> {
    let id = match &settings.machine_id {
        Some(id) => id.clone(),
        None => machine_id()?,
    };
    let hostname = settings.hostname.clone().or_else(|| nix::unistd::gethostname().ok()?.into_string().ok());
    Ok(MachineInfo {
        hostname: hostname.unwrap_or_else(|| id.short().into()),
        id,
        metadata: settings.metadata.clone(),
        resources: machine_resources(settings),
        // `MachinePresence` sets the addresses, podman's version and the shortages, and keeps them current.
        addresses: Vec::new(),
        announced: Vec::new(),
        podman: None,
        disk_shortages: Vec::new(),
        fleetlock_id: machine_id().ok().as_ref().and_then(machine::zincati_id),
        version: env!("CARGO_PKG_VERSION").into(),
        boot_id: boot_id()?,
        since,
        api_url: None,
        registering: false,
        agent_stopped: false,
        leaving: false,
        dns: std::path::Path::new(muster_config::DNS_LINK).is_symlink(),
        can_adopt: true,
        can_follow_conditions: true,
        can_separate_volumes: true,
        can_survey_units: true,
        can_ask: true,
        can_monitor_host: true,
        host_units: None,
        can_deliver_credentials: true,
    })
}

fn machine_resources(settings: &AgentSettings) -> MachineResources {
    let cpus = cpu_count();
    let meminfo = std::fs::read_to_string(MEMINFO_PATH).unwrap_or_default();
    let memory_bytes = meminfo_bytes(&meminfo, "MemTotal:").unwrap_or(0);
    let total = ResourceAmounts { cpu_millis: cpus * 1000, memory_bytes };
    let allocatable = (cpus > 0 && memory_bytes > 0).then(|| settings.capacity.allocatable(&total));
    MachineResources { cpus, memory_bytes, allocatable }
}

/// Returns the number of online processors, or 0 if it is unknown. The agent's own `CPUQuota=` and `CPUAffinity=` do not
/// limit its units, so `available_parallelism` would be wrong.
fn cpu_count() -> u64 {
    count_cpu_lines(&std::fs::read_to_string(STAT_PATH).unwrap_or_default())
}

fn count_cpu_lines(stat: &str) -> u64 {
    stat.lines().filter(|line| line.starts_with("cpu") && !line.starts_with("cpu ")).count() as u64
}

/// Measures the CPU and memory that all processes of this machine use. Takes [`CPU_SAMPLE_INTERVAL`]. Returns `None` if
/// `/proc` lacks the numbers.
pub async fn measure_usage() -> Option<ResourceAmounts> {
    let sample = || cpu_ticks(&std::fs::read_to_string(STAT_PATH).ok()?);
    let (busy_before, all_before) = sample()?;
    tokio::time::sleep(CPU_SAMPLE_INTERVAL).await;
    let (busy, all) = sample()?;
    let meminfo = std::fs::read_to_string(MEMINFO_PATH).ok()?;
    Some(ResourceAmounts {
        cpu_millis: (busy.saturating_sub(busy_before) * cpu_count() * 1000)
            .checked_div(all.saturating_sub(all_before))?,
        memory_bytes: meminfo_bytes(&meminfo, "MemTotal:")?
            .saturating_sub(meminfo_bytes(&meminfo, "MemAvailable:")?),
    })
}

/// Parses the first line of `/proc/stat` into the busy and the total clock ticks of all processors.
fn cpu_ticks(stat: &str) -> Option<(u64, u64)> {
    let fields = stat.lines().next()?.strip_prefix("cpu ")?.split_whitespace();
    let ticks: Vec<u64> = fields.map(|field| field.parse().ok()).collect::<Option<_>>()?;
    // The fields after `steal` are already part of `user` and `nice`.
    let [user, nice, system, idle, iowait, irq, softirq, steal, ..] = ticks[..] else { return None };
    let busy = user + nice + system + irq + softirq;
    Some((busy, busy + idle + iowait + steal))
}

/// Reads podman's version from its Quadlet generator. Runs the generator only when its file has changed.
#[derive(Debug, Default)]
pub struct PodmanProbe {
    cached: Option<(GeneratorFileIdentity, String)>,
}

impl PodmanProbe {
    /// Returns podman's version. Returns `None` if the Quadlet generator is not installed, and `unknown` if it does not
    /// print a version in time.
    pub async fn version(&mut self) -> Option<String> {
        if process::simulated().is_some() {
            return None;
        }
        self.version_from_generator_dirs(&GENERATOR_DIRECTORIES).await
    }

    async fn version_from_generator_dirs(&mut self, directories: &[impl AsRef<Path>]) -> Option<String> {
        let generator = find_quadlet_generator(directories)?;
        if self.cached.as_ref().is_none_or(|(cached, _)| *cached != generator) {
            let version = read_generator_version(&generator.path).await.unwrap_or_else(|| {
                let path = generator.path.display();
                tracing::warn!(%path, "the Quadlet generator printed no version; announcing podman's version as unknown");
                "unknown".into()
            });
            self.cached = Some((generator, version));
        }
        self.cached.as_ref().map(|(_, version)| version.clone())
    }
}

async fn read_generator_version(generator: &Path) -> Option<String> {
    let mut command = tokio::process::Command::new(generator);
    command.arg("-version").stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(PODMAN_VERSION_TIMEOUT, command.output()).await.ok()?.ok()?;
    let version = std::str::from_utf8(&output.stdout).ok()?.trim();
    let is_version = (1..=MAX_PODMAN_VERSION_BYTES).contains(&version.len())
        && version.bytes().all(|byte| byte.is_ascii_graphic());
    (output.status.success() && is_version).then(|| version.into())
}

/// Reads `/etc/machine-id`.
pub fn machine_id() -> Result<MachineId, FactsError> {
    Ok(read_trimmed(MACHINE_ID_PATH)?.parse()?)
}

pub fn boot_id() -> Result<String, FactsError> {
    systemd::boot_id().map_err(|cause| FactsError::Read { path: BOOT_ID_PATH, cause })
}

/// Returns the machine's IP addresses, except loopback and link-local ones.
pub fn routable_addresses() -> Vec<String> {
    let sorted: BTreeSet<IpAddr> = interface_addresses().into_iter().map(|(_, address)| address).collect();
    sorted.iter().map(IpAddr::to_string).collect()
}

/// Returns the routable addresses with the names of their interfaces, in the kernel's order.
pub(crate) fn interface_addresses() -> Vec<(String, IpAddr)> {
    if let Some(process) = process::simulated() {
        return vec![("eth0".into(), process.address())];
    }
    let entries = nix::ifaddrs::getifaddrs().into_iter().flatten();
    let entries = entries.filter_map(|entry| Some((entry.interface_name, to_ip_address(&entry.address?)?)));
    entries.filter(|(_, address)| is_routable(address)).collect()
}

fn to_ip_address(address: &SockaddrStorage) -> Option<IpAddr> {
    let v4 = address.as_sockaddr_in().map(|a| IpAddr::V4(a.ip()));
    v4.or_else(|| address.as_sockaddr_in6().map(|a| IpAddr::V6(a.ip())))
}

fn read_trimmed(path: &'static str) -> Result<String, FactsError> {
    let text = std::fs::read_to_string(Path::new(path)).map_err(|cause| FactsError::Read { path, cause })?;
    Ok(text.trim().into())
}

/// Parses a line such as `MemTotal:` into bytes; proc(5) gives it in KiB.
fn meminfo_bytes(meminfo: &str, label: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix(label))?;
    line.split_whitespace().next()?.parse::<u64>().ok()?.checked_mul(1024)
}

#[cfg(test)]
mod tests {
    use muster_systemd::quadlet_generator::QUADLET_GENERATOR_NAME;

    use super::*;

    #[test]
    fn processors_are_counted_in_the_kernels_statistics() {
        assert_eq!(count_cpu_lines("cpu  4 0\ncpu0 2 0\ncpu2 2 0\nctxt 7\n"), 2);
    }

    #[test]
    fn total_memory_is_parsed_as_bytes() {
        assert_eq!(meminfo_bytes("MemTotal:       16384 kB\nMemFree: 1 kB", "MemTotal:"), Some(16_777_216));
        assert_eq!(meminfo_bytes("nothing", "MemTotal:"), None);
    }

    #[test]
    fn idle_waiting_and_stolen_time_is_not_busy() {
        assert_eq!(cpu_ticks("cpu  1 2 4 100 200 8 16 400 1 1\ncpu0 1"), Some((31, 731)));
        assert_eq!(cpu_ticks("cpu  1 2"), None);
    }

    #[tokio::test]
    async fn podman_is_announced_only_while_its_generator_is_installed() {
        let directories = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let [high, low] = [0, 1].map(|index| directories[index].path().join(QUADLET_GENERATOR_NAME));
        let mut probe = PodmanProbe::default();
        assert_eq!(probe.version_from_generator_dirs(&directories).await, None);
        std::os::unix::fs::symlink("/bin/false", &low).unwrap();
        assert_eq!(probe.version_from_generator_dirs(&directories).await.as_deref(), Some("unknown"));
        // echo prints its argument, which stands in for a version.
        std::os::unix::fs::symlink("/bin/echo", &high).unwrap();
        assert_eq!(probe.version_from_generator_dirs(&directories).await.as_deref(), Some("-version"));
        std::fs::remove_file(&high).unwrap();
        std::os::unix::fs::symlink("/dev/null", &high).unwrap();
        assert_eq!(probe.version_from_generator_dirs(&directories).await, None, "the generator is masked");
    }
}
