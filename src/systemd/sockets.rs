//! Socket activation (sd_listen_fds(3)).

use std::io;
use std::os::unix::net::UnixListener;

use listenfd::ListenFd;

/// Takes the Unix listeners passed by systemd, if any. Call it only once.
///
/// # Errors
/// A passed descriptor is not a Unix stream socket.
pub fn take_inherited_listeners() -> io::Result<Vec<UnixListener>> {
    let mut descriptors = ListenFd::from_env();
    let listeners = (0..descriptors.len()).map(|index| descriptors.take_unix_listener(index));
    Ok(listeners.collect::<io::Result<Vec<_>>>()?.into_iter().flatten().collect())
}
