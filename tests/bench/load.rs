//! A closed-loop load generator. It runs all connections on one thread, to leave the processors to the servers.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ClientConfig, ClientConnection};

use crate::client::{RESPONSE_TIMEOUT, ResponseFrame};

#[derive(Clone, Debug, Default)]
pub struct LoadResult {
    /// Arrival time since the start and latency of each response, in arrival order.
    pub responses: Vec<(Duration, Duration)>,
    /// Number of responses with status 300 or higher.
    pub failed: usize,
}

impl LoadResult {
    /// Returns a latency quantile in milliseconds.
    pub fn quantile(&self, share: f64) -> f64 {
        quantile(self.responses.iter().map(|(_, took)| took.as_secs_f64() * 1e3).collect(), share)
    }
}

/// Returns the quantile `share` (0 to 1) of `values`, or NaN if there are none.
pub fn quantile(mut values: Vec<f64>, share: f64) -> f64 {
    if values.is_empty() {
        return f64::NAN;
    }
    values.sort_by(f64::total_cmp);
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, clippy::cast_precision_loss)]
    let index = ((values.len() - 1) as f64 * share).round() as usize;
    values[index]
}

/// A server on the loopback interface.
#[derive(Clone, Debug)]
pub struct Endpoint {
    pub port: u16,
    /// Client TLS configuration, or `None` for plaintext.
    pub tls: Option<Arc<ClientConfig>>,
}

impl From<u16> for Endpoint {
    fn from(port: u16) -> Self {
        Self { port, tls: None }
    }
}

/// Stop condition of a load run.
#[derive(Clone, Copy, Debug)]
pub enum Until {
    Time(Duration),
    Count(usize),
}

/// A connection with at most one request in flight.
struct LoadConnection {
    socket: TcpStream,
    tls: Option<ClientConnection>,
    sent: Instant,
    buffer: Vec<u8>,
}

impl LoadConnection {
    fn open(endpoint: &Endpoint) -> io::Result<Self> {
        let mut socket = TcpStream::connect(("127.0.0.1", endpoint.port))?;
        socket.set_nodelay(true)?;
        let session = |config: &Arc<ClientConfig>| {
            let name = ServerName::try_from("127.0.0.1").map_err(io::Error::other)?;
            let mut session = ClientConnection::new(config.clone(), name).map_err(io::Error::other)?;
            while session.is_handshaking() {
                session.complete_io(&mut socket)?;
            }
            io::Result::Ok(session)
        };
        let tls = endpoint.tls.as_ref().map(session).transpose()?;
        Ok(Self { socket, tls, sent: Instant::now(), buffer: Vec::with_capacity(4096) })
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

    /// Reads the available bytes. Returns the status once the response is complete.
    fn receive(&mut self) -> io::Result<Option<u16>> {
        let mut piece = [0; 16 << 10];
        match &mut self.tls {
            None => match self.socket.read(&mut piece)? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                count => self.buffer.extend_from_slice(&piece[..count]),
            },
            Some(tls) => {
                tls.read_tls(&mut self.socket)?;
                tls.process_new_packets().map_err(io::Error::other)?;
                loop {
                    match tls.reader().read(&mut piece) {
                        Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                        Ok(count) => self.buffer.extend_from_slice(&piece[..count]),
                        Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                        Err(error) => return Err(error),
                    }
                }
            }
        }
        let Some(frame) = ResponseFrame::parse(&self.buffer) else { return Ok(None) };
        let status = frame.status;
        self.buffer.clear();
        Ok(Some(status))
    }
}

/// Sends `request(n)` for n = 0, 1, … over `connections` concurrent connections. Timing starts when all are connected.
pub fn run(
    endpoint: impl Into<Endpoint>,
    connections: usize,
    until: Until,
    request: impl Fn(usize) -> Vec<u8>,
) -> LoadResult {
    try_run(&endpoint.into(), connections, until, request).expect("the server keeps its connections")
}

fn try_run(
    endpoint: &Endpoint,
    connections: usize,
    until: Until,
    request: impl Fn(usize) -> Vec<u8>,
) -> io::Result<LoadResult> {
    let mut clients = (0..connections)
        .map(|_| LoadConnection::open(endpoint))
        .collect::<io::Result<Vec<LoadConnection>>>()?;
    let epoll = Epoll::new(EpollCreateFlags::empty())?;
    let started = Instant::now();
    let (mut outcome, mut requests, mut waiting) = (LoadResult::default(), 0.., 0);
    let mut next = || {
        let has_more = match until {
            Until::Time(limit) => started.elapsed() < limit,
            Until::Count(count) => requests.start < count,
        };
        requests.next().filter(|_| has_more).map(&request)
    };
    for (index, client) in clients.iter_mut().enumerate() {
        let Some(request) = next() else { break };
        epoll.add(client.socket.as_fd(), EpollEvent::new(EpollFlags::EPOLLIN, index as u64))?;
        client.send(&request)?;
        waiting += 1;
    }
    let mut events = vec![EpollEvent::empty(); connections];
    while waiting > 0 {
        let count =
            epoll.wait(&mut events, EpollTimeout::try_from(RESPONSE_TIMEOUT).map_err(io::Error::other)?)?;
        if count == 0 {
            return Err(io::ErrorKind::TimedOut.into());
        }
        for event in &events[..count] {
            let client = &mut clients[usize::try_from(event.data()).map_err(io::Error::other)?];
            let Some(status) = client.receive()? else { continue };
            outcome.responses.push((started.elapsed(), client.sent.elapsed()));
            outcome.failed += usize::from(status >= 300);
            match next() {
                Some(request) => client.send(&request)?,
                None => waiting -= 1,
            }
        }
    }
    Ok(outcome)
}
