//! Handles the signals that request a shutdown.

use nix::sys::signal::Signal;
use tokio::signal::unix::{self, SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::Failure;

/// Listens for SIGTERM and SIGINT, and optionally for SIGHUP and SIGQUIT.
pub(crate) struct ShutdownSignals {
    terminate: unix::Signal,
    interrupt: unix::Signal,
    /// Listeners for SIGHUP and SIGQUIT.
    hangup_and_quit: Option<(unix::Signal, unix::Signal)>,
}

impl ShutdownSignals {
    /// Installs handlers for SIGTERM and SIGINT, which then no longer terminate the process.
    pub(crate) fn listen() -> Result<Self, Failure> {
        let (terminate, interrupt) =
            (install_handler(SignalKind::terminate())?, install_handler(SignalKind::interrupt())?);
        Ok(Self { terminate, interrupt, hangup_and_quit: None })
    }

    /// Returns a token that SIGTERM or SIGINT cancels. Must be called inside a tokio runtime.
    pub(crate) fn cancellation_token() -> Result<CancellationToken, Failure> {
        let (mut signals, stop) = (Self::listen()?, CancellationToken::new());
        let stopping = stop.clone();
        tokio::spawn(async move {
            signals.recv().await;
            stopping.cancel();
        });
        Ok(stop)
    }

    /// Like [`Self::listen`], but also handles SIGHUP and SIGQUIT.
    pub(crate) fn listen_with_hup_and_quit() -> Result<Self, Failure> {
        let terminal = Some((install_handler(SignalKind::hangup())?, install_handler(SignalKind::quit())?));
        Ok(Self { hangup_and_quit: terminal, ..Self::listen()? })
    }

    /// Waits for the next signal.
    pub(crate) async fn recv(&mut self) -> Signal {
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

/// Exit status that shells report for a process killed by SIGINT.
pub(crate) const SIGINT_STATUS: u8 = 130;

/// Spawns a thread that waits for SIGTERM or SIGINT. The thread then prints the given message to standard error and
/// exits the process with status 130.
pub(crate) fn exit_on_signal(words: String) -> Result<(), Failure> {
    let (ready, is_ready) = std::sync::mpsc::channel();
    let wait = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.expect("cannot create the signal thread's runtime");
        runtime.block_on(async {
            let mut ending = match ShutdownSignals::listen() {
                Ok(ending) => ending,
                Err(failure) => return drop(ready.send(Err(failure))),
            };
            // The caller blocks until the handlers are installed.
            let _ = ready.send(Ok(()));
            ending.recv().await;
            errln!("{words}");
            std::process::exit(SIGINT_STATUS.into());
        });
    };
    std::thread::Builder::new().name("signals".into()).spawn(wait)?;
    is_ready.recv().unwrap_or_else(|error| Err(Failure::new(error)))
}

fn install_handler(kind: SignalKind) -> Result<unix::Signal, Failure> {
    signal(kind).map_err(|error| Failure::new(format!("cannot listen for signals: {error}")))
}
