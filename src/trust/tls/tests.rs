//! Tests of client and server certificate verification.

use std::fs;
use std::net::IpAddr;
use std::path::PathBuf;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::config::{
    AllowedName, CertificateSource, ClientCertAuth, ClientTls, KeyPairFiles, ListenerKind, ListenerTls,
    MinTlsVersion,
};

#[path = "../../../tests/common/certs.rs"]
mod certs;
use certs::{Authority, Odd, Pair};

fn files(pair: &Pair) -> KeyPairFiles {
    KeyPairFiles { cert: pair.cert.clone(), key: pair.key.clone() }
}

fn listener(pair: &Pair, ca: Option<&PathBuf>) -> ListenerTls {
    ListenerTls {
        identity: CertificateSource::Files(files(pair)),
        trusted_ca_file: ca.cloned(),
        auth: if ca.is_some() { ClientCertAuth::Required } else { ClientCertAuth::Off },
        common_name_is_user: true,
        crl_file: None,
        allowed: None,
        skip_address_check: false,
        cipher_suites: Vec::new(),
        min_version: MinTlsVersion::Tls12,
        server_name: None,
        renewal_grace: std::time::Duration::ZERO,
    }
}

fn caller(ca: &std::path::Path, pair: Option<&Pair>) -> ClientTls {
    ClientTls { trusted_ca_file: Some(ca.into()), identity: pair.map(files), ..ClientTls::default() }
}

/// Runs a handshake, exchanges one byte each way, and returns the server's and the client's result.
async fn meet(
    server: &TlsServer,
    client: &TlsClient,
    host: &str,
) -> (Result<Option<String>, String>, Result<(), String>) {
    let tcp = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let address = tcp.local_addr().unwrap();
    let words = |error: std::io::Error| describe_tls_error(&error).unwrap_or_else(|| error.to_string());
    let called = async {
        let (stream, from) = tcp.accept().await.unwrap();
        let mut stream = server.accept(stream, from.ip()).await.map_err(words)?;
        stream.read_exact(&mut [0]).await.map_err(words)?;
        stream.write_all(b"x").await.map_err(words)?;
        stream.flush().await.map_err(words)?;
        Ok(stream.certificate().and_then(|shown| shown.common_name.clone()))
    };
    let calling = async {
        let stream = TcpStream::connect(address).await.unwrap();
        let mut stream = client.connect(stream, host).await.map_err(words)?;
        stream.write_all(b"x").await.map_err(words)?;
        stream.flush().await.map_err(words)?;
        stream.read_exact(&mut [0]).await.map_err(words)?;
        Ok(())
    };
    tokio::join!(called, calling)
}

struct Scene {
    folder: tempfile::TempDir,
    ours: Authority,
    theirs: Authority,
}

impl Scene {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let [ours, theirs] = ["ours", "theirs"].map(|name| Authority::new(directory.path(), name));
        Self { folder: directory, ours, theirs }
    }

    fn server(&self, change: impl FnOnce(&mut ListenerTls)) -> TlsServer {
        let mut tls = listener(&self.ours.issue("store", &["127.0.0.1", "localhost"]), Some(&self.ours.file));
        change(&mut tls);
        TlsServer::new(tls, ListenerKind::Clients, Vec::new()).unwrap()
    }

    fn client(&self, pair: Option<&Pair>) -> TlsClient {
        TlsClient::new(&caller(&self.ours.file, pair)).unwrap()
    }
}

