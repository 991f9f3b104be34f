//! Tests every client method against a real etcd, including watches across a server crash, and the
//! contract of the simulation's store model against a real Muster store.

#[path = "../contracts/store.rs"]
mod contract;

use std::time::Duration;

use nix::sys::signal::Signal;

use muster_client::{Client, ClientError, GetOptions};
use muster_config::{ClientFragment, ClientSettings, HumanDuration};

use crate::common;
use common::TIMEOUT;
use common::etcd::Etcd;
use common::store::Cluster;
use contract::{next_event, value};

fn client(endpoints: &[&str]) -> Client {
    let fragment = ClientFragment {
        endpoints: Some(endpoints.iter().map(|url| url.to_string()).collect()),
        request_timeout: Some(HumanDuration(Duration::from_secs(5))),
        ..ClientFragment::default()
    };
    Client::new(&ClientSettings::try_from(fragment).expect("valid settings")).expect("a client")
}

#[tokio::test]
async fn etcd_keeps_the_contract() {
    let Some(etcd) = Etcd::start() else { return };
    contract::run_without_faults(&client(&[&etcd.url()])).await;
}

#[tokio::test]
async fn muster_keeps_the_contract() {
    let cluster = Cluster::start(3, &[]);
    contract::run_without_faults(&contract::Members::client(&cluster, 0)).await;
    contract::run_with_faults(&cluster).await;
}

impl contract::Members for Cluster {
    fn client(&self, member: usize) -> Client {
        common::machines::client_with(&self.nodes[member].url(), TIMEOUT)
    }

    fn leader(&self) -> usize {
        Cluster::leader(self)
    }

    fn set_hung(&self, member: usize, is_hung: bool) {
        self.nodes[member].signal(if is_hung { Signal::SIGSTOP } else { Signal::SIGCONT });
    }
}

#[tokio::test]
async fn members_leader_and_raw_paths_are_readable() {
    let Some(etcd) = Etcd::start() else { return };
    let client = client(&[&etcd.url()]);
    let members = client.members().await.expect("members");
    let leader = client.leader().await.expect("a leader");
    assert_eq!(members, std::slice::from_ref(&leader));
    assert_eq!((leader.name.as_str(), leader.client_urls), ("default", vec![etcd.url()]));
    let endpoint = &client.endpoints()[0];
    assert_eq!(client.get_raw(endpoint, "/health").await.expect("health").0, 200);
    assert_eq!(client.get_raw(endpoint, "/no/such/page").await.expect("a response").0, 404);
}

#[tokio::test]
async fn watch_survives_server_crash_without_loss() {
    let Some(mut etcd) = Etcd::start() else { return };
    let client = client(&[&etcd.url()]);
    client.put("/w", &value("0")).await.expect("a key");
    let mut watch = client.watch("/w", false, None);
    watch.start().await.expect("the watch opens");
    assert!(tokio::time::timeout(Duration::from_millis(300), watch.next()).await.is_err());
    etcd.kill();
    // The watch detects the crash and starts reconnecting.
    assert!(tokio::time::timeout(Duration::from_millis(500), watch.next()).await.is_err());
    assert!(
        client.get("/w", &GetOptions::linearizable()).await.expect_err("the server is down").is_unavailable()
    );
    etcd.restart();
    client.put("/w", &value("1")).await.expect("a key");
    client.put("/w", &value("2")).await.expect("a key");
    assert_eq!(next_event(&mut watch).await.node.value.as_deref(), Some("1"));
    assert_eq!(next_event(&mut watch).await.node.value.as_deref(), Some("2"));
}

#[tokio::test]
async fn watch_reports_cleared_history() {
    let Some(etcd) = Etcd::start() else { return };
    let client = client(&[&etcd.url()]);
    let start = client.put("/w", &value("0")).await.expect("a key").index;
    for n in 0..1100 {
        client.put("/elsewhere", &value(&n.to_string())).await.expect("a key");
    }
    let mut watch = client.watch("/w", false, Some(start));
    let error = tokio::time::timeout(TIMEOUT, watch.next())
        .await
        .expect("a result before the timeout")
        .expect_err("gone");
    assert!(
        matches!(&error, ClientError::HistoryCleared { refusal } if refusal.code == 401 && refusal.index > 1000)
    );
}

#[tokio::test]
async fn watch_reports_recreated_store() {
    let Some(mut etcd) = Etcd::start() else { return };
    let client = client(&[&etcd.url()]);
    let mut last = 0;
    for n in 0..30 {
        last = client.put("/w", &value(&n.to_string())).await.expect("a key").index;
    }
    let mut watch = client.watch("/w", false, Some(last));
    assert!(tokio::time::timeout(Duration::from_millis(300), watch.next()).await.is_err());
    etcd.kill();
    etcd.restart_empty();
    let error = tokio::time::timeout(TIMEOUT, watch.next())
        .await
        .expect("a result before the timeout")
        .expect_err("gone");
    assert!(matches!(&error, ClientError::HistoryCleared { .. }), "{error}");
}

#[tokio::test]
async fn dead_endpoint_is_skipped() {
    let Some(etcd) = Etcd::start() else { return };
    // Port 1 is closed.
    let client = client(&["http://127.0.0.1:1", &etcd.url()]);
    client.put("/a", &value("1")).await.expect("the second endpoint takes the write");
    assert_eq!(
        client.get("/a", &GetOptions::default()).await.expect("a key").node.value.as_deref(),
        Some("1")
    );
}
