//! The coordinator's interface to the local machine.

pub mod checks;
pub mod hooks;
pub(crate) mod kernel;
pub(crate) mod other_managers;
pub mod outdated;
pub(super) mod package_locks;
pub mod patching;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use jiff::Timestamp;

use muster_base::clock::wall_time;
use muster_base::ids::UnitName;
use muster_base::util::process_exists;
use muster_model::records::reboot::RebootMethod;
use muster_model::watched_jobs::{RunningJob, WATCHED_JOBS_FILE, WatchedJobs};
use muster_systemd::containers::ContainerReader;
use muster_systemd::systemd1::{host_services, on_demand};
use muster_systemd::transient::{self, TransientCommand, TransientUnitOutcome};
use muster_systemd::{self as systemd, BOOT_ID_PATH, Bus, HostUnit, login1, systemctl, systemd1};

use super::RebootError;
use super::policy::method::RebootCapabilities;

/// Path of the sysfs file that contains `1` if a kernel is loaded for kexec(8).
const KEXEC_LOADED_PATH: &str = "/sys/kernel/kexec_loaded";
/// First systemd version that supports soft-reboot.
const MIN_SYSTEMD_FOR_SOFT_REBOOT: u32 = 254;

/// Operations that the reboot coordinator performs on the local machine. Tests implement this trait to simulate reboots.
pub trait RebootHost: Send + Sync {
    fn boot_id(&self) -> Result<String, RebootError>;

    /// Returns when userspace started, in microseconds of the kernel's clock. A soft-reboot changes this value.
    fn userspace_start_monotonic_us(&self) -> impl Future<Output = Result<u64, RebootError>> + Send;

    /// Returns when userspace started, by the wall clock.
    fn userspace_start_time(&self) -> impl Future<Output = Result<Timestamp, RebootError>> + Send;

    /// Returns the names of other software that reboots this machine.
    fn other_reboot_managers(&self) -> impl Future<Output = Vec<String>> + Send;

    /// Returns which optional reboot methods are available.
    fn capabilities(&self) -> impl Future<Output = RebootCapabilities> + Send;

    fn addresses(&self) -> Result<BTreeSet<IpAddr>, RebootError>;

    /// Returns systemd's system state: `running`, `degraded`, `starting`, …
    fn system_state(&self) -> impl Future<Output = Result<String, RebootError>> + Send;

    fn hostname(&self) -> String;

    /// Returns descriptions of what blocks a shutdown: logind's inhibitors and a package manager's lock.
    fn inhibitors(&self) -> impl Future<Output = Result<Vec<String>, RebootError>> + Send;

    /// Returns the commands under `muster heartbeat` that the agent knows to be running.
    fn watched_jobs(&self) -> Vec<RunningJob> {
        Vec::new()
    }

    /// Returns whether dpkg has packages that are not completely installed.
    fn has_unfinished_packages(&self) -> impl Future<Output = Result<bool, RebootError>> + Send {
        std::future::ready(Ok(false))
    }

    /// Reads the host's own units; see [`host_services::read`].
    fn host_units(
        &self,
        _names: &BTreeSet<String>,
    ) -> impl Future<Output = Result<Vec<HostUnit>, RebootError>> + Send {
        std::future::ready(Ok(Vec::new()))
    }

    /// Returns a value that changes whenever [`Self::host_units`] may; see [`host_services::fingerprint`].
    fn host_units_fingerprint(&self) -> impl Future<Output = Result<String, RebootError>> + Send {
        std::future::ready(Ok(String::new()))
    }

    /// Returns the services that are in the middle of a run, each with its timer.
    fn timer_runs(&self) -> impl Future<Output = Result<BTreeMap<UnitName, UnitName>, RebootError>> + Send {
        std::future::ready(Ok(BTreeMap::new()))
    }

    /// See [`on_demand::start_socket_services`].
    fn start_socket_services(
        &self,
        _services: &BTreeSet<UnitName>,
    ) -> impl Future<Output = Result<bool, RebootError>> + Send {
        std::future::ready(Ok(false))
    }

    /// Returns the names of logged-in users.
    fn logged_in_users(&self) -> impl Future<Output = Result<BTreeSet<String>, RebootError>> + Send;

    /// Runs a command and waits for it to exit. The command does not inherit rebootd's environment.
    fn run(
        &self,
        purpose: &'static str,
        words: &[String],
        environment: BTreeMap<String, String>,
    ) -> impl Future<Output = Result<TransientUnitOutcome, RebootError>> + Send;

