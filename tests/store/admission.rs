//! Machines that join by a token, as the store's nodes let them in: who is counted, who is refused and with which words.

use crate::common;

use std::time::Duration;

use common::http::{self, Answer};
use common::store::Cluster;
use muster::clock::wall_time;
use muster::model::RecordTime;
use muster::model::certificate::{CertificateRequests, JoinRequest, JoinResponse};
use muster::model::token::{JoinRole, JoinToken, TOKEN_RETENTION_SECONDS};
use muster::trust::Certificate;
use muster::trust::authority::{CertificateAuthority, PrivateKey};
use muster::trust::token::JoinSecret;
use url::form_urlencoded::byte_serialize;

const HOUR: u64 = 60 * 60;

/// A cluster whose nodes can sign.
fn cluster(count: usize) -> Cluster {
    let mut cluster = Cluster::prepare(count, &[]);
    let authority = CertificateAuthority::create(wall_time()).expect("an authority");
    let files = [("CERT", authority.pem().to_string()), ("KEY", authority.key_pem())];
    for (name, text) in files {
        let path = cluster.folder().join(name);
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

/// A machine with its keys.
struct Machine {
    id: String,
    keys: [PrivateKey; 3],
}

impl Machine {
    fn new(digit: char) -> Self {
        let id = std::iter::repeat_n(digit, 32).collect();
        Self { id, keys: [(); 3].map(|()| PrivateKey::generate().expect("a key")) }
    }

    fn asks(&self, secret: &JoinSecret, change: impl FnOnce(&mut JoinRequest)) -> String {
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
        serde_json::to_string(&request).expect("it can be written")
    }
}

fn join(url: &str, request: &str) -> Answer {
    http::request(url, "POST", "/muster/v1/join", Some(request)).expect("an answer")
}

fn message(answer: &Answer) -> String {
    answer.json()["message"].as_str().unwrap_or_default().into()
}

fn make_token(url: &str, machines: Option<u32>, ttl: u64, change: impl FnOnce(&mut JoinToken)) -> JoinSecret {
    let secret = JoinSecret::generate().expect("a secret");
    let since = RecordTime::new(wall_time());
    let mut token =
        JoinToken { part: JoinRole::Auto, machines, since, until: None, revoked: false, used: vec![] };
    change(&mut token);
    let value = serde_json::to_string(&token).expect("it can be written");
    let form = format!("ttl={ttl}&value={}", byte_serialize(value.as_bytes()).collect::<String>());
    let target = format!("/v2/keys/muster/tokens/{}", secret.hash());
    assert_eq!(http::request(url, "PUT", &target, Some(&form)).expect("an answer").status, 201);
    secret
}

#[test]
fn a_token_for_one_machine_lets_one_in_however_many_ask_at_once_and_wherever() {
    let cluster = cluster(3);
    let urls: Vec<String> = cluster.nodes.iter().map(|node| node.url()).collect();
    let secret = make_token(&urls[0], Some(1), HOUR + TOKEN_RETENTION_SECONDS, |_| {});
    let machines: Vec<Machine> = "123456".chars().map(Machine::new).collect();
    let answers: Vec<Answer> = std::thread::scope(|scope| {
        let ask = |(place, machine): (usize, &Machine)| {
            let (url, request) = (urls[place % 3].clone(), machine.asks(&secret, |_| {}));
            scope.spawn(move || join(&url, &request))
        };
        let asked: Vec<_> = machines.iter().enumerate().map(ask).collect();
        asked.into_iter().map(|asked| asked.join().expect("no panic")).collect()
    });
    let winners: Vec<usize> = (0..6).filter(|place| answers[*place].status == 200).collect();
    let [winner] = winners[..] else { panic!("{winners:?} were let in: {answers:?}") };
    let refused =
        answers.iter().filter(|answer| answer.status == 403 && message(answer).contains("was used by host-"));
    assert_eq!(refused.count(), 5, "{answers:?}");

    // The answer may have been lost: the same machine with the same keys is let in again, at another node as well.
    let first: JoinResponse = serde_json::from_str(&answers[winner].text()).expect("an answer to a machine");
    let again = join(&urls[(winner + 1) % 3], &machines[winner].asks(&secret, |_| {}));
    let again: JoinResponse = serde_json::from_str(&again.text()).expect("an answer to a machine");
    assert_eq!(again.admission, first.admission);
    let certificate = Certificate::from_pem(&first.machine).expect("a certificate");
    assert_eq!(certificate.common_name, Some(format!("machine:{}", machines[winner].id)));
    assert_eq!(certificate.organizational_unit, Some(first.admission.to_string()));
    assert!(first.store.is_some(), "the store has fewer than three members that have joined");
}

#[test]
fn whoever_is_not_let_in_is_told_why_and_what_to_do() {
    let cluster = cluster(1);
    let url = cluster.nodes[0].url();
    let machine = Machine::new('a');
    let good = make_token(&url, None, HOUR + TOKEN_RETENTION_SECONDS, |_| {});
    let refused = |request: &str, status: u16, words: &str| {
        let answer = join(&url, request);
        assert_eq!((answer.status, message(&answer).contains(words)), (status, true), "{}", answer.text());
    };

    let began = std::time::Instant::now();
    refused(&machine.asks(&JoinSecret::generate().expect("a secret"), |_| {}), 403, "muster token create");
    assert!(began.elapsed() >= Duration::from_secs(1), "guessing must be slow");
    let ended = make_token(&url, None, TOKEN_RETENTION_SECONDS - 1, |_| {});
    refused(&machine.asks(&ended, |_| {}), 403, "this token has expired");
    let revoked = make_token(&url, None, HOUR + TOKEN_RETENTION_SECONDS, |token| token.revoked = true);
    refused(&machine.asks(&revoked, |_| {}), 403, "was revoked");

    let late = RecordTime::new(wall_time() + Duration::from_secs(HOUR));
    refused(&machine.asks(&good, |request| request.time = late), 400, "timedatectl");
    refused(&machine.asks(&good, |request| request.requests.machine.clear()), 400, "signing request");
    refused("{}", 400, "invalid request body");
    refused(&"x".repeat(100_000), 400, "too large");

    // A copy of a disk: the same id, another boot.
    let info = r#"{"id":"a","hostname":"the-original","boot_id":"another boot"}"#;
    let form = format!("value={}", byte_serialize(info.as_bytes()).collect::<String>());
    let target = format!("/v2/keys/muster/machines/{}/info", machine.id);
    assert_eq!(http::request(&url, "PUT", &target, Some(&form)).expect("an answer").status, 201);
    refused(&machine.asks(&good, |_| {}), 409, "the-original");
    assert_eq!(http::request(&url, "DELETE", &target, None).expect("an answer").status, 200);
    assert_eq!(join(&url, &machine.asks(&good, |_| {})).status, 200);
    // It has joined, runs, and asks again with the same key.
    assert_eq!(http::request(&url, "PUT", &target, Some(&form)).expect("an answer").status, 201);
    assert_eq!(join(&url, &machine.asks(&good, |_| {})).status, 200);
}

#[test]
fn machines_beyond_the_third_get_no_node_of_the_store_also_when_all_ask_at_once() {
    let cluster = cluster(3);
    let urls: Vec<String> = cluster.nodes.iter().map(|node| node.url()).collect();
    let secret = make_token(&urls[0], None, HOUR + TOKEN_RETENTION_SECONDS, |_| {});
    let has_store = |(place, digit): (usize, char)| {
        let answer = join(&urls[place % 3], &Machine::new(digit).asks(&secret, |_| {}));
        let answer: JoinResponse = serde_json::from_str(&answer.text()).expect("an answer to a machine");
        answer.store.is_some()
    };
    let stores: Vec<bool> = std::thread::scope(|scope| {
        let asked: Vec<_> =
            "12345678".chars().enumerate().map(|machine| scope.spawn(move || has_store(machine))).collect();
        asked.into_iter().map(|asked| asked.join().expect("no panic")).collect()
    });
    assert_eq!(stores.iter().filter(|has_store| **has_store).count(), 3, "{stores:?}");
}

#[test]
fn nobody_becomes_a_member_by_saying_the_id_of_one() {
    let cluster = cluster(1);
    let url = cluster.nodes[0].url();
    let secret = make_token(&url, None, HOUR + TOKEN_RETENTION_SECONDS, |_| {});
    for digit in "123".chars() {
        assert_eq!(join(&url, &Machine::new(digit).asks(&secret, |_| {})).status, 200);
    }
    // Its agent is not there to object.
    let answer = join(&url, &Machine::new('3').asks(&secret, |_| {}));
    let advice = format!("muster machine remove {}", "3".repeat(32));
    assert_eq!((answer.status, message(&answer).contains(&advice)), (409, true), "{}", answer.text());
}
