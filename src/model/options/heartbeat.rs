//! `Heartbeat=`, `HealthCheck=` and related options of `[X-Muster]`.

use core::net::IpAddr;
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use url::Url;

use muster_base::ids::UnitName;

use super::declarations::HEARTBEAT_OPTIONS;
use super::update_policy::parse_start_period;
use super::{MUSTER_SECTION, ON_HEARTBEAT_LOST_OPTION, UnitOptions, expand_specifiers};
use crate::records::health::DEFAULT_START_PERIOD;
use crate::records::heartbeat::{ServiceInfo, validate_tag};
use crate::unitfile::{self, UnitFileEntry, UnitFileError, command_line};

const MAX_CHECK_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// A check that must pass in addition to the unit being active.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HealthCheck {
    /// The service feeds systemd's watchdog (`WATCHDOG=1` of sd_notify(3)) as often as its `WatchdogSec=` says.
    Watchdog,
    /// A TCP connection to this host and port succeeds.
    Tcp(String, u16),
    /// A `GET` of this URL is answered with a status from 200 to 399.
    Http(Url),
    /// This command exits with status 0. The program is an absolute path and runs without a shell.
    Command(Vec<String>),
    /// Never passes. It stands for the option of this name, whose value a stored unit's instance cannot use.
    InvalidOption(String),
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid health check \"{0}\": expected watchdog, tcp:PORT, tcp:HOST:PORT, http://…, or /program with its \
     arguments"
)]
pub struct ParseHealthCheckError(String);

impl FromStr for HealthCheck {
    type Err = ParseHealthCheckError;

    fn from_str(text: &str) -> Result<Self, ParseHealthCheckError> {
        let parse_error = || ParseHealthCheckError(text.into());
        if text == "watchdog" {
            return Ok(Self::Watchdog);
        }
        if is_command(text) {
            return Ok(Self::Command(command_line::split_leniently(text)));
        }
        if let Some(address) = text.strip_prefix("tcp:") {
            let address = address.strip_prefix("//").map_or(address, |url| url.trim_end_matches('/'));
            let (host, port) = address.rsplit_once(':').unwrap_or(("127.0.0.1", address));
            let port = port.parse().ok().filter(|port| *port > 0).ok_or_else(parse_error)?;
            let host = host.trim_matches(['[', ']']);
            return if host.is_empty() { Err(parse_error()) } else { Ok(Self::Tcp(host.into(), port)) };
        }
        let url = Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        url.map(Self::Http).ok_or_else(parse_error)
    }
}

fn is_command(check: &str) -> bool {
    check.strip_prefix(['"', '\'']).unwrap_or(check).starts_with('/')
}

impl HealthCheck {
    fn uses_network(&self) -> bool {
        matches!(self, Self::Tcp(..) | Self::Http(_))
    }

    /// Returns the port to which the check connects on loopback, where any program of the machine may answer.
    fn loopback_port(&self) -> Option<u16> {
        let (host, port) = match self {
            Self::Tcp(host, port) => (host.as_str(), *port),
            Self::Http(url) => (url.host_str()?.trim_matches(['[', ']']), url.port_or_known_default()?),
            _ => return None,
        };
        (host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback()))
            .then_some(port)
    }

    pub fn is_https(&self) -> bool {
        matches!(self, Self::Http(url) if url.scheme() == "https")
    }
}

/// Leaves out a URL's user and query, and a command's arguments. They may hold passwords, and notifications send the text.
impl fmt::Display for HealthCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Watchdog => f.write_str("the watchdog"),
            Self::InvalidOption(key) => write!(f, "{key}="),
            Self::Tcp(host, port) => write!(f, "{host}:{port}"),
            Self::Http(url) => {
                write!(f, "{}://{}", url.scheme(), &url[url::Position::BeforeHost..url::Position::AfterPath])
            }
            Self::Command(argv) => write!(
                f,
                "{}{}",
                argv.first().map_or("", String::as_str),
                if argv.len() > 1 { " …" } else { "" }
            ),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HeartbeatOptions {
    pub service_info: ServiceInfo,
    /// Seconds without a heartbeat after which the unit counts as lost. If it is `None`, the TTL of the machine's
    /// registration applies.
    pub ttl: Option<u64>,
    pub checks: Vec<HealthCheck>,
    pub check_options: CheckOptions,
    /// Time that each process of the unit has to pass its checks for the first time.
    pub start_period: Option<Duration>,
    /// `ProbePort=no`.
    pub may_keep_port_closed: bool,
}

