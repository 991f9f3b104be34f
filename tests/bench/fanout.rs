//! Measures watch fan-out: the time from a PUT until the last watcher receives the event.

use std::cell::Cell;
use std::io;
use std::rc::Rc;
use std::time::Instant;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::task::LocalSet;

use crate::client::{Connection, put};
use crate::servers::Cluster;

const WATCH: &[u8] = b"GET /v2/keys/fan?wait=true&recursive=true HTTP/1.1\r\nHost: h\r\n\r\n";

/// Watchers that connect at once. More would overflow the server's listen backlog.
const CONNECT_BATCH: usize = 250;

const ROUNDS: usize = 3;

/// Returns the median fan-out time in milliseconds.
pub fn measure(cluster: &Cluster, watchers: usize) -> Vec<f64> {
    let port = cluster.port(cluster.leader());
    let mut times: Vec<f64> =
        (0..ROUNDS).map(|_| round(port, watchers).expect("all watchers receive the event")).collect();
    times.sort_by(f64::total_cmp);
    vec![times[ROUNDS / 2]]
}

fn round(port: u16, watchers: usize) -> io::Result<f64> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let remaining = Rc::new(Cell::new(watchers));
    let done = Rc::new(Notify::new());
    LocalSet::new().block_on(&runtime, async {
        let mut tasks = Vec::new();
        for step in 0..watchers.div_ceil(CONNECT_BATCH) {
            let count = CONNECT_BATCH.min(watchers - step * CONNECT_BATCH);
            let accepted = futures_util::future::join_all((0..count).map(|_| open_watch(port))).await;
            for stream in accepted {
                let (stream, remaining, done) = (stream?, remaining.clone(), done.clone());
                tasks.push(tokio::task::spawn_local(async move {
                    let result = receive_event(stream).await;
                    remaining.set(remaining.get() - 1);
                    if remaining.get() == 0 {
                        done.notify_one();
                    }
                    result
                }));
            }
        }
        let started = Instant::now();
        let write = tokio::task::spawn_blocking(move || {
            Connection::open(port)?
                .request(&put("/v2/keys/fan/out", "value=x"))
                .map(|response| response.status)
        });
        done.notified().await;
        let took = started.elapsed().as_secs_f64() * 1e3;
        assert!(write.await?? < 300, "the change was refused");
        for task in tasks {
            task.await??;
        }
        Ok(took)
    })
}

/// Opens a watch and waits for the response headers.
async fn open_watch(port: u16) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
    stream.write_all(WATCH).await?;
    let mut head = Vec::with_capacity(1024);
    while !head.ends_with(b"\r\n\r\n") {
        if stream.read_buf(&mut head).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(stream)
}

/// Waits for the event. Returns the connection, so that closing it is not part of the measurement.
async fn receive_event(mut stream: TcpStream) -> io::Result<TcpStream> {
    let mut body = Vec::with_capacity(512);
    while !body.windows(2).any(|pair| pair == b"}\n") {
        if stream.read_buf(&mut body).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(stream)
}
