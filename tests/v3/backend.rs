//! The client's v3 back end against a real etcd, compared with the v2 back end on the same server.

use futures_util::future::join_all;

use muster_client::{
    Client, ClientError, DeleteOptions, GetOptions, KeyNode, KeyResponse, KeyWatch, Mirror, PutOptions,
    V3Client,
};
use muster_config::{ClientApi, ClientFragment, ClientSettings, HumanDuration};
use muster_proto::{
    CompactionRequest, LeaseGrantRequest, LeaseLeasesRequest, PutRequest, RangeRequest, RequestOp,
    TxnOperation, TxnRequest,
};

use crate::common::TIMEOUT;
use crate::common::etcd::Etcd;
use crate::common::seeded_rng::SeededRng;

/// A TTL that does not end during a test.
const LONG_TTL: u64 = 3600;
const DIR: &str = "/muster/t";

fn settings(etcd: &Etcd, api: ClientApi, user: Option<(&str, &str)>) -> ClientSettings {
    let fragment = ClientFragment {
        endpoints: Some(vec![etcd.url()]),
        api: Some(api),
        request_timeout: Some(HumanDuration(TIMEOUT / 2)),
        username: user.map(|user| user.0.into()),
        password: user.map(|user| user.1.into()),
        ..Default::default()
    };
    fragment.try_into().expect("valid settings")
}

/// Returns a client with the v3 back end, and a plain v3 client.
fn clients(etcd: &Etcd) -> (Client, V3Client) {
    let settings = settings(etcd, ClientApi::V3, None);
    (Client::new(&settings).expect("a client"), V3Client::new(&settings).expect("a v3 client"))
}

fn value(text: &str, ttl: Option<u64>) -> PutOptions {
    PutOptions { value: Some(text.into()), ttl, ..Default::default() }
}

fn refresh(ttl: u64) -> PutOptions {
    PutOptions { ttl: Some(ttl), refresh: true, prev_exist: Some(true), ..Default::default() }
}

fn everything() -> GetOptions {
    GetOptions { recursive: true, sorted: true, ..GetOptions::linearizable() }
}

fn raw_put(key: &str, lease: i64) -> PutRequest {
    PutRequest { key: key.to_string().into(), value: "v".into(), lease, ..Default::default() }
}

async fn raw_keys(raw: &V3Client) -> Vec<String> {
    let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let entries = raw.call(all).await.expect("all keys").kvs;
    entries.iter().map(|entry| String::from_utf8_lossy(&entry.key).into()).collect()
}

async fn lease_count(raw: &V3Client) -> usize {
    raw.call(LeaseLeasesRequest {}).await.expect("the leases").leases.len()
}

/// Describes the next event. The v3 back end calls every write `set`, and every deletion `delete`.
async fn next_event(watch: &mut KeyWatch) -> String {
    let event =
        tokio::time::timeout(TIMEOUT, watch.next()).await.expect("an event in time").expect("an event");
    let KeyNode { key, dir, value, .. } = event.node;
    let slash = if dir { "/" } else { "" };
    match event.action.as_str() {
        "delete" | "compareAndDelete" => format!("delete {key}{slash}"),
        "expire" => format!("expire {key}"),
        _ => format!("set {key}{slash} {}", value.filter(|_| !dir).unwrap_or_default()),
    }
}

fn describe_node(node: &KeyNode) -> String {
    let children: Vec<String> = node.nodes.iter().map(describe_node).collect();
    let value = node.value.as_ref().filter(|_| !node.dir);
    format!("{} dir={} {value:?} ttl={} {children:?}", node.key, node.dir, node.ttl.is_some())
}

/// Describes a result without its indexes, which differ between the keyspaces.
fn describe(result: Result<KeyResponse, ClientError>) -> String {
    match result {
        Ok(KeyResponse { action, node, prev_node, .. }) => {
            let previous = prev_node.map(|node| node.value.filter(|_| !node.dir));
            format!("{action} {} after {previous:?}", describe_node(&node))
        }
        Err(error) => format!("error {}", error.etcd_error().unwrap_or_else(|| panic!("{error}")).code),
    }
}

