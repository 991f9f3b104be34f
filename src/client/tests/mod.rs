//! Tests of failover and watches against scripted faulty servers.

pub(crate) mod scripted_server;

use std::time::{Duration, Instant};

use muster_model::records::notify::{ChannelFormat, ChannelUrl};

use self::scripted_server::{ScriptedReply, ScriptedServer};
use super::*;

fn settings(endpoints: &[&Url], timeout: Duration) -> ClientSettings {
    let endpoints = endpoints.iter().map(|url| (*url).clone()).collect();
    ClientSettings {
        endpoints,
        request_timeout: timeout,
        credentials: None,
        on_behalf_of: None,
        proxy: None,
        api: Default::default(),
        tls: muster_config::ClientTls::default(),
    }
}

fn client(endpoints: &[&Url], timeout: Duration) -> Client {
    Client::new(&settings(endpoints, timeout)).expect("a client")
}

/// Returns a URL with no listener.
async fn dead_endpoint() -> Url {
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", 0)).await.expect("a free port");
    Url::parse(&format!("http://{}", listener.local_addr().expect("get the local address"))).expect("a URL")
}

fn get_reply(value: &str) -> ScriptedReply {
    let body = format!(
        r#"{{"action":"get","node":{{"key":"/k","value":"{value}","modifiedIndex":3,"createdIndex":3}}}}"#
    );
    ScriptedReply::Respond(200, 3, body)
}

fn event_reply(index: u64) -> ScriptedReply {
    let body = format!(
        r#"{{"action":"set","node":{{"key":"/k","value":"v","modifiedIndex":{index},"createdIndex":{index}}}}}"#
    );
    ScriptedReply::Respond(200, index, body)
}

fn no_quorum_reply() -> ScriptedReply {
    let body = r#"{"errorCode":300,"message":"Raft Internal Error","cause":"etcdserver: request timed out","index":0}"#;
    ScriptedReply::Respond(500, 0, body.into())
}