impl HeartbeatOptions {
    /// Returns the announced port if the agent tries it.
    pub fn probed_port(&self) -> Option<u16> {
        self.service_info.port.filter(|_| !self.may_keep_port_closed)
    }

    /// Returns whether the agent has a check to run, or a port to try.
    pub fn is_monitored(&self) -> bool {
        !self.checks.is_empty() || self.probed_port().is_some()
    }

    /// Returns the options for a unit whose own cannot be parsed. They make it unhealthy at once.
    pub fn never_healthy(error: &UnitFileError) -> Self {
        // The value may hold a password, and notifications send the text of a failed check.
        let key = if let UnitFileError::Value { key, .. } = error { key } else { "Heartbeat" };
        let checks = vec![HealthCheck::InvalidOption(key.into())];
        Self { checks, start_period: Some(Duration::ZERO), ..Self::default() }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckOptions {
    pub timeout: Option<Duration>,
    /// CAs that `https` checks trust instead of the system's.
    pub ca_file: Option<PathBuf>,
    pub account: CheckAccount,
}

/// The credentials of command checks, named as in systemd.exec(5). The default is root.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckAccount {
    pub user: Option<String>,
    pub group: Option<String>,
    pub supplementary_groups: Vec<String>,
    pub is_dynamic: bool,
}

impl CheckAccount {
    /// Parses `HealthCheckUser=`. The value `unit` selects the credentials in the unit's `[Service]` section.
    fn parse(value: &str, unit: &UnitName, entries: &[UnitFileEntry]) -> Result<Self, String> {
        if value != "unit" {
            let is_name =
                !value.is_empty() && !value.contains(|it: char| it.is_whitespace() || ":/%\"'".contains(it));
            let account = Self { user: Some(value.into()), ..Self::default() };
            return is_name
                .then_some(account)
                .ok_or_else(|| "expected a user name, or unit for the unit's own user".into());
        }
        let values = |key: &'static str| {
            let assigned =
                entries.iter().rev().filter(move |entry| &*entry.section == "Service" && entry.key == key);
            assigned.map(|entry| expand_specifiers(unit, &entry.value)).take_while(|value| !value.is_empty())
        };
        let is_dynamic = unitfile::is_option_true(entries, "Service", "DynamicUser");
        let groups = values("SupplementaryGroups").collect::<Vec<_>>().join(" ");
        Ok(Self {
            user: values("User").next().or_else(|| is_dynamic.then(|| unit.prefix().into())),
            group: values("Group").next(),
            supplementary_groups: groups.split_whitespace().map(Into::into).collect(),
            is_dynamic,
        })
    }
}

pub fn parse_check_timeout(text: &str) -> Result<Duration, &'static str> {
    let span = unitfile::parse_time_span(text)
        .filter(|span| (Duration::from_millis(1)..=MAX_CHECK_TIMEOUT).contains(span));
    span.ok_or("expected a time from 1ms to 10min")
}

/// Returns the assignments of one option of `[X-Muster]`.
fn named<'a>(
    entries: &'a [UnitFileEntry],
    key: &'a str,
) -> impl DoubleEndedIterator<Item = &'a UnitFileEntry> {
    entries.iter().filter(move |entry| &*entry.section == MUSTER_SECTION && entry.key == key)
}

fn is_set(entries: &[UnitFileEntry], key: &str) -> bool {
    named(entries, key).next().is_some()
}

