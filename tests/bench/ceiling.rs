//! The least that a replicated write can cost on this computer: three processes of one thread each.
//!
//! The first parses HTTP requests, passes them on, appends and flushes them, and answers once a follower has flushed too.
//! There is no Raft, no keyspace and no recovery.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::time::Duration;

use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};

const BLOCK_BYTES: usize = 4096;
const LOG_BYTES: usize = 64 << 20;
const MAX_BATCH_BYTES: usize = 1 << 20;
const CONNECT_RETRY_DELAY: Duration = Duration::from_millis(10);

/// Has the size of a store's answer to the benchmark's PUT.
const WRITE_RESPONSE: &str = r#"{"action":"set","node":{"key":"/bench/1234","value":"0123456789abcdef0123456789abcdef","modifiedIndex":123456,"createdIndex":123456},"prevNode":{"key":"/bench/1234","value":"0123456789abcdef0123456789abcdef","modifiedIndex":113456,"createdIndex":113456}}"#;
/// Answers both the health check and the search for the leader.
const STATUS_RESPONSE: &str = "\"true\"\netcd_server_is_leader 1\n";

/// Runs the node that the flags of a store member describe. `n0` leads.
pub fn run() -> io::Result<()> {
    let flag =
        |name: &str| std::env::args().skip_while(|word| word != name).nth(1).expect("a flag of a member");
    let address = |url: &str| url.rsplit('/').next().unwrap_or_default().to_string();
    let log = Log::create(Path::new(&flag("--data-dir")))?;
    let clients = TcpListener::bind(address(&flag("--listen-client-urls")))?;
    if flag("--name") == "n0" {
        let followers =
            flag("--initial-cluster").split(',').skip(1).map(|url| connect(&address(url))).collect();
        return Leader { log, followers, sent_bytes: 0 }.serve(&clients);
    }
    let peers = TcpListener::bind(address(&flag("--listen-peer-urls")))?;
    std::thread::spawn(move || {
        for mut client in clients.incoming().flatten() {
            let _ = client.read(&mut [0; 1024]).and_then(|_| client.write_all(&response("\"true\"")));
        }
    });
    follow(peers.accept()?.0, log)
}

/// A ring of blocks in a file. As in Muster, the file is zero-filled in advance and written past the page cache.
struct Log {
    file: File,
    buffer: Vec<u8>,
    offset: usize,
}

impl Log {
    fn create(directory: &Path) -> io::Result<Self> {
        std::fs::create_dir_all(directory)?;
        let mut zeroed = File::create(directory.join("log"))?;
        zeroed.write_all(&vec![0; LOG_BYTES])?;
        zeroed.sync_all()?;
        let file =
            File::options().write(true).custom_flags(nix::libc::O_DIRECT).open(directory.join("log"))?;
        Ok(Self { file, buffer: vec![0; MAX_BATCH_BYTES + BLOCK_BYTES], offset: 0 })
    }

    fn append_and_flush(&mut self, bytes: &[u8]) -> io::Result<()> {
        let (start, length) =
            (self.buffer.as_ptr().align_offset(BLOCK_BYTES), bytes.len().next_multiple_of(BLOCK_BYTES));
        self.buffer[start..start + bytes.len()].copy_from_slice(bytes);
        let offset = if self.offset + length > LOG_BYTES { 0 } else { self.offset };
        self.file.write_all_at(&self.buffer[start..start + length], offset as u64)?;
        self.offset = offset + length;
        self.file.sync_data()
    }
}

/// Flushes what has arrived, and acknowledges it with the number of all bytes so far.
fn follow(mut leader: TcpStream, mut log: Log) -> io::Result<()> {
    leader.set_nodelay(true)?;
    let (mut buffer, mut total) = (vec![0; MAX_BATCH_BYTES], 0_u64);
    while let count @ 1.. = leader.read(&mut buffer)? {
        log.append_and_flush(&buffer[..count])?;
        total += count as u64;
        leader.write_all(&total.to_le_bytes())?;
    }
    Ok(())
}

fn connect(address: &str) -> TcpStream {
    loop {
        match TcpStream::connect(address).and_then(|stream| stream.set_nodelay(true).map(|()| stream)) {
            Ok(stream) => return stream,
            Err(_) => std::thread::sleep(CONNECT_RETRY_DELAY),
        }
    }
}

