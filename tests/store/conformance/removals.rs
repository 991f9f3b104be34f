//! Adds and removes members in three-node clusters of Muster and etcd.

use super::difference;
use super::known_differences::is_dropped_member_change;
use crate::common::etcd::Etcd;
use crate::common::etcd_cluster::EtcdCluster;
use crate::common::http::{self, Connection, RawResponse};
use crate::common::store::Cluster;
use crate::common::{TIMEOUT, wait_for};

/// Suffixes that identify a member in placeholders such as `ID-0` and `PEER-NEW`.
const MEMBER_LABELS: [&str; 4] = ["0", "1", "2", "NEW"];

/// One node's client URL, with the IDs and URLs of its cluster's members.
struct ClusterView {
    url: String,
    /// Pairs of placeholder and value, including those of removed members.
    substitutions: Vec<(String, String)>,
}

impl ClusterView {
    /// Reads the IDs and URLs of the members `n0`, `n1` and `n2`.
    fn new(url: String) -> Self {
        let mut side = Self { url, substitutions: Vec::new() };
        for member in side.members() {
            let name = member["name"].as_str().expect("a name");
            side.add_substitutions(name.trim_start_matches('n'), &member);
        }
        assert_eq!(side.substitutions.len(), 9, "{:?}", side.substitutions);
        side
    }

    fn members(&self) -> Vec<serde_json::Value> {
        let list = http::request(&self.url, "GET", "/v2/members", None).expect("receive a response").json();
        list["members"].as_array().expect("members").clone()
    }

    fn add_substitutions(&mut self, label: &str, member: &serde_json::Value) {
        let own =
            [("ID", &member["id"]), ("PEER", &member["peerURLs"][0]), ("CLIENT", &member["clientURLs"][0])];
        for (kind, text) in own {
            if let Some(text) = text.as_str() {
                self.substitutions.push((format!("{kind}-{label}"), text.to_string()));
            }
        }
    }

    /// Sends a request, replacing placeholders with this cluster's values.
    fn request(&self, method: &str, target: &str, body: &str) -> RawResponse {
        let fill = |text: &str| {
            let upper = |(label, own): &(String, String)| (format!("UPPER-{label}"), own.to_uppercase());
            let all = self.substitutions.iter().map(upper).chain(self.substitutions.iter().cloned());
            all.fold(text.to_string(), |text, (label, own)| text.replace(&label, &own))
        };
        let (target, body) = (fill(target), fill(body));
        let mut connection = Connection::open(&self.url).expect("set up the connection");
        let head = format!("{method} {target} HTTP/1.1\r\nHost: h\r\nContent-Type: application/json\r\n");
        let request = format!("{head}Content-Length: {}\r\n\r\n{body}", body.len());
        connection.send_raw(request.as_bytes()).expect("send the request");
        let head = connection.read_head().expect("receive a response");
        connection.read_body(method, head).expect("receive a response")
    }

    /// Replaces this cluster's values with placeholders and sorts the members by placeholder.
    fn normalize(&self, mut answer: RawResponse) -> RawResponse {
        let mut text = answer.text();
        for (label, own) in &self.substitutions {
            text = text.replace(own, label);
        }
        if let Some((before, list)) = text.split_once("{\"members\":[") {
            let mut members: Vec<&str> = list.trim_end_matches("]}\n").split("},{").collect();
            let ends = |c: char| "{}".contains(c);
            members.iter_mut().for_each(|member| *member = member.trim_matches(ends));
            members.sort_by_key(|member| member.split("\"id\":\"").nth(1).map(str::to_string));
            text = format!("{before}{}", members.join("\n"));
        }
        answer.body = text.into_bytes();
        answer
    }

    /// Waits for a leader and returns the current index.
    fn index(&self) -> u64 {
        let mut index = 0;
        wait_for("a leader", TIMEOUT, || {
            let answer =
                http::request(&self.url, "GET", "/v2/keys/?quorum=true", None).expect("receive a response");
            index = if answer.status == 200 { answer.index() } else { 0 };
            index > 0
        });
        index
    }
}

/// Asserts that both clusters return the same response, with the given status.
#[track_caller]
fn compare(sides: &[ClusterView; 2], method: &str, target: &str, body: &str, status: u16) {
    let [ours, mut theirs] = sides.each_ref().map(|side| side.request(method, target, body));
    if is_dropped_member_change(target, &ours, &theirs) {
        theirs = sides[1].request(method, target, body);
    }
    let (ours, theirs) = (sides[0].normalize(ours), sides[1].normalize(theirs));
    if let Some(reason) = difference(&ours, &theirs) {
        panic!("{method} {target} {body}: {reason}\n{}\n{}", ours.text(), theirs.text());
    }
    assert_eq!(theirs.status, status, "{method} {target} {body}: {}", theirs.text());
}