/// Runs one random operation. Returns its description and result, and whether its events must equal those of v2.
async fn run_step(client: &Client, random: &mut SeededRng) -> (String, bool) {
    let names: Vec<&str> =
        (0..=random.below(3)).map(|_| *random.pick(&["a", "a", "a", "a-b", "b", "_h"])).collect();
    let key = format!("{DIR}/{}", names.join("/"));
    let current =
        client.get(&key, &GetOptions::linearizable()).await.map(|found| found.node).unwrap_or_default();
    let (text, ttl) = (*random.pick(&["x", "y"]), random.percent(40).then_some(LONG_TTL));
    let prev_value = Some((*random.pick(&["x", "y"])).to_string());
    let prev_index = Some(if random.percent(70) { current.modified_index.max(1) } else { 1 << 40 });
    let kind = random.below(15);
    let put = match kind {
        0 | 1 => Some(value(text, ttl)),
        2 => Some(PutOptions { prev_exist: Some(random.percent(50)), ..value(text, ttl) }),
        3 => Some(PutOptions { prev_value: prev_value.clone(), ..value(text, ttl) }),
        4 => Some(PutOptions { prev_index, ..value(text, ttl) }),
        5 => Some(PutOptions {
            dir: true,
            ttl,
            prev_exist: random.percent(70).then_some(false),
            ..Default::default()
        }),
        6 | 7 => Some(PutOptions { dir: current.dir, ..refresh(LONG_TTL) }),
        _ => None,
    };
    let delete = match kind {
        8 => Some(DeleteOptions { dir: random.percent(50), ..Default::default() }),
        9 | 10 => Some(DeleteOptions { recursive: true, ..Default::default() }),
        11 => Some(DeleteOptions { prev_value, ..Default::default() }),
        12 => Some(DeleteOptions { prev_index, ..Default::default() }),
        _ => None,
    };
    let result = match (&put, &delete) {
        (Some(options), _) => client.put(&key, options).await,
        (_, Some(options)) => client.delete(&key, options).await,
        _ => client.get(&key, &GetOptions { recursive: kind == 13, ..everything() }).await,
    };
    // With v3, a refresh that adds a TTL is a write.
    let adds_ttl = put.is_some_and(|put| put.refresh) && current.ttl.is_none();
    (format!("operation {kind} on {key}: {}", describe(result)), !adds_ttl)
}

/// Returns the results, events and contents after each step of the sequence.
async fn run_sequence(client: &Client, seed: u64) -> Vec<String> {
    let end = format!("{DIR}/end");
    let start = client.put(&end, &value("", None)).await.expect("the first write").index;
    let (mut watch, mut random, mut log) =
        (client.watch(DIR, true, Some(start)), SeededRng::new(seed, 0), Vec::new());
    for _ in 0..250 {
        let (result, compares_events) = run_step(client, &mut random).await;
        client.put(&end, &value("", None)).await.expect("the end of the step");
        let mut events = Vec::new();
        loop {
            match next_event(&mut watch).await {
                event if event.contains(&end) => break,
                // etcd's v2 API reports hidden keys from its history, but not as they change.
                event if compares_events && !event.contains("/_") => events.push(event),
                _ => {}
            }
        }
        log.push(format!("{result}\n{events:?}\n{}", describe(client.get(DIR, &everything()).await)));
    }
    log
}

#[tokio::test]
async fn both_back_ends_give_the_same_results_and_events() {
    let Some(etcd) = Etcd::start() else { return };
    let (v3, raw) = clients(&etcd);
    let v2 = Client::new(&settings(&etcd, ClientApi::V2, None)).expect("a client");
    let foreign = ["/muster/t-x", "/muster/t0", "/registry/pods"];
    for key in foreign {
        raw.call(raw_put(key, 0)).await.expect("another program's key");
    }
    let seed = crate::common::seed();
    let (expected, found) = tokio::join!(run_sequence(&v2, seed), run_sequence(&v3, seed));
    for (step, (expected, found)) in expected.iter().zip(&found).enumerate() {
        assert!(expected == found, "step {step} of seed {seed}\nv2: {expected}\nv3: {found}");
    }
    v3.delete(DIR, &DeleteOptions { recursive: true, ..Default::default() }).await.expect("deleted");
    // Cleanup has a time limit, so a stalled etcd may keep a tombstone or a lease until its TTL ends.
    let keys: Vec<String> =
        raw_keys(&raw).await.into_iter().filter(|key| !key.ends_with("#deleted")).collect();
    assert_eq!(keys, foreign);
    assert!(lease_count(&raw).await <= 3, "leases leak");
}

