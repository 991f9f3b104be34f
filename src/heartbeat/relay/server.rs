//! The agent's end of the socket.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nix::unistd::{Uid, User};
use tokio::io::BufReader;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Mutex, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};

use muster_base::clock::wall_time;
use muster_base::ids::MachineId;
use muster_base::util::atomic_file;
use muster_base::util::log_throttle::LogThrottle;
use muster_base::util::process_exists;
use muster_base::util::text::shell_word;
use muster_client::{Client, ClientError};
use muster_model::RecordTime;
use muster_model::records::expectation::Interruption;
use muster_model::records::heartbeat::{HeartbeatName, HeartbeatSource, validate_tag};
use muster_model::watched_jobs::{JobUser, PendingResult, RunningJob, WATCHED_JOBS_FILE, WatchedJobs};

use super::{Connection, Reply, RunEnd, RunIntroduction, RunMessage, SOCKET_NAME, STORE_TIMEOUT};
use crate::receipts::{read_expectations, report_to_expectations};
use crate::sender::HeartbeatSender;
use crate::supervise::{LoggingHeartbeatSender, Pulse};

/// Limits on the connections of one user, and of all users besides root.
const MAX_CONNECTIONS_PER_USER: usize = 100;
const MAX_CONNECTIONS: usize = 1000;
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Minimum time between two heartbeats of a run, whatever its wrapper sends.
const MIN_PULSE_GAP: Duration = Duration::from_millis(100);

static LOG_THROTTLE: LogThrottle<&str> = LogThrottle::new();

pub struct RelayServer {
    client: Client,
    machine: MachineId,
    state_directory: PathBuf,
    jobs: watch::Sender<WatchedJobs>,
    /// The content of the file. The lock orders the writes.
    saved: Mutex<WatchedJobs>,
}

impl RelayServer {
    /// Takes over the jobs of the previous agent, and binds the socket. Returns the future that serves it.
    pub async fn bind(
        client: Client,
        machine: MachineId,
        run_directory: &Path,
        state_directory: &Path,
    ) -> io::Result<impl Future<Output = ()> + use<>> {
        let (socket, saved) = (run_directory.join(SOCKET_NAME), load(state_directory));
        let (mut jobs, has_rebooted) = (saved.clone(), !socket.exists());
        for wrapper in saved.running.keys().filter(|_| has_rebooted) {
            jobs.interrupt(*wrapper, Interruption::Reboot, RecordTime::new(wall_time()));
        }
        let inherited = jobs.running.keys().copied().collect();
        let (jobs, saved, state_directory) =
            (watch::Sender::new(jobs), Mutex::new(saved), state_directory.into());
        let server = Arc::new(Self { client, machine, state_directory, jobs, saved });
        server.save().await;
        // Replace the socket by a rename, because its absence means a reboot.
        let temporary = socket.with_extension("new");
        let _ = fs::remove_file(&temporary);
        let listener = UnixListener::bind(&temporary)?;
        fs::set_permissions(&temporary, Permissions::from_mode(0o666))?;
        fs::rename(temporary, socket)?;
        Ok(async move {
            tokio::join!(
                server.deliver_results(),
                server.watch_inherited_jobs(inherited),
                server.clone().accept(listener)
            );
        })
    }

    /// Notices the end of wrappers that the previous agent has listed, and that may never connect to this one.
    async fn watch_inherited_jobs(&self, mut wrappers: Vec<i32>) {
        while !wrappers.is_empty() {
            wrappers.retain(|wrapper| self.jobs.borrow().running.contains_key(wrapper));
            for wrapper in wrappers.iter().filter(|wrapper| !process_exists(**wrapper)) {
                let now = RecordTime::new(wall_time());
                self.jobs.send_modify(|jobs| jobs.interrupt(*wrapper, Interruption::ResultLost, now));
            }
            self.save().await;
            sleep(RETRY_DELAY).await;
        }
    }

    async fn accept(self: Arc<Self>, listener: UnixListener) {
        // Each connection holds a clone of its user's token.
        let (mut connections, mut tokens) = (JoinSet::new(), BTreeMap::<u32, Arc<()>>::new());
        loop {
            let accepted = listener.accept().await.and_then(|(stream, _)| Ok((stream.peer_cred()?, stream)));
            let Ok((caller, stream)) = accepted else {
                sleep(RETRY_DELAY).await;
                continue;
            };
            while connections.try_join_next().is_some() {}
            tokens.retain(|_, token| Arc::strong_count(token) > 1);
            let token = tokens.entry(caller.uid()).or_default();
            let has_room =
                Arc::strong_count(token) <= MAX_CONNECTIONS_PER_USER && connections.len() < MAX_CONNECTIONS;
            if has_room || caller.uid() == 0 {
                let (server, token) = (self.clone(), token.clone());
                connections.spawn(async move {
                    server.serve(stream, caller.uid(), caller.pid().unwrap_or(0)).await;
                    drop(token);
                });
            } else if LOG_THROTTLE.should_log(&"limit").is_some() {
                tracing::warn!(
                    user = caller.uid(),
                    "too many watched jobs run at once; further ones are not reported"
                );
            }
        }
    }

