//! Commands that people run on many machines, on this one: when it is called, it writes down that it begins, has systemd run the command, and
//! writes down what came of it. Whatever becomes of the agent meanwhile, the command goes on, and it is not begun twice.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use nix::unistd::User;
use tokio::sync::watch;
use tokio::task::{Id, JoinSet};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::driver::Parts;
use crate::chain::chain;
use crate::claim::Standing;
use crate::client::{Client, DeleteOptions, GetOptions, Mirror, PutOptions};
use crate::clock::wall_time;
use crate::ids::MachineId;
use crate::model::Moment;
use crate::model::run::{Call, Outcome, Progress, Run, RunId, Turn, call_key};
use crate::systemd::transient::{self, Command};
use crate::systemd::{Bus, BusError, journal, plain, task};

/// Pause before the store, or systemd, is asked again.
const RETRY: Duration = Duration::from_millis(500);

/// Where programs are looked for that are named without a folder: where systemd would (systemd.exec(5), `ExecSearchPath=`).
const FOLDERS: [&str; 6] = ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin"];

/// Folders that muster-agent.service does not see (`ProtectHome=`, `PrivateTmp=`).
const HIDDEN: [&str; 5] = ["/root/", "/home/", "/run/user/", "/tmp/", "/var/tmp/"];

/// With this status systemd ends a service whose program it cannot run (systemd.exec(5), `EXIT_EXEC`).
const NOT_RUN: i32 = 203;

/// Characters of a command that the log has.
const SHOWN: usize = 200;

/// A machine's turns.
pub(super) struct Turns {
    client: Client,
    me: MachineId,
    /// The kernel's boot id.
    boot_id: String,
    /// A copy of what the machine is to do.
    calls: Mirror,
    /// Whether the machine's id is its own.
    standing: Standing,
}

/// One that is under way.
struct UnderWay {
    /// Whether it is to end.
    stop: watch::Sender<bool>,
    task: Id,
}

impl Turns {
    /// Of the machine whose units have these parts, in this boot.
    pub fn new(parts: &Parts, boot_id: &str) -> Self {
        Self {
            client: parts.client.clone(),
            me: parts.me.clone(),
            boot_id: boot_id.into(),
            calls: parts.assignments.clone(),
            standing: parts.standing.clone(),
        }
    }

    /// Does what it is called for until `stop`. Commands go on then.
    pub async fn run(mut self, stop: CancellationToken) {
        let mut turns: BTreeMap<RunId, UnderWay> = BTreeMap::new();
        let mut tasks = JoinSet::new();
        loop {
            let calls = self.calls.read(|tree| {
                let calls = tree.files.iter().filter_map(|(key, file)| {
                    let (_, run) = call_key(key)?;
                    Some((run, serde_json::from_str::<Call>(&file.value).unwrap_or_default()))
                });
                calls.collect::<BTreeMap<_, _>>()
            });
            if let Some(calls) = calls.filter(|_| self.standing.holds()) {
                for (run, call) in calls {
                    let turn = turns.entry(run.clone()).or_insert_with(|| self.begin(run, &mut tasks));
                    turn.stop.send_if_modified(|stop| std::mem::replace(stop, call.stop) != call.stop);
                }
            }
            tokio::select! {
                () = stop.cancelled() => return,
                () = self.calls.changed() => {}
                () = self.standing.changed() => {}
                Some(ended) = tasks.join_next_with_id() => {
                    let task = match ended {
                        Ok((task, ())) => task,
                        Err(error) => {
                            tracing::error!(%error, "the task of a run panicked; resuming from the stored record");
                            sleep(RETRY).await;
                            error.id()
                        }
                    };
                    // If the call still exists, the next iteration spawns a new task for it.
                    turns.retain(|_, turn| turn.task != task);
                }
            }
        }
    }

    fn begin(&self, run: RunId, tasks: &mut JoinSet<()>) -> UnderWay {
        let (stop, stopping) = watch::channel(false);
        let turn = OneTurn {
            client: self.client.clone(),
            me: self.me.clone(),
            // Another one for each attempt: whoever finds it written by somebody else has not begun the command.
            agent: format!("{}-{}", std::process::id(), plain::now_us()),
            boot_id: self.boot_id.clone(),
            run,
        };
        UnderWay { stop, task: tasks.spawn(turn.take(stopping)).id() }
    }
}

/// One turn.
struct OneTurn {
    client: Client,
    me: MachineId,
    agent: String,
    boot_id: String,
    run: RunId,
}

/// Result of claiming an execution: its record and the modified index of that record.
enum Claim {
    /// It begins now.
    Begin(Turn, u64),
    /// It had begun before.
    GoOn(Turn, u64),
    /// There is nothing to do.
    Over,
}

