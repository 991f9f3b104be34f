//! The agent's D-Bus connection to the systemd model. Calls and signals take time, and the connection can break.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::sync::{broadcast, oneshot};
use tokio::time::sleep;

use muster_base::ids::UnitName;
use muster_systemd::journal::LoggedEvent;
use muster_systemd::transient::{TransientCommand, TransientUnitOutcome};
use muster_systemd::{
    BusError, HostUnit, JobQueuedCallback, JobResult, ServiceManager, ServiceNotifyState, Systemd,
    UnitChange, UnitLookupResult, UnitStatus,
};

use super::jobs::refusal;
use super::{JobKind, Manager, Origin, State, name};
use crate::faults::CallFault;
use crate::process::Process;
use crate::world::{World, after, millis, now, with};

const SIGNAL_CAPACITY: usize = 256;
/// Time after which the agent repeats a status query that has failed.
const STATUS_RETRY_DELAY: Duration = millis(2000);
const COMMAND_POLL_INTERVAL: Duration = millis(250);

type Reply<'a, T> = BoxFuture<'a, Result<T, BusError>>;
type EndedJob = Option<(u64, JobResult)>;

/// systemd's side of the connection.
#[derive(Default)]
pub struct BusState {
    pub signals_delayed_until: Duration,
    disconnects: u64,
    changes: Option<broadcast::Sender<UnitChange>>,
    signals: VecDeque<(UnitChange, EndedJob)>,
    job_waiters: Vec<(u64, oneshot::Sender<JobResult>)>,
}

impl World {
    pub(super) fn send_signal(&mut self, number: usize, change: UnitChange, job: EndedJob) {
        let bus = &mut self.machines[number].bus;
        bus.signals.push_back((change, job));
        after(bus.signals_delayed_until.saturating_sub(now()) + self.latency(), move |world| {
            let bus = &mut world.machines[number].bus;
            let Some((change, job)) = bus.signals.pop_front() else { return };
            if let Some((id, result)) = job {
                for (_, waiter) in bus.job_waiters.extract_if(.., |(awaited, _)| *awaited == id) {
                    let _ = waiter.send(result.clone());
                }
            }
            bus.changes.iter().for_each(|changes| drop(changes.send(change.clone())));
        });
    }

    /// Breaks the connection. An agent that is still alive connects again at once.
    pub fn disconnect_bus(&mut self, number: usize) {
        let bus = &mut self.machines[number].bus;
        bus.disconnects += 1;
        bus.signals.clear();
        bus.job_waiters.clear();
        self.history.note_interrupted_calls(number);
        self.history.timeline.note_blind_agent(number, STATUS_RETRY_DELAY);
        self.systemd(number, |manager| {
            manager.units.values_mut().for_each(|unit| unit.is_referenced = false)
        });
        self.send_signal(number, UnitChange::Everything, None);
    }
}

pub fn connect(process: &Process) -> Systemd {
    let (number, changes) =
        (process.machine.expect("a process of a machine"), broadcast::Sender::new(SIGNAL_CAPACITY));
    with(|world| world.machines[number].bus.changes = Some(changes.clone()));
    Systemd::new(Connection { number, process: process.clone(), changes })
}

struct Connection {
    number: usize,
    process: Process,
    changes: broadcast::Sender<UnitChange>,
}

impl Connection {
    async fn call<T>(&self, what: String, act: impl FnOnce(&mut World) -> T) -> Result<T, BusError> {
        let disconnects = with(|world| world.machines[self.number].bus.disconnects);
        let check = |is_lost: bool| {
            with(|world| {
                if is_lost {
                    world.disconnect_bus(self.number);
                }
                let is_connected = world.machines[self.number].bus.disconnects == disconnects;
                is_connected.then_some(()).ok_or_else(|| BusError::ConnectionLost { what: what.clone() })
            })
        };
        let fault = with(|world| world.intercept(format!("{} systemd {what}", self.process)));
        if let Some(CallFault::DelayRequest(delay) | CallFault::DelayReply(delay)) = fault {
            with(|world| world.history.timeline.note_blind_agent(self.number, delay + STATUS_RETRY_DELAY));
        }
        sleep(with(|world| world.request_delay(fault.as_ref()))).await;
        check(matches!(fault, Some(CallFault::LoseRequest)))?;
        let result = with(act);
        sleep(with(|world| world.reply_delay(&self.process, fault.as_ref()))).await;
        check(matches!(fault, Some(CallFault::LoseReply))).map(|()| result)
    }