    async fn serve(&self, stream: UnixStream, user: u32, wrapper: i32) {
        let mut connection = Connection(BufReader::new(stream));
        let Ok(run) = connection.receive_soon::<RunIntroduction>().await else { return };
        let user = look_up_user(user).await;
        let admission = self.admit(&run, &user).await;
        if let (Err(reason), None) = (&admission, &run.endpoints)
            && LOG_THROTTLE.should_log(&"refusal").is_some()
        {
            tracing::warn!(heartbeat = %run.name, user = user.name, reason, "refused the report of a watched job");
        }
        if connection.send(&admission).await.is_err() || admission.is_err() {
            return;
        }
        let (pulses, received_pulses) = watch::channel(Pulse::Suspended);
        let (end, received_end) = watch::channel(None);
        let follow = async {
            let job = RunningJob {
                name: run.name.clone(),
                user: user.clone(),
                since: RecordTime::new(wall_time()),
            };
            let Some(run_end) = self.follow_run(&mut connection, wrapper, job, pulses).await else {
                return drop(end);
            };
            end.send_replace(Some(run_end));
            let pending =
                PendingResult { name: run.name.clone(), user: user.clone(), result: run_end.to_result() };
            let reply = self.keep_result(wrapper, pending, end.closed()).await;
            let _ = connection.send(&reply).await;
        };
        tokio::join!(follow, self.send_heartbeats(&run, &user, received_pulses, received_end));
    }

    async fn admit(&self, run: &RunIntroduction, user: &JobUser) -> Reply {
        let own_endpoints = self.client.endpoints();
        let is_own = |endpoint: &String| own_endpoints.iter().any(|own| own.as_str() == endpoint);
        if run.machine.as_ref().is_some_and(|machine| *machine != self.machine)
            || run.endpoints.as_ref().is_some_and(|endpoints| !endpoints.iter().any(is_own))
        {
            return Err("the agent reports only for its own machine and cluster".into());
        }
        run.service_info.tags.iter().try_for_each(|tag| validate_tag(tag))?;
        if run.service_info.address.as_ref().is_some_and(|address| address.parse::<IpAddr>().is_err())
            || run.service_info.service.is_some()
            || !matches!(run.source, HeartbeatSource::Command | HeartbeatSource::Beat)
        {
            return Err("invalid heartbeat".into());
        }
        match timeout(STORE_TIMEOUT, self.check_permission(&run.name, user)).await {
            Ok(Ok(permission)) => permission,
            _ if run.endpoints.is_some() => Err("the agent cannot read who may report".into()),
            // Each write checks the permission again.
            _ => Ok(()),
        }
    }

    async fn check_permission(&self, name: &HeartbeatName, user: &JobUser) -> Result<Reply, ClientError> {
        if user.is_root() {
            return Ok(Ok(()));
        }
        let expectations = read_expectations(&self.client, name).await?;
        // A heartbeat that is alive counts for all of its expectations, so each must allow the user.
        let (name, options) = match expectations.iter().find(|(_, expectation)| !user.may_report(expectation))
        {
            Some((name, expectation)) => (name, expectation.options_text()),
            None if expectations.is_empty() => (name, "--every TIME".into()),
            None => return Ok(Ok(())),
        };
        let [name, user] = [name.as_str(), &user.name].map(shell_word);
        Ok(Err(format!(
            "user {user} may not report {name}; to allow it, run `muster heartbeat expect {name} {options} --user {user}`"
        )))
    }

    /// Lists the job as running from its first pulse. Returns `None` if the connection ends without a result.
    async fn follow_run(
        &self,
        connection: &mut Connection,
        wrapper: i32,
        job: RunningJob,
        pulses: watch::Sender<Pulse>,
    ) -> Option<RunEnd> {
        let mut unlisted = Some(job);
        loop {
            match connection.receive().await {
                Ok(RunMessage::End(end)) => return Some(end),
                Ok(RunMessage::Pulse(pulse)) => _ = pulses.send_replace(pulse),
                Err(_) if unlisted.is_some() => return None,
                Err(_) => {
                    let now = RecordTime::new(wall_time());
                    self.jobs.send_modify(|jobs| jobs.interrupt(wrapper, Interruption::WrapperKilled, now));
                    self.save().await;
                    return None;
                }
            }
            if let Some(job) = unlisted.take() {
                self.jobs.send_modify(|jobs| _ = jobs.running.entry(wrapper).or_insert(job));
                self.save().await;
            }
        }
    }