impl OneTurn {
    async fn take(self, mut stop: watch::Receiver<bool>) {
        // Any machine can write a call, so the run itself has to name this machine.
        let Some(Progress { run, .. }) = self.progress().await.filter(|it| it.concerns(&self.me)) else {
            // As long as the call is there it is taken up again.
            sleep(RETRY).await;
            return;
        };
        let (turn, index, began) = match self.claim().await {
            Claim::Over => {
                // The call goes once the engine has heard of the end.
                sleep(RETRY).await;
                return;
            }
            Claim::Begin(turn, index) => (turn, index, true),
            Claim::GoOn(turn, index) => (turn, index, false),
        };
        // The claim cannot be conditional on other keys, so the run is read again after it. A stop or failure that precedes the claim
        // shows here; a later one finds this machine running.
        if began && !self.progress().await.is_some_and(|progress| progress.may_start(&self.me)) {
            return self.withdraw_claim(index).await;
        }
        let (bus, since) = (Bus::system(), Instant::now());
        let shown: String = run.command.join(" ").chars().take(SHOWN).collect();
        tracing::info!("{} runs here: {shown}", self.run);
        let started = if began { self.start(&bus, &run).await } else { Ok(()) };
        let is_here = started.is_ok();
        let outcome = match started {
            Err(why) => Outcome::Refused(why),
            Ok(()) if turn.boot_id != self.boot_id => {
                Outcome::Unknown("the machine has rebooted while it ran".into())
            }
            Ok(()) => tokio::select! {
                outcome = self.end(&bus) => outcome,
                // Nobody can take that back.
                Ok(_) = stop.wait_for(|stop| *stop) => Outcome::Stopped,
            },
        };
        if outcome == Outcome::Stopped {
            self.forget(&bus).await;
            self.end(&bus).await;
        }
        // If the command did not start, the journal only has output of earlier attempts.
        let last_words = if is_here { journal::last_output(&self.run.unit()).await } else { Vec::new() };
        let took = match began {
            true => u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX),
            // Whoever has begun it is not there any more.
            false => turn.since.seconds_until(wall_time()) * 1000,
        };
        self.tell(Turn { outcome: Some(outcome), took: Some(took), last_words, ..turn }, index).await;
        if is_here {
            self.forget(&bus).await;
        }
    }

    /// Reads the run, retrying until the store answers. Returns `None` if the run was removed.
    async fn progress(&self) -> Option<Progress> {
        loop {
            match self.client.tree(&self.run.folder()).await {
                Ok(tree) => {
                    let files = tree.files.iter().map(|(key, file)| (key.as_str(), file.value.as_str()));
                    return Progress::read(files).remove(&self.run);
                }
                Err(error) => tracing::debug!(run = %self.run, %error, "nobody says what is to be run"),
            }
            sleep(RETRY).await;
        }
    }

    /// Writes down that it begins, unless that was written before.
    async fn claim(&self) -> Claim {
        let key = self.run.turn(&self.me);
        let turn = Turn {
            boot_id: self.boot_id.clone(),
            agent: self.agent.clone(),
            since: Moment::new(wall_time()),
            outcome: None,
            took: None,
            last_words: Vec::new(),
        };
        let put = PutOptions {
            value: serde_json::to_string(&turn).ok(),
            prev_exist: Some(false),
            ..Default::default()
        };
        let mut may_have_claimed = false;
        loop {
            // It may have been taken back while the store was away.
            match self.client.get(&self.run.call(&self.me), &GetOptions::linearizable()).await {
                Err(error) if error.is_not_found() => return Claim::Over,
                Err(error) => {
                    tracing::debug!(run = %self.run, %error, "nobody says whether it is this machine's turn still");
                    sleep(RETRY).await;
                    continue;
                }
                Ok(_) => {}
            }
            let error = match self.client.put(&key, &put).await {
                Ok(answer) => return Claim::Begin(turn, answer.node.modified_index),
                Err(error) if error.is_exists() => {
                    match self.client.get(&key, &GetOptions::linearizable()).await {
                        Ok(answer) => {
                            let index = answer.node.modified_index;
                            let text = answer.node.value.unwrap_or_default();
                            return match serde_json::from_str::<Turn>(&text) {
                                Ok(found) if found.is_over() => Claim::Over,
                                // The answer to the first attempt was lost.
                                Ok(found) if may_have_claimed && found.agent == self.agent => {
                                    Claim::Begin(found, index)
                                }
                                Ok(found) => Claim::GoOn(found, index),
                                Err(_) => Claim::Over,
                            };
                        }
                        Err(error) => error,
                    }
                }
                Err(error) => {
                    may_have_claimed = true;
                    error
                }
            };
            tracing::debug!(run = %self.run, %error, "this machine's turn cannot be written down yet");
            sleep(RETRY).await;
        }
    }

    /// Deletes the claim written at `index`, so that this machine counts as not started.
    async fn withdraw_claim(&self, index: u64) {
        let options = DeleteOptions { prev_index: Some(index), ..Default::default() };
        while let Err(error) = self.client.delete(&self.run.turn(&self.me), &options).await {
            if error.is_not_found() || error.is_compare_failed() {
                return;
            }
            tracing::debug!(run = %self.run, %error, "cannot withdraw the claim of a run; retrying");
            sleep(RETRY).await;
        }
    }

    /// Has systemd begin.
    ///
    /// # Errors
    /// It was certainly not begun, and why.
    async fn start(&self, bus: &Bus, run: &Run) -> Result<(), String> {
        let mut words = run.command.clone();
        let program = words.first_mut().ok_or("there is no command")?;
        *program = find(program).ok_or_else(|| format!("there is no program {program}"))?;
        if let Some(user) = &run.user
            && !User::from_name(user).is_ok_and(|found| found.is_some())
        {
            return Err(format!("there is no user {user}"));
        }
        let environment = [("MUSTER_RUN", self.run.as_str()), ("MUSTER_MACHINE", self.me.as_str())];
        let command = Command {
            purpose: "run",
            words,
            environment: environment.map(|(name, value)| (name.into(), value.into())).into(),
            // Who is named finds a home folder and a shell in the environment.
            user: Some(run.user.clone().unwrap_or_else(|| "root".into())),
            folder: None,
            limit: run.limit.map_or(Duration::MAX, Duration::from_secs),
        };
        let unit = self.run.unit();
        let mut started = task::start(bus, &unit, &command).await;
        if started.as_ref().is_err_and(BusError::is_refusal)
            && matches!(task::ended(bus, &unit).await, Ok(Some(_)))
        {
            // What is left of the last time, of which all is known.
            self.forget(bus).await;
            started = task::start(bus, &unit, &command).await;
        }
        match started {
            Ok(()) => Ok(()),
            Err(BusError::Refused { message, .. }) => Err(message),
            Err(error @ (BusError::Unreachable { .. } | BusError::File { .. })) => Err(chain(&error)),
            // Whether it was begun shows when it is looked for.
            Err(BusError::Call { .. } | BusError::Lost { .. }) => Ok(()),
        }
    }

    /// Waits for its end.
    async fn end(&self, bus: &Bus) -> Outcome {
        loop {
            match task::ended(bus, &self.run.unit()).await {
                Ok(Some(outcome)) => return translate(outcome),
                Ok(None) => return Outcome::Unknown("systemd does not know of it any more".into()),
                Err(error) => {
                    tracing::debug!(run = %self.run, error = %chain(&error), "nobody says how it is")
                }
            }
            sleep(RETRY).await;
        }
    }

    /// Writes down what came of it, however long that takes. Nobody needs it when the run was forgotten meanwhile.
    /// The write is conditional on `claim_index`, so that a delayed request cannot overwrite a later execution.
    async fn tell(&self, turn: Turn, claim_index: u64) {
        let put = PutOptions {
            value: serde_json::to_string(&turn).ok(),
            prev_index: Some(claim_index),
            ..Default::default()
        };
        loop {
            match self.client.put(&self.run.turn(&self.me), &put).await {
                Ok(_) => return,
                Err(error) if error.is_not_found() || error.is_compare_failed() => return,
                Err(error) => {
                    tracing::debug!(run = %self.run, %error, "what came of it cannot be written down yet");
                }
            }
            sleep(RETRY).await;
        }
    }

    async fn forget(&self, bus: &Bus) {
        if let Err(error) = task::forget(bus, &self.run.unit()).await {
            tracing::warn!(run = %self.run, error = %chain(&error), "systemd does not forget it");
        }
    }
}

