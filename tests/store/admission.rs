//! Joining with a token: use limits, role assignment and rejection messages.

use std::time::Duration;

use url::form_urlencoded::byte_serialize;

use muster_base::clock::wall_time;
use muster_model::RecordTime;
use muster_model::records::certificate::{CertificateRequests, JoinRequest, JoinResponse};
use muster_model::records::token::{JoinRole, JoinToken, TOKEN_RETENTION_SECONDS};
use muster_trust::Certificate;
use muster_trust::authority::{CertificateAuthority, PrivateKey};
use muster_trust::token::JoinSecret;

use crate::common;
use common::http::{self, RawResponse};
use common::store::Cluster;

const HOUR_SECONDS: u64 = 60 * 60;

/// Starts a cluster whose nodes hold the CA key.
fn start_cluster_with_ca(count: usize) -> Cluster {
    let mut cluster = Cluster::prepare(count, &[]);
    let authority = CertificateAuthority::create(wall_time()).expect("an authority");
    let files = [("CERT", authority.pem().to_string()), ("KEY", authority.key_pem())];
    for (name, text) in files {
        let path = cluster.directory().join(name);
        std::fs::write(&path, text).expect("the file is written");
        for node in &mut cluster.nodes {
            let variable = format!("MUSTER_STORE_AUTHORITY_{name}_FILE");
            node.environment.push((variable, path.display().to_string()));
        }
    }
    cluster.nodes.iter_mut().for_each(|node| node.launch());
    cluster.nodes.iter_mut().for_each(|node| node.wait_until_healthy());
    cluster
}

struct Machine {
    id: String,
    keys: [PrivateKey; 3],
}

impl Machine {
    fn new(digit: char) -> Self {
        let id = std::iter::repeat_n(digit, 32).collect();
        Self { id, keys: [(); 3].map(|()| PrivateKey::generate().expect("a key")) }
    }

    fn join_request(&self, secret: &JoinSecret, change: impl FnOnce(&mut JoinRequest)) -> String {
        let [machine, store, root] =
            [0, 1, 2].map(|key: usize| self.keys[key].signing_request(&[]).expect("a request"));
        let mut request = JoinRequest {
            secret: secret.reveal(),
            machine: self.id.parse().expect("an id"),
            hostname: format!("host-{}", &self.id[..1]),
            time: RecordTime::new(wall_time()),
            peer_url: format!("https://host-{}:2380", &self.id[..1]),
            requests: CertificateRequests { machine, store, root },
        };
        change(&mut request);
        serde_json::to_string(&request).expect("serialize to JSON")
    }
}

fn join(url: &str, request: &str) -> RawResponse {
    http::request(url, "POST", "/muster/v1/join", Some(request)).expect("receive a response")
}

fn error_message(answer: &RawResponse) -> String {
    answer.json()["message"].as_str().unwrap_or_default().into()
}

fn make_token(url: &str, machines: Option<u32>, ttl: u64, change: impl FnOnce(&mut JoinToken)) -> JoinSecret {
    let secret = JoinSecret::generate().expect("a secret");
    let since = RecordTime::new(wall_time());
    let mut token = JoinToken {
        role: JoinRole::Auto,
        max_uses: machines,
        created_at: since,
        expires_at: None,
        revoked: false,
        uses: vec![],
    };
    change(&mut token);
    let value = serde_json::to_string(&token).expect("serialize to JSON");
    let form = format!("ttl={ttl}&value={}", byte_serialize(value.as_bytes()).collect::<String>());
    let target = format!("/v2/keys/muster/tokens/{}", secret.hash());
    assert_eq!(http::request(url, "PUT", &target, Some(&form)).expect("receive a response").status, 201);
    secret
}

#[test]
fn single_use_token_admits_one_of_many_concurrent_joins() {
    let cluster = start_cluster_with_ca(3);
    let urls: Vec<String> = cluster.nodes.iter().map(|node| node.url()).collect();
    let secret = make_token(&urls[0], Some(1), HOUR_SECONDS + TOKEN_RETENTION_SECONDS, |_| {});
    let machines: Vec<Machine> = "123456".chars().map(Machine::new).collect();
    let answers: Vec<RawResponse> = std::thread::scope(|scope| {
        let ask = |(index, machine): (usize, &Machine)| {
            let (url, request) = (urls[index % 3].clone(), machine.join_request(&secret, |_| {}));
            scope.spawn(move || join(&url, &request))
        };
        let threads: Vec<_> = machines.iter().enumerate().map(ask).collect();
        threads.into_iter().map(|threads| threads.join().expect("no panic")).collect()
    });
    let winners: Vec<usize> = (0..6).filter(|index| answers[*index].status == 200).collect();
    let [winner] = winners[..] else { panic!("{winners:?} were let in: {answers:?}") };
    let refused = answers
        .iter()
        .filter(|answer| answer.status == 403 && error_message(answer).contains("was used by host-"));
    assert_eq!(refused.count(), 5, "{answers:?}");

    // The response may be lost, so any node accepts a retry from the same machine with the same keys.
    let first: JoinResponse = serde_json::from_str(&answers[winner].text()).expect("parse the join response");
    let again = join(&urls[(winner + 1) % 3], &machines[winner].join_request(&secret, |_| {}));
    let again: JoinResponse = serde_json::from_str(&again.text()).expect("parse the join response");
    assert_eq!(again.admission, first.admission);
    let certificate = Certificate::from_pem(&first.machine).expect("a certificate");
    assert_eq!(certificate.common_name, Some(format!("machine:{}", machines[winner].id)));
    assert_eq!(certificate.organizational_unit, Some(first.admission.to_string()));
    assert!(first.store.is_some(), "the store has fewer than three members that have joined");
}

