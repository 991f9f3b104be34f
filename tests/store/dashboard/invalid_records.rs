//! The commands and the dashboard report the same invalid records.

use super::*;

const INFO: &str = r#"{"id":"m1","hostname":"one","boot_id":"b"}"#;
const INVALID: &str = r#"{"cordon":"no"}"#;

/// Runs a command as `user`, and returns its exit status and output.
fn run_as(url: &str, user: &str, command: &str) -> (Option<i32>, String) {
    let environment =
        [("MUSTER_CONFIG", "/dev/null"), ("MUSTER_USERNAME", user), ("MUSTER_PASSWORD", PASSWORD)];
    let output = Command::new(crate::common::lab::binary())
        .envs(environment)
        .args(command.split(' '))
        .args(["--endpoints", url])
        .output();
    let output = output.expect("run muster");
    (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_record_of_any_kind_is_a_problem_until_it_is_removed() {
    let cluster = start_cluster(1);
    let url = cluster.nodes[0].url();
    let root = enable_auth(&url).await;
    let (mut stream, _) = signed_in(&url, "vic").await.stream().await;
    let keys = "settings/m1 settings/adopted/m1/a.service machines/m1/info machines/m1/units/a.service \
        machines/m1/adopted/a.service refused/m1/b units/a.service schedule/a.service schedule/updates/a@.service \
        assignments/m1/a.service budgets/b reboot/default/holders/m1 \
        reboot/db/requests/m1 reboot/db/pause reboot/db/pauses/m1 reboot/db/share reboot/db/members/m1 \
        reboot/db/answered/m1 certificates/admissions/0123456789abcdef certificates/barred/0123456789abcdef \
        certificates/authority certificates/members reboot/db/policy";
    for key in keys.split(' ').map(|key| format!("/muster/{key}")) {
        put(&root, &key, "{").await;
        let (status, text) = run_as(&url, "vic", "status");
        let problem = format!("cannot parse {key}: ");
        let line = text.lines().find(|line| line.contains(&problem) && line.contains('`'));
        assert!(status == Some(1) && line.is_some(), "{key}: {text}");
        let delta = stream.wait_for("delta", |delta| delta["summary"].to_string().contains(&problem)).await;
        assert_eq!(delta["summary"]["health"], "degraded");
        root.delete_if_present(&key, false).await.expect("a deletion");
        stream.wait_for("delta", |delta| delta["summary"]["health"] == "healthy").await;
    }
    assert_eq!(run_as(&url, "vic", "status").0, Some(0));
    let large = "runs/3f80ac12/run runs/3f80ac12/machines/m1 patch/db/rollout patch/db/schedule patch/db/progress \
        patch/db/machines/m1 patch/db/packages/m1";
    for key in large.split(' ').map(|key| format!("/muster/{key}")) {
        assert!(muster_cluster::Snapshot::from_values([(&key, "{")]).invalid.contains_key(&key), "{key}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn machines_with_invalid_records_are_shown_as_the_scheduler_treats_them() {
    let cluster = start_cluster(1);
    let url = cluster.nodes[0].url();
    let root = enable_auth(&url).await;
    root.grant_roles("nora", &["machine".into()]).await.expect("a role");
    put(&root, "/muster/machines/m1/info", INFO).await;
    put(&root, "/muster/settings/m1", INVALID).await;
    put(&root, "/muster/machines/m2/info", INVALID).await;
    for user in ["vic", "nora"] {
        for (command, expected) in [
            ("machine ls", "cordoned, invalid settings"),
            ("machine ls", "unreachable, invalid info record"),
            ("machine ls -o json", r#""cordon": true"#),
            ("machine status one", "no new units"),
            ("machine status one", "expected a boolean"),
            ("machine status m2", "the machine counts as unreachable"),
            ("status", "`muster kv rm /muster/settings/m1`"),
        ] {
            let (_, text) = run_as(&url, user, command);
            assert!(text.contains(expected), "{user}: {command}: {text}");
        }
    }
    assert_eq!(run_as(&url, "ann", "kv rm /muster/settings/m1").0, Some(0));
    assert!(!run_as(&url, "vic", "machine ls").1.contains("cordoned"));
}
