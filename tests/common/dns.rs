//! A fake DNS server for SRV records and for host names that resolve to 127.0.0.1.

use std::net::{Ipv4Addr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

/// Serves until it is dropped.
pub struct NameServer {
    address: String,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

/// A service name with the hosts and ports of its SRV records.
pub type Service<'a> = (&'a str, &'a [(&'a str, u16)]);

/// A record's type (RFC 1035, RFC 2782).
const A: u16 = 1;
const SRV: u16 = 33;

/// The standard DNS port. `/etc/resolv.conf` cannot specify another one.
const PORT: u16 = 53;

impl NameServer {
    /// Serves SRV records for `name` (such as `_etcd-server._tcp.example.org`) and NXDOMAIN for all other names.
    pub fn start(name: &str, targets: &[(&str, u16)]) -> Self {
        let socket = UdpSocket::bind("127.0.0.1:0").expect("a free port");
        Self::serve(socket, &[(name, targets)], &[])
    }

    /// Serves `services` and `hosts` on port 53 of a free loopback address. Requires permission to bind that port.
    pub fn start_on_port_53(services: &[Service<'_>], hosts: &[&str]) -> Self {
        let [.., high, low] = std::process::id().to_be_bytes();
        let addresses = (1..=254).map(|third| Ipv4Addr::new(127, third, high, low.max(1)));
        let socket = addresses.map(|address| UdpSocket::bind((address, PORT))).find_map(Result::ok);
        Self::serve(socket.expect("a free loopback address, and the right to bind port 53"), services, hosts)
    }

    fn serve(socket: UdpSocket, services: &[Service<'_>], hosts: &[&str]) -> Self {
        socket.set_read_timeout(Some(Duration::from_millis(50))).expect("a socket with a time limit");
        let address = socket.local_addr().expect("the local address").to_string();
        let service = |(name, targets): &Service<'_>| {
            (encode_name(name), SRV, targets.iter().map(|(host, port)| srv_record(host, *port)).collect())
        };
        let here = |host: &&str| (encode_name(host), A, vec![host_record()]);
        let known: Vec<RecordSet> = services.iter().map(service).chain(hosts.iter().map(here)).collect();
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let thread = std::thread::spawn(move || {
            let mut query = [0; 512];
            while !stopped.load(Ordering::Relaxed) {
                let Ok((length, from)) = socket.recv_from(&mut query) else { continue };
                let response = build_response(&query[..length], &known);
                socket.send_to(&response, from).expect("an answer can be sent");
            }
        });
        Self { address, stop, thread: Some(thread) }
    }

    pub fn address(&self) -> &str {
        &self.address
    }
}

impl Drop for NameServer {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// An encoded name, its record type and its encoded records.
type RecordSet = (Vec<u8>, u16, Vec<Vec<u8>>);

/// Builds the response to a query: header, question and any records that match its name and type (RFC 1035).
fn build_response(query: &[u8], known: &[RecordSet]) -> Vec<u8> {
    let end = 12 + query[12..].iter().position(|byte| *byte == 0).expect("a name ends") + 1;
    let kind = u16::from_be_bytes([query[end], query[end + 1]]);
    let known = known.iter().find(|(name, ..)| query[12..end].eq_ignore_ascii_case(name));
    let records = known.filter(|(_, of, _)| *of == kind).map_or(&[][..], |(.., records)| records);
    let mut response = query[..2].to_vec();
    response.extend([
        0x85,
        if known.is_some() { 0x80 } else { 0x83 },
        0,
        1,
        0,
        u8::try_from(records.len()).expect("few records"),
    ]);
    response.extend([0, 0, 0, 0]);
    response.extend(&query[12..end + 4]);
    records.iter().for_each(|record| response.extend(record));
    response
}

/// Encodes an A record that maps the queried name to 127.0.0.1.
fn host_record() -> Vec<u8> {
    vec![0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4, 127, 0, 0, 1]
}

/// Encodes an SRV record for the queried name with a TTL of 60 seconds (RFC 2782).
fn srv_record(host: &str, port: u16) -> Vec<u8> {
    let target = encode_name(host);
    let length = u16::try_from(6 + target.len()).expect("a short name");
    let mut record = vec![0xc0, 12, 0, 33, 0, 1, 0, 0, 0, 60];
    record.extend(length.to_be_bytes());
    record.extend([0, 0, 0, 0]);
    record.extend(port.to_be_bytes());
    record.extend(target);
    record
}

fn encode_name(name: &str) -> Vec<u8> {
    let mut out = Vec::new();
    for label in name.split('.') {
        out.push(u8::try_from(label.len()).expect("a short label"));
        out.extend(label.bytes());
    }
    out.push(0);
    out
}
