//! Makes the cluster's names resolve for all programs on this machine and in its units' containers, and undoes that.
//!
//! systemd-resolved can send a domain to the server of a network interface, so the domain gets a virtual interface. A
//! global server would receive all global domains. Without systemd-resolved, `muster-dns` becomes the first server in
//! `/etc/resolv.conf` and forwards other names to the rest. If it is down, the C library moves on to them at once.
//! `/etc/hosts` is no option: podman copies that file into containers, where its entries would go stale.

use std::fs::{self, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::os::unix::fs::{OpenOptionsExt, symlink};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use nix::sys::stat::{Mode, umask};

use muster_config::{
    AgentFragment, CONTAINER_DNS_ADDRESS, Config, DEFAULT_AGENT_RUN_DIRECTORY, DNS_LINK, DnsFragment,
    DnsSettings, MACHINE_RESOLVER_ADDRESS,
};

use super::{SetupError, failed};

const AGENT_UNIT: &str = "muster-agent.service";
const DNS_UNIT: &str = "muster-dns.service";
const RESOLVED_UNIT: &str = "systemd-resolved.service";
const REPAIR_PATH_UNIT: &str = "muster-resolv-conf.path";
const REPAIR_SERVICE_UNIT: &str = "muster-resolv-conf.service";

const LINK_UNIT: &str = "muster-dns-link.service";

const RESOLV_CONF: &str = "/etc/resolv.conf";
/// Written only by version 0.3, which made `muster-dns` a global server.
const RESOLVED_DROP_IN: &str = "/etc/systemd/resolved.conf.d/muster-dns.conf";
const SETTINGS_FILE: &str = "/etc/muster/muster.toml.d/dns-forwarding.toml";
/// Sorts first, so that the operator's files override it.
const CONTAINER_SETTINGS_FILE: &str = "/etc/muster/muster.toml.d/00-muster-dns.toml";
const UNIT_DIR: &str = "/etc/systemd/system";

const HEADER: &str = "# Written by `muster dns enable`; `muster dns disable` removes it.\n";

const REPAIR_UNITS: [(&str, &str); 2] = [
    (
        REPAIR_PATH_UNIT,
        "[Unit]\nDescription=Watch /etc/resolv.conf for Muster\n\n[Path]\nPathChanged=/etc/resolv.conf\n\n\
         [Install]\nWantedBy=paths.target\n",
    ),
    (
        REPAIR_SERVICE_UNIT,
        "[Unit]\nDescription=Keep muster-dns in /etc/resolv.conf\nBefore=muster-agent.service\nStartLimitIntervalSec=0\n\n\
         [Service]\nType=oneshot\nExecStart=/usr/bin/muster dns repair\n\n[Install]\nWantedBy=multi-user.target\n",
    ),
];

/// Time in which `muster-dns` must load its records and answer.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns whether this machine's programs can resolve the names in `domain`.
pub fn do_names_resolve(domain: &str) -> bool {
    // This name encodes an address, so it exists whatever runs in the cluster.
    let addresses = (format!("c0000201.addr.{domain}."), 0).to_socket_addrs();
    addresses.is_ok_and(|mut found| found.any(|address| address.ip() == Ipv4Addr::new(192, 0, 2, 1)))
}

/// Returns the units whose installed service gives `muster-dns` to a container, which then has no other name server.
pub fn dependent_containers() -> Vec<String> {
    let address = CONTAINER_DNS_ADDRESS.to_string();
    let files =
        fs::read_dir(Path::new(DEFAULT_AGENT_RUN_DIRECTORY).join("units")).into_iter().flatten().flatten();
    let wanted =
        files.filter(|file| fs::read_to_string(file.path()).is_ok_and(|text| text.contains(&address)));
    let mut units = Vec::from_iter(wanted.filter_map(|file| file.file_name().into_string().ok()));
    units.sort();
    units
}

/// Makes the names resolve on a machine of the cluster, whose agent need not run yet. If that fails for the first time, undoes
/// its changes. Returns a line for the operator.
pub fn enable(config: &Config) -> Result<String, SetupError> {
    let settings = &DnsSettings::try_from(config.section::<DnsFragment>()?)?;
    let (domain, container_dns) = (&settings.domain, config.section::<AgentFragment>()?.container_dns);
    let is_enabled = Path::new(DNS_LINK).is_symlink();
    if Path::new(RESOLVED_DROP_IN).exists() {
        disable()?;
    } else if is_enabled && do_names_resolve(domain) {
        return Ok(format!("names in .{domain} resolve already"));
    }
    let resolved_server = choose_resolved_server(settings)?;
    // A firewall may keep the containers that run without the names from reaching `muster-dns`.
    let covers_containers = container_dns.unwrap_or(!is_enabled);
    // Unprivileged services must be able to read the new files.
    let previous = umask(Mode::from_bits_truncate(0o022));
    let registered = register(&settings.domain, resolved_server, covers_containers);
    umask(previous);
    let resolving = registered.and_then(|method| {
        let deadline = Instant::now() + RESOLVE_TIMEOUT;
        while !do_names_resolve(domain) {
            if Instant::now() > deadline {
                return Err(failed(format!(
                    "names in .{domain} do not resolve through {method}; see `journalctl -u muster-dns` and `muster help heartbeats`"
                )));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        let containers = match covers_containers {
            true => "and in the containers that are installed from now on",
            false => "but not in containers, unless you set container_dns = true",
        };
        Ok(format!("names in .{domain} resolve through {method}, {containers} (undo: muster dns disable)"))
    });
    match resolving {
        Err(error) if !is_enabled => disable().and(Err(failed(format!("{error}; the changes were undone")))),
        outcome => outcome,
    }
}

/// Fails unless this machine's agent runs.
pub fn require_agent() -> Result<(), SetupError> {
    systemctl(&["is-active", AGENT_UNIT])
        .map_err(|_| failed("muster-agent is not running: run `muster init` or `muster join` first"))
}

/// Returns the address at which systemd-resolved is to ask `muster-dns`, or `None` if resolv.conf is to name it. Fails if
/// neither can.
fn choose_resolved_server(settings: &DnsSettings) -> Result<Option<SocketAddr>, SetupError> {
    if let Some(server) = settings.listen.first().filter(|_| can_use_resolved()) {
        let address = if server.ip().is_unspecified() { Ipv4Addr::LOCALHOST.into() } else { server.ip() };
        return Ok(Some(SocketAddr::new(address, server.port())));
    }
    if let Some(reason) =
        resolv_conf_conflict(&fs::read_to_string(RESOLV_CONF).unwrap_or_default(), |address| {
            let is_own = settings.forwarding && address == MACHINE_RESOLVER_ADDRESS;
            !is_own && UdpSocket::bind((address, 53)).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
        })
    {
        let server = settings.listen.first().map(ToString::to_string).unwrap_or_default();
        return Err(failed(format!(
            "{reason}; instead, enable muster-dns and have a local name server forward .{} to {server}",
            settings.domain
        )));
    }
    Ok(None)
}

/// Starts `muster-dns`, and tells the agent and the machine's resolver about it. Returns the resolver's name.
fn register(
    domain: &str,
    resolved_server: Option<SocketAddr>,
    covers_containers: bool,
) -> Result<&'static str, SetupError> {
    if covers_containers {
        write_file(CONTAINER_SETTINGS_FILE, "[agent]\ncontainer_dns = true\n")?;
    }
    fs::create_dir_all(Path::new(DNS_LINK).parent().expect("the link has a directory"))?;
    remove_file(DNS_LINK)?;
    symlink(Path::new("/usr/lib/systemd/system").join(DNS_UNIT), DNS_LINK)?;
    systemctl(&["try-restart", AGENT_UNIT])?;
    if let Some(server) = resolved_server {
        write_file(&format!("{UNIT_DIR}/{LINK_UNIT}"), &link_unit(server, domain))?;
        systemctl(&["enable", "--now", LINK_UNIT])?;
        systemctl(&["restart", DNS_UNIT])?;
        return Ok("systemd-resolved");
    }
    write_file(SETTINGS_FILE, "[dns]\nforwarding = true\n")?;
    REPAIR_UNITS.iter().try_for_each(|(name, text)| write_file(&format!("{UNIT_DIR}/{name}"), text))?;
    systemctl(&["enable", REPAIR_PATH_UNIT, REPAIR_SERVICE_UNIT])?;
    systemctl(&["restart", DNS_UNIT])?;
    repair()?;
    systemctl(&["start", REPAIR_PATH_UNIT])?;
    Ok(RESOLV_CONF)
}

/// Returns why `muster-dns` cannot go first in a resolv.conf with this `text`. `has_listener` tells whether another
/// program has port 53 of an address.
fn resolv_conf_conflict(text: &str, has_listener: impl Fn(Ipv4Addr) -> bool) -> Option<&'static str> {
    let text = without_own_server(text);
    let values =
        |key| text.lines().filter_map(move |line| line.strip_prefix(key)).flat_map(str::split_whitespace);
    let servers = Vec::from_iter(values("nameserver").filter_map(|word| word.parse::<IpAddr>().ok()));
    // Such a server may take its own upstream servers from the file, and ask itself. podman finds the servers behind it
    // only while it is the file's only one.
    let has_local_server = servers.iter().any(IpAddr::is_loopback)
        || servers.is_empty() && has_listener(Ipv4Addr::LOCALHOST)
        || has_listener(MACHINE_RESOLVER_ADDRESS);
    if has_local_server {
        return Some(
            "this machine has its own name server, such as dnsmasq, or systemd-resolved with only fallback servers",
        );
    }
    values("options").any(|option| option == "rotate").then_some("/etc/resolv.conf has the option rotate")
}

/// Returns a service that adds an interface. systemd-resolved uses only one with a carrier and an address, and some
/// kernels lack the type `dummy`.
fn link_unit(server: SocketAddr, domain: &str) -> String {
    format!(
        "[Unit]\nDescription=Send .{domain} to muster-dns\nAfter={RESOLVED_UNIT}\nBefore=muster-agent.service\n\n\
         [Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=ip link add muster-dns up type veth peer name muster-dns-peer\n\
         ExecStart=ip link set muster-dns-peer up\nExecStart=ip address add 169.254.53.54/32 dev muster-dns\n\
         ExecStart=resolvectl default-route muster-dns no\nExecStart=resolvectl domain muster-dns ~{domain}\n\
         ExecStart=resolvectl dns muster-dns {server}\nExecStopPost=-ip link delete muster-dns\n\n\
         [Install]\nWantedBy=multi-user.target\n"
    )
}

/// Returns false if programs do not ask systemd-resolved, or if it relies on fallback servers, which any other server ends.
fn can_use_resolved() -> bool {
    let has_word = |path, key: &str, word| {
        let text = fs::read_to_string(path).unwrap_or_default();
        text.lines().any(|line| line.starts_with(key) && line.split_whitespace().any(|found| found == word))
    };
    let resolvectl = |verb| {
        let output = Command::new("resolvectl").arg(verb).output();
        output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default()
    };
    let is_asked = has_word(RESOLV_CONF, "nameserver", "127.0.0.53")
        || has_word("/etc/nsswitch.conf", "hosts:", "resolve");
    if !is_asked || systemctl(&["is-active", RESOLVED_UNIT]).is_err() {
        return false;
    }
    // A line without servers ends with its label, such as `Global:`.
    resolvectl("dns").lines().any(|line| line.trim() != "Global:" && !line.trim_end().ends_with("):"))
        || !resolvectl("status").contains("Fallback DNS Servers")
}

/// Undoes [`enable`], also one that was interrupted. Returns whether there was anything to undo.
pub fn disable() -> Result<bool, SetupError> {
    // `systemctl disable muster-dns` removes the link too.
    let traces = [
        DNS_LINK,
        SETTINGS_FILE,
        CONTAINER_SETTINGS_FILE,
        RESOLVED_DROP_IN,
        &format!("{UNIT_DIR}/{LINK_UNIT}"),
    ];
    if traces.iter().all(|path| fs::symlink_metadata(path).is_err()) {
        return Ok(false);
    }
    for name in [REPAIR_PATH_UNIT, REPAIR_SERVICE_UNIT, LINK_UNIT] {
        let path = format!("{UNIT_DIR}/{name}");
        if Path::new(&path).exists() {
            systemctl(&["disable", "--now", name])?;
            remove_file(&path)?;
        }
    }
    edit_resolv_conf(without_own_server)?;
    remove_file(SETTINGS_FILE)?;
    if remove_file(RESOLVED_DROP_IN)? {
        systemctl(&["try-restart", RESOLVED_UNIT])?;
    }
    remove_file(DNS_LINK)?;
    systemctl(&["daemon-reload"])?;
    remove_file(CONTAINER_SETTINGS_FILE)?;
    let is_needed = systemctl(&["is-enabled", DNS_UNIT]).is_ok() || !dependent_containers().is_empty();
    systemctl(&[if is_needed { "try-restart" } else { "stop" }, DNS_UNIT])?;
    systemctl(&["try-restart", AGENT_UNIT])?;
    Ok(true)
}

/// Makes `muster-dns` the first name server in `/etc/resolv.conf`.
pub fn repair() -> Result<(), SetupError> {
    edit_resolv_conf(with_own_server)
}

fn own_server_lines() -> String {
    format!("{HEADER}nameserver {MACHINE_RESOLVER_ADDRESS}\n")
}

fn with_own_server(text: &str) -> String {
    own_server_lines() + &without_own_server(text)
}

fn without_own_server(text: &str) -> String {
    let own = own_server_lines();
    text.split_inclusive('\n').filter(|line| own.lines().all(|own| own != line.trim_end())).collect()
}

/// Changes the file in place, because it may be a link or a mount point. It is never empty meanwhile.
fn edit_resolv_conf(edit: fn(&str) -> String) -> Result<(), SetupError> {
    let rewrite = || {
        let old = match fs::read_to_string(RESOLV_CONF) {
            Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
            read => read?,
        };
        let new = edit(&old);
        if new == old {
            return Ok(());
        }
        let mut file =
            OpenOptions::new().write(true).create(true).truncate(false).mode(0o644).open(RESOLV_CONF)?;
        file.write_all(new.as_bytes())?;
        file.set_len(new.len() as u64)
    };
    rewrite().map_err(|error: io::Error| failed(format!("cannot change {RESOLV_CONF}: {error}")))
}

fn write_file(path: &str, text: &str) -> Result<(), SetupError> {
    let created = Path::new(path).parent().map_or(Ok(()), fs::create_dir_all);
    created
        .and_then(|()| fs::write(path, format!("{HEADER}{text}")))
        .map_err(|error| failed(format!("cannot write {path}: {error}")))
}

/// Returns whether the file existed.
fn remove_file(path: &str) -> Result<bool, SetupError> {
    match fs::remove_file(path) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(failed(format!("cannot remove {path}: {error}"))),
    }
}

