//! Tests of client and server certificate verification.

use std::fs;
use std::net::IpAddr;
use std::path::PathBuf;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use muster_config::{
    AllowedCertificateName, CertificateSource, ClientCertAuth, ClientTls, KeyPairFiles, ListenerKind,
    ListenerTls, TlsVersion,
};

use super::*;

#[allow(unreachable_pub)] // shared with the integration tests
#[path = "../../../tests/common/certs.rs"]
mod certs;
use certs::{Authority, CertFiles, CertOverrides};

fn files(pair: &CertFiles) -> KeyPairFiles {
    KeyPairFiles { cert: pair.cert.clone(), key: pair.key.clone() }
}

fn listener(pair: &CertFiles, ca: Option<&PathBuf>) -> ListenerTls {
    ListenerTls {
        identity: CertificateSource::Files(files(pair)),
        trusted_ca_file: ca.cloned(),
        auth: if ca.is_some() { ClientCertAuth::Required } else { ClientCertAuth::Off },
        common_name_is_user: true,
        crl_file: None,
        allowed_name: None,
        skip_address_check: false,
        cipher_suites: Vec::new(),
        min_version: TlsVersion::Tls12,
        max_version: None,
        client_identity: None,
        server_name: None,
        renewal_grace: std::time::Duration::ZERO,
    }
}

fn client_tls(ca: &std::path::Path, pair: Option<&CertFiles>) -> ClientTls {
    ClientTls { trusted_ca_file: Some(ca.into()), identity: pair.map(files), ..ClientTls::default() }
}

/// Runs a handshake, exchanges one byte each way, and returns the server's and the client's result.
async fn handshake(
    server: &TlsServer,
    client: &TlsClient,
    host: &str,
) -> (Result<Option<String>, String>, Result<(), String>) {
    let tcp = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let address = tcp.local_addr().unwrap();
    let describe = |error: std::io::Error| describe_tls_error(&error).unwrap_or_else(|| error.to_string());
    let server_side = async {
        let (stream, from) = tcp.accept().await.unwrap();
        let mut stream = server.accept(stream, from.ip()).await.map_err(describe)?;
        stream.read_exact(&mut [0]).await.map_err(describe)?;
        stream.write_all(b"x").await.map_err(describe)?;
        stream.flush().await.map_err(describe)?;
        Ok(stream.certificate().and_then(|presented| presented.common_name.clone()))
    };
    let client_side = async {
        let stream = TcpStream::connect(address).await.unwrap();
        let mut stream = client.connect(stream, host).await.map_err(describe)?;
        stream.write_all(b"x").await.map_err(describe)?;
        stream.flush().await.map_err(describe)?;
        stream.read_exact(&mut [0]).await.map_err(describe)?;
        Ok(())
    };
    tokio::join!(server_side, client_side)
}

struct Fixture {
    directory: tempfile::TempDir,
    trusted_ca: Authority,
    foreign_ca: Authority,
}

impl Fixture {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let [ours, theirs] = ["ours", "theirs"].map(|name| Authority::new(directory.path(), name));
        Self { directory, trusted_ca: ours, foreign_ca: theirs }
    }

    fn server(&self, change: impl FnOnce(&mut ListenerTls)) -> TlsServer {
        let mut tls = listener(
            &self.trusted_ca.issue("store", &["127.0.0.1", "localhost"]),
            Some(&self.trusted_ca.file),
        );
        change(&mut tls);
        TlsServer::new(tls, ListenerKind::Clients, Vec::new()).unwrap()
    }

    fn client(&self, pair: Option<&CertFiles>) -> TlsClient {
        TlsClient::new(&client_tls(&self.trusted_ca.file, pair)).unwrap()
    }
}