/// Returns whether the unit sends heartbeats. A port or a check is of no use without them.
fn has_heartbeat(entries: &[UnitFileEntry]) -> bool {
    match named(entries, "Heartbeat").next_back() {
        Some(entry) => unitfile::parse_bool(&entry.value) != Some(false),
        None => is_set(entries, "Port") || is_set(entries, "HealthCheck"),
    }
}

/// Returns the assignment of `Port=`, if the agent tries that port.
pub(crate) fn probed_port_entry(entries: &[UnitFileEntry]) -> Option<&UnitFileEntry> {
    let probe = named(entries, "ProbePort").next_back().and_then(|entry| unitfile::parse_bool(&entry.value));
    named(entries, "Port").next_back().filter(|_| probe != Some(false) && has_heartbeat(entries))
}

/// Returns the line that an agent of release 0.4 needs in order to send this file's heartbeats, if the file lacks it.
pub fn line_for_last_release(entries: &[UnitFileEntry]) -> Option<&'static str> {
    let needs_check = is_set(entries, "HealthCheckStartPeriod")
        || unitfile::is_option_true(entries, MUSTER_SECTION, "ProbePort");
    match () {
        () if has_heartbeat(entries) && !is_set(entries, "Heartbeat") => Some("Heartbeat=yes"),
        () => (needs_check && !is_set(entries, "HealthCheck")).then_some("HealthCheck="),
    }
}

/// Rejects an option of health checks that applies to none of the unit's checks.
fn require_matching_check(option: &UnitFileEntry, entries: &[UnitFileEntry]) -> Result<(), UnitFileError> {
    let mut checks = named(entries, "HealthCheck").map(|entry| entry.value.to_ascii_lowercase());
    let (is_used, needed) = match option.key.as_str() {
        "HealthCheckCA" => (checks.any(|check| check.starts_with("https:")), "HealthCheck=https://…"),
        "HealthCheckUser" => (checks.any(|check| is_command(&check)), "HealthCheck=/program"),
        "HealthCheckTimeout" => (checks.next().is_some(), "HealthCheck="),
        "HealthCheckStartPeriod" => (
            checks.next().is_some() || probed_port_entry(entries).is_some(),
            "HealthCheck=, or Port= without ProbePort=no",
        ),
        "ProbePort" => (is_set(entries, "Port"), "Port="),
        _ => (true, ""),
    };
    if is_used { Ok(()) } else { Err(option.error(format!("requires {needed}"))) }
}

/// Expands `%d/` in a command check, if the unit has files or secrets. Other units may mean the text literally.
fn expand_credentials_dir(command: &str, entries: &[UnitFileEntry]) -> String {
    let has_credentials =
        entries.iter().any(|it| &*it.section == MUSTER_SECTION && matches!(&*it.key, "File" | "Secret"));
    if has_credentials { command.replace("%d/", "/run/credentials/%n/") } else { command.into() }
}

/// Parses the heartbeat options of a unit file. Returns `None` if the unit has no heartbeat.
pub fn parse_options(unit: &UnitName, text: &str) -> Result<Option<HeartbeatOptions>, UnitFileError> {
    parse_with_checks(unit, text, &[])
}

/// Returns the value of `Port=` if any program on that port would pass the unit's checks: one of them connects to it on
/// loopback, or none uses the network and the port is probed. The value may have specifiers.
fn checked_port(unit: &UnitName, entries: &[UnitFileEntry]) -> Option<String> {
    let instance =
        format!("{}@1.{}", unit.prefix(), unit.suffix()).parse().ok().filter(|_| unit.is_template());
    let expand = |entry: &UnitFileEntry| expand_specifiers(instance.as_ref().unwrap_or(unit), &entry.value);
    let port = named(entries, "Port").next_back()?;
    let number = expand(port).parse().ok()?;
    let checks = named(entries, "HealthCheck").filter_map(|entry| expand(entry).parse::<HealthCheck>().ok());
    let checks = Vec::from_iter(checks.filter(HealthCheck::uses_network));
    let is_checked = checks.iter().any(|check| check.loopback_port() == Some(number))
        || checks.is_empty() && probed_port_entry(entries).is_some();
    is_checked.then(|| port.value.clone())
}

