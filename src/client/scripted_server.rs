//! Test server that replies to requests according to a script.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use url::Url;

#[derive(Clone, Debug)]
pub(super) enum ScriptedReply {
    /// Responds with this status, `X-Etcd-Index` and body.
    Answer(u16, u64, String),
    /// Reads the request and keeps the connection open without responding.
    Silence,
    /// Reads the request and closes the connection.
    HangUp,
    /// Accepts a long poll at this index and sends no event.
    Accept(u64),
    /// Accepts a poll at this index, then closes the connection.
    AcceptThenHangUp(u64),
}

/// Listens on a free port and stops responding when the script is exhausted.
pub(super) struct ScriptedServer {
    pub url: Url,
    requests: Arc<Mutex<Vec<String>>>,
    task: JoinHandle<()>,
}

impl ScriptedServer {
    pub async fn start(script: impl IntoIterator<Item = ScriptedReply>) -> Self {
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
    pub fn requests(&self) -> Vec<String> {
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
            script.lock().expect("no test panicked").pop_front().unwrap_or(ScriptedReply::Silence)
        };
        let head = |status: u16, index: u64| format!("HTTP/1.1 {status} x\r\nX-Etcd-Index: {index}\r\n");
        let text = match &reply {
            ScriptedReply::Answer(status, index, body) => {
                format!("{}Content-Length: {}\r\n\r\n{body}", head(*status, *index), body.len())
            }
            ScriptedReply::Accept(index) | ScriptedReply::AcceptThenHangUp(index) => {
                format!("{}Transfer-Encoding: chunked\r\n\r\n", head(200, *index))
            }
            ScriptedReply::Silence | ScriptedReply::HangUp => String::new(),
        };
        if stream.get_mut().write_all(text.as_bytes()).await.is_err()
            || stream.get_mut().flush().await.is_err()
        {
            return;
        }
        match reply {
            ScriptedReply::Answer(..) => {}
            ScriptedReply::HangUp | ScriptedReply::AcceptThenHangUp(_) => return,
            // Wait until the client closes the connection.
            ScriptedReply::Silence | ScriptedReply::Accept(_) => {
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
