//! Keeps a service from running twice with the same identity.
//!
//! The lock is a listening abstract Unix socket (unix(7)), because most of the sandboxed services have no writable path
//! for a lock file. The kernel releases the lock when the process exits. The store and the DNS server need no such
//! lock, because a second instance cannot take their ports or data directory.

use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, UnixAddr, UnixCredentials, connect, getsockopt, socket,
    sockopt::PeerCredentials,
};
use nix::unistd::{User, geteuid};
use sha2::{Digest, Sha256};

use muster_base::ids::MachineId;
use muster_base::util::text::to_hex;
use muster_config::ClientSettings;

/// Maximum number of attempts to take a service's single-instance lock. Another attempt is made if the lock's holder
/// cannot be identified, which happens while the holder is starting or exiting.
const MAX_LOCK_ATTEMPTS: usize = 20;
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// User that the store node and heartbeat senders run as.
pub const DAEMON_USER: &str = "muster";

#[derive(Debug, thiserror::Error)]
pub enum InstanceLockError {
    #[error("cannot use {0}: {1}")]
    Directory(PathBuf, io::Error),
    #[error("cannot check whether {0} is already running: {1}")]
    Socket(String, io::Error),
    #[error(
        "{service} is already running {scope} as process {pid} (systemctl status {pid}); if that process was \
         started manually, stop it with kill {pid}"
    )]
    Running { service: String, scope: String, pid: i32 },
}

/// Ensures that only one instance of `service` runs for this machine ID and cluster. The lock is held until the process
/// exits.
pub fn ensure_single_instance(
    service: &str,
    machine: &MachineId,
    settings: &ClientSettings,
) -> Result<(), InstanceLockError> {
    // Identify the cluster by the certificate's path if possible, because the endpoints change with the membership.
    let cluster = match certificate_path(settings) {
        Some(path) => path.display().to_string(),
        None => {
            let mut endpoints: Vec<&str> = settings.endpoints.iter().map(url::Url::as_str).collect();
            endpoints.sort_unstable();
            endpoints.join(",")
        }
    };
    acquire_instance_lock(
        service,
        &format!("{machine} {cluster}"),
        &format!("for machine {}", machine.short()),
    )
}

/// Returns the path of the client certificate, if the client has one.
pub fn certificate_path(settings: &ClientSettings) -> Option<&Path> {
    settings.tls.identity.as_ref().map(|pair| pair.cert.as_path())
}

/// Locks `directory` for `service` until the process exits. Creates the directory if it is missing.
pub fn lock_directory(service: &str, directory: &Path) -> Result<(), InstanceLockError> {
    let to_error = |error| InstanceLockError::Directory(directory.into(), error);
    std::fs::create_dir_all(directory).map_err(to_error)?;
    let path = directory.canonicalize().map_err(to_error)?;
    // Identify the directory by its inode too. Containers that share a network namespace also share socket names, but
    // may have different directories at the same path.
    let metadata = path.metadata().map_err(to_error)?;
    let key = format!("{} {} {}", path.display(), metadata.dev(), metadata.ino());
    acquire_instance_lock(service, &key, &format!("in {}", directory.display()))
}

/// Takes the lock that prevents a second instance of `service`. Fails with exit status 1 if another instance holds the
/// lock. systemd restarts a service after status 1, so the new instance starts once the lock is free.
fn acquire_instance_lock(service: &str, key: &str, scope: &str) -> Result<(), InstanceLockError> {
    let to_error = |error| InstanceLockError::Socket(service.into(), error);
    let name = lock_socket_name(service, key);
    let address = SocketAddr::from_abstract_name(&name).map_err(to_error)?;
    for _ in 0..MAX_LOCK_ATTEMPTS {
        match UnixListener::bind_addr(&address) {
            Ok(listener) => return hold_lock_socket(listener).map_err(to_error),
            Err(error) if error.kind() == ErrorKind::AddrInUse => {}
            Err(error) => return Err(to_error(error)),
        }
        match lock_holder_credentials(&name) {
            Ok(holder) if is_trusted_uid(holder.uid()) => {
                let pid = holder.pid();
                return Err(InstanceLockError::Running { service: service.into(), scope: scope.into(), pid });
            }
            Ok(_) => break,
            Err(_) => std::thread::sleep(RETRY_DELAY),
        }
    }
    // Start without the lock, because its holder is not trusted. Any user can bind an abstract socket name, and could
    // otherwise block the service.
    tracing::warn!(
        service,
        socket = name,
        "an unknown process holds the single-instance lock; starting anyway, so a duplicate daemon would go undetected"
    );
    Ok(())
}

