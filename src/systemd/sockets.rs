//! Socket activation (sd_listen_fds(3)).

use std::io;
use std::os::unix::net::UnixListener;

use listenfd::ListenFd;

/// Takes the Unix listeners passed by systemd, if any. Call it only once.
///
/// # Errors
/// A passed descriptor is not a Unix stream socket.
pub fn inherited() -> io::Result<Vec<UnixListener>> {
    let mut handed = ListenFd::from_env();
    let all = (0..handed.len()).map(|place| handed.take_unix_listener(place));
    Ok(all.collect::<io::Result<Vec<_>>>()?.into_iter().flatten().collect())
}
