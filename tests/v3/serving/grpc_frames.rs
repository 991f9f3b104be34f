//! Compressed and deeply nested gRPC requests.

use std::io::Write;

use serde_json::json;

use muster_proto::{Code, Message, PutRequest, RequestOp, Rpc, TxnOperation, TxnRequest};

use super::{base64, call};
use crate::common::store::Cluster;

/// Sends one gRPC message, marked as compressed unless `encoding` is `identity`, and returns the call's status.
pub async fn send(url: &str, path: &str, encoding: &str, message: &[u8]) -> Code {
    let socket =
        tokio::net::TcpStream::connect(url.trim_start_matches("http://")).await.expect("a connection");
    let (mut client, connection) = h2::client::handshake(socket).await.expect("a handshake");
    tokio::spawn(connection);
    let request = hyper::Request::post(format!("{url}{path}")).header("content-type", "application/grpc");
    let request = request.header("grpc-encoding", encoding).body(()).expect("a request");
    let (response, mut body) = client.send_request(request, false).expect("a stream");
    let frame =
        [&[u8::from(encoding != "identity")][..], &(message.len() as u32).to_be_bytes(), message].concat();
    body.send_data(frame.into(), true).expect("send the message");
    let response = response.await.expect("a response");
    assert_eq!(response.status(), 200);
    // A failed unary call has its status in the headers.
    response.headers().get("grpc-status").map_or(Code::Ok, |code| Code::from_bytes(code.as_bytes()))
}

fn compressed_put(value_bytes: usize) -> Vec<u8> {
    let put = PutRequest { key: "a".into(), value: "x".repeat(value_bytes).into(), ..PutRequest::default() };
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(&put.encode_to_vec()).and_then(|()| encoder.finish()).expect("compress")
}

#[tokio::test]
async fn gzip_requests_are_served_within_the_size_limit() {
    let cluster = Cluster::start(1, &[]);
    let url = cluster.nodes[0].url();
    let (small, large) = (compressed_put(1), compressed_put(3 << 20));
    let understated = [&large[..large.len() - 4], &[9, 0, 0, 0]].concat();
    for (encoding, message, expected) in [
        ("gzip", &small, Code::Ok),
        ("gzip", &compressed_put(100_000), Code::Ok),
        ("gzip", &large, Code::ResourceExhausted),
        ("gzip", &understated, Code::Internal),
        ("gzip", &small.repeat(2), Code::Internal),
        ("gzip", &Vec::new(), Code::Internal),
        ("snappy", &small, Code::Unimplemented),
    ] {
        assert_eq!(
            send(&url, PutRequest::PATH, encoding, message).await,
            expected,
            "{} bytes",
            message.len()
        );
    }
    assert_eq!(
        call(&url, "kv/range", &json!({"key": base64("a")}))["kvs"][0]["value"],
        base64(&"x".repeat(100_000))
    );
}

#[tokio::test]
async fn nesting_of_any_excessive_depth_is_an_invalid_argument() {
    let cluster = Cluster::start(1, &[]);
    for depth in [40, 60, 300] {
        let txn = (0..depth).fold(TxnRequest::default(), |inner, _| TxnRequest {
            success: vec![RequestOp { request: Some(TxnOperation::Txn(inner)) }],
            ..TxnRequest::default()
        });
        let code = send(&cluster.nodes[0].url(), TxnRequest::PATH, "identity", &txn.encode_to_vec()).await;
        assert_eq!(code, Code::InvalidArgument, "{depth} levels");
    }
}