#[test]
fn rejected_join_reports_cause_and_next_step() {
    let cluster = start_cluster_with_ca(1);
    let url = cluster.nodes[0].url();
    let machine = Machine::new('a');
    let good = make_token(&url, None, HOUR_SECONDS + TOKEN_RETENTION_SECONDS, |_| {});
    let refused = |request: &str, status: u16, expected: &str| {
        let answer = join(&url, request);
        assert_eq!(
            (answer.status, error_message(&answer).contains(expected)),
            (status, true),
            "{}",
            answer.text()
        );
    };

    let began = std::time::Instant::now();
    refused(
        &machine.join_request(&JoinSecret::generate().expect("a secret"), |_| {}),
        403,
        "muster token create",
    );
    assert!(began.elapsed() >= Duration::from_secs(1), "guessing must be slow");
    let expired = make_token(&url, None, TOKEN_RETENTION_SECONDS - 1, |_| {});
    refused(&machine.join_request(&expired, |_| {}), 403, "this token has expired");
    let revoked =
        make_token(&url, None, HOUR_SECONDS + TOKEN_RETENTION_SECONDS, |token| token.revoked = true);
    refused(&machine.join_request(&revoked, |_| {}), 403, "was revoked");

    let late = RecordTime::new(wall_time() + Duration::from_secs(HOUR_SECONDS));
    refused(&machine.join_request(&good, |request| request.time = late), 400, "timedatectl");
    refused(&machine.join_request(&good, |request| request.requests.machine.clear()), 400, "signing request");
    refused("{}", 400, "invalid request body");
    refused(&"x".repeat(100_000), 400, "too large");

    // Simulate a cloned disk: the machine ID is already registered with another boot ID.
    let info = r#"{"id":"a","hostname":"the-original","boot_id":"another boot"}"#;
    let form = format!("value={}", byte_serialize(info.as_bytes()).collect::<String>());
    let target = format!("/v2/keys/muster/machines/{}/info", machine.id);
    assert_eq!(http::request(&url, "PUT", &target, Some(&form)).expect("receive a response").status, 201);
    refused(&machine.join_request(&good, |_| {}), 409, "the-original");
    assert_eq!(http::request(&url, "DELETE", &target, None).expect("receive a response").status, 200);
    assert_eq!(join(&url, &machine.join_request(&good, |_| {})).status, 200);
    // A machine that has joined and is running may repeat its request with the same key.
    assert_eq!(http::request(&url, "PUT", &target, Some(&form)).expect("receive a response").status, 201);
    assert_eq!(join(&url, &machine.join_request(&good, |_| {})).status, 200);
}

#[test]
fn only_three_concurrent_joiners_become_store_members() {
    let cluster = start_cluster_with_ca(3);
    let urls: Vec<String> = cluster.nodes.iter().map(|node| node.url()).collect();
    let secret = make_token(&urls[0], None, HOUR_SECONDS + TOKEN_RETENTION_SECONDS, |_| {});
    let has_store = |(index, digit): (usize, char)| {
        let answer = join(&urls[index % 3], &Machine::new(digit).join_request(&secret, |_| {}));
        let answer: JoinResponse = serde_json::from_str(&answer.text()).expect("parse the join response");
        answer.store.is_some()
    };
    let stores: Vec<bool> = std::thread::scope(|scope| {
        let threads: Vec<_> =
            "12345678".chars().enumerate().map(|machine| scope.spawn(move || has_store(machine))).collect();
        threads.into_iter().map(|threads| threads.join().expect("no panic")).collect()
    });
    assert_eq!(stores.iter().filter(|has_store| **has_store).count(), 3, "{stores:?}");
}

#[test]
fn join_with_machine_id_of_existing_member_is_rejected() {
    let cluster = start_cluster_with_ca(1);
    let url = cluster.nodes[0].url();
    let secret = make_token(&url, None, HOUR_SECONDS + TOKEN_RETENTION_SECONDS, |_| {});
    for digit in "123".chars() {
        assert_eq!(join(&url, &Machine::new(digit).join_request(&secret, |_| {})).status, 200);
    }
    // The machine that owns this ID has no running agent, so only its membership reveals the conflict.
    let answer = join(&url, &Machine::new('3').join_request(&secret, |_| {}));
    let advice = format!("muster machine remove {}", "3".repeat(32));
    assert_eq!((answer.status, error_message(&answer).contains(&advice)), (409, true), "{}", answer.text());
}