    /// Saves a result. Then waits briefly for the store, so that a command that follows the job sees the result and the
    /// `heartbeat_end`.
    async fn keep_result(&self, wrapper: i32, pending: PendingResult, heartbeat_end: impl Future) -> Reply {
        let mut has_room = false;
        self.jobs.send_modify(|jobs| {
            jobs.running.remove(&wrapper);
            has_room = jobs.add_result(pending.clone());
        });
        let (is_saved, mut jobs) = (self.save().await, self.jobs.subscribe());
        let delivery = async {
            heartbeat_end.await;
            jobs.wait_for(|jobs| !jobs.results.contains(&pending)).await.is_ok()
        };
        let is_delivered = timeout(STORE_TIMEOUT, delivery).await == Ok(true);
        match (has_room, is_saved || is_delivered) {
            (false, _) => Err("too many results of this user wait for the store".into()),
            (_, false) => Err("the agent can neither reach the store nor write to its disk".into()),
            _ => Ok(()),
        }
    }

    /// Keeps the heartbeat's key as the wrapper would, until the pulses end.
    async fn send_heartbeats(
        &self,
        run: &RunIntroduction,
        user: &JobUser,
        mut pulses: watch::Receiver<Pulse>,
        end: watch::Receiver<Option<RunEnd>>,
    ) {
        let sender = HeartbeatSender::new(self.client.clone(), &run.name, &self.machine, run.ttl, run.source);
        let mut sender =
            LoggingHeartbeatSender::new(sender.with_pid(run.pid).with_service_info(run.service_info.clone()));
        let is_permitted = async || matches!(self.check_permission(&run.name, user).await, Ok(Ok(())));
        while pulses.changed().await.is_ok() {
            let pulse = *pulses.borrow_and_update();
            if is_permitted().await {
                sender.send_pulse(pulse).await;
            }
            let _ = timeout(MIN_PULSE_GAP, end.clone().changed()).await;
        }
        let end = *end.borrow();
        if let Some(end) = end.filter(|_| run.source == HeartbeatSource::Command)
            && is_permitted().await
        {
            end.finish_heartbeat(&mut sender).await;
        }
    }

    async fn deliver_results(&self) {
        let mut jobs = self.jobs.subscribe();
        while let Ok(results) =
            jobs.wait_for(|jobs| !jobs.results.is_empty()).await.map(|jobs| jobs.results.clone())
        {
            let mut failure = None;
            for pending @ PendingResult { name, user, result } in &results {
                let report =
                    report_to_expectations(&self.client, name, &self.machine, *result, |expectation| {
                        user.may_report(expectation)
                    });
                match report.await {
                    Ok(()) => self.jobs.send_modify(|jobs| jobs.results.retain(|other| other != pending)),
                    Err(error) => {
                        if failure.insert(error).is_unavailable() {
                            break;
                        }
                    }
                }
            }
            self.save().await;
            if let Some(error) = failure {
                if LOG_THROTTLE.should_log(&"delivery").is_some() {
                    tracing::warn!(%error, "cannot record the result of a watched job; retrying");
                }
                sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Returns whether the file is current and flushed.
    async fn save(&self) -> bool {
        let mut saved = self.saved.lock().await;
        let (jobs, directory) = (self.jobs.borrow().clone(), self.state_directory.clone());
        if *saved == jobs {
            return true;
        }
        let write = move || {
            let path = directory.join(WATCHED_JOBS_FILE);
            fs::create_dir_all(&directory)?;
            atomic_file::replace(&path, &path.with_extension("new"), 0o600, &serde_json::to_vec(&jobs)?)?;
            File::open(directory)?.sync_all().map(|()| jobs)
        };
        let written = spawn_blocking(write).await.unwrap_or_else(|panic| Err(panic.into()));
        if let Err(error) = &written
            && LOG_THROTTLE.should_log(&"save").is_some()
        {
            tracing::error!(%error, "cannot save the watched jobs; reboots do not wait for them, and a restart loses their results");
        }
        written.map(|jobs| *saved = jobs).is_ok()
    }
}

fn load(state_directory: &Path) -> WatchedJobs {
    let path = state_directory.join(WATCHED_JOBS_FILE);
    fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)).unwrap_or_else(|error| {
        if error.kind() != io::ErrorKind::NotFound {
            tracing::error!(path = %path.display(), %error, "cannot read the watched jobs; their results are lost");
        }
        WatchedJobs::default()
    })
}

async fn look_up_user(id: u32) -> JobUser {
    let entry = spawn_blocking(move || User::from_uid(Uid::from_raw(id))).await;
    JobUser {
        id,
        name: entry.ok().and_then(|entry| entry.ok()?).map_or_else(|| id.to_string(), |user| user.name),
    }
}
