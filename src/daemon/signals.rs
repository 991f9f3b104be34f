//! The signals that request a shutdown.

use std::io;

use nix::sys::signal::Signal;
use tokio::signal::unix::{self, SignalKind, signal};
use tokio_util::sync::CancellationToken;

use muster_base::process;

/// Listens for SIGTERM and SIGINT, and optionally for SIGHUP and SIGQUIT.
pub struct ShutdownSignals {
    terminate: unix::Signal,
    interrupt: unix::Signal,
    /// Listeners for SIGHUP and SIGQUIT.
    hangup_and_quit: Option<(unix::Signal, unix::Signal)>,
}

impl ShutdownSignals {
    /// Installs handlers for SIGTERM and SIGINT, which then no longer terminate the process.
    pub fn listen() -> io::Result<Self> {
        let (terminate, interrupt) =
            (install_handler(SignalKind::terminate())?, install_handler(SignalKind::interrupt())?);
        Ok(Self { terminate, interrupt, hangup_and_quit: None })
    }

    /// Returns a token that SIGTERM or SIGINT cancels. Must be called inside a tokio runtime.
    pub fn cancellation_token() -> io::Result<CancellationToken> {
        let (mut signals, stop) = (Self::listen()?, CancellationToken::new());
        let stopping = stop.clone();
        process::spawn(async move {
            signals.recv().await;
            stopping.cancel();
        });
        Ok(stop)
    }

    /// Like [`Self::listen`], but also handles SIGHUP and SIGQUIT.
    pub fn listen_with_hup_and_quit() -> io::Result<Self> {
        let terminal = Some((install_handler(SignalKind::hangup())?, install_handler(SignalKind::quit())?));
        Ok(Self { hangup_and_quit: terminal, ..Self::listen()? })
    }

    /// Waits for the next signal.
    pub async fn recv(&mut self) -> Signal {
        let from_terminal = async {
            match &mut self.hangup_and_quit {
                Some((hangup, quit)) => tokio::select! {
                    _ = hangup.recv() => Signal::SIGHUP,
                    _ = quit.recv() => Signal::SIGQUIT,
                },
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = self.terminate.recv() => Signal::SIGTERM,
            _ = self.interrupt.recv() => Signal::SIGINT,
            signal = from_terminal => signal,
        }
    }
}

fn install_handler(kind: SignalKind) -> io::Result<unix::Signal> {
    signal(kind).map_err(|error| io::Error::other(format!("cannot listen for signals: {error}")))
}
