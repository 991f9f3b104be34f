//! The `[agent]` section.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

use serde::Deserialize;

use muster_base::ids::{MachineId, UnitName};

use super::address::AddressSelector;
use super::capacity::{CapacitySettings, PerResourceSetting};
use super::declare::declare_settings;
use super::listen::{ListenUrlWithTls, parse_listen};
use super::lists::deserialize_string_list;
use super::{
    ClientCertAuth, ConfigError, ConfigSection, HumanDuration, ListenerKind, ListenerTlsFragment,
    is_remote_plain_http,
};

pub const DEFAULT_AGENT_RUN_DIRECTORY: &str = "/run/muster";
pub const DEFAULT_AGENT_STATE_DIRECTORY: &str = "/var/lib/muster-agent";

/// Policy for moving units to even out the load.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RebalancePolicy {
    /// Rebalance only on request.
    #[default]
    Off,
    /// Rebalance automatically, one unit at a time with a delay between moves.
    Gentle,
}

/// Address of the containers' name server on every machine. It is link-local, so routers forward no queries to it.
pub const CONTAINER_DNS_ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 53, 53);

/// Starts `muster-dns` with the agent while the DNS names are enabled, and leaves the operator's own `systemctl enable` alone.
pub const DNS_LINK: &str = "/etc/systemd/system/muster-agent.service.wants/muster-dns.service";

declare_settings! {
    /// Unvalidated `[agent]` settings.
    #[derive(Default)]
    AgentFragment {
        presence_ttl: Option<HumanDuration> = "10s",
            "How long a machine counts as present without a refresh; whole seconds, at least 2. The agent refreshes \
             three times per TTL";
        engine: Option<bool> = "true", "Whether this agent may become the scheduler";
        lease_ttl: Option<HumanDuration> = "5s", "TTL of the scheduler's lease; whole seconds, at least 2";
        rebalance: Option<RebalancePolicy> = "off",
            "`gentle` evens out unit counts automatically; use the same value on all machines";
        rebalance_moves: Option<u32> = "6", "Maximum rebalancing moves per minute";
        metadata: Option<BTreeMap<String, String>>, "Labels for placement, such as `{ role = \"web\", zone = \"a\" }`";
        reserve: Option<PerResourceSetting> = r#"{ cpu = "5%", memory = "10%" }"#,
            "CPUs and memory that units cannot [claim](resources.md#capacity), as amounts or as shares of the machine: \
             `{ cpu = 0.5, memory = \"2G\" }`";
        overcommit: Option<PerResourceSetting> = "1",
            "Factor from 1 to 100 that multiplies the capacity left after `reserve`; one number, or one per resource: \
             `{ cpu = 4, memory = 1.2 }`";
        #[serde(default, deserialize_with = "deserialize_string_list")]
        beats: Option<Vec<String>>, "Local units to send [heartbeats](heartbeats.md) for";
        address: Option<String>,
            "The [announced address](details/heartbeats.md#the-announced-address): an IP address, an interface (`eth1`) or a \
             subnet (`10.0.0.0/24`). If unset, the address from which the machine reaches the store";
        listen: Option<String>,
            "Network address for [logs](units.md#logs), [metrics](metrics.md#agents) and [fleet's \
             API](details/moving.md#fleets-api); `muster init` and `muster join` set `https://[::]:2390`. With a wildcard \
             address, the agent advertises its announced address";
        tls: Option<ListenerTlsFragment>, "TLS for `listen`";
        container_dns: Option<bool> = "false",
            "Let containers [resolve `.muster` names](containers.md#names-inside-containers); `muster-dns` reads it \
             too; `muster dns enable` sets it";
        machine_watchdog: Option<bool> = "false",
            "[Reset the machine when it loses the cluster](details/heartbeats.md#cluster-watchdog)";
        watchdog_device: Option<PathBuf> = "/dev/watchdog", "Device that performs the reset";
        hostname: Option<String>, "Overrides the host name";
        machine_id: Option<String>, "Overrides `/etc/machine-id`";
        run_directory: Option<PathBuf> = "/run/muster",
            "Holds unit files and the record of requests that the agent has handled; must not survive a reboot";
        state_directory: Option<PathBuf> = "/var/lib/muster-agent", "Holds state that survives a reboot";
        systemd_directory: Option<PathBuf> = "/run/systemd/system", "Where drop-ins go";
    }
}

impl ConfigSection for AgentFragment {
    const NAME: &'static str = "agent";
    const NESTED_TABLES: &'static [&'static str] = &["tls"];
}