#[tokio::test]
async fn who_shows_a_good_certificate_is_let_in_and_others_hear_why_not() {
    let scene = Scene::new();
    let server = scene.server(|_| {});
    let alice = scene.ours.issue("alice", &[]);
    assert_eq!(
        meet(&server, &scene.client(Some(&alice)), "127.0.0.1").await,
        (Ok(Some("alice".into())), Ok(()))
    );
    let expired = scene.ours.issue_odd("old", &[], Odd { ends: Some(-60), ..Odd::default() });
    let early = scene.ours.issue_odd("new", &[], Odd { begins: Some(600), ..Odd::default() });
    let of_server = Odd { usage: Some(rcgen::ExtendedKeyUsagePurpose::ServerAuth), ..Odd::default() };
    let of_server = scene.ours.issue_odd("server", &[], of_server);
    let strange = scene.theirs.issue("eve", &[]);
    for (pair, here, there) in [
        (None, "the peer presented none", "requires a client certificate, but none was presented"),
        (Some(&expired), "has expired", "expired or not yet valid"),
        (Some(&early), "not valid yet", "expired or not yet valid"),
        (Some(&of_server), "not valid for this purpose", "rejected our certificate"),
        (Some(&strange), "not signed by a trusted CA", "does not trust the CA that signed our certificate"),
    ] {
        let (called, calling) = meet(&server, &scene.client(pair), "127.0.0.1").await;
        let (called, calling) = (called.unwrap_err(), calling.unwrap_err());
        assert!(called.contains(here) && calling.ends_with(there), "{pair:?}: {called}; {calling}");
    }
}

