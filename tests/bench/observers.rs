//! Measures what the journal and open dashboards cost, as PUT throughput with them divided by throughput without.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use crate::client::RESPONSE_TIMEOUT;
use crate::measurements::{fill, put_rate};
use crate::servers::Cluster;

const WRITERS: usize = 64;
const PAGES: usize = 100;

/// Measures in the order with, without, without, with, which cancels a steady drift of the machine's speed.
fn ratio(mut with: impl FnMut() -> f64, mut without: impl FnMut() -> f64) -> Vec<f64> {
    let (first, baseline) = (with(), without() + without());
    vec![(first + with()) / baseline]
}

pub fn journal(cluster: &mut Cluster) -> Vec<f64> {
    let [with, without] = ["--journal=true", "--journal=false"].map(|flag| {
        let mut cluster = Cluster::start(cluster.kind);
        cluster.restart_with(flag);
        fill(&cluster);
        cluster
    });
    ratio(|| put_rate(&with, WRITERS), || put_rate(&without, WRITERS))
}

/// Opens the event stream of a dashboard page and waits for its snapshot.
fn open_page(port: u16) -> TcpStream {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).expect("connect");
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).expect("set the timeout");
    stream.write_all(b"GET /ui/api/stream HTTP/1.1\r\nHost: localhost\r\n\r\n").expect("send the request");
    let mut lines = BufReader::new(&stream).lines().map(|line| line.expect("a line of the stream"));
    assert!(lines.any(|line| line == "event: snapshot"), "the stream has no snapshot");
    stream
}

pub fn dashboards(cluster: &mut Cluster) -> Vec<f64> {
    let with_pages = || {
        let _pages: Vec<TcpStream> = (0..PAGES).map(|page| open_page(cluster.port(page % 3))).collect();
        put_rate(cluster, WRITERS)
    };
    ratio(with_pages, || put_rate(cluster, WRITERS))
}
