//! Muster's commands and services on an etcd. Replies that only newer etcd releases give are scripted.

use std::process::Output;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;
use tokio_util::sync::CancellationToken;

use muster_agent::fencing::lease_guard::{self, LeaseGuardError};
use muster_base::ids::MachineId;
use muster_client::{Client, DeleteOptions};
use muster_config::{ClientApi, ClientFragment, ClientSettings};
use muster_proto::{Code, Member, MemberListResponse, Message, PutResponse};

use crate::common::etcd::Etcd;
use crate::common::lab::binary;

type GrpcReply = Result<Vec<u8>, (Code, &'static str)>;

/// Starts a server that reports `version` at `/version`, and returns its URL. `reply` gets that URL and a gRPC path.
async fn scripted_etcd(
    version: &'static str,
    reply: impl Fn(&str, &str) -> GrpcReply + Send + Sync + 'static,
) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let url = format!("http://{}", listener.local_addr().expect("an address"));
    let shared = Arc::new((url.clone(), reply));
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let shared = shared.clone();
            tokio::spawn(serve(BufReader::new(stream), version, move |path| shared.1(&shared.0, path)));
        }
    });
    url
}

async fn serve(
    mut stream: BufReader<TcpStream>,
    version: &str,
    reply: impl Fn(&str) -> GrpcReply,
) -> Option<()> {
    if stream.fill_buf().await.ok()?.starts_with(b"GET /version ") {
        let response = format!("HTTP/1.0 200 OK\r\n\r\n{{\"etcdserver\":\"{version}\"}}");
        return stream.write_all(response.as_bytes()).await.ok();
    }
    let mut connection = h2::server::handshake(stream).await.ok()?;
    // Dropping a request would reset its stream.
    let mut requests = Vec::new();
    loop {
        let (request, mut respond) = connection.accept().await?.ok()?;
        let mut body = respond.send_response(hyper::Response::new(()), false).ok()?;
        let outcome = reply(request.uri().path());
        requests.push(request);
        if let Ok(message) = &outcome {
            let length = u32::try_from(message.len()).ok()?.to_be_bytes();
            body.send_data([&[0][..], &length, message].concat().into(), false).ok()?;
        }
        let ((code, text), mut trailers) = (outcome.err().unwrap_or((Code::Ok, "")), hyper::HeaderMap::new());
        tonic::Status::new(code, text).add_header(&mut trailers).ok()?;
        body.send_trailers(trailers).ok()?;
    }
}

/// Runs a command that must succeed.
async fn muster(endpoints: &str, arguments: &[&str]) -> Output {
    let mut command = Command::new(binary());
    command
        .env("MUSTER_CLIENT_API", "3")
        .args(["--endpoints", endpoints, "--timeout", "60s"])
        .args(arguments);
    let output = command.output().await.expect("muster runs");
    assert!(output.status.success(), "{output:?}");
    output
}

fn client(url: String) -> Client {
    let fragment =
        ClientFragment { endpoints: Some(vec![url]), api: Some(ClientApi::V3), ..Default::default() };
    let settings: ClientSettings = fragment.try_into().expect("valid settings");
    Client::new(&ClientSettings { request_timeout: Duration::from_secs(60), ..settings }).expect("a client")
}

#[tokio::test]
async fn a_write_fails_over_from_a_learner() {
    let voter = scripted_etcd("3.6.0", |_, _| Ok(PutResponse::default().encode_to_vec())).await;
    for code in [Code::Unavailable, Code::FailedPrecondition] {
        let learner =
            scripted_etcd("3.6.0", move |_, _| Err((code, "etcdserver: rpc not supported for learner")))
                .await;
        muster(&format!("{learner},{voter}"), &["kv", "--api", "3", "put", "k", "v"]).await;
    }
}

#[tokio::test]
async fn a_dropped_proposal_is_sent_again() {
    let calls = AtomicUsize::new(0);
    let reply = move |_: &str, _: &str| match calls.fetch_add(1, Ordering::SeqCst) {
        0 | 1 => Err((Code::Unknown, "raft proposal dropped")),
        _ => Ok(PutResponse::default().encode_to_vec()),
    };
    muster(&scripted_etcd("3.6.0", reply).await, &["kv", "--api", "3", "put", "k", "v"]).await;
}

#[tokio::test]
async fn members_and_versions_are_read_without_the_status_call() {
    for (version, is_too_old) in [("3.6.5", false), ("3.5.12", true)] {
        let reply = |url: &str, path: &str| {
            let member =
                |id| Member { id, client_urls: vec![url.into()], is_learner: id == 2, ..Default::default() };
            let list = MemberListResponse { members: vec![member(1), member(2)], header: None };
            let denied = (Code::PermissionDenied, "etcdserver: permission denied");
            path.ends_with("/MemberList").then(|| list.encode_to_vec()).ok_or(denied)
        };
        let url = scripted_etcd(version, reply).await;
        let table = String::from_utf8(muster(&url, &["member", "ls"]).await.stdout).expect("text");
        assert!(table.contains("voter") && table.contains("learner"), "{table}");
        assert_eq!(client(url).early_expiry_risk().await.expect("the versions").is_some(), is_too_old);
    }
}

#[tokio::test]
async fn the_guard_exits_at_the_first_refresh_of_a_missing_lease() {
    let Some(etcd) = Etcd::start() else { return };
    let (client, machine) = (client(etcd.url()), "m1".parse::<MachineId>().expect("an id"));
    let keep_deleting = async {
        loop {
            let _ = client.delete(&muster_model::lease_guard_key(&machine), &DeleteOptions::default()).await;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! {
        ended = lease_guard::run(&client, &machine, "boot", CancellationToken::new()) => {
            assert_eq!(ended, Err(LeaseGuardError::LeaseLost));
        }
        () = keep_deleting => {}
    }
}

/// Holds a lock while `alarm` is raised, and returns the standard error of `muster lock`.
async fn raise_alarm_under_lock(etcd: &Etcd, alarm: &str) -> String {
    let body = format!(r#"{{"action":"ACTIVATE","alarm":"{alarm}","memberID":1}}"#);
    let url = format!("{}/v3/maintenance/alarm", etcd.url());
    let arguments = [
        "lock",
        "l",
        "--unguarded",
        "--ttl",
        "10m",
        "--",
        "curl",
        "-sf",
        "--noproxy",
        "*",
        "-d",
        &body,
        &url,
    ];
    String::from_utf8(muster(&etcd.url(), &arguments).await.stderr).expect("text")
}

#[tokio::test]
async fn a_lock_is_released_under_nospace() {
    let Some(etcd) = Etcd::start() else { return };
    assert_eq!(raise_alarm_under_lock(&etcd, "NOSPACE").await, "");
    let queue = muster_lock::read_queue(&client(etcd.url()), "/muster/locks/l").await;
    assert_eq!(queue.expect("the queue").0, []);
}

#[tokio::test]
async fn a_refused_release_is_reported() {
    let Some(etcd) = Etcd::start() else { return };
    let printed = raise_alarm_under_lock(&etcd, "CORRUPT").await;
    assert!(printed.contains("cannot release the lock"), "{printed}");
}
