//! Reduces output to the facts that programs rely on. Messages, IDs, times and counts are left out.

use std::collections::BTreeSet;

use serde_json::{Deserializer, Value};

use muster_agent::presence::facts::{machine_id, routable_addresses};

use crate::common::http::RawResponse;

pub type Facts = BTreeSet<String>;

/// JSON fields with a fixed set of values, which programs compare.
const ENUM_FIELDS: &[&str] = &[
    "action",
    "active",
    "currentState",
    "desired",
    "desiredState",
    "errorCode",
    "health",
    "kind",
    "phase",
    "role",
    "source",
    "state",
];

/// Returns false for fields that may be empty because this computer has no network address or no machine ID.
pub fn is_observable(fact: &str) -> bool {
    if fact.contains(".address") || fact.contains(".primaryIP") {
        return !routable_addresses().is_empty();
    }
    !fact.ends_with(".machine: string") || machine_id().is_ok()
}

/// Returns the path and type of every field in the JSON documents at the start of `text`.
pub fn of_json(text: &str) -> Facts {
    let mut facts = Facts::new();
    if text.starts_with(['{', '[']) {
        for document in Deserializer::from_str(text).into_iter::<Value>().map_while(Result::ok) {
            add_fields("", &document, &mut facts);
        }
    }
    facts
}

fn add_fields(path: &str, value: &Value, facts: &mut Facts) {
    let is_enum = path.rsplit('.').next().is_some_and(|name| ENUM_FIELDS.contains(&name));
    let description = match value {
        Value::Object(fields) => {
            for (name, field) in fields {
                let is_id = name.len() >= 8 && name.bytes().all(|byte| byte.is_ascii_hexdigit());
                add_fields(&format!("{path}.{}", if is_id { "ID" } else { name }), field, facts);
            }
            "object"
        }
        Value::Array(items) => {
            items.iter().for_each(|item| add_fields(&format!("{path}[]"), item, facts));
            "array"
        }
        _ if is_enum => &value.to_string(),
        Value::String(_) => "string",
        Value::Number(_) => "number",
        Value::Bool(_) => "boolean",
        Value::Null => "null",
    };
    facts.insert(format!("{}: {description}", if path.is_empty() { "." } else { path }));
}

/// Returns the type of every metric and the label names of every series in Prometheus's text format.
fn of_metrics(text: &str) -> Facts {
    let describe = |line: &str| {
        if line.starts_with('#') {
            return line.strip_prefix("# TYPE ").map(String::from);
        }
        let (name, labels) = line.split_once('{')?;
        let mut labels: Vec<_> =
            labels.split("\",").filter_map(|label| Some(label.split_once('=')?.0)).collect();
        labels.sort_unstable();
        Some(format!("{name}{{{}}}", labels.join(",")))
    };
    text.lines().filter_map(describe).collect()
}

pub fn of_response(response: &RawResponse) -> Facts {
    let text = response.text();
    let mut facts = if text.starts_with("# ") { of_metrics(&text) } else { of_json(&text) };
    facts.insert(format!(
        "status {}, {}",
        response.status,
        response.header("content-type").unwrap_or("no content type")
    ));
    let names = response.headers.iter().map(|(name, _)| name.to_lowercase());
    let names = names.filter(|name| name.starts_with("x-etcd") || name.starts_with("x-raft"));
    facts.extend(names.map(|name| format!("header {name}")));
    facts
}