/// Checks that invalid membership requests are rejected without advancing the index.
fn compare_rejections(sides: &[ClusterView; 2]) {
    let before = sides.each_ref().map(ClusterView::index);
    for id in ["abc", "ffffffffffffffff", "0", "00000000000000000001"] {
        compare(sides, "DELETE", &format!("/v2/members/{id}"), "", 404);
        let body = "{\"peerURLs\":[\"http://127.0.0.1:1\"]}";
        compare(sides, "PUT", &format!("/v2/members/{id}"), body, 404);
    }
    for id in ["x", "0xabc", "-1", "11112222333344445", "ID-1/x", "ID-1g", "%20", "leader"] {
        compare(sides, "DELETE", &format!("/v2/members/{id}"), "", 404);
    }
    for path in ["/v2/members", "/v2/members/"] {
        compare(sides, "DELETE", path, "", 405);
    }
    for urls in ["\"PEER-1\"", "\"PEER-0\",\"http://127.0.0.1:1\"", "\"http://127.0.0.1:1\",\"PEER-1\""] {
        let body = format!("{{\"peerURLs\":[{urls}]}}");
        wait_for("etcd to count all members as connected", TIMEOUT, || {
            sides[1].request("POST", "/v2/members", &body).status != 500
        });
        compare(sides, "POST", "/v2/members", &body, 409);
    }
    compare(sides, "PUT", "/v2/members/ID-0", "{\"peerURLs\":[\"PEER-1\"]}", 409);
    assert_eq!(sides.each_ref().map(ClusterView::index), before);
    compare(sides, "GET", "/v2/members", "", 200);
}

/// Removes a member and compares the responses to later requests for it.
fn remove_member(sides: &[ClusterView; 2], label: &str) {
    assert!(MEMBER_LABELS.contains(&label));
    let before = sides.each_ref().map(ClusterView::index);
    let id = format!("/v2/members/ID-{label}");
    wait_for("both to take the removal", TIMEOUT, || {
        sides.iter().all(|side| {
            let answer = side.request("DELETE", &id, "");
            // etcd wants all members to have been connected for a while.
            matches!(answer.status, 204 | 410)
        })
    });
    let steps = [0, 1].map(|side: usize| sides[side].index() - before[side]);
    assert_eq!(steps, [2, 2], "index steps of the removal of {label}");
    compare(sides, "DELETE", &id, "", 410);
    compare(sides, "DELETE", &format!("/v2/members/UPPER-ID-{label}"), "", 410);
    compare(sides, "PUT", &id, "{\"peerURLs\":[\"http://127.0.0.1:1\"]}", 500);
    compare(sides, "PUT", &id, "{\"peerURLs\":[\"PEER-1\"]}", 500);
    compare(sides, "PUT", &id, "x", 400);
    compare(sides, "GET", &id, "", 404);
    compare(sides, "GET", "/v2/members", "", 200);
    compare(sides, "GET", "/v2/members/", "", 200);
}

#[test]
fn members_of_three_are_removed_as_in_etcd() {
    if !Etcd::is_installed() {
        return;
    }
    let (trio, cluster) = (EtcdCluster::start(), Cluster::start(3, &[]));
    let all_named = |url: &str| {
        let list = http::request(url, "GET", "/v2/members", None).expect("receive a response").text();
        !list.contains("\"name\":\"\"") && !list.contains("\"clientURLs\":[]")
    };
    let urls = [cluster.nodes[0].url(), trio.url(0)];
    wait_for("all names to be known", TIMEOUT, || urls.iter().all(|url| all_named(url)));
    let mut sides = urls.map(ClusterView::new);
    compare(&sides, "GET", "/v2/members", "", 200);
    compare_rejections(&sides);
    let before = sides.each_ref().map(ClusterView::index);
    compare(&sides, "PUT", "/v2/members/ID-2", "{\"peerURLs\":[\"PEER-2\"]}", 204);
    let steps = [0, 1].map(|side: usize| sides[side].index() - before[side]);
    assert_eq!(steps, [1, 1], "index steps of a change");

    remove_member(&sides, "2");
    compare_rejections(&sides);

    // Add a member with a new ID, which then reuses the removed member's peer URL.
    let before = sides.each_ref().map(ClusterView::index);
    for side in &mut sides {
        let mut added = None;
        wait_for("a member to be added", TIMEOUT, || {
            let answer = side.request("POST", "/v2/members", "{\"peerURLs\":[\"http://127.0.0.1:1\"]}");
            added = (answer.status == 201).then(|| answer.json());
            added.is_some()
        });
        side.add_substitutions("NEW", &added.expect("the condition held"));
    }
    let steps = [0, 1].map(|side: usize| sides[side].index() - before[side]);
    assert_eq!(steps, [1, 1], "index steps of a new member");
    compare(&sides, "GET", "/v2/members", "", 200);
    // etcd accepts no further member until this one has started.
    compare(&sides, "PUT", "/v2/members/ID-NEW", "{\"peerURLs\":[\"PEER-1\"]}", 409);
    compare(&sides, "PUT", "/v2/members/ID-NEW", "{\"peerURLs\":[\"PEER-2\"]}", 204);
    compare(&sides, "GET", "/v2/members", "", 200);
    remove_member(&sides, "NEW");
}
