//! Once a watch on any node has returned an event, a read on any node must show that change immediately.

use crate::common;

use std::process::{Command, Output, Stdio};

use common::http::Connection;
use common::store::{Cluster, Node};

/// Rounds over HTTP: each combination of writer, watcher and reader comes about 37 times.
const ROUNDS: usize = 1000;

/// Rounds with a process for each step.
const PROCESS_ROUNDS: usize = 54;

/// Which nodes write, watch and read in a round; all 27 combinations come in turn.
fn roles(round: usize) -> [usize; 3] {
    [round % 3, round / 3 % 3, round / 9 % 3]
}

/// Persistent connections to one node.
struct NodeConnections {
    write: Connection,
    watch: Connection,
    read: Connection,
}

impl NodeConnections {
    fn open(node: &Node) -> Self {
        let [write, watch, read] =
            [(); 3].map(|()| Connection::open(&node.url()).expect("set up the connection"));
        Self { write, watch, read }
    }
}

/// The index and value of a node in an answer or event.
fn index_and_value(json: &serde_json::Value) -> (u64, String) {
    let node = &json["node"];
    (node["modifiedIndex"].as_u64().expect("an index"), node["value"].as_str().expect("a value").to_string())
}

impl NodeConnections {
    /// Opens a watch and waits until the node has registered it.
    fn begin_watch(&mut self, query: &str) {
        self.watch.send("GET", &format!("/v2/keys/w?wait=true{query}"), None).expect("a request");
        assert_eq!(self.watch.read_head().expect("headers come at once").status, 200);
    }

    /// Reads the event. Leaves the end of the response to `end_watch`, so that the next read starts immediately.
    fn next_event(&mut self) -> (u64, String) {
        let event = self.watch.chunk().expect("an event").expect("an event");
        index_and_value(&serde_json::from_slice(&event).expect("JSON"))
    }

    fn end_watch(&mut self) {
        assert!(self.watch.chunk().expect("the end").is_none());
    }

    fn get(&mut self, query: &str) -> (u64, String) {
        let answer =
            self.read.request("GET", &format!("/v2/keys/w{query}"), None).expect("receive a response");
        assert_eq!(answer.status, 200, "{}", answer.text());
        index_and_value(&answer.json())
    }
}

#[test]
fn get_on_any_node_reflects_watch_event_from_any_node() {
    let cluster = Cluster::start(3, &[]);
    let mut connections: Vec<NodeConnections> = cluster.nodes.iter().map(NodeConnections::open).collect();
    for round in 0..ROUNDS {
        let [writer, watcher, reader] = roles(round);
        connections[watcher].begin_watch("");
        // Do not wait for the write's response: only the watch event triggers the read.
        connections[writer]
            .write
            .send("PUT", "/v2/keys/w", Some(&format!("value={round}")))
            .expect("a request");
        loop {
            let event = connections[watcher].next_event();
            let got = connections[reader].get("");
            // The watching node has applied the event, so even a local read must show it.
            let local = connections[watcher].get("?quorum=false");
            connections[watcher].end_watch();
            if event.1 == round.to_string() {
                assert_eq!((&got, &local), (&event, &event), "round {round}");
                break;
            }
            // A watch without `waitIndex` on a lagging node may return an older event. That event must be visible too.
            assert!(
                got.0 >= event.0 && local.0 >= event.0,
                "round {round}: told {event:?}, got {got:?}, own {local:?}"
            );
            connections[watcher].begin_watch(&format!("&waitIndex={}", event.0 + 1));
        }
        let head = connections[writer].write.read_head().expect("receive a response");
        assert!(connections[writer].write.read_body("PUT", head).expect("receive a response").status < 300);
    }
}

fn muster(node: &Node, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_muster"));
    command.env("MUSTER_ENDPOINTS", node.url()).env_remove("MUSTER_CONFIG").args(arguments);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn successful_stdout(output: &Output) -> String {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).trim_end().to_string()
}

#[test]
fn kv_get_reflects_kv_watch_event() {
    let cluster = Cluster::start(3, &[]);
    for round in 0..PROCESS_ROUNDS {
        let [writer, watcher, reader] = roles(round).map(|node| &cluster.nodes[node]);
        let value = format!("value {round}");
        let before = writer.request("PUT", "/v2/keys/mark", Some("value=x")).index().to_string();
        let watch =
            muster(watcher, &["kv", "watch", "--after-index", &before, "/w"]).spawn().expect("muster runs");
        successful_stdout(&muster(writer, &["kv", "set", "/w", &value]).output().expect("muster runs"));
        assert_eq!(successful_stdout(&watch.wait_with_output().expect("muster ran")), value);
        let get = muster(reader, &["kv", "get", "/w"]).output().expect("muster runs");
        assert_eq!(successful_stdout(&get), value, "round {round}");
    }
}