/// Returns the checks that run a command, unless its program is in quotes.
pub(crate) fn command_checks(entries: &mut [UnitFileEntry]) -> impl Iterator<Item = &mut UnitFileEntry> {
    entries.iter_mut().filter(|entry| {
        &*entry.section == MUSTER_SECTION && entry.key == "HealthCheck" && entry.value.starts_with('/')
    })
}

/// Like [`parse_options`], with a record's [`UnitOptions::requoted_checks`].
pub fn parse_with_checks(
    unit: &UnitName,
    text: &str,
    requoted: &[String],
) -> Result<Option<HeartbeatOptions>, UnitFileError> {
    let mut entries = unitfile::parse(text)?;
    command_checks(&mut entries).zip(requoted).for_each(|(entry, value)| entry.value.clone_from(value));
    let is_heartbeat_option = |key: &str| HEARTBEAT_OPTIONS.contains(key) || key == ON_HEARTBEAT_LOST_OPTION;
    let heartbeat_entries =
        entries.iter().filter(|entry| &*entry.section == MUSTER_SECTION && is_heartbeat_option(&entry.key));
    let mut options = HeartbeatOptions::default();
    for entry in heartbeat_entries {
        require_matching_check(entry, &entries)?;
        if !has_heartbeat(&entries) && !is_set(&entries, "Heartbeat") {
            return Err(entry.error("requires Heartbeat=yes".into()));
        }
        // `UnitOptions` parses `OnHeartbeatLost=`. A template's value with `%i` can be validated only for an instance.
        if entry.key == ON_HEARTBEAT_LOST_OPTION || unit.is_template() && entry.value.contains("%i") {
            continue;
        }
        let value = match entry.key == "HealthCheck" && is_command(&entry.value) {
            true => command_line::expand_specifiers(unit, &expand_credentials_dir(&entry.value, &entries)),
            false => expand_specifiers(unit, &entry.value),
        };
        let outcome = match entry.key.as_str() {
            "HealthCheckUser" => {
                CheckAccount::parse(&value, unit, &entries).map(|it| options.check_options.account = it)
            }
            key => set_option(&mut options, key, &value),
        };
        outcome.map_err(|problem| entry.error(problem))?;
    }
    Ok(has_heartbeat(&entries).then_some(options))
}

impl UnitOptions {
    /// Sets what the scheduler and the commands must know about the unit's heartbeat.
    pub(super) fn set_heartbeat_fields(&mut self, unit: &UnitName, entries: &[UnitFileEntry]) {
        let last = |key| named(entries, key).next_back();
        self.has_heartbeat = has_heartbeat(entries);
        let service = last("Heartbeat").filter(|entry| unitfile::parse_bool(&entry.value).is_none());
        self.heartbeat_service = service.map(|entry| expand_specifiers(unit, &entry.value));
        self.has_health_check =
            self.has_heartbeat && is_set(entries, "HealthCheck") || probed_port_entry(entries).is_some();
        self.checked_port = checked_port(unit, entries);
        // Such a unit has a heartbeat at once, so only this period lets an update or a move wait for its port.
        let has_only_port = probed_port_entry(entries).is_some() && !is_set(entries, "HealthCheck");
        self.start_period_seconds = last("HealthCheckStartPeriod")
            .and_then(|entry| parse_start_period(&entry.value))
            .or(has_only_port.then_some(DEFAULT_START_PERIOD.as_secs()));
        self.has_quoted_commands = command_line::depends_on_quoting(entries);
    }
}

