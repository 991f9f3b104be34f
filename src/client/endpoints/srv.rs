//! Discovery of store nodes through DNS SRV records (RFC 2782).

use std::borrow::Cow;
use std::net::SocketAddr;
use std::time::Duration;

use hickory_server::resolver::TokioResolver;
use hickory_server::resolver::config::{ConnectionConfig, NameServerConfig, ResolverConfig};
use hickory_server::resolver::net::runtime::TokioRuntimeProvider;
use hickory_server::resolver::proto::rr::{RData, Record};
use url::{Host, Url};

/// Timeout of one query to one name server. Each query gets two attempts.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SrvTarget {
    /// Host name without the trailing dot.
    pub host: String,
    pub port: u16,
}

impl SrvTarget {
    /// Returns `scheme://host:port` without a trailing slash.
    pub fn url(&self, scheme: &str) -> String {
        format!("{scheme}://{}:{}", self.bracketed_host(), self.port)
    }

    fn bracketed_host(&self) -> Cow<'_, str> {
        if self.host.contains(':') { format!("[{}]", self.host).into() } else { (&self.host).into() }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum SrvError {
    #[error("cannot use the system's resolver settings (/etc/resolv.conf): {0}")]
    Settings(String),
    /// The query failed or returned no records.
    #[error("no SRV records for {name}: {problem}")]
    Lookup { name: String, problem: String },
    /// A record's target is not a valid host name.
    #[error("invalid host name \"{host}\" in the SRV records of {name}")]
    Host { name: String, host: String },
    /// Both the lookup for TLS endpoints and the one for plaintext endpoints failed.
    #[error("{secure}; {plain}")]
    NoRecords { secure: Box<SrvError>, plain: Box<SrvError> },
}

/// Looks up `_SERVICE._tcp.DOMAIN` at `resolver`, or at the name servers in `/etc/resolv.conf`. The result is never
/// empty and is sorted by ascending priority, descending weight, host and port.
pub async fn lookup(
    service: &str,
    domain: &str,
    resolver: Option<SocketAddr>,
) -> Result<Vec<SrvTarget>, SrvError> {
    // As in Go, search domains apply unless the name ends in a dot.
    let name = format!("_{service}._tcp.{}", domain.trim_start_matches('.'));
    let lookup_error = |problem: &dyn std::fmt::Display| SrvError::Lookup {
        name: name.trim_end_matches('.').to_string(),
        problem: problem.to_string(),
    };
    let answer =
        self::build_resolver(resolver)?.srv_lookup(name.as_str()).await.map_err(|e| lookup_error(&e))?;
    let found = parse_targets(&name, answer.answers())?;
    if found.is_empty() { Err(lookup_error(&"the DNS response contains none")) } else { Ok(found) }
}

/// Returns the sorted targets of the SRV `records`. Fails if a target is not a valid URL host, because DNS allows more
/// characters than URLs do.
fn parse_targets(name: &str, records: &[Record]) -> Result<Vec<SrvTarget>, SrvError> {
    let mut found = Vec::new();
    for record in records {
        if let RData::SRV(srv) = &record.data {
            let host = srv.target.to_utf8().trim_end_matches('.').to_string();
            found.push((srv.priority, u16::MAX - srv.weight, SrvTarget { host, port: srv.port }));
        }
    }
    found.sort();
    found.dedup();
    let validate = |(_, _, target): (u16, u16, SrvTarget)| match Host::parse(&target.bracketed_host()) {
        Ok(_) => Ok(target),
        Err(_) => Err(SrvError::Host { name: name.trim_end_matches('.').into(), host: target.host }),
    };
    found.into_iter().map(validate).collect()
}

/// Returns the client URLs in a domain's `_etcd-client-ssl._tcp` and `_etcd-client._tcp` records, `https` first, like
/// etcdctl's `--discovery-srv`. `name` is the suffix from `--discovery-srv-name`. Fails only if both lookups fail.
pub async fn client_urls(
    domain: &str,
    name: Option<&str>,
    resolver: Option<SocketAddr>,
) -> Result<Vec<Url>, SrvError> {
    let kinds = [("etcd-client-ssl", "https"), ("etcd-client", "http")];
    let [secure, plain] = kinds.map(|(base, scheme)| {
        let service = service_name(base, name);
        async move { target_urls(scheme, &service, domain, lookup(&service, domain, resolver).await?) }
    });
    match tokio::join!(secure, plain) {
        (Ok(secure), Ok(plain)) => Ok([secure, plain].concat()),
        (Ok(found), Err(_)) | (Err(_), Ok(found)) => Ok(found),
        (Err(secure), Err(plain)) => Err(SrvError::NoRecords { secure: secure.into(), plain: plain.into() }),
    }
}

fn target_urls(
    scheme: &str,
    service: &str,
    domain: &str,
    targets: Vec<SrvTarget>,
) -> Result<Vec<Url>, SrvError> {
    let url = |target: SrvTarget| {
        let text = target.url(scheme);
        let name = format!("_{service}._tcp.{domain}");
        Url::parse(&text).map_err(|_| SrvError::Host { name, host: target.host })
    };
    targets.into_iter().map(url).collect()
}

/// Appends the suffix from etcd's `--discovery-srv-name` to a service name.
pub fn service_name(base: &str, suffix: Option<&str>) -> String {
    match suffix {
        Some(suffix) if !suffix.is_empty() => format!("{base}-{suffix}"),
        _ => base.to_string(),
    }
}

fn build_resolver(server: Option<SocketAddr>) -> Result<TokioResolver, SrvError> {
    let settings_error = |error: &dyn std::fmt::Display| SrvError::Settings(error.to_string());
    let mut builder = match server {
        None => TokioResolver::builder_tokio().map_err(|e| settings_error(&e))?,
        Some(address) => {
            let connections = [ConnectionConfig::udp(), ConnectionConfig::tcp()].map(|mut connection| {
                connection.port = address.port();
                connection
            });
            let server = NameServerConfig::new(address.ip(), true, connections.into());
            let config = ResolverConfig::from_parts(None, Vec::new(), vec![server]);
            TokioResolver::builder_with_config(config, TokioRuntimeProvider::default())
        }
    };
    let options = builder.options_mut();
    options.attempts = 2;
    options.timeout = QUERY_TIMEOUT;
    builder.build().map_err(|e| settings_error(&e))
}

/// Fuzz target for DNS responses; see `tests/fuzz`.
#[cfg(any(test, feature = "test-hooks"))]
pub mod fuzz {
    use hickory_server::resolver::proto::op::Message;

