//! Request templates with placeholders for server-specific values.

use crate::store::conformance::identity::ServerIdentity;
use crate::store::conformance::pair::{EncodedRequest, fill};

const FORM: &str = "application/x-www-form-urlencoded";

/// A request template. In the target and body, `{i}`, `{i+N}` and `{i-N}` stand for the current index, `{o-N}` for the
/// in-order key created at that index, and `{member}`, `{peer}` and `{client}` for the server's ID and URLs.
#[derive(Clone, Debug)]
pub struct Request {
    pub method: String,
    pub target: String,
    pub headers: Vec<(String, String)>,
    pub body: Body,
}

/// How a body is sent.
#[derive(Clone, Debug)]
pub enum Body {
    None,
    /// Sent with `Content-Length`.
    Sized(Vec<u8>),
    /// Sent after the server replies `100 Continue`.
    ExpectContinue(Vec<u8>),
    /// Sent in chunks of the given size.
    Chunked(Vec<u8>, usize),
}

impl Request {
    /// A request without headers and body. `~` at the start of the target stands for `/v2/keys`.
    pub fn new(method: &str, target: &str) -> Self {
        let target = target.strip_prefix('~').map_or(target.to_string(), |rest| format!("/v2/keys{rest}"));
        Self { method: method.into(), target, headers: Vec::new(), body: Body::None }
    }

    pub fn form(self, form: &str) -> Self {
        self.with_body(FORM, Body::Sized(form.into()))
    }

    pub fn json(self, text: &str) -> Self {
        self.with_body("application/json", Body::Sized(text.into()))
    }

    pub fn with_body(mut self, kind: &str, body: Body) -> Self {
        self.body = body;
        self.header("Content-Type", kind)
    }

    pub fn header(mut self, name: &str, value: &str) -> Self {
        self.headers.push((name.into(), value.into()));
        self
    }

    /// Encodes the request for one server, filling in the placeholders.
    pub fn encode(&self, index: u64, names: &ServerIdentity) -> EncodedRequest {
        let fill = |text: &[u8]| match std::str::from_utf8(text) {
            Ok(text) => names.fill(&fill(text, index)).into_bytes(),
            Err(_) => text.to_vec(),
        };
        let mut head = format!("{} ", self.method).into_bytes();
        head.extend(fill(self.target.as_bytes()));
        head.extend(b" HTTP/1.1\r\nHost: h\r\n");
        for (name, value) in &self.headers {
            head.extend(format!("{name}: {value}\r\n").bytes());
        }
        let (body, expect_continue) = match &self.body {
            Body::None => (Vec::new(), false),
            Body::Sized(body) => (fill(body), false),
            Body::ExpectContinue(body) => (fill(body), true),
            Body::Chunked(body, size) => (encode_chunked(&fill(body), *size), false),
        };
        match self.body {
            Body::None => {}
            Body::Chunked(..) => head.extend(b"Transfer-Encoding: chunked\r\n"),
            _ => head.extend(format!("Content-Length: {}\r\n", body.len()).bytes()),
        }
        if expect_continue {
            head.extend(b"Expect: 100-continue\r\n");
        }
        head.extend(b"\r\n");
        EncodedRequest { method: self.method.clone(), head, body, expect_continue }
    }
}

fn encode_chunked(body: &[u8], size: usize) -> Vec<u8> {
    let mut out = Vec::new();
    for chunk in body.chunks(size) {
        out.extend(format!("{:x}\r\n", chunk.len()).bytes());
        out.extend(chunk);
        out.extend(b"\r\n");
    }
    out.extend(b"0\r\n\r\n");
    out
}

impl std::fmt::Display for Body {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        match self {
            Self::None => Ok(()),
            Self::Sized(body) => write!(f, "{}", text(body)),
            Self::ExpectContinue(body) => write!(f, "(announced) {}", text(body)),
            Self::Chunked(body, size) => write!(f, "(chunks of {size}) {}", text(body)),
        }
    }
}