#[tokio::test]
async fn client_certificates_are_accepted_or_rejected_with_a_reason() {
    let fixture = Fixture::new();
    let server = fixture.server(|_| {});
    let alice = fixture.trusted_ca.issue("alice", &[]);
    assert_eq!(
        handshake(&server, &fixture.client(Some(&alice)), "127.0.0.1").await,
        (Ok(Some("alice".into())), Ok(()))
    );
    let expired = fixture.trusted_ca.issue_with(
        "old",
        &[],
        CertOverrides { not_after: Some(-60), ..CertOverrides::default() },
    );
    let early = fixture.trusted_ca.issue_with(
        "new",
        &[],
        CertOverrides { not_before: Some(600), ..CertOverrides::default() },
    );
    let of_server =
        CertOverrides { usage: Some(rcgen::ExtendedKeyUsagePurpose::ServerAuth), ..CertOverrides::default() };
    let of_server = fixture.trusted_ca.issue_with("server", &[], of_server);
    let foreign = fixture.foreign_ca.issue("eve", &[]);
    for (pair, server_error, client_error) in [
        (None, "the peer presented none", "requires a client certificate, but none was presented"),
        (Some(&expired), "has expired", "expired or not yet valid"),
        (Some(&early), "not valid yet", "expired or not yet valid"),
        (Some(&of_server), "not valid for this purpose", "rejected our certificate"),
        (Some(&foreign), "not signed by a trusted CA", "does not trust the CA that signed our certificate"),
    ] {
        let (server_side, client_side) = handshake(&server, &fixture.client(pair), "127.0.0.1").await;
        let (server_side, client_side) = (server_side.unwrap_err(), client_side.unwrap_err());
        assert!(
            server_side.contains(server_error) && client_side.ends_with(client_error),
            "{pair:?}: {server_side}; {client_side}"
        );
    }
}

/// In TLS 1.3 a client learns of its rejection only on its first read.
#[tokio::test]
async fn rejected_client_receives_the_alert_while_sending() {
    let fixture = Fixture::new();
    let server = fixture.server(|_| {});
    let client = fixture.client(Some(&fixture.foreign_ca.issue("eve", &[])));
    let tcp = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let address = tcp.local_addr().unwrap();
    let refused = tokio::spawn(async move {
        let (stream, from) = tcp.accept().await.unwrap();
        server.accept(stream, from.ip()).await.unwrap_err();
    });
    let stream = TcpStream::connect(address).await.unwrap();
    let mut stream = client.connect(stream, "127.0.0.1").await.unwrap();
    for _ in 0..100 {
        stream.write_all(&[b'x'; 100]).await.expect("it can still be sent");
        stream.flush().await.expect("it can still be sent");
        tokio::task::yield_now().await;
    }
    let error = stream.read_exact(&mut [0]).await.unwrap_err();
    assert!(describe_tls_error(&error).unwrap().contains("does not trust the CA"), "{error}");
    drop(stream);
    refused.await.unwrap();
}

#[tokio::test]
async fn server_with_wrong_ca_or_host_is_rejected() {
    let fixture = Fixture::new();
    let server = fixture.server(|tls| tls.auth = ClientCertAuth::Off);
    assert_eq!(handshake(&server, &fixture.client(None), "localhost").await.1, Ok(()));
    let error = handshake(&server, &fixture.client(None), "10.0.0.1").await.1.unwrap_err();
    assert!(error.contains("for another host"), "{error}");
    let stranger = TlsClient::new(&client_tls(&fixture.foreign_ca.file, None)).unwrap();
    let error = handshake(&server, &stranger, "localhost").await.1.unwrap_err();
    assert!(error.contains("not signed by a trusted CA"), "{error}");
    // `server_name` overrides the host.
    let named =
        ClientTls { server_name: Some("localhost".into()), ..client_tls(&fixture.trusted_ca.file, None) };
    assert_eq!(handshake(&server, &TlsClient::new(&named).unwrap(), "10.0.0.1").await.1, Ok(()));
}

#[tokio::test]
async fn optional_client_auth_still_rejects_invalid_certificates() {
    let fixture = Fixture::new();
    let server = fixture.server(|tls| tls.auth = ClientCertAuth::Optional);
    assert_eq!(handshake(&server, &fixture.client(None), "127.0.0.1").await, (Ok(None), Ok(())));
    let foreign = fixture.foreign_ca.issue("eve", &[]);
    assert!(handshake(&server, &fixture.client(Some(&foreign)), "127.0.0.1").await.0.is_err());
}