    /// Returns the names of the running commands with one of `purposes`, including those of an earlier rebootd process.
    fn running_commands(
        &self,
        purposes: &[&str],
    ) -> impl Future<Output = Result<Vec<String>, RebootError>> + Send;

    /// Requests a shutdown, which happens some time after this returns.
    ///
    /// # Errors
    /// `Bus` if logind refuses, for example because of an inhibitor, or is unreachable.
    fn shut_down(&self, method: RebootMethod) -> impl Future<Output = Result<(), RebootError>> + Send;
}

/// Time limit for hooks and configured commands.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// The real machine, accessed through systemd and logind.
pub struct SystemdRebootHost {
    bus: Bus,
    containers: ContainerReader,
    agent_state_directory: Option<PathBuf>,
}

impl SystemdRebootHost {
    /// Creates the host interface. The connection to `bus` is opened on first use.
    pub fn new(bus: Bus) -> Self {
        Self { bus, containers: ContainerReader::default(), agent_state_directory: None }
    }

    /// Makes [`RebootHost::watched_jobs`] read the agent's file in `directory`.
    pub fn with_agent_state_directory(self, directory: PathBuf) -> Self {
        Self { agent_state_directory: Some(directory), ..self }
    }
}

/// Exists if SELinux is enabled.
const SELINUX_FILE: &str = "/sys/fs/selinux/enforce";

/// Under Fedora's policy, systemd runs a program unconfined only if its label is `bin_t`, which a hook in `/etc` lacks. Such
/// a program is therefore started through env(1).
fn with_unconfined_start(argv: &[String]) -> Vec<String> {
    let has_own_label = argv.first().is_none_or(|program| {
        Path::new(program).iter().any(|part| part == "bin" || part == "sbin")
            || program.starts_with("/usr/libexec/")
    });
    (!has_own_label).then(|| "/usr/bin/env".into()).into_iter().chain(argv.iter().cloned()).collect()
}

impl RebootHost for SystemdRebootHost {
    fn boot_id(&self) -> Result<String, RebootError> {
        systemd::boot_id().map_err(|cause| RebootError::Machine { what: BOOT_ID_PATH, cause })
    }

    async fn userspace_start_monotonic_us(&self) -> Result<u64, RebootError> {
        Ok(systemd::userspace::userspace_start_time_us(&self.bus).await?)
    }

    async fn userspace_start_time(&self) -> Result<Timestamp, RebootError> {
        let uptime_us = systemctl::monotonic_us().saturating_sub(self.userspace_start_monotonic_us().await?);
        // Compute the start time from the uptime on each call, so that it follows corrections of the wall clock.
        Ok(wall_time().checked_sub(Duration::from_micros(uptime_us)).unwrap_or(Timestamp::MIN))
    }

    async fn other_reboot_managers(&self) -> Vec<String> {
        match systemd1::active_units(&self.bus, &other_managers::REBOOT_MANAGER_UNITS).await {
            Ok(active) => other_managers::find_reboot_managers(&active, read_config),
            Err(error) => {
                tracing::warn!(%error, "cannot check for other reboot managers; assuming there are none");
                Vec::new()
            }
        }
    }

    async fn host_units(&self, names: &BTreeSet<String>) -> Result<Vec<HostUnit>, RebootError> {
        Ok(Box::pin(host_services::read(&self.bus, &self.containers, names)).await?)
    }

    async fn host_units_fingerprint(&self) -> Result<String, RebootError> {
        Ok(host_services::fingerprint(&self.bus, &self.containers).await?)
    }

    async fn timer_runs(&self) -> Result<BTreeMap<UnitName, UnitName>, RebootError> {
        Ok(Box::pin(on_demand::read_timer_runs(&self.bus)).await?)
    }

    async fn start_socket_services(&self, services: &BTreeSet<UnitName>) -> Result<bool, RebootError> {
        Ok(Box::pin(on_demand::start_socket_services(&self.bus, services)).await?)
    }

    async fn capabilities(&self) -> RebootCapabilities {
        let version = systemd1::version(&self.bus).await.unwrap_or_default();
        let kexec = tokio::fs::read_to_string(KEXEC_LOADED_PATH).await.is_ok_and(|text| text.trim() == "1");
        RebootCapabilities { soft_reboot: version >= MIN_SYSTEMD_FOR_SOFT_REBOOT, kexec }
    }