/// In TLS 1.3 a client learns of its rejection only on its first read.
#[tokio::test]
async fn who_is_refused_reads_why_although_a_request_is_on_its_way() {
    let scene = Scene::new();
    let server = scene.server(|_| {});
    let client = scene.client(Some(&scene.theirs.issue("eve", &[])));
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
async fn a_server_of_another_authority_or_for_another_host_is_not_believed() {
    let scene = Scene::new();
    let server = scene.server(|tls| tls.auth = ClientCertAuth::Off);
    assert_eq!(meet(&server, &scene.client(None), "localhost").await.1, Ok(()));
    let error = meet(&server, &scene.client(None), "10.0.0.1").await.1.unwrap_err();
    assert!(error.contains("for another host"), "{error}");
    let stranger = TlsClient::new(&caller(&scene.theirs.file, None)).unwrap();
    let error = meet(&server, &stranger, "localhost").await.1.unwrap_err();
    assert!(error.contains("not signed by a trusted CA"), "{error}");
    // `server_name` overrides the host.
    let named = ClientTls { server_name: Some("localhost".into()), ..caller(&scene.ours.file, None) };
    assert_eq!(meet(&server, &TlsClient::new(&named).unwrap(), "10.0.0.1").await.1, Ok(()));
}

#[tokio::test]
async fn certificates_are_optional_where_that_is_said_and_bad_ones_are_refused_all_the_same() {
    let scene = Scene::new();
    let server = scene.server(|tls| tls.auth = ClientCertAuth::Optional);
    assert_eq!(meet(&server, &scene.client(None), "127.0.0.1").await, (Ok(None), Ok(())));
    let strange = scene.theirs.issue("eve", &[]);
    assert!(meet(&server, &scene.client(Some(&strange)), "127.0.0.1").await.0.is_err());
}

#[tokio::test]
async fn names_and_revocation_lists_decide_as_well() {
    let scene = Scene::new();
    let good = scene.ours.issue_odd("alice", &["a.example"], Odd { serial: Some(7), ..Odd::default() });
    let revoked = scene.ours.issue_odd("alice", &["a.example"], Odd { serial: Some(8), ..Odd::default() });
    let list = scene.ours.revoke(&[8]);
    let server = scene.server(|tls| tls.crl_file = Some(list));
    assert!(meet(&server, &scene.client(Some(&good)), "127.0.0.1").await.0.is_ok());
    let (called, calling) = meet(&server, &scene.client(Some(&revoked)), "127.0.0.1").await;
    assert!(called.unwrap_err().contains("was revoked") && calling.unwrap_err().contains("as revoked"));
    // A CRL from another CA does not cover these certificates.
    let strange = scene.theirs.revoke(&[8]);
    let server = scene.server(|tls| tls.crl_file = Some(strange));
    assert!(
        meet(&server, &scene.client(Some(&good)), "127.0.0.1")
            .await
            .0
            .unwrap_err()
            .contains("no revocation list")
    );
    for (allowed, is_good) in [
        (AllowedName::CommonName("alice".into()), true),
        (AllowedName::CommonName("bob".into()), false),
        (AllowedName::Hostname("a.example".into()), true),
        (AllowedName::Hostname("b.example".into()), false),
    ] {
        let server = scene.server(|tls| tls.allowed = Some(allowed.clone()));
        assert_eq!(
            meet(&server, &scene.client(Some(&good)), "127.0.0.1").await.0.is_ok(),
            is_good,
            "{allowed:?}"
        );
    }
}

#[tokio::test]
async fn an_expired_certificate_is_let_in_for_its_renewal_as_long_as_that_is_allowed() {
    let scene = Scene::new();
    let day = std::time::Duration::from_secs(86_400);
    let server = scene.server(|tls| tls.renewal_grace = day);
    let ended = |ago: i64| {
        scene.ours.issue_odd("m", &[], Odd { begins: Some(-ago - 9), ends: Some(-ago), ..Odd::default() })
    };
    assert!(meet(&server, &scene.client(Some(&ended(3600))), "127.0.0.1").await.0.is_ok());
    assert!(meet(&server, &scene.client(Some(&ended(90_000))), "127.0.0.1").await.0.is_err());
}

#[tokio::test]
async fn new_files_count_from_the_next_handshake_on_and_broken_ones_do_not() {
    let scene = Scene::new();
    let shown = scene.ours.issue("first", &["127.0.0.1"]);
    let server = TlsServer::new(listener(&shown, None), ListenerKind::Clients, Vec::new()).unwrap();
    let name = async || {
        let tcp = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let address = tcp.local_addr().unwrap();
        let called = async {
            let (stream, from) = tcp.accept().await.unwrap();
            server.accept(stream, from.ip()).await.map(drop)
        };
        let client = scene.client(None);
        let calling = async { client.connect(TcpStream::connect(address).await.unwrap(), "127.0.0.1").await };
        let (called, calling) = tokio::join!(called, calling);
        called.unwrap();
        calling.unwrap().certificate().and_then(|shown| shown.common_name.clone()).unwrap()
    };
    assert_eq!(name().await, "first");
    fs::write(&shown.cert, "broken").unwrap();
    assert_eq!(name().await, "first");
    let second = scene.ours.issue("second", &["127.0.0.1"]);
    fs::copy(&second.cert, &shown.cert).unwrap();
    assert_eq!(name().await, "first", "the key is another one's yet");
    fs::copy(&second.key, &shown.key).unwrap();
    assert_eq!(name().await, "second");
}

#[tokio::test]
async fn a_certificate_that_signs_itself_is_trusted_as_it_is() {
    let scene = Scene::new();
    let mut params = rcgen::CertificateParams::new(vec!["127.0.0.1".into()]).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    params.distinguished_name.push(rcgen::DnType::CommonName, "both");
    let key = rcgen::KeyPair::generate().unwrap();
    let pair = Pair { cert: scene.folder.path().join("both.crt"), key: scene.folder.path().join("both.key") };
    fs::write(&pair.cert, params.self_signed(&key).unwrap().pem()).unwrap();
    fs::write(&pair.key, key.serialize_pem()).unwrap();
    let server =
        TlsServer::new(listener(&pair, Some(&pair.cert)), ListenerKind::Clients, Vec::new()).unwrap();
    let client = TlsClient::new(&caller(&pair.cert, Some(&pair))).unwrap();
    assert_eq!(meet(&server, &client, "127.0.0.1").await, (Ok(Some("both".into())), Ok(())));
    assert!(meet(&server, &client, "127.0.0.2").await.1.unwrap_err().contains("for another host"));
}

/// Without these checks, the holder of a CA key could bypass its constraints by creating an intermediate CA.
#[tokio::test]
async fn an_authority_is_held_to_what_it_may_sign() {
    use rcgen::{BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer};
    use rcgen::{KeyPair, KeyUsagePurpose};
    type Change = fn(&mut CertificateParams);
    let scene = Scene::new();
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
        let file = scene.folder.path().join("root.pem");
        fs::write(&file, root.self_signed(&key).unwrap().pem()).unwrap();
        let (mut signer, mut chain) = (Issuer::new(root, key), String::new());
        for (at, change) in below.iter().enumerate() {
            let (between, key) = (authority(&format!("between {at}"), *change), KeyPair::generate().unwrap());
            chain = between.signed_by(&key, &signer).unwrap().pem() + &chain;
            signer = Issuer::new(between, key);
        }
        let key = KeyPair::generate().unwrap();
        let leaf = named("eve", &["127.0.0.1"], IsCa::NoCa).signed_by(&key, &signer).unwrap().pem();
        let path = |name: &str| scene.folder.path().join(name);
        let pair = Pair { cert: path("eve.crt"), key: path("eve.key") };
        fs::write(&pair.cert, leaf + &chain).unwrap();
        fs::write(&pair.key, key.serialize_pem()).unwrap();
        let server = scene.server(|tls| tls.trusted_ca_file = Some(file.clone()));
        assert_eq!(meet(&server, &scene.client(Some(&pair)), "127.0.0.1").await.0.is_ok(), callers, "{case}");
        let server = TlsServer::new(listener(&pair, None), ListenerKind::Clients, Vec::new()).unwrap();
        let client = TlsClient::new(&caller(&file, None)).unwrap();
        assert_eq!(meet(&server, &client, "127.0.0.1").await.1.is_ok(), servers, "{case}");
    }
}

