//! Runs real agents of 20 simulated machines against a store. `contrib/scale` measures larger clusters.

use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout};

use muster_client::Client;
use muster_config::{ClientFragment, ClientSettings};

use crate::common::http;
use crate::common::store::{Cluster, Node};

#[path = "../scale/machines.rs"]
#[allow(dead_code)]
mod machines;
#[path = "../scale/workload.rs"]
#[allow(dead_code)]
mod workload;

use machines::{Machines, Services};
use workload::{submit_units, wait_for_machines, wait_for_units};

const STEP_TIMEOUT: Duration = Duration::from_secs(600);

/// The listing from which a command takes the state of one unit has none of the other units, and the answers are those of
/// the commands that read everything.
fn require_reads_of_one_unit(node: &Node) {
    let listing =
        |query: &str| node.request("GET", &format!("/v2/keys/muster/machines?recursive=true{query}"), None);
    let (all, one) = (listing("").text(), listing("&contains=web%407.service+%2Finfo").text());
    assert_eq!([&all, &one].map(|text| text.matches("/units/").count()), [200, 1]);
    assert_eq!(one.matches("/info\"").count(), 20);
    assert_eq!(listing(&format!("&contains={}", "x".repeat(2049))).json()["errorCode"], 209);

    let status = |units: &str| -> Vec<serde_json::Value> {
        serde_json::from_str(&node.muster(&["-o", "json", "unit", "status", units])).expect("JSON")
    };
    let (all, one) = (status("*"), status("web@7"));
    assert!(all.len() == 200 && one.len() == 1 && all.contains(&one[0]), "{one:?}");
    assert!(node.muster(&["why", "web@7"]).contains("web@7.service runs on"));

    let list = |words: &[&str]| -> Vec<serde_json::Value> {
        serde_json::from_str(&node.muster(&[&["-o", "json"], words].concat())).expect("JSON")
    };
    let (all, one) = (list(&["unit", "ls"]), list(&["unit", "ls", "web@7"]));
    assert!(one.len() == 1 && all.contains(&one[0]), "{one:?}");
    let id = one[0]["machine"].as_str().expect("a machine");
    let status = node.muster(&["machine", "status", id]);
    assert_eq!(
        status.matches(" active ").count(),
        all.iter().filter(|row| row["machine"] == id).count(),
        "{status}"
    );
    assert!(!status.contains("being removed"), "{status}");
}

#[test]
fn an_idle_cluster_writes_only_refreshes_and_units_of_lost_machines_restart() {
    let cluster = Cluster::start(3, &[]);
    let urls: Vec<String> = cluster.nodes.iter().map(|node| node.url()).collect();
    let writes = || -> f64 {
        let metrics = http::request(&urls[0], "GET", "/metrics", None).expect("read the metrics").text();
        let series = metrics.lines().filter(|line| line.starts_with("etcd_debugging_store_writes_total"));
        series.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
    };
    let fragment = ClientFragment { endpoints: Some(urls.clone()), ..ClientFragment::default() };
    let settings = ClientSettings::try_from(fragment).expect("valid client settings");
    let mut machines = Machines::new();
    machines.start(&settings, 0..1, Services::Agent);
    machines.start(&settings, 1..20, Services::Agent);
    machines::runtime().block_on(async {
        let client = Client::new(&settings).expect("create a client");
        timeout(STEP_TIMEOUT, wait_for_machines(&client, 20)).await.expect("all machines register");
        submit_units(&client, 0..200, "").await;
        timeout(STEP_TIMEOUT, wait_for_units(&client, 200)).await.expect("all units start");

        // Let the writes that follow the last starts finish.
        sleep(Duration::from_secs(5)).await;
        let (started, before) = (Instant::now(), writes());
        sleep(Duration::from_secs(10)).await;
        let rate = (writes() - before) / started.elapsed().as_secs_f64();
        // In 10 s, each machine refreshes its presence three times and the scheduler renews its lease six times.
        let expected = (20.0 * 3.0 + 6.0) / 10.0;
        assert!(rate < expected * 1.5, "{rate} writes per second");

        require_reads_of_one_unit(&cluster.nodes[0]);

        machines.power_off(4);
        timeout(STEP_TIMEOUT, wait_for_machines(&client, 16)).await.expect("the lost machines expire");
        timeout(STEP_TIMEOUT, wait_for_units(&client, 200)).await.expect("their units restart");
    });
}