    use super::{parse_targets, target_urls};

    /// Parses `input` as a DNS message in wire format.
    pub fn dns_answer(input: &[u8]) {
        let Ok(answer) = Message::from_vec(input) else { return };
        let Ok(targets) = parse_targets("_etcd-client._tcp.example.org", &answer.answers) else { return };
        for target in targets {
            let (host, port) = (target.host.clone(), target.port);
            let Ok(urls) = target_urls("http", "etcd-client", "example.org", vec![target]) else { continue };
            let url = &urls[0];
            assert_eq!(
                (url.path(), url.username(), url.query()),
                ("/", "", None),
                "{host} is more than a host"
            );
            assert_eq!(url.port_or_known_default(), Some(port));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A name server that gives every question the same answer section.
    async fn server(answers: Vec<u8>, count: u8) -> SocketAddr {
        let socket = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        tokio::spawn(async move {
            let mut question = [0; 512];
            loop {
                let (length, from) = socket.recv_from(&mut question).await.unwrap();
                // The question ends with the root's zero byte, type and class; what follows is EDNS.
                let end = 12 + question[12..length].iter().position(|b| *b == 0).unwrap() + 5;
                let flags = if count == 0 { 0x83 } else { 0x80 };
                let mut answer = question[..2].to_vec();
                answer.extend([0x81, flags, 0, 1, 0, count, 0, 0, 0, 0]);
                answer.extend(&question[12..end]);
                answer.extend(&answers);
                socket.send_to(&answer, from).await.unwrap();
            }
        });
        address
    }

    fn record(priority: u8, weight: u8, port: u16, host: &str) -> Vec<u8> {
        let mut target = vec![u8::try_from(host.len()).unwrap()];
        target.extend(host.bytes());
        target.push(0);
        // A pointer to the question's name, SRV, IN, one minute.
        let mut record = vec![0xc0, 12, 0, 33, 0, 1, 0, 0, 0, 60, 0, u8::try_from(target.len() + 6).unwrap()];
        record.extend([0, priority, 0, weight]);
        record.extend(port.to_be_bytes());
        record.extend(target);
        record
    }

    #[tokio::test]
    async fn targets_are_sorted_by_priority_and_weight() {
        let answers = [record(2, 0, 1, "last"), record(1, 5, 2, "light"), record(1, 9, 3, "heavy")].concat();
        let server = server(answers, 3).await;
        let urls = client_urls("example.org", None, Some(server)).await.unwrap();
        let urls: Vec<&str> = urls.iter().map(Url::as_str).collect();
        // The test server returns the same records for the TLS service.
        let (secure, plain) = urls.split_at(3);
        assert_eq!(secure, ["https://heavy:3/", "https://light:2/", "https://last:1/"]);
        assert_eq!(plain, ["http://heavy:3/", "http://light:2/", "http://last:1/"]);
    }

    #[tokio::test]
    async fn empty_lookup_error_names_the_query() {
        let server = server(Vec::new(), 0).await;
        let error = lookup("etcd-server", "example.org", Some(server)).await.unwrap_err().to_string();
        assert!(error.contains("_etcd-server._tcp.example.org"), "{error}");
    }

    #[tokio::test]
    async fn record_with_an_invalid_target_is_rejected() {
        let server = server([record(1, 1, 1, "good"), record(1, 1, 2, "a/b")].concat(), 2).await;
        let error = lookup("etcd-server", "example.org", Some(server)).await.unwrap_err().to_string();
        assert!(error.contains("\"a\\/b\" in the SRV records of _etcd-server._tcp.example.org"), "{error}");
    }

    #[test]
    fn suffix_is_appended_to_the_service_name() {
        assert_eq!(service_name("etcd-client", Some("blue")), "etcd-client-blue");
        assert_eq!(service_name("etcd-client", Some("")), "etcd-client");
    }
}