#[tokio::test]
async fn a_certificate_is_revoked_although_the_next_one_of_the_listener_is_broken() {
    let scene = Scene::new();
    let alice = scene.ours.issue_odd("alice", &[], Odd { serial: Some(8), ..Odd::default() });
    let shown = scene.ours.issue("store", &["127.0.0.1"]);
    let list = scene.ours.revoke(&[7]);
    let tls = ListenerTls { crl_file: Some(list.clone()), ..listener(&shown, Some(&scene.ours.file)) };
    let server = TlsServer::new(tls, ListenerKind::Clients, Vec::new()).unwrap();
    let client = scene.client(Some(&alice));
    assert!(meet(&server, &client, "127.0.0.1").await.0.is_ok());
    fs::write(&shown.cert, "broken").unwrap();
    assert!(meet(&server, &client, "127.0.0.1").await.0.is_ok());
    fs::copy(scene.ours.revoke(&[7, 8]), &list).unwrap();
    assert!(meet(&server, &client, "127.0.0.1").await.0.unwrap_err().contains("was revoked"));
}

#[tokio::test]
async fn a_member_calls_none_whose_name_it_would_not_let_in() {
    let scene = Scene::new();
    let server = scene.server(|tls| tls.auth = ClientCertAuth::Off);
    for (name, is_good) in [("store", true), ("other", false)] {
        let allowed = Some(AllowedName::CommonName(name.into()));
        let own = ListenerTls {
            allowed,
            ..listener(&scene.ours.issue("store", &["127.0.0.1"]), Some(&scene.ours.file))
        };
        let client = TlsClient::new(&own.client_tls()).unwrap();
        assert_eq!(meet(&server, &client, "127.0.0.1").await.1.is_ok(), is_good, "{name}");
    }
}

#[tokio::test]
async fn of_two_common_names_the_last_one_counts() {
    let scene = Scene::new();
    let server = scene.server(|_| {});
    let both = scene.ours.issue_odd("bob", &[], Odd { second_name: Some("alice"), ..Odd::default() });
    assert_eq!(meet(&server, &scene.client(Some(&both)), "127.0.0.1").await.0, Ok(Some("alice".into())));
}

