//! Jobs, reboot requests, polled streams, and the key browser of a user with few rights.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn jobs_updates_and_reboots_follow_the_rules_of_the_commands() {
    let cluster = start_cluster(1);
    let url = cluster.nodes[0].url();
    let root = enable_auth(&url).await;
    put_unit(&root, "web@.service", WEB, DesiredUnitState::Launched, 1).await;
    put(&root, "/muster/machines/m1/info", json!({ "id": "m1", "hostname": "one", "boot_id": "b" })).await;
    let (ann, vic) = (signed_in(&url, "ann").await, signed_in(&url, "vic").await);
    let action = |name: &str| json!({ "action": name, "unit": "web@.service", "machine": "m1", "group": "", "reason": "kernel" });
    for (name, expected) in [
        ("run_now", "is not a scheduled job"),
        ("pause_update", "has no update in progress"),
        ("resume_update", "has no update to resume"),
        ("cancel_reboot", "no reboot request found"),
    ] {
        let (status, refusal) = ann.dry_run(&action(name)).await;
        assert!(status == 409 && refusal.to_string().contains(expected), "{name}: {refusal}");
        assert_eq!(vic.dry_run(&action(name)).await.0, 403, "{name}");
    }
    assert_eq!(vic.dry_run(&action("request_reboot")).await.0, 403);
    let key = "/muster/reboot/default/requests/m1";
    ann.act(action("request_reboot")).await;
    assert_eq!(read::<Value>(&root, key).await.expect("a request")["reason"], "kernel");
    ann.act(action("cancel_reboot")).await;
    assert_eq!(read::<Value>(&root, key).await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_polled_stream_belongs_to_its_session_and_ends_when_idle() {
    let cluster = start_cluster(1);
    let (node, url) = (&cluster.nodes[0], cluster.nodes[0].url());
    enable_auth(&url).await;
    let (ann, vic) = (signed_in(&url, "ann").await, signed_in(&url, "vic").await);
    let poll = format!("poll?id={}", ann.get("stream?poll=true").await.1["id"].as_str().expect("an id"));
    assert_eq!(vic.get(&poll).await.0, 404);
    until("the snapshot", async || ann.get(&poll).await.1.to_string().contains("event: snapshot")).await;
    wait_for("the watches to end", TIMEOUT, || {
        node.request("GET", "/v2/stats/store", None).json()["watchers"] == 0
    });
    assert_eq!(ann.get(&poll).await.0, 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_lists_and_finds_only_granted_keys() {
    let cluster = start_cluster(1);
    let (node, url) = (&cluster.nodes[0], cluster.nodes[0].url());
    node.muster(&["role", "add", "app"]);
    node.muster(&["role", "grant", "app", "--path", "/app/*", "--readwrite"]);
    let root = enable_auth(&url).await;
    root.grant_roles("nora", &["app".into()]).await.expect("a role");
    let nora = signed_in(&url, "nora").await;
    assert_eq!(nora.get("keys").await.1["children"][0]["key"], "/app");
    assert_eq!(nora.get("keys?key=/app").await.1["writable"], true, "the directory need not exist");
    for key in ["/app/a/colour", "/other/colour"] {
        put(&root, key, "Blue").await;
    }
    let found = nora.get("key-search?q=bLUE").await.1;
    assert!(found["matches"][0]["key"] == "/app/a/colour" && found["matches"][1].is_null(), "{found}");
    until("the history", async || {
        nora.get("key-history?key=/app/a/colour").await.1["changes"][0]["user"] == "root"
    })
    .await;
    for route in [
        "key-history?key=/other/colour",
        "key-search?key=/other&q=b",
        "unit-usage?copies=a.service/m1",
        "log-file?unit=a.service",
        "heartbeats",
        "secrets",
    ] {
        let (status, refusal) = nora.get(route).await;
        assert!(status == 403 && !refusal.to_string().contains("password"), "{route}: {refusal}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edit_replaces_only_the_file_that_its_dry_run_has_shown() {
    let cluster = start_cluster(1);
    let url = cluster.nodes[0].url();
    put_unit(&enable_auth(&url).await, "web@.service", WEB, DesiredUnitState::Inactive, 1).await;
    let ann = signed_in(&url, "ann").await;
    let text = |remark: &str| format!("# {remark}\n{WEB}");
    let update = |remark| json!({ "action": "update", "unit": "web@.service", "text": text(remark) });
    let (_, plan) = ann.dry_run(&update("mine")).await;
    assert_eq!(plan["replacement"], json!({ "before": WEB, "after": text("mine") }));
    ann.act(update("theirs")).await;
    assert_eq!(ann.confirm(&update("mine"), &plan).await.0, 409);
    assert_eq!(ann.dry_run(&update("mine")).await.1["replacement"]["before"], text("theirs"));
    let (_, plan) =
        ann.dry_run(&json!({ "action": "rollback", "unit": "web@.service", "revision": 1 })).await;
    assert_eq!(plan["replacement"], json!({ "before": text("theirs"), "after": WEB }));
}
