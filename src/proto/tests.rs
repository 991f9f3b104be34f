use serde_json::json;

use super::*;

#[test]
fn protobuf_form_uses_the_field_numbers_of_etcd() {
    let put = PutRequest { key: "a".into(), value: "b".into(), lease: 5, ..PutRequest::default() };
    assert_eq!(put.encode_to_vec(), b"\x0a\x01a\x12\x01b\x18\x05");
    assert_eq!(PutRequest::PATH, "/etcdserverpb.KV/Put");
}

#[test]
fn json_styles_differ_in_integers_and_enumerations() {
    let kv = KeyValue { key: "a".into(), mod_revision: 7, ..KeyValue::default() };
    let event = Event { kind: EventType::Delete.into(), kv: Some(kv), prev_kv: None };
    let gateway = r#"{"type":"DELETE","kv":{"key":"YQ==","mod_revision":"7"}}"#;
    let etcdctl = r#"{"type":1,"kv":{"key":"YQ==","mod_revision":7}}"#;
    assert_eq!(event.to_json(JsonStyle::Gateway), gateway);
    assert_eq!(event.to_json(JsonStyle::Etcdctl), etcdctl);
    for text in [gateway, etcdctl] {
        assert_eq!(Event::from_json(&serde_json::from_str(text).unwrap()).as_ref(), Ok(&event));
    }
}

#[test]
fn json_accepts_camel_case_and_keeps_a_zero_in_a_oneof() {
    let compare =
        Compare::from_json(&json!({"target": "CREATE", "createRevision": 0, "unknown": 1})).unwrap();
    assert_eq!(compare.target_union, Some(CompareOperand::CreateRevision(0)));
    assert_eq!(compare.to_json(JsonStyle::Gateway), r#"{"target":"CREATE","create_revision":"0"}"#);
}

#[test]
fn json_error_names_the_field() {
    let request = json!({"success": [{"request_put": {"key": "not base64"}}]});
    let error = TxnRequest::from_json(&request).unwrap_err();
    assert_eq!(error.0, "success: request_put: key: expected a string in base64");
}

#[test]
fn prefix_range_ends_after_the_last_key_with_the_prefix() {
    assert_eq!(prefix_range_end(b"a/"), "a0");
    assert_eq!(prefix_range_end(b"a\xff"), "b");
    assert_eq!(prefix_range_end(b"\xff"), "\0");
    assert_eq!(prefix_range_end(b""), "\0");
}

#[test]
fn errors_survive_a_grpc_status() {
    for error in [V3Error::Compacted, V3Error::Other(Code::Unknown, "other".into())] {
        assert_eq!(V3Error::from(tonic::Status::from(error.clone())), error);
    }
}