#[tokio::test]
async fn a_directory_expires_with_its_contents_and_refreshes_write_nothing() {
    let Some(etcd) = Etcd::start() else { return };
    let (client, raw) = clients(&etcd);
    let (machine, refresh_dir) = ("/muster/t/m", |ttl| PutOptions { dir: true, ..refresh(ttl) });
    // More keys than one transaction may have are written before the directory has a TTL.
    let puts = (0..150).map(async |n| client.put(&format!("{machine}/units/{n}"), &value("v", None)).await);
    join_all(puts).await.into_iter().for_each(|result| drop(result.expect("written")));
    let first = client.put(machine, &refresh_dir(LONG_TTL)).await.expect("a TTL");
    let second = client.put(machine, &refresh_dir(LONG_TTL)).await.expect("refreshed");
    assert_eq!((second.index, second.node.created_index), (first.index, first.node.created_index));
    let listed = client.get(DIR, &GetOptions::linearizable()).await.expect("a listing").node.nodes;
    assert!(listed[0].ttl.is_some_and(|ttl| (3000..=3600).contains(&ttl)), "{listed:?}");

    client.put(&format!("{machine}/info"), &value("v", None)).await.expect("written");
    // etcd raises this TTL to its minimum.
    let shortened = client.put(machine, &refresh_dir(1)).await.expect("a shorter TTL");
    let mut watch = client.watch(DIR, true, Some(shortened.index));
    assert_eq!(next_event(&mut watch).await, "expire /muster/t/m");
    assert_eq!(raw_keys(&raw).await, ["/muster/t/"]);
    assert!(client.put(machine, &refresh_dir(1)).await.expect_err("it has expired").is_not_found());
    assert!(client.read_tree(DIR).await.expect("an empty directory").exists);
}

#[tokio::test]
async fn concurrent_conditional_writes_have_one_winner_and_other_programs_keep_their_leases() {
    let Some(etcd) = Etcd::start() else { return };
    let (client, raw) = clients(&etcd);
    let create = PutOptions { prev_exist: Some(false), ..value("v", Some(LONG_TTL)) };
    let results = join_all((0..16).map(|_| client.put("/muster/t/lock", &create))).await;
    let lost = results.iter().filter(|result| result.as_ref().is_err_and(ClientError::is_already_exists));
    assert_eq!(lost.count(), 15, "{results:?}");

    let shared = raw.call(LeaseGrantRequest { ttl: 3600, id: 0 }).await.expect("a lease").id;
    for key in ["/muster/t/shared", "/other"] {
        raw.call(raw_put(key, shared)).await.expect("written");
    }
    client.delete("/muster/t/shared", &DeleteOptions::default()).await.expect("deleted");
    client.delete("/other", &DeleteOptions::default()).await.expect_err("not Muster's key");
    assert!(raw_keys(&raw).await.contains(&"/other".into()));
}

