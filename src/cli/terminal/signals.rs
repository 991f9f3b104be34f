//! The signals by which a daemon is asked to end.

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::cli::Failure;

/// Listens for SIGTERM and SIGINT, and for what else comes from a terminal if that is wanted.
pub(in crate::cli) struct Ending {
    terminate: Signal,
    interrupt: Signal,
    /// SIGHUP, when the terminal goes away, and SIGQUIT.
    terminal: Option<(Signal, Signal)>,
}

impl Ending {
    /// From now on these signals no longer end the process by themselves.
    pub fn listen() -> Result<Self, Failure> {
        let (terminate, interrupt) = (on(SignalKind::terminate())?, on(SignalKind::interrupt())?);
        Ok(Self { terminate, interrupt, terminal: None })
    }

    /// A token that is cancelled by the first of them. Must be called inside a tokio runtime.
    pub fn token() -> Result<CancellationToken, Failure> {
        let (mut ending, stop) = (Self::listen()?, CancellationToken::new());
        let stopping = stop.clone();
        tokio::spawn(async move {
            ending.recv().await;
            stopping.cancel();
        });
        Ok(stop)
    }

    /// As [`Ending::listen`], also for the end of the terminal.
    pub fn listen_to_terminal() -> Result<Self, Failure> {
        let terminal = Some((on(SignalKind::hangup())?, on(SignalKind::quit())?));
        Ok(Self { terminal, ..Self::listen()? })
    }

    /// Waits for one of them and returns its name.
    pub async fn recv(&mut self) -> &'static str {
        let from_terminal = async {
            match &mut self.terminal {
                Some((hangup, quit)) => tokio::select! {
                    _ = hangup.recv() => "SIGHUP",
                    _ = quit.recv() => "SIGQUIT",
                },
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
            name = from_terminal => name,
        }
    }
}

/// What a shell says of a program that SIGINT has ended: 128 and the signal's number.
pub(in crate::cli) const INTERRUPTED: u8 = 130;

/// Ends this program with `words` on standard error as soon as somebody asks for that, whatever it is waiting for.
pub(in crate::cli) fn end_with(words: String) -> Result<(), Failure> {
    let (ready, is_ready) = std::sync::mpsc::channel();
    let wait = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.expect("a thread of its own may have a runtime");
        runtime.block_on(async {
            let mut ending = match Ending::listen() {
                Ok(ending) => ending,
                Err(failure) => return drop(ready.send(Err(failure))),
            };
            // Whoever has started this waits for it.
            let _ = ready.send(Ok(()));
            ending.recv().await;
            errln!("{words}");
            std::process::exit(INTERRUPTED.into());
        });
    };
    std::thread::Builder::new().name("signals".into()).spawn(wait).map_err(Failure::new)?;
    is_ready.recv().unwrap_or_else(|error| Err(Failure::new(error)))
}

fn on(kind: SignalKind) -> Result<Signal, Failure> {
    signal(kind).map_err(|error| Failure::new(format!("cannot listen for signals: {error}")))
}
