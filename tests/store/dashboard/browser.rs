//! An HTTP client that calls the dashboard's API as its page does.

pub use crate::common::TIMEOUT;

use reqwest::{Method, RequestBuilder, Response};
use serde_json::{Value, json};

use muster_config::ClientTls;
use muster_trust::TlsClient;

#[derive(Clone)]
pub struct Browser {
    http: reqwest::Client,
    origin: String,
    /// The last `Set-Cookie` header.
    pub set_cookie: String,
}

pub struct EventStream {
    response: Response,
    buffer: Vec<u8>,
}

pub async fn status_and_json(request: RequestBuilder) -> (u16, Value) {
    let response = request.send().await.expect("a response");
    let (status, text) = (response.status().as_u16(), response.text().await.expect("a body"));
    (status, serde_json::from_str(&text).unwrap_or(Value::String(text)))
}

impl Browser {
    pub fn new(origin: &str) -> Self {
        Self::with_tls(origin, &ClientTls::default())
    }

    pub fn with_tls(origin: &str, tls: &ClientTls) -> Self {
        let config = TlsClient::new(tls).expect("TLS settings").config();
        let http = reqwest::Client::builder().no_proxy().tls_backend_preconfigured(config).build();
        Self {
            http: http.expect("a client"),
            origin: origin.trim_end_matches('/').into(),
            set_cookie: String::new(),
        }
    }

    /// Returns a request with the cookie, but without the headers that a change needs.
    pub fn request(&self, method: Method, path: &str) -> RequestBuilder {
        let cookie = self.set_cookie.split(';').next().unwrap_or_default();
        self.http
            .request(method, format!("{}/ui/{path}", self.origin))
            .header("cookie", cookie)
            .timeout(TIMEOUT)
    }

    pub fn change(&self, method: Method, path: &str, body: &Value) -> RequestBuilder {
        self.request(method, path)
            .header("muster-dashboard", "1")
            .header("origin", &self.origin)
            .body(body.to_string())
    }

    pub async fn get(&self, route: &str) -> (u16, Value) {
        status_and_json(self.request(Method::GET, &format!("api/{route}"))).await
    }

    /// Returns the status of the attempt.
    pub async fn sign_in(&mut self, request: Value) -> u16 {
        let response = self.change(Method::POST, "api/session", &request).send().await.expect("a response");
        if let Some(cookie) = response.headers().get("set-cookie") {
            self.set_cookie = cookie.to_str().expect("ASCII").into();
        }
        response.status().as_u16()
    }

    pub async fn dry_run(&self, action: &Value) -> (u16, Value) {
        let mut request = action.clone();
        request["dry_run"] = json!(true);
        status_and_json(self.change(Method::POST, "api/action", &request)).await
    }

    pub async fn confirm(&self, action: &Value, plan: &Value) -> (u16, Value) {
        let mut request = action.clone();
        request["if_plan"] = plan["plan"].clone();
        status_and_json(self.change(Method::POST, "api/action", &request)).await
    }

    /// Confirms the dry run of `action`, and returns its lines. Starts over if the cluster changes in between.
    pub async fn act(&self, action: Value) -> String {
        let deadline = std::time::Instant::now() + TIMEOUT;
        loop {
            let (status, plan) = self.dry_run(&action).await;
            assert_eq!((status, &plan["applied"]), (200, &json!(false)), "{action}: {plan}");
            let (status, result) = self.confirm(&action, &plan).await;
            if status != 409 || std::time::Instant::now() > deadline {
                assert_eq!((status, &result["applied"]), (200, &json!(true)), "{action}: {result}");
                return plan["lines"].to_string();
            }
        }
    }

    /// Opens the event stream and returns it with its snapshot.
    pub async fn stream(&self) -> (EventStream, Value) {
        let response =
            self.request(Method::GET, "api/stream").timeout(TIMEOUT * 10).send().await.expect("a response");
        assert_eq!(response.status(), 200);
        let mut stream = EventStream { response, buffer: Vec::new() };
        let snapshot = stream.wait_for("snapshot", |_| true).await;
        (stream, snapshot)
    }
}

impl EventStream {
    /// Returns the data of the next event that is called `name` and meets `condition`.
    pub async fn wait_for(&mut self, name: &str, condition: impl Fn(&Value) -> bool) -> Value {
        let (deadline, mut skipped) = (tokio::time::Instant::now() + TIMEOUT, String::new());
        loop {
            while let Some(end) = self.buffer.windows(2).position(|pair| pair == b"\n\n") {
                let event = String::from_utf8(self.buffer.drain(..end + 2).collect()).expect("UTF-8");
                let data = event.strip_prefix(&format!("event: {name}\ndata: "));
                match data.map(|data| serde_json::from_str(data).expect("JSON")).filter(&condition) {
                    Some(data) => return data,
                    None => skipped += &event,
                }
            }
            match tokio::time::timeout_at(deadline, self.response.chunk()).await {
                Ok(Ok(Some(chunk))) => self.buffer.extend(chunk),
                other => panic!("no matching {name} event ({other:?}) after:\n{skipped}"),
            }
        }
    }
}
