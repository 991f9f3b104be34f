//! Batched writes have the same results as individual ones, on Muster and on etcd, where the client sends them one by
//! one.

use muster_client::{Client, DeleteOptions, GetOptions, PutOptions, WriteOp};
use muster_config::{ClientFragment, ClientSettings};
use muster_model::builtin_roles::{BuiltinRole, RolePermissions};

use crate::common;
use common::etcd::Etcd;
use common::store::Cluster;

fn client(url: String, user: Option<&str>) -> Client {
    let fragment = ClientFragment {
        endpoints: Some(vec![url]),
        username: user.map(Into::into),
        password: user.map(|_| "p".into()),
        ..ClientFragment::default()
    };
    Client::new(&ClientSettings::try_from(fragment).expect("valid settings")).expect("a client")
}

fn put(key: &str, value: &str, options: PutOptions) -> WriteOp {
    WriteOp::Put(key.into(), PutOptions { value: Some(value.into()), ..options })
}

fn delete(key: &str, prev_index: Option<u64>) -> WriteOp {
    WriteOp::Delete(key.into(), DeleteOptions { prev_index, ..DeleteOptions::default() })
}

/// Runs a fixed set of batched writes and returns the action or error code of each.
async fn outcomes(client: &Client) -> Vec<String> {
    let first = client.put("/a/known &=%", &PutOptions::default()).await.expect("a key");
    let index = Some(first.node.modified_index);
    let writes = [
        put("/a/new", "with &, = and \u{e4}", PutOptions { ttl: Some(100), ..PutOptions::default() }),
        put("/a/known &=%", "two", PutOptions { prev_index: index, ..PutOptions::default() }),
        put("/a", "a directory", PutOptions::default()),
        put("/a/other", "x", PutOptions { prev_exist: Some(true), ..PutOptions::default() }),
        delete("/a/missing", None),
        delete("/a/missing", Some(3)),
        put("/b", "x", PutOptions { prev_exist: Some(false), ..PutOptions::default() }),
    ];
    let mut results = Vec::new();
    for (write, outcome) in writes.iter().zip(client.write_all(&writes).await) {
        results.push(match outcome {
            Ok(answer) => {
                let WriteOp::Put(key, options) = write else { panic!("{write:?}") };
                assert_eq!((&answer.node.key, &answer.node.value), (key, &options.value));
                let found = client.get(key, &GetOptions::linearizable()).await.expect("the key").node;
                assert_eq!(
                    (found.modified_index, found.value),
                    (answer.node.modified_index, answer.node.value)
                );
                answer.action
            }
            Err(error) => error.etcd_error().expect("a refusal").code.to_string(),
        });
    }
    let removed = client.write_all(&[delete("/a/new", None), delete("/b", None)]).await;
    results.extend(removed.into_iter().map(|outcome| outcome.expect("they are there").action));
    results
}

#[tokio::test(flavor = "multi_thread")]
async fn batched_writes_match_individual_writes() {
    let cluster = Cluster::start(1, &[]);
    let ours = outcomes(&client(cluster.nodes[0].url(), None)).await;
    assert_eq!(ours, ["set", "compareAndSwap", "102", "100", "100", "100", "create", "delete", "delete"]);
    if let Some(etcd) = Etcd::start() {
        assert_eq!(outcomes(&client(etcd.url(), None)).await, ours);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn batch_checks_permissions_per_write() {
    let cluster = Cluster::start(1, &[]);
    let root = client(cluster.nodes[0].url(), Some("root"));
    root.put_user("root", "p").await.expect("a user");
    root.ensure_role(&muster_model::builtin_roles::guest_role()).await.expect("a role");
    let rights = RolePermissions { read: vec!["/*".into()], write: vec!["/mine/*".into()] };
    root.ensure_role(&BuiltinRole { name: "some".into(), permissions: rights }).await.expect("a role");
    root.put_user("ann", "p").await.expect("a user");
    root.grant_roles("ann", &["some".into()]).await.expect("roles");
    root.set_auth_enabled(true).await.expect("access control");
    let ann = client(cluster.nodes[0].url(), Some("ann"));
    let writes = [
        put("/mine/a", "x", PutOptions::default()),
        put("/theirs", "x", PutOptions::default()),
        put("/mine/../theirs", "x", PutOptions::default()),
    ];
    let outcomes = ann.write_all(&writes).await;
    assert!(outcomes[0].is_ok(), "{outcomes:?}");
    assert!(outcomes[1].as_ref().is_err_and(|error| error.is_denied()), "{outcomes:?}");
    assert!(outcomes[2].is_err(), "{outcomes:?}");
    assert!(root.get("/theirs", &GetOptions::linearizable()).await.is_err_and(|error| error.is_not_found()));
}
