//! Ends a command on a signal.

use muster_daemon::signals::ShutdownSignals;

use crate::Failure;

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
                Err(error) => return drop(ready.send(Err(error.into()))),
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