fn lock_socket_name(service: &str, key: &str) -> String {
    let digest = Sha256::digest(format!("{service} {key}"));
    format!("muster/{}", to_hex(&digest))
}

/// Holds the single-instance lock by keeping `listener` open on a background thread. The thread accepts connections,
/// because a second instance connects to learn the PID of the lock's holder.
fn hold_lock_socket(listener: UnixListener) -> io::Result<()> {
    let drain = move || {
        for _ in listener.incoming().filter(Result::is_err) {
            std::thread::sleep(RETRY_DELAY);
        }
    };
    std::thread::Builder::new().name("instance-lock".into()).spawn(drain).map(drop)
}

fn lock_holder_credentials(name: &str) -> io::Result<UnixCredentials> {
    let socket = socket(
        AddressFamily::Unix,
        SockType::Stream,
        SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC,
        None,
    )?;
    connect(socket.as_raw_fd(), &UnixAddr::new_abstract(name.as_bytes())?)?;
    Ok(getsockopt(&socket, PeerCredentials)?)
}

fn is_trusted_uid(uid: u32) -> bool {
    let is_service_user =
        || User::from_name(DAEMON_USER).ok().flatten().is_some_and(|user| user.uid.as_raw() == uid);
    uid == 0 || uid == geteuid().as_raw() || is_service_user()
}

#[cfg(test)]
mod tests {
    use socket2::{Domain, SockAddr, Socket, Type};

    use muster_config::ClientFragment;

    use super::*;

    /// Returns a service name that no concurrent test run uses.
    fn unique_service() -> String {
        format!("test-{}", muster_base::util::random::u64().unwrap())
    }

    #[test]
    fn only_the_same_service_machine_and_cluster_conflict() {
        let take = |service: &str, machine: &str, endpoints: &str| {
            let endpoints = Some(endpoints.split(',').map(Into::into).collect());
            let settings =
                ClientSettings::try_from(ClientFragment { endpoints, ..Default::default() }).unwrap();
            ensure_single_instance(service, &machine.parse().unwrap(), &settings)
        };
        let service = unique_service();
        take(&service, "m1", "a:1,b:1").unwrap();
        take(&service, "m2", "a:1,b:1").unwrap();
        take(&service, "m1", "c:1").unwrap();
        take(&unique_service(), "m1", "a:1,b:1").unwrap();
        let failure = take(&service, "m1", "b:1,a:1").unwrap_err();
        assert!(failure.to_string().ends_with(&format!("kill {}", std::process::id())), "{failure:?}");
    }

    #[test]
    fn a_directory_is_locked_under_all_its_paths() {
        let (service, root) = (unique_service(), tempfile::tempdir().unwrap());
        lock_directory(&service, &root.path().join("a")).unwrap();
        lock_directory(&service, &root.path().join("b")).unwrap();
        assert!(lock_directory(&service, &root.path().join("b/../a")).is_err());
    }

    #[test]
    fn an_unidentified_holder_does_not_block_the_service() {
        let service = unique_service();
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None).unwrap();
        socket.bind(&SockAddr::unix(format!("\0{}", lock_socket_name(&service, "key"))).unwrap()).unwrap();
        acquire_instance_lock(&service, "key", "here").unwrap();
    }
}
