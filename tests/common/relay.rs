//! A TCP proxy in front of a store that can delay requests, drop connections and simulate a partition.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// How the relay handles a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RelayAction {
    Forward,
    Delay(Duration),
    /// Closes the connection without forwarding the request.
    Disconnect,
    /// Forwards the request and closes the connection instead of returning the response.
    DropResponse,
}

/// A relay on its own port. Stops listening on drop.
pub struct Relay {
    pub url: String,
    cut: watch::Sender<bool>,
    task: JoinHandle<()>,
}

impl Relay {
    /// Starts a relay to the URL `store`. `act` is called with the first line of each request.
    pub fn start(store: &str, act: impl Fn(&str) -> RelayAction + Send + Sync + 'static) -> Self {
        let listener = std::net::TcpListener::bind(("127.0.0.1", 0)).expect("a free port");
        listener.set_nonblocking(true).expect("set non-blocking mode");
        let listener = TcpListener::from_std(listener).expect("a runtime");
        let url = format!("http://{}", listener.local_addr().expect("the local address"));
        let store = store.trim_start_matches("http://").to_string();
        let act = Arc::new(act);
        let (cut, is_cut) = watch::channel(false);
        let task = tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let (store, act, mut is_cut) = (store.clone(), act.clone(), is_cut.clone());
                tokio::spawn(async move {
                    tokio::select! {
                        biased;
                        _ = is_cut.wait_for(|cut| *cut) => {}
                        () = relay(client, &store, &*act) => {}
                    }
                });
            }
        });
        Self { url, cut, task }
    }

    /// Closes all current and new connections until [`Relay::heal`].
    pub fn cut(&self) {
        self.cut.send_replace(true);
    }

    /// Takes connections again.
    pub fn heal(&self) {
        self.cut.send_replace(false);
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Forwards one connection until it closes.
async fn relay(client: TcpStream, store: &str, act: &(impl Fn(&str) -> RelayAction + Sync)) {
    let Ok(store) = TcpStream::connect(store).await else { return };
    let ((mut from_client, mut to_client), (mut from_store, mut to_store)) =
        (client.into_split(), store.into_split());
    let drops_response = AtomicBool::new(false);
    let requests = async {
        let mut buffer = vec![0; 64 * 1024];
        while let Ok(length @ 1..) = from_client.read(&mut buffer).await {
            let text = String::from_utf8_lossy(&buffer[..length]);
            match act(text.lines().next().unwrap_or_default()) {
                RelayAction::Forward => {}
                RelayAction::Delay(delay) => tokio::time::sleep(delay).await,
                RelayAction::Disconnect => return,
                RelayAction::DropResponse => drops_response.store(true, Ordering::SeqCst),
            }
            if to_store.write_all(&buffer[..length]).await.is_err() {
                return;
            }
        }
    };
    let responses = async {
        let mut buffer = vec![0; 64 * 1024];
        while let Ok(length @ 1..) = from_store.read(&mut buffer).await {
            if drops_response.load(Ordering::SeqCst) || to_client.write_all(&buffer[..length]).await.is_err()
            {
                return;
            }
        }
    };
    tokio::select! {
        () = responses => {}
        () = requests => {}
    }
}