fn set_option(options: &mut HeartbeatOptions, key: &str, value: &str) -> Result<(), String> {
    match key {
        "Heartbeat" => {
            options.service_info.service = unitfile::parse_bool(value).is_none().then(|| value.into());
            if options.service_info.service.as_deref().is_some_and(|name| !is_dns_label(name)) {
                return Err("expected yes, no, or a name of letters, digits and -".into());
            }
        }
        "HeartbeatTTL" => {
            let span = unitfile::parse_time_span(value)
                .filter(|span| span.as_secs() > 0 && span.subsec_nanos() == 0);
            options.ttl = Some(span.ok_or("expected whole seconds, at least 1")?.as_secs());
        }
        "HealthCheckTimeout" => options.check_options.timeout = Some(parse_check_timeout(value)?),
        "HealthCheckStartPeriod" => {
            let span =
                if value == "infinity" { Some(Duration::MAX) } else { unitfile::parse_time_span(value) };
            options.start_period = Some(span.ok_or("expected a time such as 90s, or infinity")?);
        }
        "HealthCheckCA" => {
            let path = Some(PathBuf::from(value)).filter(|path| path.is_absolute());
            options.check_options.ca_file = Some(path.ok_or("expected the absolute path of a PEM file")?);
        }
        "Port" => {
            let port = value.parse().ok().filter(|port| *port > 0);
            options.service_info.port = Some(port.ok_or("expected a port from 1 to 65535")?);
        }
        "ProbePort" => {
            options.may_keep_port_closed = !unitfile::parse_bool(value).ok_or("expected yes or no")?
        }
        "Tag" => {
            value.split_whitespace().try_for_each(validate_tag)?;
            options.service_info.tags.extend(value.split_whitespace().map(Into::into));
        }
        _ => options
            .checks
            .push(value.parse().map_err(|parse_error: ParseHealthCheckError| parse_error.to_string())?),
    }
    Ok(())
}

