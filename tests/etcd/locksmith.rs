//! Replays the exact requests of locksmith 0.6.2 against Muster's store and etcd, to check that it shares the reboot
//! lock with Muster.

use serde_json::Value;

use muster_model::records::reboot::RebootGroup;
use muster_reboot::lock::RebootLock;
use muster_reboot::policy::semaphore::SemaphoreChange;

use crate::common;
use common::etcd::Etcd;
use common::http::{Connection, RawResponse};
use common::reboot::{client_for_url, id};
use common::store::Cluster;

const KEY: &str = "/v2/keys/coreos.com/updateengine/rebootlock/semaphore";
const INITIAL_SEMAPHORE: &str = "%7B%22semaphore%22%3A1%2C%22max%22%3A1%2C%22holders%22%3Anull%7D";
const HELD_SEMAPHORE: &str = "%7B%22semaphore%22%3A0%2C%22max%22%3A1%2C%22holders%22%3A%5B%22a%22%5D%7D";
const RELEASED_SEMAPHORE: &str = "%7B%22semaphore%22%3A1%2C%22max%22%3A1%2C%22holders%22%3A%5B%5D%7D";

/// Sends locksmith's GET and PUT requests as captured on the wire.
struct Locksmith(Connection);

impl Locksmith {
    fn connect(url: &str) -> Self {
        Self(Connection::open(url).expect("a connection"))
    }

    fn request(&mut self, method: &str, target: &str, rest: &str) -> RawResponse {
        let host = self.0.host().to_string();
        let head =
            format!("{method} {target} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: Go-http-client/1.1\r\n");
        self.0.send_raw(format!("{head}{rest}").as_bytes()).expect("it is sent");
        let response = self.0.read_head().expect("a head");
        self.0.read_body(method, response).expect("a body")
    }

    /// The document and the index at which it was written.
    fn get(&mut self) -> (Value, u64) {
        let target = format!("{KEY}?quorum=false&recursive=false&sorted=false");
        let response = self.request("GET", &target, "Accept-Encoding: gzip\r\n\r\n");
        assert_eq!(response.status, 200, "{}", response.text());
        let node = &response.json()["node"];
        let document = node["value"].as_str().expect("a value");
        (
            serde_json::from_str(document).expect("a document"),
            node["modifiedIndex"].as_u64().expect("an index"),
        )
    }

    /// Writes the semaphore. Returns the HTTP status and the etcd error code, if any.
    fn put(&mut self, condition: &str, document: &str) -> (u16, Option<u64>) {
        let form = format!("value={document}");
        let rest = format!(
            "Content-Length: {}\r\nContent-Type: application/x-www-form-urlencoded\r\nAccept-Encoding: gzip\r\n\r\n{form}",
            form.len()
        );
        let response = self.request("PUT", &format!("{KEY}?{condition}"), &rest);
        (response.status, response.json()["errorCode"].as_u64())
    }
}

/// A machine with locksmith and one with Muster take turns.
async fn take_turns(url: &str) {
    let mut locksmith = Locksmith::connect(url);
    let ours = RebootLock::new(client_for_url(url), &RebootGroup::default());
    assert_eq!(locksmith.put("prevExist=false", INITIAL_SEMAPHORE), (201, None));
    assert_eq!(
        locksmith.put("prevExist=false", INITIAL_SEMAPHORE),
        (412, Some(105)),
        "locksmith's create at each start must fail"
    );

    let (document, index) = locksmith.get();
    assert_eq!(document, serde_json::json!({"semaphore": 1, "max": 1, "holders": null}));
    assert_eq!(locksmith.put(&format!("prevIndex={index}"), HELD_SEMAPHORE), (200, None));
    let refusal = ours.acquire(&id("b")).await.expect_err("locksmith has the only slot").to_string();
    assert!(refusal.contains("taken"), "{refusal}");

    let (_, index) = locksmith.get();
    assert_eq!(locksmith.put(&format!("prevIndex={index}"), RELEASED_SEMAPHORE), (200, None));
    assert_eq!(ours.acquire(&id("b")).await.expect("it is free").outcome, SemaphoreChange::Changed);
    assert_eq!(
        locksmith.put(&format!("prevIndex={}", index + 1), HELD_SEMAPHORE),
        (412, Some(101)),
        "a stale index must be rejected"
    );
    let (document, _) = locksmith.get();
    assert_eq!(document, serde_json::json!({"semaphore": 0, "max": 1, "holders": ["b"]}));

    ours.release(&id("b")).await.expect("a response");
    let (document, index) = locksmith.get();
    assert_eq!(document["semaphore"], 1);
    assert_eq!(locksmith.put(&format!("prevIndex={index}"), HELD_SEMAPHORE), (200, None));
}

#[tokio::test]
async fn lock_is_shared_with_locksmith_on_muster_store() {
    let cluster = Cluster::start(1, &[]);
    take_turns(&cluster.nodes[0].url()).await;
}

#[tokio::test]
async fn lock_is_shared_with_locksmith_on_etcd() {
    let Some(etcd) = Etcd::start() else { return };
    take_turns(&etcd.url()).await;
}