    fn addresses(&self) -> Result<BTreeSet<IpAddr>, RebootError> {
        let interfaces = nix::ifaddrs::getifaddrs()
            .map_err(|errno| RebootError::Machine { what: "the network interfaces", cause: errno.into() })?;
        let addresses = interfaces.filter_map(|interface| {
            let address = interface.address?;
            let v4 = address.as_sockaddr_in().map(|a| IpAddr::V4(a.ip()));
            v4.or_else(|| address.as_sockaddr_in6().map(|a| IpAddr::V6(a.ip())))
        });
        Ok(addresses.collect())
    }

    async fn system_state(&self) -> Result<String, RebootError> {
        // Ask logind first: systemd does not report a shutdown while logind delays it for inhibitors.
        if login1::is_shutting_down(&self.bus).await? {
            return Ok("stopping".into());
        }
        Ok(transient::system_state_without_commands(&self.bus).await?)
    }

    fn hostname(&self) -> String {
        let name = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok());
        name.unwrap_or_else(|| "localhost".into())
    }

    async fn inhibitors(&self) -> Result<Vec<String>, RebootError> {
        let inhibitors = login1::shutdown_inhibitors(&self.bus).await?;
        let package_lock = package_locks::describe_held_lock(Path::new("/"));
        Ok(inhibitors.iter().map(ToString::to_string).chain(package_lock).collect())
    }

    fn watched_jobs(&self) -> Vec<RunningJob> {
        // The agent logs an unreadable file. It may be stopped, so the file can list wrappers that have ended.
        let bytes = self
            .agent_state_directory
            .as_ref()
            .and_then(|directory| std::fs::read(directory.join(WATCHED_JOBS_FILE)).ok());
        let jobs: WatchedJobs =
            bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default();
        jobs.running.into_iter().filter(|(wrapper, _)| process_exists(*wrapper)).map(|(_, job)| job).collect()
    }

    async fn has_unfinished_packages(&self) -> Result<bool, RebootError> {
        const QUERY: &str = "/usr/bin/dpkg-query";
        if !Path::new(QUERY).exists() {
            return Ok(false);
        }
        let script =
            format!("! {QUERY} -Wf '${{db:Status-Status}}\\n' | grep -Eq '^(half-|unpacked|triggers-)'");
        let outcome = self.run("dpkg", &["/bin/sh".into(), "-c".into(), script], BTreeMap::new()).await?;
        Ok(outcome != TransientUnitOutcome::Exited(0))
    }

    async fn logged_in_users(&self) -> Result<BTreeSet<String>, RebootError> {
        Ok(login1::logged_in_users(&self.bus).await?)
    }

    async fn run(
        &self,
        purpose: &'static str,
        argv: &[String],
        environment: BTreeMap<String, String>,
    ) -> Result<TransientUnitOutcome, RebootError> {
        let (user, working_dir, timeout) = (None, None, COMMAND_TIMEOUT);
        let command = TransientCommand {
            purpose,
            options: Default::default(),
            argv: if Path::new(SELINUX_FILE).exists() { with_unconfined_start(argv) } else { argv.to_vec() },
            environment,
            user,
            working_dir,
            timeout,
        };
        Ok(transient::run(&self.bus, &command).await?)
    }

    async fn running_commands(&self, purposes: &[&str]) -> Result<Vec<String>, RebootError> {
        Ok(transient::running_units(&self.bus, purposes).await?)
    }

    async fn shut_down(&self, method: RebootMethod) -> Result<(), RebootError> {
        Ok(login1::shut_down(&self.bus, method.into()).await?)
    }
}

/// Reads a file, or concatenates a directory's files in name order. Unreadable files count as empty.
fn read_config(path: &str) -> String {
    let files = std::fs::read_dir(path).map(|entries| {
        let mut paths: Vec<_> = entries.flatten().map(|entry| entry.path()).collect();
        paths.sort();
        paths
    });
    let texts = files.unwrap_or_else(|_| vec![path.into()]).into_iter().map(std::fs::read_to_string);
    texts.map(Result::unwrap_or_default).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_programs_outside_the_directories_for_programs_start_through_env() {
        let start = |program: &str| with_unconfined_start(&[program.into()]).join(" ");
        assert_eq!(start("/etc/muster/pre-reboot.d/hook"), "/usr/bin/env /etc/muster/pre-reboot.d/hook");
        assert_eq!(start("/usr/local/bin/check"), "/usr/local/bin/check");
    }
}