    fn ask<'a, T: Send + 'a>(
        &'a self,
        what: &str,
        act: impl FnOnce(&mut Manager) -> T + Send + 'a,
    ) -> Reply<'a, T> {
        self.call(what.into(), |world| world.systemd(self.number, act)).boxed()
    }

    /// Acts without a call, as on files and the journal.
    fn locally<T>(&self, act: impl FnOnce(&mut Manager) -> T) -> T {
        with(|world| world.systemd(self.number, act))
    }

    async fn run_job(
        &self,
        unit: &UnitName,
        kind: JobKind,
        queued: JobQueuedCallback<'_>,
    ) -> Result<JobResult, BusError> {
        let (what, (waiter, result)) = (format!("{kind:?}Unit {unit}"), oneshot::channel());
        let request = |world: &mut World| {
            world.check_job_request(self.number, unit, kind);
            let id = world.systemd(self.number, |manager| {
                manager.load(unit).is_referenced |= kind == JobKind::Start;
                manager.request(unit, kind, Origin::Agent)
            });
            id.map(|id| world.machines[self.number].bus.job_waiters.push((id, waiter)))
        };
        self.call(what.clone(), request).await??;
        with(|world| world.history.note_reply(self.number, unit));
        queued();
        result.await.map_err(|_| BusError::ConnectionLost { what })
    }
}

