//! A minimal HTTP client that parses only the status and length of a response.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// A blocking keep-alive connection.
pub struct Connection {
    stream: TcpStream,
    buffer: Vec<u8>,
    /// Length of the previous response at the start of the buffer.
    used: usize,
}

/// A response that borrows the connection's buffer.
#[derive(Clone, Copy, Debug)]
pub struct Response<'a> {
    pub status: u16,
    pub body: &'a [u8],
}

impl Connection {
    /// Connects to a server on this machine.
    pub fn open(port: u16) -> io::Result<Self> {
        let stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        Ok(Self { stream, buffer: Vec::with_capacity(4096), used: 0 })
    }

    pub fn request(&mut self, request: &[u8]) -> io::Result<Response<'_>> {
        self.stream.write_all(request)?;
        self.buffer.drain(..self.used);
        loop {
            if let Some(frame) = ResponseFrame::parse(&self.buffer) {
                self.used = frame.end;
                return Ok(Response { status: frame.status, body: &self.buffer[frame.head..frame.end] });
            }
            let mut chunk = [0; 4096];
            let count = self.stream.read(&mut chunk)?;
            if count == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            self.buffer.extend_from_slice(&chunk[..count]);
        }
    }
}

/// Status and byte offsets of a complete response.
pub struct ResponseFrame {
    pub status: u16,
    head: usize,
    pub end: usize,
}

impl ResponseFrame {
    /// Parses the response at the start of `bytes`. Returns `None` until it is complete, including the last chunk.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let (mut head, mut length) = (0, None);
        loop {
            let end = bytes[head..].iter().position(|byte| *byte == b'\n')?;
            let line = bytes[head..head + end].trim_ascii_end();
            head += end + 1;
            if line.is_empty() {
                break;
            }
            if let Some((name, value)) = line.split_at_checked(CONTENT_LENGTH.len())
                && name.eq_ignore_ascii_case(CONTENT_LENGTH)
            {
                length = Some(std::str::from_utf8(value.trim_ascii()).ok()?.parse::<usize>().ok()?);
            }
        }
        let status = std::str::from_utf8(bytes.get(9..12)?).ok()?.parse().ok()?;
        let end = match length {
            Some(length) => head + length,
            None => head + bytes[head..].windows(5).position(|window| window == b"0\r\n\r\n")? + 5,
        };
        (bytes.len() >= end).then_some(Self { status, head, end })
    }
}

const CONTENT_LENGTH: &[u8] = b"Content-Length:";

/// Encodes a PUT request with a form body.
pub fn put(path: &str, form: &str) -> Vec<u8> {
    let kind = "Content-Type: application/x-www-form-urlencoded";
    format!("PUT {path} HTTP/1.1\r\nHost: h\r\n{kind}\r\nContent-Length: {}\r\n\r\n{form}", form.len())
        .into_bytes()
}
