//! locksmith 0.6.2 and Muster share one lock: what its Go client sends, byte for byte, to Muster's store and to a real etcd.

use crate::common;

use common::etcd::Etcd;
use common::http::{Answer, Connection};
use common::reboot::{client_of, id};
use common::store::Cluster;
use muster::model::reboot::RebootGroup;
use muster::reboot::lock::RebootLock;
use muster::reboot::semaphore::SemaphoreChange;
use serde_json::Value;

const KEY: &str = "/v2/keys/coreos.com/updateengine/rebootlock/semaphore";
const NOBODY: &str = "%7B%22semaphore%22%3A1%2C%22max%22%3A1%2C%22holders%22%3Anull%7D";
const ITSELF: &str = "%7B%22semaphore%22%3A0%2C%22max%22%3A1%2C%22holders%22%3A%5B%22a%22%5D%7D";
const NOBODY_AGAIN: &str = "%7B%22semaphore%22%3A1%2C%22max%22%3A1%2C%22holders%22%3A%5B%5D%7D";

/// Both kinds of request, as they were seen on the wire.
struct Locksmith(Connection);

impl Locksmith {
    fn connect(url: &str) -> Self {
        Self(Connection::open(url).expect("a connection"))
    }

    fn say(&mut self, method: &str, target: &str, rest: &str) -> Answer {
        let host = self.0.host().to_string();
        let head =
            format!("{method} {target} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: Go-http-client/1.1\r\n");
        self.0.send_raw(format!("{head}{rest}").as_bytes()).expect("it is sent");
        let answer = self.0.read_head().expect("a head");
        self.0.read_body(method, answer).expect("a body")
    }

    /// The document and the index at which it was written.
    fn get(&mut self) -> (Value, u64) {
        let target = format!("{KEY}?quorum=false&recursive=false&sorted=false");
        let answer = self.say("GET", &target, "Accept-Encoding: gzip\r\n\r\n");
        assert_eq!(answer.status, 200, "{}", answer.text());
        let node = &answer.json()["node"];
        let document = node["value"].as_str().expect("a value");
        (
            serde_json::from_str(document).expect("a document"),
            node["modifiedIndex"].as_u64().expect("an index"),
        )
    }

    /// The status, and the error's code if it is one.
    fn put(&mut self, condition: &str, document: &str) -> (u16, Option<u64>) {
        let form = format!("value={document}");
        let rest = format!(
            "Content-Length: {}\r\nContent-Type: application/x-www-form-urlencoded\r\nAccept-Encoding: gzip\r\n\r\n{form}",
            form.len()
        );
        let answer = self.say("PUT", &format!("{KEY}?{condition}"), &rest);
        (answer.status, answer.json()["errorCode"].as_u64())
    }
}

/// A machine with locksmith and one with Muster take turns.
async fn take_turns(url: &str) {
    let mut locksmith = Locksmith::connect(url);
    let ours = RebootLock::new(client_of(url), &RebootGroup::default());
    assert_eq!(locksmith.put("prevExist=false", NOBODY), (201, None));
    assert_eq!(locksmith.put("prevExist=false", NOBODY), (412, Some(105)), "every start of it tries");

    let (document, index) = locksmith.get();
    assert_eq!(document, serde_json::json!({"semaphore": 1, "max": 1, "holders": null}));
    assert_eq!(locksmith.put(&format!("prevIndex={index}"), ITSELF), (200, None));
    let refusal = ours.acquire(&id("b")).await.expect_err("locksmith has the only slot").to_string();
    assert!(refusal.contains("taken"), "{refusal}");

    let (_, index) = locksmith.get();
    assert_eq!(locksmith.put(&format!("prevIndex={index}"), NOBODY_AGAIN), (200, None));
    assert_eq!(ours.acquire(&id("b")).await.expect("it is free").outcome, SemaphoreChange::Changed);
    assert_eq!(
        locksmith.put(&format!("prevIndex={}", index + 1), ITSELF),
        (412, Some(101)),
        "it is too late"
    );
    let (document, _) = locksmith.get();
    assert_eq!(document, serde_json::json!({"semaphore": 0, "max": 1, "holders": ["b"]}));

    ours.release(&id("b")).await.expect("an answer");
    let (document, index) = locksmith.get();
    assert_eq!(document["semaphore"], 1);
    assert_eq!(locksmith.put(&format!("prevIndex={index}"), ITSELF), (200, None));
}

#[tokio::test]
async fn locksmith_and_muster_take_turns_in_musters_store() {
    let cluster = Cluster::start(1, &[]);
    take_turns(&cluster.nodes[0].url()).await;
}

#[tokio::test]
async fn locksmith_and_muster_take_turns_in_etcd() {
    let Some(etcd) = Etcd::start() else { return };
    take_turns(&etcd.url()).await;
}
