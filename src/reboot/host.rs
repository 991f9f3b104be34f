//! The machine itself, as far as a reboot is concerned.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use jiff::Timestamp;

use super::RebootError;
use super::method::Able;
use super::rivals;
use crate::clock::wall_time;
use crate::model::reboot::Method;
use crate::systemd::transient::{self, Command, Outcome};
use crate::systemd::{self, BOOT_ID, Bus, login1, plain, systemd1};

/// Says whether a kernel is loaded for kexec(8).
const KEXEC: &str = "/sys/kernel/kexec_loaded";
/// The first systemd with soft-reboots.
const SOFT_REBOOT_SINCE: u32 = 254;

/// What the coordinator asks of the machine it runs on. A trait, because tests have machines that reboot at once.
pub trait Host: Send + Sync {
    /// The kernel's id of this boot.
    ///
    /// # Errors
    /// `Machine`.
    fn boot_id(&self) -> Result<String, RebootError>;

    /// When systemd began to start user space, in microseconds of the kernel's clock: a soft-reboot changes that.
    ///
    /// # Errors
    /// `Bus`.
    fn userspace(&self) -> impl Future<Output = Result<u64, RebootError>> + Send;

    /// When user space was started, by the wall clock.
    ///
    /// # Errors
    /// `Bus`.
    fn up_since(&self) -> impl Future<Output = Result<Timestamp, RebootError>> + Send;

    /// What else on it reboots it, for people.
    fn rivals(&self) -> impl Future<Output = Vec<String>> + Send;

    /// By which ways it can go down.
    fn able(&self) -> impl Future<Output = Able> + Send;

    /// The addresses of this machine.
    ///
    /// # Errors
    /// `Machine`.
    fn addresses(&self) -> Result<BTreeSet<IpAddr>, RebootError>;

    /// What systemd says of the whole system: `running`, `degraded`, `starting`, …
    ///
    /// # Errors
    /// `Bus`.
    fn system_state(&self) -> impl Future<Output = Result<String, RebootError>> + Send;

    /// The machine's name, for people.
    fn hostname(&self) -> String;

    /// Whoever keeps the machine from going down, for people.
    ///
    /// # Errors
    /// `Bus`.
    fn inhibitors(&self) -> impl Future<Output = Result<Vec<String>, RebootError>> + Send;

    /// The names of the people who are logged in.
    ///
    /// # Errors
    /// `Bus`.
    fn users(&self) -> impl Future<Output = Result<BTreeSet<String>, RebootError>> + Send;

    /// Runs somebody's command, which has nothing of the coordinator's, and waits for its end.
    ///
    /// # Errors
    /// `Bus`: it cannot be run.
    fn run(
        &self,
        purpose: &'static str,
        words: &[String],
        environment: BTreeMap<String, String>,
    ) -> impl Future<Output = Result<Outcome, RebootError>> + Send;

    /// Has the machine go down, unless somebody keeps it from that. It does so some time after this has returned.
    ///
    /// # Errors
    /// `Bus`: refused, or nobody there to ask.
    fn leave(&self, method: Method) -> impl Future<Output = Result<(), RebootError>> + Send;
}

/// How long a command of people may take.
const COMMAND_LIMIT: Duration = Duration::from_secs(10 * 60);

/// This machine, through systemd and logind.
pub struct ThisMachine {
    bus: Bus,
}

impl ThisMachine {
    /// Through the system bus; connects when first needed.
    pub fn new(bus: Bus) -> Self {
        Self { bus }
    }
}

impl Host for ThisMachine {
    fn boot_id(&self) -> Result<String, RebootError> {
        systemd::boot_id().map_err(|cause| RebootError::Machine { what: BOOT_ID, cause })
    }

    async fn userspace(&self) -> Result<u64, RebootError> {
        Ok(systemd::userspace::userspace_start(&self.bus).await?)
    }

    async fn up_since(&self) -> Result<Timestamp, RebootError> {
        let up = plain::now_us().saturating_sub(self.userspace().await?);
        // As long as the wall clock is wrong so is this, but not for longer.
        Ok(wall_time().checked_sub(Duration::from_micros(up)).unwrap_or(Timestamp::MIN))
    }

    async fn rivals(&self) -> Vec<String> {
        match systemd1::active(&self.bus, &rivals::UNITS).await {
            Ok(active) => rivals::find(&active, settings),
            Err(error) => {
                tracing::warn!("cannot look for others that reboot this machine: {error}");
                Vec::new()
            }
        }
    }

    async fn able(&self) -> Able {
        let version = systemd1::version(&self.bus).await.unwrap_or_default();
        let kexec = tokio::fs::read_to_string(KEXEC).await.is_ok_and(|text| text.trim() == "1");
        Able { soft_reboot: version >= SOFT_REBOOT_SINCE, kexec }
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
        // logind may let others delay it, and systemd knows nothing of it yet.
        if login1::is_going_down(&self.bus).await? {
            return Ok("stopping".into());
        }
        Ok(systemd1::system_state(&self.bus).await?)
    }

    fn hostname(&self) -> String {
        let name = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok());
        name.unwrap_or_else(|| "localhost".into())
    }

    async fn inhibitors(&self) -> Result<Vec<String>, RebootError> {
        Ok(login1::inhibitors(&self.bus).await?.iter().map(ToString::to_string).collect())
    }

    async fn users(&self) -> Result<BTreeSet<String>, RebootError> {
        Ok(login1::users(&self.bus).await?)
    }

    async fn run(
        &self,
        purpose: &'static str,
        words: &[String],
        environment: BTreeMap<String, String>,
    ) -> Result<Outcome, RebootError> {
        let (user, folder, limit) = (None, None, COMMAND_LIMIT);
        let command = Command { purpose, words: words.to_vec(), environment, user, folder, limit };
        Ok(transient::run(&self.bus, &command).await?)
    }

    async fn leave(&self, method: Method) -> Result<(), RebootError> {
        Ok(login1::leave(&self.bus, method.into()).await?)
    }
}

/// What is in a file, or in those of a folder in the order of their names; nothing where there is none.
fn settings(place: &str) -> String {
    let files = std::fs::read_dir(place).map(|entries| {
        let mut paths: Vec<_> = entries.flatten().map(|entry| entry.path()).collect();
        paths.sort();
        paths
    });
    let texts = files.unwrap_or_else(|_| vec![place.into()]).into_iter().map(std::fs::read_to_string);
    texts.map(Result::unwrap_or_default).collect::<Vec<_>>().join("\n")
}

impl From<Method> for login1::Way {
    fn from(method: Method) -> Self {
        match method {
            Method::SoftReboot => Self::SoftReboot,
            Method::Kexec => Self::Kexec,
            Method::PowerOff => Self::PowerOff,
            // A command is not logind's.
            Method::Reboot | Method::Command => Self::Reboot,
        }
    }
}
