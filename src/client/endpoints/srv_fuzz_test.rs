//! Fuzz target for DNS responses; see `tests/fuzz`.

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
        assert_eq!((url.path(), url.username(), url.query()), ("/", "", None), "{host} is more than a host");
        assert_eq!(url.port_or_known_default(), Some(port));
    }
}
