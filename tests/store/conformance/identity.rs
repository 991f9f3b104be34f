//! Server-specific values in responses: IDs, names, addresses and start times.

use crate::common::http::{self, RawResponse};
use crate::common::{TIMEOUT, wait_for};

#[derive(Clone, Debug)]
pub struct ServerIdentity {
    /// Pairs of placeholder and value.
    substitutions: Vec<(&'static str, String)>,
}

/// Time fields of `/v2/stats/self`.
const TIME_FIELDS: [&[u8]; 2] = [b"\"startTime\":\"", b"\"uptime\":\""];

impl ServerIdentity {
    /// Reads the values from a single-member server once it has published its name and version.
    pub fn fetch(url: &str) -> Self {
        let ask = |page| http::request(url, "GET", page, None).expect("receive a response");
        wait_for("a member with a name and a version", TIMEOUT, || {
            ask("/v2/machines").text().contains("http") && !ask("/version").text().contains("not_decided")
        });
        let page = ask("/v2/members").json();
        let member = &page["members"][0];
        let text = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_string();
        let own = vec![
            ("{member}", text(&member["id"])),
            ("{peer}", text(&member["peerURLs"][0])),
            ("{client}", text(&member["clientURLs"][0])),
            ("\"name\":\"{name}\"", format!("\"name\":{}", member["name"])),
        ];
        Self { substitutions: own }
    }

    /// Replaces placeholders with this server's values.
    pub fn fill(&self, text: &str) -> String {
        let put = |text: String, (placeholder, own): &(&str, String)| text.replace(placeholder, own);
        self.substitutions.iter().fold(text.to_string(), put)
    }

    /// Replaces this server's values with placeholders and removes time fields' values.
    pub fn normalize(&self, answer: &RawResponse) -> RawResponse {
        let mut answer = answer.clone();
        for (placeholder, own) in &self.substitutions {
            answer.body = replace(&answer.body, own.as_bytes(), placeholder.as_bytes());
        }
        for field in TIME_FIELDS {
            answer.body = without_text_after(&answer.body, field);
        }
        answer
    }
}

fn replace(body: &[u8], from: &[u8], to: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(body.len());
    let mut rest = body;
    while let Some((first, after)) = rest.split_first() {
        if !from.is_empty() && rest.starts_with(from) {
            out.extend_from_slice(to);
            rest = &rest[from.len()..];
        } else {
            out.push(*first);
            rest = after;
        }
    }
    out
}

/// Removes the text between each `mark` and the next quote.
fn without_text_after(body: &[u8], mark: &[u8]) -> Vec<u8> {
    let Some(at) = body.windows(mark.len()).position(|part| part == mark) else { return body.to_vec() };
    let (before, after) = body.split_at(at + mark.len());
    let end = after.iter().position(|byte| *byte == b'"').unwrap_or_default();
    [before, &without_text_after(&after[end..], mark)].concat()
}
