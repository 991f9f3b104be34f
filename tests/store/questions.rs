//! Runs each command that asks a question without a terminal, and expects an unchanged store.

use std::collections::BTreeSet;

use serde_json::json;

use muster_model::records::unit::DesiredUnitState::Launched;
use muster_model::unitfile;
use muster_ops::{ChangeOrigin, ChangeRequest, Plan, parse_unit};

use super::front_ends::Fixture;
use crate::common::machines::{name, put_unit};
use crate::common::store::Cluster;

const VAULT: &str = "[Service]\nExecStart=/bin/true\nStateDirectory=vault\n";
const TYPO: Option<(&str, &str)> =
    Some(("vault.service", "[Service]\nExecStart=/bin/true\nStateDirectory=valut\n"));
const WEB: &str = "[Service]\nExecStart=/bin/true\n[X-Muster]\nHeartbeat=web\n";
const EMPTY_START: &str = "Start vault.service without its newest data?";
const OUTAGE: &str = "Leave user.service without a serving copy?";

/// A command's name, its arguments, a file in its directory, and a part of its question. `SOURCE` is a protected store.
type Row = (&'static str, &'static str, Option<(&'static str, &'static str)>, &'static str);

const TABLE: &[Row] = &[
    ("apply", "--no-block --force .", TYPO, EMPTY_START),
    ("unit submit", "--replace vault", TYPO, EMPTY_START),
    ("unit start", "--no-block --replace vault", TYPO, EMPTY_START),
    ("unit start", "--no-block vault", TYPO, "differs from the stored one"),
    ("unit load", "--no-block idle", Some(("idle.service", VAULT)), "differs from the stored one"),
    ("unit restart", "--no-block vault", TYPO, "differs from the stored one"),
    ("unit update", "--no-block vault", TYPO, EMPTY_START),
    ("unit edit", "--no-block vault", Some(("editor", "sed -i s/=vault/=valut/ $1")), EMPTY_START),
    ("unit rollback", "--no-block --to 1 vault", None, EMPTY_START),
    ("unit stop", "--no-block web-a", None, "Leave web without a serving copy?"),
    ("unit unload", "--no-block free", None, OUTAGE),
    ("unit destroy", "--no-block --force free", None, OUTAGE),
    ("unit scale", "--no-block app@ 3", None, OUTAGE),
    ("unit adopt", "-m m1 cron", None, "Drop the earlier --budget"),
    ("machine remove", "--force m1", None, "Remove m1"),
    ("reboot pause", "--reason brief --for 1h", None, "Shorten the present pause"),
    ("reboot request", "-m m1", None, "a reboot would lose queue.service"),
    ("patch start", "", None, "a reboot would lose queue.service"),
    ("patch schedule", "weekly", None, "Drop the earlier --soak"),
    ("secret set", "password", None, "where every client can read it?"),
    ("restore", "BACKUP", None, "Replace ALL keys"),
    ("kv copy", "--from SOURCE", None, "Copy them anyway?"),
    ("kv --api 3 copy", "--from SOURCE", None, "Copy them anyway?"),
    ("kv auth enable", "", None, "No user has the role machine"),
    ("kv --api 3 auth enable", "", None, "closes the v2 API"),
];

/// These need real machines; `tests/lab/safe_commands.rs` runs them.
const IN_THE_LAB: [&str; 4] = ["install", "leave", "machine drain", "unit move"];

async fn prepare() -> Fixture {
    let fixture = Fixture::new().await;
    let (client, since) = (&fixture.client, "2026-01-31T12:00:00Z");
    let first = VAULT.replace("=vault", "=first");
    put_unit(client, "vault.service", &first, Launched, 1).await;
    let file = parse_unit(&name("vault.service"), VAULT.into()).expect("a unit");
    let edit = ChangeRequest::replacement(name("vault.service"), file, &unitfile::hash(&first));
    let plan = Plan::new(client, vec![edit], ChangeOrigin::default()).await.expect("a plan");
    plan.apply_one(client).await.expect("a second revision");
    fixture.put("schedule/updates/vault.service", json!({"target": 2, "stable": 2, "phase": "done"})).await;
    fixture
        .put(
            "schedule/homes/vault.service",
            json!({"machine": "m1", "hostname": "m1", "data": ["/var/lib/vault"]}),
        )
        .await;
    let user = "[Unit]\nRequires=free.service app@4.service\n[Service]\nExecStart=/bin/true\n";
    put_unit(client, "user.service", user, Launched, 1).await;
    for (unit, active) in [("web-a.service", "active"), ("web-b.service", "activating")] {
        put_unit(client, unit, WEB, Launched, 1).await;
        let placement = json!({"machine": "m1", "generation": 1, "request": 1, "reason": "", "since": since});
        let state = json!({"load": "loaded", "active": active, "sub": "", "hash": unitfile::hash(WEB), "generation": 1, "request": 1});
        fixture.put(&format!("schedule/{unit}"), placement).await;
        fixture.put(&format!("machines/m1/units/{unit}"), state).await;
    }
    fixture
        .put(
            "machines/m1/beats/web-a.service",
            json!({"service": "web", "since": since, "ttl": 30, "source": "unit"}),
        )
        .await;
    let host = json!({"unenabled_services": ["queue.service"]});
    fixture.put("settings/adopted/m1/cron.service", json!({"since": since, "budgets": ["db"]})).await;
    fixture
        .put(
            "reboot/default/members/m1",
            json!({"hostname": "m1", "strategy": "lock", "can_patch": true, "host": host}),
        )
        .await;
    for line in ["reboot pause --reason incident", "patch schedule daily --soak 2h", "user add root:secret"] {
        let (succeeded, output) = fixture.run(&format!("muster {line}"), None);
        assert!(succeeded, "{line}: {output}");
    }
    fixture
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_terminal_each_question_is_answered_no() {
    let (fixture, source) = (prepare().await, Cluster::start(1, &[]));
    for line in [
        "kv set /a 1",
        "kv --api 3 put /a 1",
        "user add root:secret",
        "kv --api 3 user add root:secret",
        "kv auth enable",
        "-u root:secret kv --api 3 auth enable",
    ] {
        source.nodes[0].muster(&Vec::from_iter(line.split(' ')));
    }
    let (store, backup) =
        (&fixture.cluster.nodes[0], source.directory().join("backup").display().to_string());
    store.muster(&["backup", &backup]);
    let counters = || {
        let index = store.request("GET", "/v2/keys/", None).header("x-etcd-index").map(String::from);
        (
            index,
            store.muster(&["kv", "--api", "3", "get", "--prefix", ""]),
            store.muster(&["kv", "--api", "3", "auth", "status"]),
        )
    };
    let (before, mut findings) = (counters(), Vec::new());
    for (command, arguments, file, question) in TABLE {
        let source = source.nodes[0].url().replace("://", "://root:secret@");
        let line =
            format!("muster {command} {arguments}").replace("SOURCE", &source).replace("BACKUP", &backup);
        let (succeeded, output) = fixture.run(line.trim(), *file);
        println!("$ {line}\n{output}");
        if succeeded || !output.contains(question) || !output.contains("--yes") || counters() != before {
            findings.push(format!("{line}: {output}"));
        }
    }
    assert!(findings.is_empty(), "{}", findings.join("\n"));

    let asking = crate::cli::usage::commands()
        .into_iter()
        .filter(|(_, help)| help.contains("--yes\n") || help.contains("--yes  "));
    let tested =
        TABLE.iter().map(|row| row.0).chain(IN_THE_LAB).filter(|command| !command.contains("--api 3"));
    assert_eq!(
        BTreeSet::from_iter(asking.map(|(path, _)| path.join(" "))),
        tested.map(String::from).collect()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn each_front_end_needs_an_answer_before_a_unit_starts_without_its_data() {
    let fixture = prepare().await;
    let before = fixture.keys().await;
    let (succeeded, output) = fixture.run("fleetctl submit --replace vault.service", TYPO);
    assert!(!succeeded && output.contains(EMPTY_START) && output.contains("--yes"), "{output}");
    let (succeeded, output) = fixture.run("muster unit submit --replace --yes --require-data vault", TYPO);
    assert!(!succeeded && output.contains("because of --require-data"), "{output}");
    let mut action = json!({"action": "update", "unit": "vault.service", "text": TYPO.expect("a file").1});
    let (succeeded, output) = fixture.act(action.clone()).await;
    assert!(!succeeded && output.contains(EMPTY_START), "{output}");
    assert_eq!(fixture.keys().await, before);

    action["yes"] = true.into();
    assert!(fixture.act(action).await.0);
    assert_ne!(fixture.keys().await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_plan_of_apply_covers_all_that_it_writes() {
    let fixture = Fixture::new().await;
    let pool = "[Service]\nExecStart=/bin/true\n[X-Muster]\nReplicas=2\n";
    put_unit(&fixture.client, "pool@.service", pool, Launched, 1).await;
    assert!(fixture.run("muster unit scale --no-block pool@ 4", None).0);
    let user = "[Unit]\nRequires=pool@4.service\n[Service]\nExecStart=/bin/true\n";
    put_unit(&fixture.client, "user.service", user, Launched, 1).await;
    let (before, changed) = (fixture.keys().await, pool.replace("true", "true 2"));
    let (succeeded, output) = fixture.run("muster apply --no-block .", Some(("pool@.service", &changed)));
    assert!(!succeeded && output.contains(OUTAGE), "{output}");
    assert_eq!(fixture.keys().await, before);

    let socket = ("echo.socket", "[Socket]\nListenStream=7777\nAccept=yes\n");
    let (_, output) = fixture.run("muster apply --dry-run .", Some(socket));
    assert!(output.contains("needs echo@.service"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn another_folder_of_the_same_name_is_refused() {
    let (fixture, checkouts) = (Fixture::new().await, tempfile::tempdir().expect("a directory"));
    let apply = |team: &str, flags: &str| {
        let folder = checkouts.path().join(team).join("units");
        std::fs::create_dir_all(&folder).expect("a folder");
        std::fs::write(folder.join(format!("{team}.service")), "[Service]\nExecStart=/bin/true\n")
            .expect("a file");
        fixture.run(format!("muster apply --no-block {} {flags}", folder.display()).trim(), None)
    };
    assert!(apply("a", "").0);
    for (flags, expected) in [("", "--name"), ("--prune --yes", "--name"), ("--prune --name units", "--yes")]
    {
        let (succeeded, output) = apply("b", flags);
        assert!(!succeeded && output.contains(expected), "{flags}: {output}");
    }
    assert!(apply("b", "--prune --name b").0 && apply("a", "--prune").0);

    let add = |path: &str| std::fs::write(checkouts.path().join(path), WEB).expect("a file");
    ["a/units/db.service", "a/units/proxy.service", "b/units/proxy.service"].into_iter().for_each(add);
    assert!(apply("a", "").0);
    assert!(apply("b", "--prune").1.contains("--name"));
    let keys = fixture.keys().await;
    assert!(keys.contains_key("/muster/units/a.service") && keys.contains_key("/muster/units/b.service"));
}
