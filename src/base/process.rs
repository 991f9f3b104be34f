//! Hooks through which the services use their process: tasks, blocking calls, jitter, routes and the paths of data.
//!
//! With `test-hooks`, a task can belong to a [`SimulatedProcess`], which then also supplies the wall clock, the
//! connection to the store and sd_notify(3). `tests/simulation` runs whole clusters that way on one thread, and
//! `tests/layout.rs` keeps the services from bypassing this module.

use std::future::poll_fn;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_util::future::{BoxFuture, Either};
use hyper::{Method, Response};
use jiff::Timestamp;
use tokio::task::JoinHandle;
use url::Url;

/// An HTTP response whose body may arrive long after its headers.
pub type SimulatedResponse = Response<BoxFuture<'static, io::Result<Vec<u8>>>>;

/// The surroundings of one process on a simulated machine.
pub trait SimulatedProcess: Send + Sync {
    /// Is pending while the process is frozen, and forever once it has been killed.
    fn poll_runnable(&self, context: &mut Context<'_>) -> Poll<()>;
    fn wall_time(&self) -> Timestamp;
    fn random_u64(&self) -> u64;
    fn address(&self) -> IpAddr;
    /// Returns the directory that stands for `/` in the paths of units' data.
    fn data_root(&self) -> PathBuf;
    /// Receives an sd_notify(3) message.
    fn notify(&self, message: &str);
    /// Sends an HTTP request. An error of the kind `NotConnected` means that the request has not left the machine.
    fn send(
        &self,
        method: Method,
        url: Url,
        body: Vec<u8>,
    ) -> BoxFuture<'static, io::Result<SimulatedResponse>>;
}

tokio::task_local! {
    static SIMULATED: Arc<dyn SimulatedProcess>;
}

/// Returns the simulated process of the current task. There is none without the feature `test-hooks`.
#[inline]
pub fn simulated() -> Option<Arc<dyn SimulatedProcess>> {
    if cfg!(feature = "test-hooks") { SIMULATED.try_with(Arc::clone).ok() } else { None }
}

/// Runs `future`, and all tasks that it spawns, as part of `process`.
pub fn run_in<F: Future>(process: Arc<dyn SimulatedProcess>, future: F) -> impl Future<Output = F::Output> {
    let mut future = Box::pin(SIMULATED.scope(process.clone(), future));
    poll_fn(move |context| {
        ready!(process.poll_runnable(context));
        future.as_mut().poll(context)
    })
}

/// Makes `future` part of the caller's process. Use it for a task that [`spawn`] does not start.
pub fn inherit<F: Future>(future: F) -> impl Future<Output = F::Output> {
    match simulated() {
        None => Either::Left(future),
        Some(process) => Either::Right(run_in(process, future)),
    }
}

/// Starts a task. The future is boxed, because tokio's task code would otherwise be compiled anew for each caller.
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    let future: BoxFuture<'static, T> = Box::pin(future);
    tokio::spawn(inherit(future))
}

/// Runs file I/O without blocking other tasks. A panic becomes an error.
pub async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    if simulated().is_some() { work() } else { tokio::task::spawn_blocking(work).await? }
}

/// Returns a number that is random enough to spread load or to tell tasks apart, but not for secrets.
pub fn random_u64() -> u64 {
    simulated().map_or_else(|| RandomState::new().hash_one(0_u8), |process| process.random_u64())
}

/// Returns the path by which this process reaches the data that a unit keeps at the absolute `path`.
pub fn data_path(path: PathBuf) -> PathBuf {
    match simulated() {
        Some(process) => process.data_root().join(path.strip_prefix("/").unwrap_or(&path)),
        None => path,
    }
}

/// Returns the source address that the kernel would use to reach `destination`. Sends no packet.
pub fn source_address_for(destination: SocketAddr) -> Option<IpAddr> {
    if let Some(process) = simulated() {
        return Some(process.address());
    }
    let any: IpAddr =
        if destination.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(destination).and_then(|()| socket.local_addr()).ok().map(|source| source.ip())
}