#[tokio::test]
async fn allowed_names_and_crls_are_enforced() {
    let fixture = Fixture::new();
    let good = fixture.trusted_ca.issue_with(
        "alice",
        &["a.example"],
        CertOverrides { serial: Some(7), ..CertOverrides::default() },
    );
    let revoked = fixture.trusted_ca.issue_with(
        "alice",
        &["a.example"],
        CertOverrides { serial: Some(8), ..CertOverrides::default() },
    );
    let list = fixture.trusted_ca.revoke(&[8]);
    let server = fixture.server(|tls| tls.crl_file = Some(list));
    assert!(handshake(&server, &fixture.client(Some(&good)), "127.0.0.1").await.0.is_ok());
    let (server_side, client_side) = handshake(&server, &fixture.client(Some(&revoked)), "127.0.0.1").await;
    assert!(
        server_side.unwrap_err().contains("was revoked") && client_side.unwrap_err().contains("as revoked")
    );
    // A CRL from another CA does not cover these certificates.
    let foreign = fixture.foreign_ca.revoke(&[8]);
    let server = fixture.server(|tls| tls.crl_file = Some(foreign));
    assert!(
        handshake(&server, &fixture.client(Some(&good)), "127.0.0.1")
            .await
            .0
            .unwrap_err()
            .contains("no revocation list")
    );
    for (allowed, is_good) in [
        (AllowedCertificateName::CommonName("alice".into()), true),
        (AllowedCertificateName::CommonName("bob".into()), false),
        (AllowedCertificateName::Hostname("a.example".into()), true),
        (AllowedCertificateName::Hostname("b.example".into()), false),
        (AllowedCertificateName::Hostname("b.example,a.example".into()), true),
    ] {
        let server = fixture.server(|tls| tls.allowed_name = Some(allowed.clone()));
        assert_eq!(
            handshake(&server, &fixture.client(Some(&good)), "127.0.0.1").await.0.is_ok(),
            is_good,
            "{allowed:?}"
        );
    }
}

#[tokio::test]
async fn expired_certificate_is_accepted_within_the_renewal_grace_period() {
    let fixture = Fixture::new();
    let day = std::time::Duration::from_secs(86_400);
    let server = fixture.server(|tls| tls.renewal_grace = day);
    let ended = |ago: i64| {
        fixture.trusted_ca.issue_with(
            "m",
            &[],
            CertOverrides { not_before: Some(-ago - 9), not_after: Some(-ago), ..CertOverrides::default() },
        )
    };
    assert!(handshake(&server, &fixture.client(Some(&ended(3600))), "127.0.0.1").await.0.is_ok());
    assert!(handshake(&server, &fixture.client(Some(&ended(90_000))), "127.0.0.1").await.0.is_err());
}

#[tokio::test]
async fn a_client_resumes_its_session_until_its_files_change() {
    let fixture = Fixture::new();
    let (server, first) = (fixture.server(|_| {}), fixture.trusted_ca.issue("first", &[]));
    let client = fixture.client(Some(&first));
    let connect = async || {
        let tcp = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let server_side = async {
            let (stream, from) = tcp.accept().await.unwrap();
            let mut stream = server.accept(stream, from.ip()).await.unwrap();
            stream.write_all(b"x").await.unwrap();
            stream.flush().await.unwrap();
            stream.certificate().and_then(|presented| presented.common_name.clone()).unwrap()
        };
        let client_side = async {
            client.reload().await;
            let stream = TcpStream::connect(tcp.local_addr().unwrap()).await.unwrap();
            let connector = tokio_rustls::TlsConnector::from(std::sync::Arc::new(client.config()));
            let mut stream = connector.connect("127.0.0.1".try_into().unwrap(), stream).await.unwrap();
            stream.read_exact(&mut [0]).await.unwrap();
            stream.get_ref().1.handshake_kind() == Some(tokio_rustls::rustls::HandshakeKind::Resumed)
        };
        tokio::join!(server_side, client_side)
    };
    assert_eq!([connect().await, connect().await], [("first".into(), false), ("first".into(), true)]);
    let second = fixture.trusted_ca.issue("second", &[]);
    fs::rename(&second.cert, &first.cert).unwrap();
    fs::rename(&second.key, &first.key).unwrap();
    assert_eq!(connect().await, ("second".into(), false));
}

