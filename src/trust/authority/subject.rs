//! Certificate subjects and the names that each kind receives.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use rcgen::SanType;

use muster_base::ids::MachineId;

use super::AuthorityError;

/// Fixed DNS name that every store node's certificate contains. Clients can verify this name regardless of the node's IP
/// address.
pub const STORE_DNS_NAME: &str = "store.muster.internal";

/// Maximum number of non-loopback IP addresses in a store node's certificate. Further addresses are omitted.
pub(crate) const MAX_CERTIFICATE_ADDRESSES: usize = 64;

/// Longest common name (X.520, ub-common-name), in bytes.
const MAX_COMMON_NAME_BYTES: usize = 64;

/// Longest host name (RFC 1035), in bytes.
const MAX_HOSTNAME_BYTES: usize = 253;

/// Returns the DNS name in a machine's certificate, which is independent of its addresses.
pub fn machine_dns_name(id: &MachineId) -> String {
    format!("{id}.machine.muster.internal")
}

/// The identity for which a certificate is issued. It determines the certificate's common name, which the store uses as
/// the user name for access control.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CertificateSubject {
    /// The agent and the other client daemons of a machine. The common name is `machine:ID`.
    Machine(MachineId),
    /// A store node, named `store:ID`.
    Store {
        id: MachineId,
        /// Host name of the node. It is omitted from the certificate if it is not a valid DNS name.
        hostname: String,
        /// The node's IP addresses. Loopback is always added.
        addresses: Vec<IpAddr>,
    },
    /// The store's `root` user. Muster commands use this identity when they run as Unix root on a store member.
    Root,
    User(String),
}

impl CertificateSubject {
    /// Creates the subject for a user or service account.
    ///
    /// # Errors
    /// The name is empty, longer than 64 bytes, `root`, `.` or `..`. Or it contains a colon (the separator in Basic
    /// authentication), a slash, white space or a control character.
    pub fn user(name: &str) -> Result<Self, AuthorityError> {
        let invalid = |reason| Err(AuthorityError::Name { name: name.into(), why: reason });
        if name.is_empty() || name.len() > MAX_COMMON_NAME_BYTES {
            return invalid("it must be 1 to 64 bytes long");
        }
        if name == "root" {
            return invalid("it is reserved for commands that root runs on store members");
        }
        if matches!(name, "." | "..")
            || name.chars().any(|c| c.is_control() || c.is_whitespace() || ":/".contains(c))
        {
            return invalid(
                "it must not be . or .., nor contain colons, slashes, spaces or control characters",
            );
        }
        Ok(Self::User(name.into()))
    }

    /// Reconstructs the subject from `name`, the common name of an existing certificate. `hostname` and `addresses` are
    /// used only if the subject is a store node.
    pub fn from_common_name(
        name: &str,
        hostname: String,
        addresses: Vec<IpAddr>,
    ) -> Result<Self, AuthorityError> {
        let machine = |id: &str| {
            let reason = "expected a machine ID of 32 hexadecimal digits (/etc/machine-id)";
            id.parse().map_err(|_| AuthorityError::Name { name: name.into(), why: reason })
        };
        match name.split_once(':') {
            Some(("machine", id)) => machine(id).map(Self::Machine),
            Some(("store", id)) => Ok(Self::Store { id: machine(id)?, hostname, addresses }),
            _ if name == "root" => Ok(Self::Root),
            _ => Self::user(name),
        }
    }

    /// Returns the common name for the subject's certificate. Fails if the machine id is not 32 lower-case hex digits.
    pub fn common_name(&self) -> Result<String, AuthorityError> {
        let prefixed_name = |kind: &str, id: &MachineId| {
            let is_hex = id.as_str().bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
            let name = format!("{kind}:{id}");
            if is_hex && id.as_str().len() == 32 {
                return Ok(name);
            }
            Err(AuthorityError::Name {
                name,
                why: "expected a machine ID of 32 hexadecimal digits (/etc/machine-id)",
            })
        };
        match self {
            Self::Machine(id) => prefixed_name("machine", id),
            Self::Store { id, .. } => prefixed_name("store", id),
            Self::Root => Ok("root".into()),
            Self::User(name) => Ok(name.clone()),
        }
    }

    /// Returns the certificate's subject alternative names: the DNS names and IP addresses for which it is valid as a
    /// server certificate.
    pub(super) fn alternative_names(&self) -> Result<Vec<SanType>, AuthorityError> {
        let mut hosts: Vec<String> = Vec::new();
        let mut ip_addresses: Vec<IpAddr> = Vec::new();
        match self {
            // A machine gets no store names, so it cannot impersonate a store node.
            Self::Machine(id) => hosts.push(machine_dns_name(id)),
            Self::Store { hostname, addresses, .. } => {
                hosts.extend([STORE_DNS_NAME.into(), "localhost".into()]);
                if is_hostname(hostname) && !hosts.contains(hostname) {
                    hosts.push(hostname.clone());
                }
                ip_addresses.extend([IpAddr::from(Ipv4Addr::LOCALHOST), IpAddr::from(Ipv6Addr::LOCALHOST)]);
                let own =
                    addresses.iter().filter(|address| !address.is_unspecified() && !address.is_loopback());
                ip_addresses.extend(own.take(MAX_CERTIFICATE_ADDRESSES));
            }
            Self::Root | Self::User(_) => {}
        }
        let hosts = hosts.into_iter().map(|host| host.try_into().map(SanType::DnsName));
        let hosts: Result<Vec<SanType>, rcgen::Error> = hosts.collect();
        let mut names = hosts.map_err(AuthorityError::Sign)?;
        names.extend(ip_addresses.into_iter().map(SanType::IpAddress));
        Ok(names)
    }
}

/// Whether `text` is a valid DNS host name and not an IP address.
fn is_hostname(text: &str) -> bool {
    let label = |label: &str| {
        let has_valid_chars = label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        has_valid_chars && (1..=63).contains(&label.len()) && !label.starts_with('-') && !label.ends_with('-')
    };
    // An IPv4 address ends in a numeric label; a domain name never does.
    let last = text.rsplit('.').next().unwrap_or_default();
    text.len() <= MAX_HOSTNAME_BYTES
        && text.split('.').all(label)
        && !last.bytes().all(|byte| byte.is_ascii_digit())
}
