//! Test server that replies to requests according to a script.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use url::Url;

#[derive(Clone, Debug)]
pub(crate) enum ScriptedReply {
    /// Responds with this status, `X-Etcd-Index` and body.
    Respond(u16, u64, String),
    /// Reads the request and keeps the connection open without responding.
    NoResponse,
    /// Reads the request and closes the connection.
    HangUp,
    /// Sends the response headers for a watch request, with this `X-Etcd-Index`, but never sends an event.
    AcceptWatch(u64),
    /// Sends the response headers for a watch request, with this `X-Etcd-Index`, and then closes the connection.
    AcceptThenHangUp(u64),
}

/// HTTP test server that answers each request with the next reply from a fixed list. It stops responding when the list
/// is used up.
pub(crate) struct ScriptedServer {
    pub url: Url,
    requests: Arc<Mutex<Vec<String>>>,
    task: JoinHandle<()>,
}

impl ScriptedServer {
    pub(crate) async fn start(script: impl IntoIterator<Item = ScriptedReply>) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.expect("a free port");
        let url = format!("http://{}", listener.local_addr().expect("its address"));
        let script = Arc::new(Mutex::new(script.into_iter().collect::<VecDeque<_>>()));
        let requests = Arc::new(Mutex::new(Vec::new()));
        let (replies, log) = (script, requests.clone());
        let task = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream, replies.clone(), log.clone()));
            }
        });
        Self { url: Url::parse(&url).expect("a URL"), requests, task }
    }

    /// Returns the method, target and body of each request so far.
    pub(crate) fn requests(&self) -> Vec<String> {
        self.requests.lock().expect("no test panicked").clone()
    }
}

impl Drop for ScriptedServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn serve(
    stream: TcpStream,
    script: Arc<Mutex<VecDeque<ScriptedReply>>>,
    requests: Arc<Mutex<Vec<String>>>,
) {
    let mut stream = BufReader::new(stream);
    while let Some(request) = read_request(&mut stream).await {
        let reply = {
            requests.lock().expect("no test panicked").push(request);
            script.lock().expect("no test panicked").pop_front().unwrap_or(ScriptedReply::NoResponse)
        };
        let head = |status: u16, index: u64| format!("HTTP/1.1 {status} x\r\nX-Etcd-Index: {index}\r\n");
        let text = match &reply {
            ScriptedReply::Respond(status, index, body) => {
                format!("{}Content-Length: {}\r\n\r\n{body}", head(*status, *index), body.len())
            }
            ScriptedReply::AcceptWatch(index) | ScriptedReply::AcceptThenHangUp(index) => {
                format!("{}Transfer-Encoding: chunked\r\n\r\n", head(200, *index))
            }
            ScriptedReply::NoResponse | ScriptedReply::HangUp => String::new(),
        };
        if stream.get_mut().write_all(text.as_bytes()).await.is_err()
            || stream.get_mut().flush().await.is_err()
        {
            return;
        }
        match reply {
            ScriptedReply::Respond(..) => {}
            ScriptedReply::HangUp | ScriptedReply::AcceptThenHangUp(_) => return,
            // Wait until the client closes the connection.
            ScriptedReply::NoResponse | ScriptedReply::AcceptWatch(_) => {
                let _ = stream.read_u8().await;
                return;
            }
        }
    }
}

async fn read_request(stream: &mut BufReader<TcpStream>) -> Option<String> {
    let mut first = String::new();
    let mut length = 0;
    loop {
        let mut line = String::new();
        if stream.read_line(&mut line).await.ok()? == 0 {
            return None;
        }
        let line = line.trim_end();
        if first.is_empty() {
            first = line.trim_end_matches(" HTTP/1.1").to_string();
        } else if let Some(number) = line.to_ascii_lowercase().strip_prefix("content-length:") {
            length = number.trim().parse().ok()?;
        } else if line.is_empty() {
            break;
        }
    }
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await.ok()?;
    if body.is_empty() { Some(first) } else { Some(format!("{first} {}", String::from_utf8_lossy(&body))) }
}