#[tokio::test]
async fn changed_certificate_files_are_reloaded_only_if_valid() {
    let fixture = Fixture::new();
    let presented = fixture.trusted_ca.issue("first", &["127.0.0.1"]);
    let server = TlsServer::new(listener(&presented, None), ListenerKind::Clients, Vec::new()).unwrap();
    let name = async || {
        let tcp = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let address = tcp.local_addr().unwrap();
        let server_side = async {
            let (stream, from) = tcp.accept().await.unwrap();
            server.accept(stream, from.ip()).await.map(drop)
        };
        let client = fixture.client(None);
        let client_side =
            async { client.connect(TcpStream::connect(address).await.unwrap(), "127.0.0.1").await };
        let (server_side, client_side) = tokio::join!(server_side, client_side);
        server_side.unwrap();
        client_side.unwrap().certificate().and_then(|presented| presented.common_name.clone()).unwrap()
    };
    assert_eq!(name().await, "first");
    fs::write(&presented.cert, "broken").unwrap();
    assert_eq!(name().await, "first");
    let second = fixture.trusted_ca.issue("second", &["127.0.0.1"]);
    fs::copy(&second.cert, &presented.cert).unwrap();
    assert_eq!(name().await, "first", "the key does not match yet");
    fs::copy(&second.key, &presented.key).unwrap();
    assert_eq!(name().await, "second");
}

#[tokio::test]
async fn self_signed_certificate_can_be_its_own_trust_anchor() {
    let fixture = Fixture::new();
    let mut params = rcgen::CertificateParams::new(vec!["127.0.0.1".into()]).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    params.distinguished_name.push(rcgen::DnType::CommonName, "both");
    let key = rcgen::KeyPair::generate().unwrap();
    let pair = CertFiles {
        cert: fixture.directory.path().join("both.crt"),
        key: fixture.directory.path().join("both.key"),
    };
    fs::write(&pair.cert, params.self_signed(&key).unwrap().pem()).unwrap();
    fs::write(&pair.key, key.serialize_pem()).unwrap();
    let server =
        TlsServer::new(listener(&pair, Some(&pair.cert)), ListenerKind::Clients, Vec::new()).unwrap();
    let client = TlsClient::new(&client_tls(&pair.cert, Some(&pair))).unwrap();
    assert_eq!(handshake(&server, &client, "127.0.0.1").await, (Ok(Some("both".into())), Ok(())));
    assert!(handshake(&server, &client, "127.0.0.2").await.1.unwrap_err().contains("for another host"));
}