impl ServiceManager for Connection {
    fn start<'a>(&'a self, unit: &'a UnitName, queued: JobQueuedCallback<'a>) -> Reply<'a, JobResult> {
        self.run_job(unit, JobKind::Start, queued).boxed()
    }

    fn restart<'a>(&'a self, unit: &'a UnitName, queued: JobQueuedCallback<'a>) -> Reply<'a, JobResult> {
        self.run_job(unit, JobKind::Restart, queued).boxed()
    }

    fn stop<'a>(&'a self, unit: &'a UnitName) -> Reply<'a, JobResult> {
        if unit.suffix() == "slice" {
            return self.ask("StopUnit of a slice", |manager| {
                manager.slices.remove(unit);
                JobResult::Done
            });
        }
        self.run_job(unit, JobKind::Stop, &|| {}).boxed()
    }

    fn reload_unit<'a>(&'a self, _: &'a UnitName) -> Reply<'a, JobResult> {
        panic!("the systemd model has no ExecReload=")
    }

    fn enable<'a>(&'a self, _: &'a [PathBuf]) -> Reply<'a, ()> {
        panic!("the systemd model has no [Install]")
    }

    fn dependents<'a>(&'a self, unit: &'a UnitName) -> Reply<'a, Vec<UnitName>> {
        fn collect(manager: &Manager, unit: &UnitName) -> Vec<UnitName> {
            let direct = manager.names(|_, other| other.spec.requires.contains(unit));
            direct.iter().flat_map(|other| collect(manager, other)).chain(direct.clone()).collect()
        }
        self.ask("dependents", |manager| collect(manager, unit))
    }

    /// The model's programs print nothing, but reading the journal takes time.
    fn last_lines<'a>(&'a self, _: &'a UnitName) -> BoxFuture<'a, Vec<String>> {
        sleep(with(|world| world.duration_up_to(millis(100)))).map(|()| Vec::new()).boxed()
    }

    fn command_output<'a>(&'a self, unit: &'a UnitName) -> BoxFuture<'a, Vec<String>> {
        self.last_lines(unit)
    }

    fn output_since<'a>(&'a self, unit: &'a UnitName, _: i64, _: bool) -> BoxFuture<'a, Vec<String>> {
        self.last_lines(unit)
    }

    fn monotonic_us(&self) -> u64 {
        now().as_micros() as u64
    }

    fn last_start_times(&self, since_us: u64) -> BoxFuture<'_, std::io::Result<BTreeMap<UnitName, u64>>> {
        let starts = self.locally(|manager| manager.starts.clone());
        async move { Ok(starts.into_iter().filter(|(_, time)| *time >= since_us).collect()) }.boxed()
    }

    fn logged_events<'a>(&'a self, unit: &'a UnitName) -> BoxFuture<'a, std::io::Result<Vec<LoggedEvent>>> {
        let read = move |manager: &mut Manager| {
            Ok(manager.log.iter().rev().filter(|it| it.0 == *unit).map(|it| it.1).collect())
        };
        self.last_lines(unit).map(move |_| self.locally(read)).boxed()
    }

    /// Knows only `/root/check UNIT`, the health check, and `/bin/true`.
    fn run_command<'a>(&'a self, command: &'a TransientCommand) -> Reply<'a, TransientUnitOutcome> {
        if command.argv == ["/bin/true"] {
            return async { Ok(TransientUnitOutcome::Exited(0)) }.boxed();
        }
        assert_eq!(command.argv[0], "/root/check");
        let is_healthy = self
            .locally(|manager| manager.units.get(&name(&command.argv[1])).is_some_and(|it| it.is_healthy));
        sleep(with(World::latency))
            .map(move |()| Ok(TransientUnitOutcome::Exited((!is_healthy).into())))
            .boxed()
    }

    fn start_command<'a>(
        &'a self,
        unit: &'a UnitName,
        command: &'a TransientCommand,
        _: Option<&'a [u8]>,
    ) -> Reply<'a, ()> {
        let start = move |manager: &mut Manager| {
            if manager.units.contains_key(unit) {
                return Err(refusal("UnitExists", format!("Unit {unit} already exists.")));
            }
            let text = format!(
                "[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart={}\n",
                command.argv.join(" ")
            );
            manager.other_files.insert(unit.clone(), text);
            manager.request(unit, JobKind::Start, Origin::Agent).map(drop)
        };
        self.ask("StartTransientUnit", start).map(Result::flatten).boxed()
    }

    fn wait_for_command<'a>(&'a self, unit: &'a UnitName) -> Reply<'a, Option<TransientUnitOutcome>> {
        let read =
            |manager: &mut Manager| manager.units.get(unit).map(|it| (it.state, it.failure, it.exit_status));
        Box::pin(async move {
            loop {
                match self.ask("GetUnit", read).await? {
                    None => return Ok(None),
                    Some((State::Failed, Some("signal"), signal)) => {
                        return Ok(Some(TransientUnitOutcome::Killed(signal)));
                    }
                    Some((State::Exited | State::Failed, _, status)) => {
                        return Ok(Some(TransientUnitOutcome::Exited(status)));
                    }
                    Some(_) => sleep(COMMAND_POLL_INTERVAL).await,
                }
            }
        })
    }

    fn unload_command<'a>(&'a self, unit: &'a UnitName) -> Reply<'a, ()> {
        Box::pin(async {
            self.ask("StopUnit", |manager| manager.enqueue(unit, JobKind::Stop, Origin::Agent)).await?;
            self.reset_failed(unit).await
        })
    }

    fn link<'a>(&'a self, files: &'a [PathBuf]) -> Reply<'a, ()> {
        let link =
            |file: &PathBuf| (name(&file.file_name().unwrap_or_default().to_string_lossy()), file.clone());
        self.locally(|manager| manager.links.extend(files.iter().map(link)));
        async { Ok(()) }.boxed()
    }

    fn unlink<'a>(&'a self, units: &'a [UnitName]) -> Reply<'a, ()> {
        with(|world| world.history.data.note_removal(self.number, units));
        self.locally(|manager| manager.links.retain(|unit, _| !units.contains(unit)));
        let unref =
            |manager: &mut Manager| units.iter().for_each(|unit| manager.load(unit).is_referenced = false);
        self.ask("UnrefUnit", unref).map(|_| Ok(())).boxed()
    }

    fn reload(&self) -> Reply<'_, ()> {
        let reload = |world: &mut World| {
            world.systemd(self.number, Manager::daemon_reload);
            world.send_signal(self.number, UnitChange::Everything, None);
        };
        self.call("Reload".into(), reload).boxed()
    }

    fn reset_failed<'a>(&'a self, unit: &'a UnitName) -> Reply<'a, ()> {
        self.ask("ResetFailedUnit", |manager| manager.reset_failed(unit))
    }

    fn read_notify_state<'a>(&'a self, _: &'a UnitName) -> Reply<'a, ServiceNotifyState> {
        self.ask("StatusText", |_| ServiceNotifyState::default())
    }

    fn status<'a>(&'a self, units: &'a [UnitName]) -> Reply<'a, Vec<UnitStatus>> {
        if units.is_empty() {
            return async { Ok(Vec::new()) }.boxed();
        }
        self.ask("ListUnitsByNames", |manager| units.iter().map(|unit| manager.status(unit)).collect())
    }

    fn brief_status<'a>(&'a self, units: &'a [UnitName]) -> Reply<'a, Vec<UnitStatus>> {
        with(|world| world.history.timeline.note_removal(self.number, units));
        let brief = |UnitStatus { name, load, active, sub, .. }| UnitStatus {
            load,
            active,
            sub,
            ..UnitStatus::not_found(name)
        };
        async move { Ok(self.status(units).await?.into_iter().map(brief).collect()) }.boxed()
    }

    fn look_up_units<'a>(&'a self, units: &'a [UnitName]) -> Reply<'a, Vec<UnitLookupResult>> {
        let look_up = |manager: &mut Manager, unit: &UnitName| {
            let UnitStatus { load, active, .. } = manager.status(unit);
            let active =
                if manager.slices.contains(unit) { muster_model::ActiveState::Active } else { active };
            let is_linked = load == "loaded" && !manager.other_files.contains_key(unit);
            let path = is_linked.then(|| manager.drop_in_dir.join(unit.as_str()).display().to_string());
            UnitLookupResult { id: unit.to_string(), load, fragment_path: path.unwrap_or_default(), active }
        };
        self.ask("LoadUnit", move |manager| units.iter().map(|unit| look_up(manager, unit)).collect())
    }

    fn unit_search_path(&self) -> Reply<'_, Vec<PathBuf>> {
        self.ask("UnitPath", |manager| vec![manager.drop_in_dir.clone()])
    }

    fn units_needing_reload<'a>(&'a self, units: &'a [UnitName]) -> Reply<'a, Vec<UnitName>> {
        self.ask("NeedDaemonReload", |manager| {
            units.iter().filter(|it| manager.needs_reload(it)).cloned().collect()
        })
    }

    fn version(&self) -> BoxFuture<'_, Result<u32, BusError>> {
        Box::pin(async { Ok(257) })
    }

    fn uptime(&self) -> Reply<'_, std::time::Duration> {
        panic!("the simulated timers have only OnActiveSec=")
    }

    fn host_units<'a>(&'a self, names: &'a BTreeSet<String>) -> Reply<'a, Vec<HostUnit>> {
        Box::pin(async { Ok(with(|world| world.host_units(self.number, names))) })
    }

    fn is_enabled<'a>(&'a self, _: &'a UnitName) -> Reply<'a, bool> {
        Box::pin(async { Ok(true) })
    }

    fn starts_at_boot<'a>(&'a self, _: &'a UnitName) -> Reply<'a, bool> {
        Box::pin(async { Ok(true) })
    }

    fn system_state(&self) -> Reply<'_, String> {
        self.ask("SystemState", |manager| {
            if manager.is_shutting_down { "stopping" } else { "running" }.into()
        })
    }

    fn subscribe_to_changes(&self) -> broadcast::Receiver<UnitChange> {
        self.changes.subscribe()
    }
}
