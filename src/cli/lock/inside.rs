//! Takes the lock, runs the command, and ends it when the lock is lost.

use std::process::ExitStatus;
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::{NOT_HELD, Wanted};
use crate::cli::failure::as_ended;
use crate::cli::terminal::foreground::Foreground;
use crate::cli::terminal::signals::Ending;
use crate::cli::terminal::this_machine;
use crate::cli::{Context, Failure, block_on, logging};
use crate::client::Client;
use crate::clock::wall_time;
use crate::model::Moment;
use crate::session::queue::{Place, Ticket};
use crate::session::{Loss, Session, SessionError};
use crate::systemd::notify;

/// Between two looks at whether a command has ended with all that it has started.
const LOOK_EVERY: Duration = Duration::from_millis(10);
/// How long what was killed may still be seen.
const REMAINS: Duration = Duration::from_millis(500);

/// How long the store may take to answer, however little somebody wants to wait for others.
const ANSWER: Duration = Duration::from_secs(5);

/// How long it may take to give the lock back; after that it expires.
const FAREWELL: Duration = Duration::from_secs(5);

pub(super) fn run(wanted: Wanted, context: &Context) -> Result<(), Failure> {
    let client = Client::new(&context.client_settings()?).map_err(Failure::new)?;
    logging::init()?;
    block_on(hold(&wanted, client))
}

async fn hold(wanted: &Wanted, client: Client) -> Result<(), Failure> {
    let mut ending = Ending::listen_to_terminal()?;
    let ttl = wanted.holding.ttl.as_secs();
    let ticket = ticket(wanted.slots, wanted.value.clone())?;
    let mut said = String::new();
    let waits = |holders: &[Place]| {
        let names: Vec<String> = holders
            .iter()
            .map(|place| format!("{} (pid {})", place.ticket.hostname, place.ticket.pid))
            .collect();
        let names = names.join(", ");
        if said != names {
            errln!("muster: waiting for {names}");
            said = names;
        }
    };
    let late = || explained(SessionError::Late);
    // A store that does not answer is waited for as long as a lock that others have, but not less than it needs to answer.
    let began = Instant::now();
    let until = wanted.holding.wait.map(|wait| began + wait);
    let patience = async || match until {
        Some(until) => sleep_until(until.max(began + ANSWER)).await,
        None => std::future::pending().await,
    };
    let mut joining = std::pin::pin!(Session::join(client, &wanted.name, ticket, ttl));
    let joined = tokio::select! {
        joined = &mut joining => Some(joined),
        () = patience() => None,
        _ = ending.recv() => None,
    };
    let Some(joined) = joined else {
        // It may be in line by now, and would have its turn.
        if let Ok(Ok(session)) = timeout(FAREWELL, joining).await {
            let _ = timeout(FAREWELL, session.leave()).await;
        }
        return Err(late());
    };
    let mut session = joined.map_err(explained)?;
    let taken = tokio::select! {
        taken = session.acquire(until, waits) => taken,
        () = patience() => Err(SessionError::Late),
        _ = ending.recv() => Err(SessionError::Late),
    };
    let token = match taken {
        Ok(token) => token,
        Err(error) => {
            let _ = timeout(FAREWELL, session.leave()).await;
            return Err(explained(error));
        }
    };
    notify::ready();
    let ended = match attend(wanted, token, &mut session, &mut ending).await {
        Ok(None) => return Err(Failure::with_code(NOT_HELD, "the lock was lost, and the command ended")),
        Ok(Some(status)) => as_ended(status),
        Err(failure) => Err(failure),
    };
    if timeout(FAREWELL, session.leave()).await.is_err() {
        errln!("muster: the store does not answer: others get the lock when it has expired");
    }
    ended
}

/// What others read of this process, which is told that so many may hold the lock.
pub(in crate::cli) fn ticket(slots: u32, value: Option<String>) -> Result<Ticket, Failure> {
    Ok(Ticket {
        machine: this_machine::or_this(None).ok(),
        hostname: nix::unistd::gethostname()
            .ok()
            .and_then(|name| name.into_string().ok())
            .unwrap_or_default(),
        pid: std::process::id(),
        since: Moment::new(wall_time()),
        slots,
        value,
        nonce: format!("{:016x}", getrandom::u64().map_err(Failure::new)?),
    })
}

fn explained(error: SessionError) -> Failure {
    Failure::with_code(if matches!(error, SessionError::Late) { NOT_HELD } else { 1 }, error.to_string())
}

/// Runs the command while the lock is held. `None`: it was lost, and the command has ended before anybody else can have it.
async fn attend(
    wanted: &Wanted,
    token: u64,
    session: &mut Session,
    ending: &mut Ending,
) -> Result<Option<ExitStatus>, Failure> {
    let words = &wanted.holding.command;
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]).process_group(0).kill_on_drop(true);
    command.env("MUSTER_LOCK", &wanted.name).env("MUSTER_FENCING_TOKEN", token.to_string());
    // systemd hears of this process alone.
    for own in ["NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID"] {
        command.env_remove(own);
    }
    let mut child = command
        .spawn()
        .map_err(|error| Failure::with_code(127, format!("cannot run {}: {error}", words[0].display())))?;
    let group = Group::of(&child);
    // So that it can read what is typed, and hears of Ctrl-C.
    let foreground = group.0.and_then(Foreground::give);
    let going = async {
        match &foreground {
            Some(foreground) => foreground.keep_going().await,
            None => std::future::pending().await,
        }
    };
    let mut status = None;
    // What the command has left behind works under the lock as well.
    let work = async {
        loop {
            tokio::select! {
                ended = child.wait() => {
                    status = Some(ended.map_err(Failure::new)?);
                    break;
                }
                _ = ending.recv() => group.signal(Signal::SIGTERM),
            }
        }
        group.signal(Signal::SIGTERM);
        group.end(Instant::now() + wanted.holding.ttl / 3).await;
        Ok::<(), Failure>(())
    };
    let loss = tokio::select! {
        done = work => {
            done?;
            return Ok(status);
        }
        loss = session.keep(notify::watchdog) => loss,
        never = going => match never {},
    };
    // From here on systemd gives it as long as it takes to end, and no longer.
    notify::stopping();
    errln!("muster: the lock may be lost: ending the command");
    group.signal(Signal::SIGTERM);
    // Somebody else has it at the end of the TTL at the earliest, or has it already.
    let last = match loss {
        Loss::Near => session.safe_until() - wanted.holding.ttl / 3,
        Loss::Certain => Instant::now(),
    };
    // It is collected as soon as it has ended.
    let _ = tokio::join!(timeout_at(last + REMAINS, child.wait()), group.end(last));
    Ok(None)
}

/// The command and all that it has started, as far as that has not left its process group.
struct Group(Option<Pid>);

impl Group {
    fn of(child: &Child) -> Self {
        Self(child.id().and_then(|pid| i32::try_from(pid).ok()).map(Pid::from_raw))
    }

    fn signal(&self, signal: Signal) {
        if let Some(group) = self.0 {
            let _ = killpg(group, signal);
        }
    }

    /// Waits until nothing is left of it, and kills what still is at `last`.
    async fn end(&self, last: Instant) {
        let Some(group) = self.0 else { return };
        // Nobody collects the remains of some: they do no more harm.
        while killpg(group, None).is_ok() && Instant::now() < last + REMAINS {
            if Instant::now() >= last {
                self.signal(Signal::SIGKILL);
            }
            sleep(LOOK_EVERY).await;
        }
    }
}