/// The X.509 constraints of every CA in a chain must be enforced. Otherwise a restricted CA could bypass its constraints
/// by creating an intermediate CA.
#[tokio::test]
async fn ca_constraints_are_enforced() {
    use rcgen::{BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer};
    use rcgen::{KeyPair, KeyUsagePurpose};
    type Change = fn(&mut CertificateParams);
    let fixture = Fixture::new();
    let named = |name: &str, hosts: &[&str], is_ca: IsCa| {
        let hosts: Vec<String> = hosts.iter().map(|host| host.to_string()).collect();
        let mut params = CertificateParams::new(hosts).unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = is_ca;
        params
    };
    let authority = |name: &str, change: Change| {
        let mut params = named(name, &[], IsCa::Ca(BasicConstraints::Unconstrained));
        change(&mut params);
        params
    };
    let (free, alone): (Change, Change) = (|_| {}, |a| a.is_ca = IsCa::Ca(BasicConstraints::Constrained(0)));
    let over_one: Change = |a| a.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    let of_servers: Change = |a| a.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let of_callers: Change = |a| a.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    let for_keys: Change = |a| a.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    // Each case: root CA, intermediates, and whether clients and servers are accepted.
    for (case, (root, below, callers, servers)) in [
        (free, &[free][..], true, true),
        (alone, &[free], false, false),
        (over_one, &[free], true, true),
        (over_one, &[free, free], false, false),
        (of_servers, &[free], false, true),
        (free, &[of_callers], true, false),
        (free, &[for_keys], false, false),
        (for_keys, &[], false, false),
    ]
    .into_iter()
    .enumerate()
    {
        let (root, key) = (authority("root", root), KeyPair::generate().unwrap());
        let file = fixture.directory.path().join("root.pem");
        fs::write(&file, root.self_signed(&key).unwrap().pem()).unwrap();
        let (mut signer, mut chain) = (Issuer::new(root, key), String::new());
        for (at, change) in below.iter().enumerate() {
            let (between, key) = (authority(&format!("between {at}"), *change), KeyPair::generate().unwrap());
            chain = between.signed_by(&key, &signer).unwrap().pem() + &chain;
            signer = Issuer::new(between, key);
        }
        let key = KeyPair::generate().unwrap();
        let leaf = named("eve", &["127.0.0.1"], IsCa::NoCa).signed_by(&key, &signer).unwrap().pem();
        let path = |name: &str| fixture.directory.path().join(name);
        let pair = CertFiles { cert: path("eve.crt"), key: path("eve.key") };
        fs::write(&pair.cert, leaf + &chain).unwrap();
        fs::write(&pair.key, key.serialize_pem()).unwrap();
        let server = fixture.server(|tls| tls.trusted_ca_file = Some(file.clone()));
        assert_eq!(
            handshake(&server, &fixture.client(Some(&pair)), "127.0.0.1").await.0.is_ok(),
            callers,
            "{case}"
        );
        let server = TlsServer::new(listener(&pair, None), ListenerKind::Clients, Vec::new()).unwrap();
        let client = TlsClient::new(&client_tls(&file, None)).unwrap();
        assert_eq!(handshake(&server, &client, "127.0.0.1").await.1.is_ok(), servers, "{case}");
    }
}

#[tokio::test]
async fn crl_is_reloaded_despite_a_broken_listener_certificate() {
    let fixture = Fixture::new();
    let alice = fixture.trusted_ca.issue_with(
        "alice",
        &[],
        CertOverrides { serial: Some(8), ..CertOverrides::default() },
    );
    let presented = fixture.trusted_ca.issue("store", &["127.0.0.1"]);
    let list = fixture.trusted_ca.revoke(&[7]);
    let tls =
        ListenerTls { crl_file: Some(list.clone()), ..listener(&presented, Some(&fixture.trusted_ca.file)) };
    let server = TlsServer::new(tls, ListenerKind::Clients, Vec::new()).unwrap();
    let client = fixture.client(Some(&alice));
    assert!(handshake(&server, &client, "127.0.0.1").await.0.is_ok());
    fs::write(&presented.cert, "broken").unwrap();
    assert!(handshake(&server, &client, "127.0.0.1").await.0.is_ok());
    fs::copy(fixture.trusted_ca.revoke(&[7, 8]), &list).unwrap();
    assert!(handshake(&server, &client, "127.0.0.1").await.0.unwrap_err().contains("was revoked"));
}

#[tokio::test]
async fn allowed_name_also_applies_to_outgoing_connections() {
    let fixture = Fixture::new();
    let server = fixture.server(|tls| tls.auth = ClientCertAuth::Off);
    for (name, is_good) in [("store", true), ("other", false)] {
        let allowed = Some(AllowedCertificateName::CommonName(name.into()));
        let own = ListenerTls {
            allowed_name: allowed,
            ..listener(&fixture.trusted_ca.issue("store", &["127.0.0.1"]), Some(&fixture.trusted_ca.file))
        };
        let client = TlsClient::new(&own.client_tls()).unwrap();
        assert_eq!(handshake(&server, &client, "127.0.0.1").await.1.is_ok(), is_good, "{name}");
    }
}

#[tokio::test]
async fn last_common_name_wins() {
    let fixture = Fixture::new();
    let server = fixture.server(|_| {});
    let both = fixture.trusted_ca.issue_with(
        "bob",
        &[],
        CertOverrides { second_name: Some("alice"), ..CertOverrides::default() },
    );
    assert_eq!(
        handshake(&server, &fixture.client(Some(&both)), "127.0.0.1").await.0,
        Ok(Some("alice".into()))
    );
}