/// Validated `[agent]` settings.
#[derive(Clone, Debug)]
pub struct AgentSettings {
    /// TTL of the machine's registration in the store, in whole seconds. The machine counts as absent if the agent does
    /// not refresh the registration in time.
    pub presence_ttl: Duration,
    /// Whether this machine's agent may become the cluster's scheduler.
    pub may_run_scheduler: bool,
    /// TTL of the lease that makes one agent the cluster's scheduler, in whole seconds.
    pub lease_ttl: Duration,
    /// Delay between two automatic unit moves that even out the load. `None` means that units are rebalanced only on
    /// request.
    pub rebalance_interval: Option<Duration>,
    /// Labels by which units and users select machines.
    pub metadata: BTreeMap<String, String>,
    pub capacity: CapacitySettings,
    /// Local systemd units for which the agent sends heartbeats.
    pub heartbeat_units: Vec<UnitName>,
    /// Selects the announced address. `None` selects the address from which the machine reaches the store.
    pub address: Option<AddressSelector>,
    /// Network address on which the agent serves its API, in addition to the local Unix socket.
    pub listen: Option<ListenUrlWithTls>,
    /// Address at which containers reach `muster-dns.service`. `None` leaves their name servers to podman.
    pub container_dns: Option<Ipv4Addr>,
    /// Whether the machine reboots itself after it loses contact with the cluster.
    pub machine_watchdog: bool,
    /// Hardware watchdog that resets the machine unless it is written to regularly.
    pub watchdog_device: PathBuf,
    /// Overrides the system's host name.
    pub hostname: Option<String>,
    /// Overrides `/etc/machine-id`.
    pub machine_id: Option<MachineId>,
    /// Directory for unit files and agent state. Its contents do not survive a reboot.
    pub run_directory: PathBuf,
    /// Directory in which the agent records the units that run on this machine. The record is used if the machine boots
    /// while the store is unavailable.
    pub state_directory: PathBuf,
    /// Directory from which systemd reads runtime drop-ins.
    pub systemd_directory: PathBuf,
}

impl TryFrom<AgentFragment> for AgentSettings {
    type Error = ConfigError;

    fn try_from(fragment: AgentFragment) -> Result<Self, ConfigError> {
        let machine_id = fragment.machine_id.map(|text| text.parse()).transpose();
        let address = fragment.address.map(|text| text.parse::<AddressSelector>()).transpose();
        let metadata = fragment.metadata.unwrap_or_default();
        if let Some(key) = metadata.keys().find(|key| key.is_empty() || key.contains('=')) {
            return Err(ConfigError::for_key(
                "agent",
                "metadata",
                format!("invalid key \"{key}\": must not be empty or contain ="),
            ));
        }
        let moves = fragment.rebalance_moves.unwrap_or(6);
        if !(1..=600).contains(&moves) {
            return Err(ConfigError::for_key("agent", "rebalance_moves", "expected a number from 1 to 600"));
        }
        let gentle = fragment.rebalance.unwrap_or_default() == RebalancePolicy::Gentle;
        Ok(Self {
            rebalance_interval: gentle.then(|| Duration::from_secs(60) / moves),
            presence_ttl: validate_ttl("presence_ttl", fragment.presence_ttl, 10)?,
            may_run_scheduler: fragment.engine.unwrap_or(true),
            lease_ttl: validate_ttl("lease_ttl", fragment.lease_ttl, 5)?,
            metadata,
            capacity: CapacitySettings::new(fragment.reserve, fragment.overcommit)?,
            heartbeat_units: parse_unit_names(fragment.beats.unwrap_or_default())?,
            address: address.map_err(|error| ConfigError::for_key("agent", "address", error))?,
            listen: parse_secure_listener(fragment.listen.as_deref(), fragment.tls)?,
            container_dns: fragment.container_dns.unwrap_or_default().then_some(CONTAINER_DNS_ADDRESS),
            machine_watchdog: fragment.machine_watchdog.unwrap_or_default(),
            watchdog_device: validate_absolute_path(
                "watchdog_device",
                fragment.watchdog_device,
                "/dev/watchdog",
            )?,
            hostname: fragment.hostname,
            machine_id: machine_id.map_err(|error| ConfigError::for_key("agent", "machine_id", error))?,
            run_directory: validate_absolute_path(
                "run_directory",
                fragment.run_directory,
                DEFAULT_AGENT_RUN_DIRECTORY,
            )?,
            state_directory: validate_absolute_path(
                "state_directory",
                fragment.state_directory,
                DEFAULT_AGENT_STATE_DIRECTORY,
            )?,
            systemd_directory: validate_absolute_path(
                "systemd_directory",
                fragment.systemd_directory,
                "/run/systemd/system",
            )?,
        })
    }
}

