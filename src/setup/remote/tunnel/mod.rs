//! A SOCKS proxy inside a workstation's command. It reaches the cluster's ports directly if it can, and else through ssh.
//!
//! The proxy only carries bytes, so TLS stays end to end. It listens on loopback, where other users could connect, and
//! therefore demands a password that only this process knows. The ssh connections outlast the command, for the next one.

mod link;
mod routes;
mod socks;

#[cfg(any(test, feature = "test-hooks"))]
pub use socks::fuzz_socks_request;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::net::Ipv4Addr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use url::Url;

use muster_base::process;
use muster_base::util::text::to_hex;
use muster_base::util::{atomic_file, random};

use super::ssh::{ASKPASS_FILE, ASKPASS_SCRIPT, RememberedMachine, SshConnection, SshDestination};
use crate::{Progress, SetupError, failed};
use routes::{Gateway, Routes};
use socks::{Reply, Target};

/// Limit on a client's request and the search for a way. Clients give up sooner.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// Delay after a failure to accept, as when the process has no descriptors left.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

pub(super) struct Tunnel {
    pub proxy: Url,
    routes: Arc<Routes>,
    /// The runtime of the proxy's thread, which runs until the process ends.
    runtime: Handle,
}

impl Tunnel {
    /// Starts the proxy for the access in `directory`, whose store is at `endpoints`.
    pub(super) fn start(
        directory: &Path,
        machines: Vec<RememberedMachine>,
        endpoints: &[Url],
        notice: Progress,
    ) -> Result<Self, SetupError> {
        let sockets = socket_directory()?;
        if !sockets.join(ASKPASS_FILE).exists() {
            let temporary = sockets.join(format!("{ASKPASS_FILE}.{}", std::process::id()));
            let write = |file: &mut File| file.write_all(ASKPASS_SCRIPT.as_bytes());
            atomic_file::replace_with(&sockets.join(ASKPASS_FILE), &temporary, 0o700, write)?;
        }
        let gateway = |machine: RememberedMachine| {
            // A socket's path has at most 107 bytes.
            let name = [
                directory.as_os_str().as_bytes(),
                format!("{} {}", machine.id, machine.destination).as_bytes(),
            ]
            .map(|part| format!("{:08x}", crc32fast::hash(part)));
            let ssh = SshConnection::private(&machine.destination, &sockets.join(name.concat()));
            Gateway::new(machine, SshConnection { is_shared: true, may_prompt: false, ..ssh })
        };
        let member = |url: &Url| Target {
            host: url.host_str().unwrap_or_default().trim_matches(['[', ']']).into(),
            port: url.port_or_known_default().unwrap_or_default(),
        };
        let routes = Arc::new(Routes::new(
            machines.into_iter().map(gateway).collect(),
            endpoints.iter().map(member).collect(),
            notice,
        ));
        let mut secret = [0; 16];
        random::fill(&mut secret)?;
        let (password, listener) = (to_hex(&secret), std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?);
        listener.set_nonblocking(true)?;
        let proxy =
            Url::parse(&format!("socks5h://muster:{password}@{}", listener.local_addr()?)).map_err(failed)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let tunnel = Self { proxy, routes: routes.clone(), runtime: runtime.handle().clone() };
        std::thread::spawn(move || runtime.block_on(serve(listener, password.into(), routes)));
        Ok(tunnel)
    }

    /// Runs `work` on the proxy's thread. Unlike a runtime's own method, this may be called inside another runtime.
    pub(super) fn block_on<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> T {
        let (sender, receiver) = mpsc::channel();
        self.runtime.spawn(async move { sender.send(work.await).ok() });
        receiver.recv().expect("the work does not panic")
    }

    pub(super) fn jump_host(&self) -> Option<SshDestination> {
        self.routes.jump_host()
    }