/// `openssl x509 -req` creates version 1 certificates unless extensions are given.
#[tokio::test]
async fn callers_may_show_certificates_of_version_1_and_servers_may_not() {
    let data = |name: &str| PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/data/tls").join(name);
    let pair = Pair { cert: data("version-1.pem"), key: data("version-1.key") };
    let scene = Scene::new();
    let server = scene.server(|tls| tls.trusted_ca_file = Some(data("ca.pem")));
    let client = scene.client(Some(&pair));
    assert_eq!(meet(&server, &client, "127.0.0.1").await, (Ok(Some("version-1".into())), Ok(())));
    assert!(meet(&scene.server(|_| {}), &client, "127.0.0.1").await.0.is_err(), "of another authority");
    let server = TlsServer::new(listener(&pair, None), ListenerKind::Clients, Vec::new()).unwrap();
    let client = TlsClient::new(&caller(&data("ca.pem"), None)).unwrap();
    assert!(meet(&server, &client, "127.0.0.1").await.1.is_err());
}

#[tokio::test]
async fn members_are_let_in_from_where_their_certificates_say() {
    let scene = Scene::new();
    let store = scene.ours.issue("store", &["127.0.0.1"]);
    for (hosts, is_good) in [(&["127.0.0.1"][..], true), (&["10.0.0.9"], false), (&[], true)] {
        let server =
            TlsServer::new(listener(&store, Some(&scene.ours.file)), ListenerKind::Peers, Vec::new())
                .unwrap();
        let client = scene.client(Some(&scene.ours.issue("member", hosts)));
        assert_eq!(meet(&server, &client, "127.0.0.1").await.0.is_ok(), is_good, "{hosts:?}");
    }
}

#[tokio::test]
async fn what_speaks_no_tls_is_known_as_such() {
    let scene = Scene::new();
    let tcp = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let address = tcp.local_addr().unwrap();
    let plain = async {
        let mut stream = tcp.accept().await.unwrap().0;
        stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.unwrap();
        let _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
    };
    let client = scene.client(None);
    let calling = async {
        let error =
            client.connect(TcpStream::connect(address).await.unwrap(), "127.0.0.1").await.unwrap_err();
        describe_tls_error(&error).unwrap()
    };
    assert_eq!(tokio::join!(plain, calling).1, "the peer does not use TLS");
    let server = scene.server(|_| {});
    let (one, mut other) = tokio::join!(async { tcp.accept().await.unwrap().0 }, async {
        TcpStream::connect(address).await.unwrap()
    });
    other.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let error = server.accept(one, IpAddr::from([127, 0, 0, 1])).await.unwrap_err();
    assert_eq!(describe_tls_error(&error).unwrap(), "the peer does not use TLS");
}

#[test]
fn mistakes_in_files_are_named() {
    let scene = Scene::new();
    let (one, other) = (scene.ours.issue("one", &[]), scene.ours.issue("other", &[]));
    let path = |name: &str, text: &str| {
        let path = scene.folder.path().join(name);
        fs::write(&path, text).unwrap();
        path
    };
    let refused = |pair: Pair| {
        TlsServer::new(listener(&pair, None), ListenerKind::Clients, Vec::new()).unwrap_err().to_string()
    };
    let mixed = refused(Pair { cert: one.cert.clone(), key: other.key.clone() });
    assert!(mixed.contains("does not match the certificate"), "{mixed}");
    let missing = refused(Pair { cert: "/nowhere".into(), key: other.key.clone() });
    assert!(missing.contains("/nowhere") && missing.contains("No such file"), "{missing}");
    let empty = refused(Pair { cert: path("empty", ""), key: other.key.clone() });
    assert!(empty.contains("contains no PEM certificate"), "{empty}");
    let secret =
        refused(Pair { cert: one.cert, key: path("key", "-----BEGIN PRIVATE KEY-----\n!!271828\n") });
    assert!(
        secret.contains("contains no unencrypted PEM private key") && !secret.contains("271828"),
        "{secret}"
    );
}