/// `openssl x509 -req` creates version 1 certificates unless extensions are given.
#[tokio::test]
async fn x509_v1_is_accepted_only_from_clients() {
    let data = |name: &str| PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../tests/data/tls").join(name);
    let pair = CertFiles { cert: data("version-1.pem"), key: data("version-1.key") };
    let fixture = Fixture::new();
    let server = fixture.server(|tls| tls.trusted_ca_file = Some(data("ca.pem")));
    let client = fixture.client(Some(&pair));
    assert_eq!(handshake(&server, &client, "127.0.0.1").await, (Ok(Some("version-1".into())), Ok(())));
    assert!(
        handshake(&fixture.server(|_| {}), &client, "127.0.0.1").await.0.is_err(),
        "of another authority"
    );
    let server = TlsServer::new(listener(&pair, None), ListenerKind::Clients, Vec::new()).unwrap();
    let client = TlsClient::new(&client_tls(&data("ca.pem"), None)).unwrap();
    assert!(handshake(&server, &client, "127.0.0.1").await.1.is_err());
}

#[tokio::test]
async fn peer_address_must_match_its_certificate() {
    let fixture = Fixture::new();
    let store = fixture.trusted_ca.issue("store", &["127.0.0.1"]);
    for (hosts, is_good) in [(&["127.0.0.1"][..], true), (&["10.0.0.9"], false), (&[], true)] {
        let server =
            TlsServer::new(listener(&store, Some(&fixture.trusted_ca.file)), ListenerKind::Peers, Vec::new())
                .unwrap();
        let client = fixture.client(Some(&fixture.trusted_ca.issue("member", hosts)));
        assert_eq!(handshake(&server, &client, "127.0.0.1").await.0.is_ok(), is_good, "{hosts:?}");
    }
}

#[tokio::test]
async fn plaintext_peer_is_reported() {
    let fixture = Fixture::new();
    let tcp = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let address = tcp.local_addr().unwrap();
    let plain = async {
        let mut stream = tcp.accept().await.unwrap().0;
        stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.unwrap();
        let _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
    };
    let client = fixture.client(None);
    let client_side = async {
        let error =
            client.connect(TcpStream::connect(address).await.unwrap(), "127.0.0.1").await.unwrap_err();
        describe_tls_error(&error).unwrap()
    };
    assert_eq!(tokio::join!(plain, client_side).1, "the peer does not use TLS");
    let server = fixture.server(|_| {});
    let (one, mut other) = tokio::join!(async { tcp.accept().await.unwrap().0 }, async {
        TcpStream::connect(address).await.unwrap()
    });
    other.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let error = server.accept(one, IpAddr::from([127, 0, 0, 1])).await.unwrap_err();
    assert_eq!(describe_tls_error(&error).unwrap(), "the peer does not use TLS");
}

#[test]
fn invalid_key_pair_files_give_specific_errors() {
    let fixture = Fixture::new();
    let (one, other) = (fixture.trusted_ca.issue("one", &[]), fixture.trusted_ca.issue("other", &[]));
    let path = |name: &str, text: &str| {
        let path = fixture.directory.path().join(name);
        fs::write(&path, text).unwrap();
        path
    };
    let refused = |pair: CertFiles| {
        TlsServer::new(listener(&pair, None), ListenerKind::Clients, Vec::new()).unwrap_err().to_string()
    };
    let mixed = refused(CertFiles { cert: one.cert.clone(), key: other.key.clone() });
    assert!(mixed.contains("does not match the certificate"), "{mixed}");
    let missing = refused(CertFiles { cert: "/nowhere".into(), key: other.key.clone() });
    assert!(missing.contains("/nowhere") && missing.contains("No such file"), "{missing}");
    let empty = refused(CertFiles { cert: path("empty", ""), key: other.key.clone() });
    assert!(empty.contains("contains no PEM certificate"), "{empty}");
    let secret =
        refused(CertFiles { cert: one.cert, key: path("key", "-----BEGIN PRIVATE KEY-----\n!!271828\n") });
    assert!(
        secret.contains("contains no unencrypted PEM private key") && !secret.contains("271828"),
        "{secret}"
    );
}