    /// Logs in if the cluster does not answer directly. A login may need more time than a request has, or the user's help.
    /// An error has a line for each way.
    pub(super) fn prepare(&self) -> Result<(), String> {
        self.find_way(self.routes.gateways(None, &[]), true).map(drop)
    }

    /// Logs in to a machine other than `excluded_ids`, preferably a member. An error has a line for each machine.
    pub(super) fn log_in(
        &self,
        excluded_ids: &[String],
    ) -> Result<(RememberedMachine, SshConnection), String> {
        let gateway =
            self.find_way(self.routes.gateways(None, excluded_ids), false)?.expect("the direct way is off");
        Ok((gateway.machine.clone(), gateway.ssh.clone()))
    }

    /// See [`Routes::find_way`]. If a machine wants a password or a confirmation, asks the user before it tries the next.
    fn find_way(
        &self,
        mut gateways: Vec<Arc<Gateway>>,
        allows_direct: bool,
    ) -> Result<Option<Arc<Gateway>>, String> {
        let mut lines = BTreeSet::new();
        loop {
            let (routes, candidates) = (self.routes.clone(), gateways.clone());
            let errors = match self.block_on(async move { routes.find_way(candidates, allows_direct).await })
            {
                Ok(way) => return Ok(way),
                Err(errors) => errors,
            };
            lines.extend(errors.iter().map(|error| format!("\n  {error}")));
            let refused = gateways
                .iter()
                .position(|gateway| errors.iter().any(|error| gateway.has_refused_with(error)));
            let Some(gateway) = refused.map(|position| gateways.remove(position)) else {
                return Err(lines.into_iter().collect());
            };
            let with_prompts = SshConnection { may_prompt: true, ..gateway.ssh.clone() };
            if File::open("/dev/tty").is_ok() && with_prompts.log_in(self.routes.notice).is_ok() {
                return Ok(Some(gateway));
            }
        }
    }
}

async fn serve(listener: std::net::TcpListener, password: Arc<str>, routes: Arc<Routes>) {
    let listener = TcpListener::from_std(listener).expect("the runtime has I/O");
    loop {
        match listener.accept().await {
            // The client reports a connection that fails.
            Ok((client, _)) => drop(process::spawn(serve_client(client, password.clone(), routes.clone()))),
            Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
        }
    }
}

async fn serve_client(mut client: TcpStream, password: Arc<str>, routes: Arc<Routes>) -> io::Result<u64> {
    client.set_nodelay(true)?;
    let connect =
        async { io::Result::Ok(routes.connect(&socks::read_request(&mut client, &password).await?).await) };
    let link = tokio::time::timeout(CONNECT_TIMEOUT, connect).await??;
    let reply = match &link {
        Ok(_) => Reply::Succeeded,
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => Reply::ConnectionRefused,
        Err(_) => Reply::HostUnreachable,
    };
    socks::reply(&mut client, reply).await?;
    link?.carry(client).await
}

/// Returns the directory for ssh's control sockets. Whoever can open one is logged in, so it must be the user's alone.
fn socket_directory() -> Result<PathBuf, SetupError> {
    let uid = nix::unistd::geteuid().as_raw();
    let is_private = |path: &Path| {
        path.symlink_metadata()
            .is_ok_and(|found| found.is_dir() && found.uid() == uid && found.mode() & 0o077 == 0)
    };
    let path = match std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from).filter(|path| is_private(path)) {
        Some(runtime) => runtime.join("muster-ssh"),
        None => format!("/tmp/muster-ssh-{uid}").into(),
    };
    let created = std::fs::DirBuilder::new().mode(0o700).create(&path);
    match created {
        _ if is_private(&path) => Ok(path),
        Err(error) if error.kind() != ErrorKind::AlreadyExists => {
            Err(failed(format!("cannot create {}: {error}", path.display())))
        }
        _ => Err(failed(format!(
            "{} is open to other users; remove it, or set XDG_RUNTIME_DIR",
            path.display()
        ))),
    }
}