struct Leader {
    log: Log,
    followers: Vec<TcpStream>,
    sent_bytes: u64,
}

impl Leader {
    fn serve(&mut self, listener: &TcpListener) -> io::Result<()> {
        let (requests, acknowledgements) =
            (Epoll::new(EpollCreateFlags::empty())?, Epoll::new(EpollCreateFlags::empty())?);
        let readable = |token: u64| EpollEvent::new(EpollFlags::EPOLLIN, token);
        requests.add(listener.as_fd(), readable(0))?;
        for (position, follower) in (0..).zip(&self.followers) {
            acknowledgements.add(follower.as_fd(), readable(position))?;
        }
        let mut clients: HashMap<u64, (TcpStream, Vec<u8>)> = HashMap::new();
        let (mut events, write_response) = ([EpollEvent::empty(); 512], response(WRITE_RESPONSE));
        loop {
            let (count, mut batch, mut writers) =
                (requests.wait(&mut events, EpollTimeout::NONE)?, Vec::new(), Vec::new());
            for token in events[..count].iter().map(EpollEvent::data) {
                let Some((client, received)) = clients.get_mut(&token) else {
                    let (client, _) = listener.accept()?;
                    let token = client.as_raw_fd().unsigned_abs().into();
                    client.set_nodelay(true)?;
                    requests.add(client.as_fd(), readable(token))?;
                    clients.insert(token, (client, Vec::new()));
                    continue;
                };
                match read_request(client, received, &mut batch) {
                    Ok(is_write) => writers.extend(is_write.then_some(token)),
                    Err(_) => drop(clients.remove(&token)),
                }
            }
            if !batch.is_empty() {
                self.commit(&batch, &acknowledgements)?;
            }
            for token in writers {
                // The load generator closes its connections at any time.
                let _ = (&clients[&token].0).write_all(&write_response);
            }
        }
    }

    /// Returns once this process and one follower have flushed `batch`.
    fn commit(&mut self, batch: &[u8], acknowledgements: &Epoll) -> io::Result<()> {
        self.followers.iter_mut().try_for_each(|follower| follower.write_all(batch))?;
        self.sent_bytes += batch.len() as u64;
        self.log.append_and_flush(batch)?;
        loop {
            let (mut events, mut totals) = ([EpollEvent::empty(); 2], [0; 512]);
            let ready = acknowledgements.wait(&mut events, EpollTimeout::NONE)?;
            let mut is_committed = false;
            for event in &events[..ready] {
                let count = self.followers[usize::from(event.data() == 1)].read(&mut totals)?;
                let newest = totals[..count].last_chunk().ok_or(io::ErrorKind::UnexpectedEof)?;
                is_committed |= u64::from_le_bytes(*newest) == self.sent_bytes;
            }
            if is_committed {
                return Ok(());
            }
        }
    }
}

/// Reads from a client. Returns `true` if that completes a PUT, whose path and body it adds to `batch`.
fn read_request(client: &mut TcpStream, received: &mut Vec<u8>, batch: &mut Vec<u8>) -> io::Result<bool> {
    let mut piece = [0; 2048];
    match client.read(&mut piece)? {
        0 => return Err(io::ErrorKind::UnexpectedEof.into()),
        count => received.extend_from_slice(&piece[..count]),
    }
    let mut headers = [httparse::EMPTY_HEADER; 16];
    let mut request = httparse::Request::new(&mut headers);
    let httparse::Status::Complete(head) = request.parse(received).map_err(io::Error::other)? else {
        return Ok(false);
    };
    let length = request.headers.iter().find(|header| header.name.eq_ignore_ascii_case("content-length"));
    let length = length.and_then(|header| std::str::from_utf8(header.value).ok()?.parse().ok()).unwrap_or(0);
    let Some(body) = received.get(head..head + length) else { return Ok(false) };
    let is_write = request.method == Some("PUT");
    if is_write {
        batch.extend_from_slice(request.path.unwrap_or_default().as_bytes());
        batch.extend_from_slice(body);
    } else {
        client.write_all(&response(STATUS_RESPONSE))?;
    }
    received.drain(..head + length);
    Ok(is_write)
}

fn response(body: &str) -> Vec<u8> {
    format!(
        "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    )
    .into()
}
