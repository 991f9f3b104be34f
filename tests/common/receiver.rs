//! A receiver of notifications that records its requests and answers as the test says.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use super::{TIMEOUT, wait_for};

/// Part of every URL that must appear in no output.
pub const URL_MARKER: &str = "s3cr3t-marker";
/// The answer of a receiver that hangs.
pub const NO_ANSWER: &str = "";

#[derive(Clone, Debug)]
pub struct Request {
    /// Request line and headers, in lower case.
    pub head: String,
    pub body: String,
    pub at: Instant,
}

impl Request {
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.body).expect("a JSON body")
    }
}

#[derive(Default)]
struct Inbox {
    answer: Option<&'static str>,
    requests: Vec<Request>,
}

#[derive(Clone)]
pub struct Receiver {
    address: SocketAddr,
    inboxes: Arc<Mutex<BTreeMap<String, Inbox>>>,
}

impl Receiver {
    pub fn start(host: &str) -> Self {
        let listener = TcpListener::bind((host, 0)).expect("a free port");
        let receiver = Self { address: listener.local_addr().expect("an address"), inboxes: Arc::default() };
        let accepting = receiver.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let serving = accepting.clone();
                std::thread::spawn(move || serving.serve(&stream));
            }
        });
        receiver
    }

    fn inboxes(&self) -> MutexGuard<'_, BTreeMap<String, Inbox>> {
        self.inboxes.lock().expect("the inboxes")
    }

    fn serve(&self, mut stream: &TcpStream) -> io::Result<()> {
        let (mut reader, mut head) = (BufReader::new(stream), String::new());
        while reader.read_line(&mut head)? > 2 {}
        let head = head.to_lowercase();
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let body = io::read_to_string((&mut reader).take(length.unwrap_or(0)))?;
        let answer = {
            let mut inboxes = self.inboxes();
            let inbox = inboxes.entry(head.split('/').nth(1).unwrap_or_default().into()).or_default();
            inbox.requests.push(Request { head, body, at: Instant::now() });
            inbox.answer.unwrap_or("200 OK")
        };
        match answer {
            NO_ANSWER => io::read_to_string(reader).map(drop),
            _ => write!(stream, "HTTP/1.1 {answer}\r\nConnection: close\r\n\r\n{URL_MARKER}"),
        }
    }

    pub fn url(&self, name: &str) -> String {
        format!("http://{}/{name}/{URL_MARKER}", self.address)
    }

    /// Sets the status, and perhaps headers, with which later requests to `name` are answered.
    pub fn answer(&self, name: &str, answer: &'static str) {
        self.inboxes().entry(name.into()).or_default().answer = Some(answer);
    }

    pub fn requests(&self, name: &str) -> Vec<Request> {
        self.inboxes().get(name).map(|inbox| inbox.requests.clone()).unwrap_or_default()
    }

    /// Waits for the request to `name` with this number, counted from 1.
    #[track_caller]
    pub fn request(&self, name: &str, number: usize) -> Request {
        wait_for(&format!("request {number} to {name}"), 2 * TIMEOUT, || self.requests(name).len() >= number);
        let request = self.requests(name).swap_remove(number - 1);
        println!("{name} {number}: {}", request.body);
        request
    }
}
