//! The stream keeps the fields and the kinds of problems that version 0.2 sent.

use super::*;

const FIELDS: [(&str, &str); 8] = [
    ("", "summary members machines units reboots events"),
    ("/summary", "health problems events_error"),
    ("/summary/problems/*", "kind text advice"),
    ("/members/*", "id name client_urls peer_urls role leader healthy lag round_trip_ms version"),
    (
        "/machines/*",
        "id name state note present cordoned drained since addresses metadata version active_units failing_units \
         capacity claimed",
    ),
    ("/units/*", "id name machine desired active sub since note attention"),
    ("/reboots/*", "id max available paused paused_until machines required"),
    ("/reboots/default/machines/*", "machine present holds phase since reason waits_for"),
];

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_has_the_fields_and_kinds_of_version_0_2() {
    let cluster = start_cluster(1);
    let url = cluster.nodes[0].url();
    let client = client_with(&url, TIMEOUT);
    put_unit(&client, "web@.service", WEB, DesiredUnitState::Launched, 1).await;
    let rebootd = json!({ "hostname": "one", "strategy": "off", "has_agent": true });
    put(&client, "/muster/reboot/default/members/m1", rebootd).await;
    let request = json!({ "since": "2020-01-01T00:00:00Z", "reason": "kernel" });
    put(&client, "/muster/reboot/default/requests/m1", request).await;
    let (_, snapshot) = Browser::new(&url).stream().await;
    for (path, fields) in FIELDS {
        let value = snapshot.pointer(path.trim_end_matches("/*")).expect(path);
        let rows = match value {
            Value::Array(rows) => Vec::from_iter(rows),
            Value::Object(rows) if path.ends_with('*') => Vec::from_iter(rows.values()),
            _ => vec![value],
        };
        for field in fields.split(' ') {
            assert!(
                !rows.is_empty() && rows.iter().all(|row| row.get(field).is_some()),
                "{path}/{field}: {value}"
            );
        }
    }
    let problems = snapshot["summary"]["problems"].as_array().expect("a list");
    let mut kinds = Vec::from_iter(problems.iter().map(|problem| &problem["kind"]));
    kinds.dedup();
    assert_eq!(kinds, ["machine", "unit", "reboot"]);
}
