//! Calls the JSON gateway with curl, and compares a Muster node's answers with etcd's.

use std::process::{Child, Command, Stdio};

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};

/// Fields that differ between any two servers.
const SERVER_SPECIFIC_FIELDS: [&str; 5] = ["cluster_id", "member_id", "raft_term", "token", "error"];

/// One server, with the curl arguments that identify one client.
#[derive(Clone)]
pub struct Gateway {
    pub url: String,
    pub arguments: Vec<String>,
}

pub fn base64(text: &str) -> String {
    BASE64_STANDARD.encode(text)
}

impl Gateway {
    pub fn new(url: impl ToString) -> Self {
        Self { url: url.to_string().trim_end_matches('/').into(), arguments: Vec::new() }
    }

    pub fn with(&self, arguments: &[&str]) -> Self {
        let mut gateway = self.clone();
        gateway.arguments.extend(arguments.iter().map(ToString::to_string));
        gateway
    }

    pub fn with_token(&self, token: &str) -> Self {
        self.with(&["-H", &format!("Authorization: {token}")])
    }

    #[track_caller]
    pub fn token(&self, name: &str, password: &str) -> String {
        let answer = self.ok("auth/authenticate", json!({"name": name, "password": password}));
        answer["token"].as_str().expect("a token").into()
    }

    #[track_caller]
    pub fn login(&self, name: &str, password: &str) -> Self {
        self.with_token(&self.token(name, password))
    }

    pub fn curl(&self, path: &str) -> Command {
        let mut command = Command::new("curl");
        command.args(["-sSN", "--max-time", "60"]).args(&self.arguments).arg(format!("{}{path}", self.url));
        command
    }

    /// Starts a call whose output is piped.
    pub fn start(&self, route: &str, body: Value) -> Child {
        let mut command = self.curl(&format!("/v3/{route}"));
        command.args(["-d", &body.to_string()]).stdout(Stdio::piped()).spawn().expect("curl runs")
    }

    pub fn call(&self, route: &str, body: Value) -> Value {
        first_message(self.start(route, body))
    }

    #[track_caller]
    pub fn ok(&self, route: &str, body: Value) -> Value {
        let answer = self.call(route, body);
        assert_eq!(error_text(&answer), "", "{route}");
        answer
    }

    /// Returns the text of the call's error, or nothing if it succeeds.
    pub fn error(&self, route: &str, body: Value) -> String {
        error_text(&self.call(route, body)).into()
    }

    /// Returns the HTTP status of a request outside the gateway.
    pub fn status(&self, method: &str, path: &str) -> String {
        let output = self.curl(path).args(["-X", method, "-o", "/dev/null", "-w", "%{http_code}"]).output();
        String::from_utf8_lossy(&output.expect("curl runs").stdout).into()
    }

    /// Creates the v3 user `root` with the password `r`, and `ann` with `a`, who may use the keys that begin with `a`.
    pub fn add_users(&self) {
        let permission = json!({"permType": "READWRITE", "key": base64("a"), "range_end": base64("b")});
        self.ok("auth/user/add", json!({"name": "root", "password": "r"}));
        self.ok("auth/user/grant", json!({"user": "root", "role": "root"}));
        self.ok("auth/user/add", json!({"name": "ann", "password": "a"}));
        self.ok("auth/role/add", json!({"name": "app"}));
        self.ok("auth/role/grant", json!({"name": "app", "perm": permission}));
        self.ok("auth/user/grant", json!({"user": "ann", "role": "app"}));
    }
}

fn error_text(answer: &Value) -> &str {
    answer["message"].as_str().or(answer["error"]["message"].as_str()).unwrap_or_default()
}

/// Returns the messages of a call as they arrive.
pub fn messages(call: &mut Child) -> impl Iterator<Item = Value> + use<> {
    let output = call.stdout.take().expect("the output is piped");
    serde_json::Deserializer::from_reader(output).into_iter().map(|message| message.expect("JSON"))
}

pub fn first_message(mut call: Child) -> Value {
    let message = messages(&mut call).next();
    end(call);
    message.expect("a response")
}

pub fn end(mut call: Child) {
    call.kill().expect("curl can be killed");
    call.wait().expect("curl ends");
}

/// Sends each request to etcd and to Muster, in that order in `servers`, and requires equal answers.
#[track_caller]
pub fn compare<'a>(servers: &[Gateway; 2], requests: impl IntoIterator<Item = (&'a str, Value)>) {
    for (route, body) in requests {
        let [etcd, muster] = servers.each_ref().map(|server| comparable(server.call(route, body.clone())));
        assert_eq!(muster, etcd, "{route} {body}");
    }
}

fn comparable(value: Value) -> Value {
    let Value::Object(fields) = value else { return value };
    let fields = fields.into_iter().filter(|(name, _)| !SERVER_SPECIFIC_FIELDS.contains(&name.as_str()));
    fields.map(|(name, value)| (name, comparable(value))).collect()
}