fn systemctl(arguments: &[&str]) -> Result<(), SetupError> {
    let output = Command::new("systemctl").args(arguments).output();
    match output.map_err(|error| failed(format!("cannot run systemctl: {error}")))? {
        output if output.status.success() => Ok(()),
        output => Err(failed(format!(
            "systemctl {}: {}",
            arguments.join(" "),
            String::from_utf8_lossy(&output.stderr).trim()
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_local_server_and_rotation_are_conflicts() {
        let conflicts = |text, listener: [u8; 4]| {
            resolv_conf_conflict(text, |address| address.octets() == listener).is_some()
        };
        for text in [
            "nameserver 127.0.0.53",
            "nameserver 10.0.0.1\nnameserver ::1",
            "nameserver 10.0.0.1\noptions edns0 rotate",
        ] {
            assert!(conflicts(text, [0; 4]), "{text}");
        }
        assert!(conflicts("", [127, 0, 0, 1]) && conflicts("nameserver 10.0.0.1", [127, 0, 0, 86]));
        assert!(
            !conflicts("", [0; 4])
                && !conflicts("nameserver 127.0.0.86\nnameserver 10.0.0.1\n# rotate", [127, 0, 0, 1])
        );
    }

    #[test]
    fn the_own_server_comes_first_and_leaves_no_trace() {
        for text in
            ["", "nameserver 10.0.0.1", "# DHCP\r\nsearch example.org\r\n\r\nnameserver 127.0.0.8\r\n"]
        {
            let enabled = with_own_server(text);
            assert_eq!(
                enabled.lines().find(|line| line.starts_with("nameserver")),
                Some("nameserver 127.0.0.86")
            );
            assert_eq!(with_own_server(&enabled), enabled);
            assert_eq!(without_own_server(&enabled), text);
            // Another program has put its server in front.
            assert!(
                with_own_server(&format!("nameserver 10.0.0.9\n{enabled}"))
                    .ends_with(&format!("86\nnameserver 10.0.0.9\n{text}"))
            );
        }
    }
}