/// Returns whether `name` is a valid DNS label (RFC 1123).
fn is_dns_label(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    (1..=63).contains(&name.len())
        && name.bytes().all(is_allowed)
        && !name.starts_with('-')
        && !name.ends_with('-')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(lines: &str) -> Result<Option<HeartbeatOptions>, UnitFileError> {
        parse_options(
            &"web@8080.service".parse().unwrap(),
            &format!("[Service]\nExecStart=/bin/x\n[X-Muster]\n{lines}"),
        )
    }

    #[test]
    fn the_port_is_probed_unless_the_file_says_no() {
        for (lines, is_probed) in [
            ("", true),
            ("HealthCheck=tcp:1", true),
            ("HealthCheck=/bin/true", true),
            ("ProbePort=Yes", true),
            ("HealthCheck=tcp:1\nProbePort=no", false),
            ("ProbePort=no", false),
        ] {
            let options = read(&format!("Port=80\n{lines}")).unwrap().unwrap();
            assert_eq!(options.probed_port(), is_probed.then_some(80), "{lines}");
        }
    }

    #[test]
    fn an_update_waits_for_a_port_as_long_as_a_first_start() {
        for (lines, seconds) in [("Port=80", 60), ("Port=80\nHealthCheckStartPeriod=5min", 300), ("", 30)] {
            let options =
                UnitOptions::parse(&"a.service".parse().unwrap(), &format!("[X-Muster]\n{lines}")).unwrap();
            let policy = options.update.unwrap().with_start_period(options.start_period_seconds);
            assert_eq!(policy.unhealthy_timeout().as_secs(), seconds, "{lines}");
        }
    }

    #[test]
    fn a_port_or_a_check_implies_a_heartbeat() {
        for (lines, expected, missing) in [
            ("Port=80", true, Some("Heartbeat=yes")),
            ("HealthCheck=tcp:80\nTag=a", true, Some("Heartbeat=yes")),
            ("Heartbeat=yes\nPort=80\nHealthCheckStartPeriod=2min", true, Some("HealthCheck=")),
            ("Heartbeat=yes\nPort=80", true, None),
            ("Port=80\nHeartbeat=no", false, None),
        ] {
            let text = format!("[X-Muster]\n{lines}");
            let recorded = UnitOptions::parse(&"a.service".parse().unwrap(), &text).unwrap().has_heartbeat;
            assert_eq!([read(lines).unwrap().is_some(), recorded], [expected; 2], "{lines}");
            assert_eq!(line_for_last_release(&unitfile::parse(&text).unwrap()), missing, "{lines}");
        }
    }

    #[test]
    fn heartbeat_options_are_parsed() {
        let text = "Heartbeat=%p\nHeartbeatTTL=5s\nPort=%i\nTag=primary rack=7\nHealthCheck=tcp:%i\nHealthCheck=watchdog";
        let options = read(text).unwrap().unwrap();
        assert_eq!(
            (options.ttl, options.service_info.port, options.service_info.service.as_deref()),
            (Some(5), Some(8080), Some("web"))
        );
        assert_eq!(options.service_info.tags, ["primary", "rack=7"]);
        assert_eq!(options.checks, [HealthCheck::Tcp("127.0.0.1".into(), 8080), HealthCheck::Watchdog]);
        assert_eq!(read("Heartbeat=yes").unwrap(), Some(HeartbeatOptions::default()));
        assert_eq!((read("Heartbeat=no\nPort=1").unwrap(), read("Budget=db").unwrap()), (None, None));
    }

    #[test]
    fn invalid_options_give_specific_errors() {
        for (lines, expected) in [
            ("Tag=a", "requires Heartbeat=yes"),
            ("OnHeartbeatLost=restart", "requires Heartbeat=yes"),
            ("Heartbeat=a b", "expected yes, no"),
            ("Heartbeat=yes\nPort=0", "a port"),
            ("Heartbeat=yes\nHealthCheck=tcp:1\nProbePort=no", "requires Port="),
            ("Port=1\nProbePort=no\nHealthCheckStartPeriod=1", "or Port= without ProbePort=no"),
            ("Heartbeat=yes\nPort=1\nProbePort=1234", "expected yes or no"),
            ("Heartbeat=yes\nHeartbeatTTL=500ms", "whole seconds"),
            ("Heartbeat=yes\nHealthCheck=ping", "invalid health check"),
            ("Heartbeat=yes\nHealthCheckTimeout=1s", "requires HealthCheck="),
            ("Heartbeat=yes\nHealthCheck=tcp:1\nHealthCheckTimeout=0", "from 1ms"),
            ("Heartbeat=yes\nHealthCheck=tcp:1\nHealthCheckStartPeriod=soon", "or infinity"),
            ("Heartbeat=yes\nHealthCheck=tcp:1\nHealthCheckUser=unit", "requires HealthCheck=/program"),
            ("Heartbeat=yes\nHealthCheck=http://h\nHealthCheckCA=/ca", "requires HealthCheck=https"),
            ("Heartbeat=yes\nHealthCheck=https://h\nHealthCheckCA=ca", "absolute path"),
        ] {
            let error = read(lines).unwrap_err().to_string();
            assert!(error.contains(expected), "{lines}: {error}");
        }
    }

    #[test]
    fn check_type_is_parsed_from_its_prefix() {
        let check = |text: &str| text.parse::<HealthCheck>().map(|check| check.to_string()).ok();
        assert_eq!(check("tcp://127.0.0.1:80/").as_deref(), Some("127.0.0.1:80"));
        assert_eq!(check("tcp:[::1]:80").as_deref(), Some("::1:80"));
        assert_eq!(check("http://127.0.0.1:8080/health").as_deref(), Some("http://127.0.0.1:8080/health"));
        assert_eq!(check("/usr/bin/check  -v").as_deref(), Some("/usr/bin/check …"));
        assert_eq!(check("http://ann:secret@h/a?token=t").as_deref(), Some("http://h/a"));
        for parse_error in ["", "tcp:", "tcp:0", "tcp::80", "ftp://x", "check"] {
            assert_eq!(check(parse_error), None, "{parse_error}");
        }
    }
}
