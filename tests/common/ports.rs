//! Reserves ports for servers that a test stops and restarts.

use std::sync::Mutex;

use tokio::net::TcpSocket;

/// Sockets that keep the allocated ports reserved until this process exits.
static RESERVED: Mutex<Vec<TcpSocket>> = Mutex::new(Vec::new());

/// Reserves unused ports, chosen by the kernel.
///
/// A non-listening socket stays bound to each port, so that the kernel does not reuse it, even as a source port, while
/// its server is down. The server can still bind it, because both set `SO_REUSEADDR` (socket(7)).
///
/// # Panics
/// If no port is free.
pub fn free_ports(count: usize) -> Vec<u16> {
    (0..count).map(|_| reserve_port().expect("a free port")).collect()
}

fn reserve_port() -> std::io::Result<u16> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(([127, 0, 0, 1], 0).into())?;
    let port = socket.local_addr()?.port();
    RESERVED.lock().expect("the mutex is not poisoned").push(socket);
    Ok(port)
}