fn error_reply(status: u16, code: u32) -> ScriptedReply {
    ScriptedReply::Respond(
        status,
        9,
        format!(r#"{{"errorCode":{code},"message":"m","cause":"c","index":9}}"#),
    )
}

fn put_options() -> PutOptions {
    PutOptions { value: Some("v".into()), ..PutOptions::default() }
}

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

#[tokio::test]
async fn reads_fail_over_and_remember_the_working_endpoint() {
    let (isolated, healthy) = (
        ScriptedServer::start([no_quorum_reply()]).await,
        ScriptedServer::start([get_reply("1"), get_reply("2")]).await,
    );
    let client = client(&[&dead_endpoint().await, &isolated.url, &healthy.url], REQUEST_TIMEOUT);
    for expected in ["1", "2"] {
        let response =
            client.get("/k", &GetOptions::linearizable()).await.expect("read from the healthy endpoint");
        assert_eq!(response.node.value.as_deref(), Some(expected));
    }
    assert_eq!(isolated.requests(), ["GET /v2/keys/k?quorum=true&recursive=false&sorted=false"]);
    assert_eq!(healthy.requests().len(), 2);
}

#[tokio::test]
async fn unresponsive_endpoint_delays_only_the_first_read() {
    let (silent, healthy) =
        (ScriptedServer::start([]).await, ScriptedServer::start([get_reply("1"), get_reply("2")]).await);
    let client = client(&[&silent.url, &healthy.url], REQUEST_TIMEOUT);
    let started = Instant::now();
    client.get("/k", &GetOptions::default()).await.expect("read from the healthy endpoint");
    let first = started.elapsed();
    assert!(first >= Duration::from_millis(900) && first < REQUEST_TIMEOUT, "{first:?}");
    client.get("/k", &GetOptions::default()).await.expect("read from the healthy endpoint");
    assert_eq!((silent.requests().len(), healthy.requests().len()), (1, 2));
}

#[tokio::test]
async fn reads_fail_over_to_learned_endpoints() {
    let other = ScriptedServer::start([get_reply("1")]).await;
    let url = |url: &Url| url.as_str().trim_end_matches('/').to_string();
    let members = format!(
        r#"{{"members":[{{"id":"1","name":"a","peerURLs":[],"clientURLs":["https://127.0.0.1:1","{}"]}}]}}"#,
        url(&other.url)
    );
    let given = ScriptedServer::start([ScriptedReply::Respond(200, 0, members), ScriptedReply::HangUp]).await;
    let client = client(&[&given.url], REQUEST_TIMEOUT);
    client.refresh_endpoints().await.expect("members");
    assert_eq!(
        client.endpoints(),
        [given.url.clone(), other.url.clone()],
        "http and https endpoints are not mixed"
    );
    client.get("/k", &GetOptions::default()).await.expect("the other one answers");
}

#[tokio::test]
async fn unavailable_error_lists_each_endpoint_failure() {
    let (dead, isolated) =
        (dead_endpoint().await, ScriptedServer::start([no_quorum_reply(), no_quorum_reply()]).await);
    let client = client(&[&dead, &isolated.url], REQUEST_TIMEOUT);
    let error = client.get("/k", &GetOptions::default()).await.expect_err("all endpoints fail");
    assert!(error.is_unavailable());
    let text = error.to_string();
    assert!(text.contains("Connection refused") && text.contains("request timed out"), "{text}");
}

#[tokio::test]
async fn writes_fail_over_if_unsent_or_without_leader() {
    let election = ScriptedReply::Respond(
        500,
        0,
        r#"{"errorCode":301,"message":"During Leader Election","index":0}"#.into(),
    );
    let (leaderless, healthy) =
        (ScriptedServer::start([election]).await, ScriptedServer::start([get_reply("v")]).await);
    let client = client(&[&dead_endpoint().await, &leaderless.url, &healthy.url], REQUEST_TIMEOUT);
    client.put("/k", &put_options()).await.expect("write to the healthy endpoint");
    assert_eq!(healthy.requests(), ["PUT /v2/keys/k value=v"]);
}

#[tokio::test]
async fn write_with_unknown_outcome_is_not_retried() {
    for reply in [ScriptedReply::HangUp, ScriptedReply::NoResponse, no_quorum_reply()] {
        let (bad, healthy) =
            (ScriptedServer::start([reply.clone()]).await, ScriptedServer::start([get_reply("v")]).await);
        let client = client(&[&bad.url, &healthy.url], Duration::from_secs(3));
        let error = client.put("/k", &put_options()).await.expect_err("the outcome is unknown");
        assert!(matches!(error, ClientError::UnknownOutcome { .. }), "{reply:?}: {error}");
        assert!(healthy.requests().is_empty(), "{reply:?} was repeated");
        client.put("/k", &put_options()).await.expect("the next write goes to the other endpoint at once");
    }
}

#[tokio::test]
async fn idempotent_refresh_is_retried() {
    let (bad, healthy) =
        (ScriptedServer::start([ScriptedReply::HangUp]).await, ScriptedServer::start([get_reply("v")]).await);
    let client = client(&[&bad.url, &healthy.url], REQUEST_TIMEOUT);
    let refresh =
        PutOptions { refresh: true, ttl: Some(10), prev_exist: Some(true), ..PutOptions::default() };
    client.put("/k", &refresh).await.expect("write to the healthy endpoint");
    assert_eq!(healthy.requests(), ["PUT /v2/keys/k?prevExist=true&refresh=true ttl=10"]);
}

#[tokio::test]
async fn rejected_write_is_not_retried() {
    let (first, second) =
        (ScriptedServer::start([error_reply(412, 101)]).await, ScriptedServer::start([get_reply("v")]).await);
    let client = client(&[&first.url, &second.url], REQUEST_TIMEOUT);
    assert!(client.put("/k", &put_options()).await.expect_err("the comparison fails").is_compare_failed());
    assert!(second.requests().is_empty());
}

#[tokio::test]
async fn redirects_to_the_leader_are_followed_with_the_body() {
    let leader = ScriptedServer::start([get_reply("v")]).await;
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", 0)).await.expect("a free port");
    let follower = Url::parse(&format!("http://{}", listener.local_addr().expect("get the local address")))
        .expect("a URL");
    let target = leader.url.join("/v2/keys/k").expect("a URL");
    let redirect = tokio::spawn(async move {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        let (mut stream, _) = listener.accept().await.expect("a connection");
        let _ = stream.read(&mut [0; 4096]).await;
        let response = format!("HTTP/1.1 307 x\r\nLocation: {target}\r\nContent-Length: 0\r\n\r\n");
        stream.write_all(response.as_bytes()).await.expect("sent");
    });
    client(&[&follower], REQUEST_TIMEOUT).put("/k", &put_options()).await.expect("the leader takes it");
    redirect.await.expect("the follower was asked");
    assert_eq!(leader.requests(), ["PUT /v2/keys/k value=v"]);
}

#[tokio::test]
async fn watch_without_index_skips_no_event_after_a_reconnect() {
    let server = ScriptedServer::start([
        error_reply(404, 100),
        ScriptedReply::HangUp,
        ScriptedReply::AcceptThenHangUp(9),
        event_reply(12),
    ])
    .await;
    let mut watch = client(&[&server.url], REQUEST_TIMEOUT).watch("/k", true, None);
    assert_eq!(watch.next().await.expect("an event").node.modified_index, 12);
    let poll = "GET /v2/keys/k?burst=true&idleTimeout=50&recursive=true&wait=true&waitIndex=10";
    assert_eq!(
        server.requests(),
        ["GET /v2/keys/k?quorum=true&recursive=false&sorted=false", poll, poll, poll]
    );
    assert_eq!(watch.index(), Some(12));
}

#[tokio::test]
async fn watch_resumes_on_another_endpoint_after_its_last_event() {
    let (first, second) = (
        ScriptedServer::start([event_reply(5), ScriptedReply::HangUp]).await,
        ScriptedServer::start([event_reply(8)]).await,
    );
    let mut watch = client(&[&first.url, &second.url], REQUEST_TIMEOUT).watch("/k", false, Some(4));
    assert_eq!(watch.next().await.expect("an event").node.modified_index, 5);
    assert_eq!(watch.next().await.expect("an event").node.modified_index, 8);
    assert_eq!(
        second.requests(),
        ["GET /v2/keys/k?burst=true&idleTimeout=50&recursive=false&wait=true&waitIndex=6"]
    );
}

#[tokio::test]
async fn a_waiting_watch_leaves_an_endpoint_that_fails_other_requests() {
    let partitioned = ScriptedServer::start([ScriptedReply::AcceptWatch(4), no_quorum_reply()]).await;
    let healthy = ScriptedServer::start([get_reply("v"), event_reply(8)]).await;
    let client = client(&[&partitioned.url, &healthy.url], REQUEST_TIMEOUT);
    let mut watch = client.watch("/k", false, Some(4));
    assert!(tokio::time::timeout(Duration::from_millis(200), watch.next()).await.is_err(), "it waits");
    client.get("/k", &GetOptions::linearizable()).await.expect("read from the healthy endpoint");
    assert_eq!(watch.next().await.expect("an event").node.modified_index, 8);
}

#[tokio::test]
async fn idle_poll_is_renewed_unless_history_is_cleared() {
    let server = ScriptedServer::start([
        ScriptedReply::AcceptWatch(50),
        error_reply(400, 401),
        ScriptedReply::AcceptWatch(90),
        ScriptedReply::AcceptThenHangUp(95),
        event_reply(100),
    ])
    .await;
    let mut client = client(&[&server.url], REQUEST_TIMEOUT);
    client.poll_renewal_interval = Duration::from_millis(200);
    let event = client.watch("/k", false, Some(4)).next().await.expect("an event");
    assert_eq!(event.node.modified_index, 100);
    let wait_indexes: Vec<String> = server
        .requests()
        .iter()
        .filter_map(|seen| seen.rsplit_once("waitIndex="))
        .map(|(_, n)| n.into())
        .collect();
    assert_eq!(wait_indexes, ["5", "51", "51", "91", "91"]);
}

#[tokio::test]
async fn watch_reports_denied_access_and_cleared_history() {
    let server = ScriptedServer::start([
        error_reply(401, 110),
        error_reply(400, 401),
        ScriptedReply::Respond(200, 1, "<html>".into()),
    ])
    .await;
    let client = client(&[&server.url], REQUEST_TIMEOUT);
    let mut watch = client.watch("/k", false, Some(4));
    assert!(matches!(watch.next().await, Err(error) if error.is_denied() && error.etcd_error().is_some()));
    std::assert_matches!(watch.next().await, Err(ClientError::HistoryCleared { .. }));
    assert_eq!(watch.index(), Some(4));
}

#[tokio::test]
async fn mirror_backs_off_if_its_watch_keeps_failing() {
    let listed = ScriptedReply::Respond(200, 7, r#"{"action":"get","node":{"key":"/d","dir":true}}"#.into());
    let script = (0..50).flat_map(|_| [listed.clone(), error_reply(400, 401)]);
    let server = ScriptedServer::start(script).await;
    let started = Instant::now();
    let _mirror = crate::Mirror::open(&client(&[&server.url], REQUEST_TIMEOUT), "/d");
    let watches = || server.requests().iter().filter(|seen| seen.contains("wait=true")).count();
    while watches() < 5 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    // Four delays of 100, 200, 400 and 800 ms; jitter removes up to half of each.
    assert!(started.elapsed() >= Duration::from_millis(750), "{:?}", started.elapsed());
}

#[tokio::test]
async fn write_fails_over_after_the_connect_timeout() {
    // With a full accept backlog, further connections hang as on a dead network.
    let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
    socket.bind("127.0.0.1:0".parse().expect("an address")).expect("a free port");
    let listener = socket.listen(1).expect("a listener");
    let address = listener.local_addr().expect("get the local address");
    let mut queued = Vec::new();
    while let Ok(Ok(stream)) =
        tokio::time::timeout(Duration::from_millis(100), tokio::net::TcpStream::connect(address)).await
    {
        queued.push(stream);
    }
    let black_hole = Url::parse(&format!("http://{address}")).expect("a URL");
    let healthy = ScriptedServer::start([get_reply("v")]).await;
    let started = Instant::now();
    client(&[&black_hole, &healthy.url], REQUEST_TIMEOUT)
        .put("/k", &put_options())
        .await
        .expect("write to the healthy endpoint");
    let elapsed = started.elapsed();
    assert!(elapsed >= Duration::from_millis(900) && elapsed < REQUEST_TIMEOUT, "{elapsed:?}");
    // A timeout as short as the connect timeout is shared between the endpoints.
    let unused = Url::parse("http://127.0.0.1:1").expect("a URL");
    let error = client(&[&black_hole, &unused], super::CONNECT_TIMEOUT).put("/k", &put_options()).await;
    std::assert_matches!(error, Err(ClientError::Unavailable { .. }));
}

#[tokio::test]
async fn a_daemon_returns_to_its_home_endpoint_once_that_is_healthy() {
    let health = |status| ScriptedReply::Respond(status, 0, "{}".into());
    let home = ScriptedServer::start([health(503), health(200)]).await;
    let members =
        ScriptedReply::Respond(200, 0, format!(r#"{{"members":[{{"clientURLs":["{}"]}}]}}"#, home.url));
    let other = ScriptedServer::start([members]).await;
    let client = client(&[&other.url, &home.url], Duration::from_secs(60));
    let members = client.with_endpoint(other.url.clone()).members().await.expect("the members");
    client.endpoints.set_initial_endpoint_index(1);
    client.endpoints.record_failure(1);
    for (members, preferred) in [(&[][..], 0), (&members[..], 0), (&members[..], 1)] {
        client.return_to_initial_endpoint(members).await;
        assert_eq!(client.endpoints.preferred_index(), preferred);
    }
}

#[tokio::test]
async fn an_idle_event_advances_the_watch_and_is_not_reported() {
    let idle = ScriptedReply::Respond(200, 4, r#"{"action":"idle","node":{"modifiedIndex":70}}"#.into());
    let server = ScriptedServer::start([idle, event_reply(80)]).await;
    let mut watch = client(&[&server.url], Duration::from_secs(60)).watch("/k", false, Some(4));
    assert_eq!(watch.next().await.expect("an event").node.modified_index, 80);
    assert!(matches!(&server.requests()[..], [_, second] if second.ends_with("waitIndex=71")));
}

#[tokio::test]
async fn names_in_headers_need_not_be_ascii() {
    let server = ScriptedServer::start(vec![get_reply("v")]).await;
    let plain = settings(&[&server.url], Duration::from_secs(60));
    let settings = ClientSettings { on_behalf_of: Some("büro".into()), ..plain };
    assert_eq!(default_headers(&settings).unwrap()[ON_BEHALF_OF_HEADER].as_bytes(), "büro".as_bytes());
    V3Client::new(&settings).unwrap();

    let request =
        webhook::WebhookRequest { headers: vec![("x-title", "büro".into())], ..Default::default() };
    let url = ChannelUrl::parse(server.url.as_str().as_bytes(), ChannelFormat::Ntfy).unwrap();
    webhook::post(&url, request).await.unwrap();
}
