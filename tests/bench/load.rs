//! Many connections that each ask, wait for the answer and ask again, on one thread. It takes as little as it can of the
//! processors, which the servers need as well.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ClientConfig, ClientConnection};

use crate::client::{PATIENCE, Whole};

/// What a load came to.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// When each answer came, counted from the start, and how long it took; in the order of arrival.
    pub answers: Vec<(Duration, Duration)>,
    /// Answers that were no success.
    pub failed: usize,
}

impl Outcome {
    /// The latency that this share of the answers stayed below, in milliseconds.
    pub fn quantile(&self, share: f64) -> f64 {
        quantile(self.answers.iter().map(|(_, took)| took.as_secs_f64() * 1e3).collect(), share)
    }
}

/// The value that `share` of all values are not above.
pub fn quantile(mut values: Vec<f64>, share: f64) -> f64 {
    if values.is_empty() {
        return f64::NAN;
    }
    values.sort_by(f64::total_cmp);
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, clippy::cast_precision_loss)]
    let place = ((values.len() - 1) as f64 * share).round() as usize;
    values[place]
}

/// A server on this machine, and how it is called.
#[derive(Clone, Debug)]
pub struct Door {
    pub port: u16,
    /// What makes the handshakes, where there are any.
    pub tls: Option<Arc<ClientConfig>>,
}

impl From<u16> for Door {
    fn from(port: u16) -> Self {
        Self { port, tls: None }
    }
}

/// When a load ends.
#[derive(Clone, Copy, Debug)]
pub enum Until {
    /// After so long.
    Time(Duration),
    /// After so many requests.
    Count(usize),
}

/// A connection that waits for one answer at a time.
struct Line {
    socket: TcpStream,
    tls: Option<ClientConnection>,
    sent: Instant,
    read: Vec<u8>,
}

impl Line {
    fn open(door: &Door) -> io::Result<Self> {
        let mut socket = TcpStream::connect(("127.0.0.1", door.port))?;
        socket.set_nodelay(true)?;
        let session = |config: &Arc<ClientConfig>| {
            let name = ServerName::try_from("127.0.0.1").map_err(io::Error::other)?;
            let mut session = ClientConnection::new(config.clone(), name).map_err(io::Error::other)?;
            while session.is_handshaking() {
                session.complete_io(&mut socket)?;
            }
            io::Result::Ok(session)
        };
        let tls = door.tls.as_ref().map(session).transpose()?;
        Ok(Self { socket, tls, sent: Instant::now(), read: Vec::with_capacity(4096) })
    }

    fn send(&mut self, request: &[u8]) -> io::Result<()> {
        self.sent = Instant::now();
        let Some(tls) = &mut self.tls else { return self.socket.write_all(request) };
        tls.writer().write_all(request)?;
        while tls.wants_write() {
            tls.write_tls(&mut self.socket)?;
        }
        Ok(())
    }

    /// Reads what has come; the status once the answer is whole.
    fn receive(&mut self) -> io::Result<Option<u16>> {
        let mut piece = [0; 16 << 10];
        match &mut self.tls {
            None => match self.socket.read(&mut piece)? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                count => self.read.extend_from_slice(&piece[..count]),
            },
            Some(tls) => {
                tls.read_tls(&mut self.socket)?;
                tls.process_new_packets().map_err(io::Error::other)?;
                loop {
                    match tls.reader().read(&mut piece) {
                        Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                        Ok(count) => self.read.extend_from_slice(&piece[..count]),
                        Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                        Err(error) => return Err(error),
                    }
                }
            }
        }
        let Some(whole) = Whole::find(&self.read) else { return Ok(None) };
        let status = whole.status;
        self.read.clear();
        Ok(Some(status))
    }
}

/// Puts `request(n)`, n counting from 0 over all connections, to the server behind `door` by `connections` at a time. The time
/// counts from when all are connected.
pub fn run(
    door: impl Into<Door>,
    connections: usize,
    until: Until,
    request: impl Fn(usize) -> Vec<u8>,
) -> Outcome {
    converse(&door.into(), connections, until, request).expect("the server keeps its connections")
}

fn converse(
    door: &Door,
    connections: usize,
    until: Until,
    request: impl Fn(usize) -> Vec<u8>,
) -> io::Result<Outcome> {
    let mut lines = (0..connections).map(|_| Line::open(door)).collect::<io::Result<Vec<Line>>>()?;
    let epoll = Epoll::new(EpollCreateFlags::empty())?;
    let began = Instant::now();
    let (mut outcome, mut requests, mut waiting) = (Outcome::default(), 0.., 0);
    let mut next = || {
        let goes_on = match until {
            Until::Time(limit) => began.elapsed() < limit,
            Until::Count(count) => requests.start < count,
        };
        requests.next().filter(|_| goes_on).map(&request)
    };
    for (place, line) in lines.iter_mut().enumerate() {
        let Some(request) = next() else { break };
        epoll.add(line.socket.as_fd(), EpollEvent::new(EpollFlags::EPOLLIN, place as u64))?;
        line.send(&request)?;
        waiting += 1;
    }
    let mut events = vec![EpollEvent::empty(); connections];
    while waiting > 0 {
        let count = epoll.wait(&mut events, EpollTimeout::try_from(PATIENCE).map_err(io::Error::other)?)?;
        if count == 0 {
            return Err(io::ErrorKind::TimedOut.into());
        }
        for event in &events[..count] {
            let line = &mut lines[usize::try_from(event.data()).map_err(io::Error::other)?];
            let Some(status) = line.receive()? else { continue };
            outcome.answers.push((began.elapsed(), line.sent.elapsed()));
            outcome.failed += usize::from(status >= 300);
            match next() {
                Some(request) => line.send(&request)?,
                None => waiting -= 1,
            }
        }
    }
    Ok(outcome)
}