#[tokio::test]
async fn watches_resume_after_an_outage_and_report_compaction_and_replacement() {
    let Some(mut etcd) = Etcd::start() else { return };
    let (client, raw) = clients(&etcd);
    let write_together = async |keys: Vec<String>| {
        let success = keys.iter().map(|key| RequestOp { request: Some(TxnOperation::Put(raw_put(key, 0))) });
        let response = raw.call(TxnRequest { success: success.collect(), ..Default::default() }).await;
        response.expect("written").header.expect("a header").revision
    };
    for part in 0..21 {
        write_together((0..100).map(|n| format!("/muster/many/{part}/{n}")).collect()).await;
    }
    assert_eq!(client.read_tree("/muster/many").await.expect("all pages").files.len(), 2100);
    assert_eq!(
        client.get("/muster/many", &GetOptions::default()).await.expect("a listing").node.nodes.len(),
        21
    );

    let (mut watch, mut mirror) = (client.watch(DIR, true, None), Mirror::open(&client, DIR));
    watch.start().await.expect("a watch");
    let start = watch.index();
    let revision = write_together(vec![format!("{DIR}/a"), format!("{DIR}/b")]).await;
    assert_eq!((next_event(&mut watch).await, watch.index()), ("set /muster/t/a v".into(), start));
    assert_eq!(next_event(&mut watch).await, "set /muster/t/b v");

    etcd.kill();
    assert!(client.read_tree(DIR).await.expect_err("no store").is_unavailable());
    etcd.restart();
    client.delete("/muster/t/a", &DeleteOptions::default()).await.expect("deleted");
    assert_eq!(next_event(&mut watch).await, "delete /muster/t/a");

    // The compaction removes the deletion, which is the next event of this watch.
    raw.call(CompactionRequest { revision: revision + 1, physical: true }).await.expect("compacted");
    let cleared = async |watch: &mut KeyWatch| {
        let outcome = tokio::time::timeout(TIMEOUT, watch.next()).await;
        std::assert_matches!(outcome, Ok(Err(ClientError::HistoryCleared { .. })));
    };
    cleared(&mut client.watch(DIR, true, revision.try_into().ok())).await;

    etcd.kill();
    etcd.restart_empty();
    cleared(&mut watch).await;
    client.put("/muster/t/new", &value("v", None)).await.expect("written");
    while mirror.read(|tree| tree.files.keys().eq(["/muster/t/new"])) != Some(true) {
        tokio::time::timeout(TIMEOUT, mirror.changed()).await.expect("the mirror reads the new store");
    }
}

#[tokio::test]
async fn permissions_for_musters_prefixes_suffice() {
    let Some(etcd) = Etcd::start() else { return };
    let client = |user| Client::new(&settings(&etcd, ClientApi::V3, user)).expect("a client");
    assert!(!client(None).is_auth_enabled().await.expect("the state of access control"));
    for arguments in [
        "user add root:r",
        "user add muster:m",
        "role add muster",
        "role grant-permission --prefix muster readwrite /muster/",
        "user grant-role muster muster",
        "auth enable",
    ] {
        let mut etcdctl = std::process::Command::new("etcdctl");
        etcdctl.env("ETCDCTL_API", "3").args([
            "--command-timeout=60s",
            "--dial-timeout=60s",
            "--endpoints",
            &etcd.url(),
        ]);
        let output = etcdctl.args(arguments.split(' ')).output().expect("etcdctl");
        assert!(output.status.success(), "{arguments}: {output:?}");
    }
    let (user, key) = (client(Some(("muster", "m"))), "/muster/t/a");
    assert!(user.is_auth_enabled().await.expect("the state of access control"));
    let mut watch = user.watch("/muster", true, None);
    watch.start().await.expect("a watch");
    user.put(key, &value("v", Some(LONG_TTL))).await.expect("written");
    user.put(key, &refresh(LONG_TTL)).await.expect("refreshed");
    user.delete(key, &DeleteOptions::default()).await.expect("deleted");
    assert_eq!(
        [next_event(&mut watch).await, next_event(&mut watch).await],
        ["set /muster/t/a v", "delete /muster/t/a"]
    );
    assert!(user.is_member_healthy(&etcd.url().parse().expect("a URL")).await);

    let lock = "/coreos.com/updateengine/rebootlock/semaphore";
    for (client, text) in [
        (user, "user muster may not read"),
        (client(Some(("muster", "wrong"))), "the password is wrong"),
        (client(None), "an anonymous client may not read"),
    ] {
        let error = client.read_tree(lock).await.expect_err("denied");
        assert!(error.is_denied() && error.to_string().contains(text), "{error}");
    }
}