/// Parses the `agent.listen` setting.
///
/// The agent's API can change units, so only two kinds of listener are allowed: HTTPS that requires client certificates,
/// and plain HTTP on a loopback address.
fn parse_secure_listener(
    text: Option<&str>,
    tls: Option<ListenerTlsFragment>,
) -> Result<Option<ListenUrlWithTls>, ConfigError> {
    let address = parse_listen(text, tls, ListenerKind::Agent, 2390)?;
    let is_unprotected =
        |(url, tls): &ListenUrlWithTls| match tls.as_ref().filter(|_| url.scheme() == "https") {
            Some(tls) => tls.auth != ClientCertAuth::Required,
            None => is_remote_plain_http(url),
        };
    match address.filter(|address| !is_unprotected(address)) {
        None if text.is_some_and(|text| !text.is_empty()) => Err(ConfigError::for_key(
            "agent",
            "listen",
            "expected http:// on a loopback address, or https:// with agent.tls.trusted_ca_file and client_cert_auth \
             = true",
        )),
        address => Ok(address),
    }
}

/// Validates a TTL. The store supports only whole seconds.
fn validate_ttl(
    key: &str,
    given: Option<HumanDuration>,
    default_seconds: u64,
) -> Result<Duration, ConfigError> {
    let ttl = given.map_or(Duration::from_secs(default_seconds), |span| span.0);
    if ttl.subsec_nanos() != 0 || ttl < Duration::from_secs(2) {
        return Err(ConfigError::for_key("agent", key, "expected whole seconds, at least 2s"));
    }
    Ok(ttl)
}

/// Parses unit names, appending `.service` to names without a suffix.
fn parse_unit_names(names: Vec<String>) -> Result<Vec<UnitName>, ConfigError> {
    let with_suffix = |name: String| if name.contains('.') { name } else { format!("{name}.service") };
    let parsed = names.into_iter().map(|name| with_suffix(name).parse());
    parsed.collect::<Result<_, _>>().map_err(|error| ConfigError::for_key("agent", "beats", error))
}

fn validate_absolute_path(key: &str, given: Option<PathBuf>, default: &str) -> Result<PathBuf, ConfigError> {
    let path = given.unwrap_or_else(|| default.into());
    if path.is_relative() {
        return Err(ConfigError::for_key(
            "agent",
            key,
            format!("{} is not an absolute path", path.display()),
        ));
    }
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(text: &str) -> Result<AgentSettings, ConfigError> {
        toml::from_str::<AgentFragment>(text).unwrap().try_into()
    }

    #[test]
    fn defaults_match_the_documentation() {
        let settings = settings("").unwrap();
        assert_eq!(settings.presence_ttl, Duration::from_secs(10));
        assert_eq!(settings.lease_ttl, Duration::from_secs(5));
        assert!(
            settings.may_run_scheduler
                && settings.metadata.is_empty()
                && settings.rebalance_interval.is_none()
        );
    }

    #[test]
    fn rebalance_interval_follows_the_move_rate() {
        let pause = |text: &str| settings(text).unwrap().rebalance_interval.map(|pause| pause.as_secs());
        assert_eq!(pause("rebalance = 'gentle'"), Some(10));
        assert_eq!(pause("rebalance = 'gentle'\nrebalance_moves = 2"), Some(30));
        assert_eq!(pause("rebalance = 'off'\nrebalance_moves = 2"), None);
        assert!(settings("rebalance_moves = 0").is_err());
    }

    #[test]
    fn remote_listener_requires_client_certificates() {
        let tls = "\n[tls]\ncert_file = '/c'\nkey_file = '/k'\n";
        let authority = "trusted_ca_file = '/a'\nclient_cert_auth = true\n";
        assert!(settings("listen = '127.0.0.1:49153'").unwrap().listen.is_some());
        assert!(
            settings(&format!("listen = 'https://0.0.0.0:2390'{tls}{authority}")).unwrap().listen.is_some()
        );
        for open in
            ["listen = '0.0.0.0:2390'", "listen = 'http://0.0.0.0:2390'", "listen = 'https://0.0.0.0:2390'"]
        {
            assert!(settings(open).is_err(), "{open}");
        }
        assert!(settings(&format!("listen = 'https://0.0.0.0:2390'{tls}")).is_err());
    }

    #[test]
    fn invalid_values_are_rejected() {
        for bad in [
            "beats = 'a/b'",
            "presence_ttl = '1500ms'",
            "lease_ttl = '1s'",
            "machine_id = 'a/b'",
            "run_directory = 'x'",
        ] {
            assert!(settings(bad).is_err(), "{bad} was accepted");
        }
        assert!(settings("metadata = { \"a=b\" = \"c\" }").is_err());
    }
}
