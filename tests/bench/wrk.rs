//! Generates closed-loop load with a single wrk thread, which takes little processor time from the servers.

use std::io::Write;
use std::process::{Command, Stdio};
use std::time::Duration;

pub const RUN_DURATION: Duration = Duration::from_secs(3);

pub struct Request {
    method: &'static str,
    path: String,
    content_type: &'static str,
    body: String,
}

impl Request {
    pub fn get(path: String) -> Self {
        Self { method: "GET", path, content_type: "", body: String::new() }
    }

    pub fn put(path: String, form: &str) -> Self {
        Self {
            method: "PUT",
            path,
            content_type: "application/x-www-form-urlencoded",
            body: form.to_string(),
        }
    }

    pub fn post(path: String, json: &str) -> Self {
        Self { method: "POST", path, content_type: "application/json", body: json.to_string() }
    }

    /// Formats the request as a tab-separated line for the Lua script.
    fn line(&self) -> String {
        let Self { method, path, content_type: kind, body } = self;
        format!("{method}\t{path}\t{kind}\t{body}")
    }
}

/// Lua script that builds all requests in advance and prints the rate and failure count on its last line.
const SCRIPT: &str = r#"
local requests, n = {}, 0
function init(args)
  for method, path, kind, body in lines:gmatch("([^\t\n]+)\t([^\t\n]+)\t([^\t\n]*)\t([^\n]*)\n") do
    local headers = {}
    if kind ~= "" then headers["Content-Type"] = kind end
    requests[#requests + 1] = wrk.format(method, path, headers, body ~= "" and body or nil)
  end
  assert(#requests == wanted)
end
function request()
  n = n % #requests + 1
  return requests[n]
end
function done(summary)
  local e = summary.errors
  local failed = e.connect + e.read + e.write + e.status + e.timeout
  io.write(string.format("\nresult %f %d\n", summary.requests * 1e6 / summary.duration, failed))
end
"#;

/// Cycles through `requests` over `connections` connections and returns responses per second.
///
/// wrk's latencies are not used, because it adds synthetic samples to correct for coordinated omission.
pub fn rate(port: u16, connections: usize, requests: impl Iterator<Item = Request>) -> f64 {
    let mut script = tempfile::Builder::new().suffix(".lua").tempfile().expect("a file for wrk's script");
    let lines: Vec<String> = requests.map(|request| request.line()).collect();
    let (wanted, lines) = (lines.len(), lines.join("\n"));
    write!(script, "local wanted, lines = {wanted}, [[\n{lines}\n]]\n{SCRIPT}").expect("the write succeeds");
    let output = Command::new("wrk")
        .args([
            "-t1",
            &format!("-c{connections}"),
            &format!("-d{}s", RUN_DURATION.as_secs()),
            "--timeout",
            "30s",
            "-s",
        ])
        .arg(script.path())
        .arg(format!("http://127.0.0.1:{port}"))
        .stdin(Stdio::null())
        .output()
        .expect("wrk: apt-get install wrk");
    let text = String::from_utf8_lossy(&output.stdout);
    let result = text.lines().find_map(|line| line.strip_prefix("result "));
    let words: Vec<f64> =
        result.map(|line| line.split(' ').filter_map(|word| word.parse().ok()).collect()).unwrap_or_default();
    let [rate, failed] = words[..] else {
        panic!("wrk did not measure: {text}{}", String::from_utf8_lossy(&output.stderr))
    };
    assert!(failed == 0.0, "{failed} requests failed");
    assert!(rate > 0.0, "nothing was answered");
    rate
}