/// The program that a word means; `None` if there is none. What the agent does not see is systemd's to find.
fn find(word: &str) -> Option<String> {
    if word.contains('/') {
        let is_hidden = HIDDEN.iter().any(|folder| word.starts_with(folder));
        return (is_hidden || Path::new(word).is_file()).then(|| word.into());
    }
    let paths = FOLDERS.iter().map(|folder| Path::new(folder).join(word));
    paths.into_iter().find(|path| path.is_file()).map(|path| path.display().to_string())
}

fn translate(outcome: transient::Outcome) -> Outcome {
    match outcome {
        transient::Outcome::Exited(NOT_RUN) => Outcome::Refused("systemd cannot run the program".into()),
        transient::Outcome::Exited(status) => Outcome::Exited(status),
        transient::Outcome::Killed(signal) => Outcome::Killed(signal),
        transient::Outcome::TimedOut => Outcome::TimedOut,
        transient::Outcome::BrokenOff(how) => Outcome::Unknown(format!("it was broken off: {how}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_are_found_where_systemd_looks_for_them() {
        assert!(find("sh").is_some_and(|path| path.ends_with("/sh")));
        assert_eq!(find("/root/it").as_deref(), Some("/root/it"), "it cannot be looked at");
        assert_eq!(find("/no/such/program"), None);
        assert_eq!(find("no-such-program"), None);
    }
}
