//! Faults, and the triggers that tie them to events. Every fault ends by itself.

use std::time::Duration;

use jiff::SignedDuration;

use muster_base::ids::UnitName;
use muster_keyspace::Key;

use crate::process::{Process, Role};
use crate::store::MemberState;
use crate::systemd::{JobKind, Origin, State};
use crate::world::{EventKind, World, after, now, record};

/// A fault of one machine. A duration says how long it lasts.
#[derive(Clone, Debug)]
pub enum Fault {
    Kill(Role, Duration),
    /// SIGTERM and a new start, as in a package upgrade.
    Restart(Role),
    Freeze(Role, Duration),
    PowerCut(Duration),
    Partition(Duration),
    Member(MemberState, Duration),
    /// The whole store has no leader.
    Outage(Duration),
    /// The machine's watches of keys with this prefix deliver nothing.
    LagWatches(&'static str, Duration),
    ClearHistory,
    /// Makes the wall clock wrong by this many seconds.
    SetClockError(i64),
    LoseBus,
    DelaySignals(Duration),
    DelayNextShutdown(Duration),
    /// The unit's process exits with status 1.
    Crash(UnitName),
    FailHealthCheck(UnitName, Duration),
    /// `systemctl stop`
    StopByHand(UnitName),
}

/// A fault of one call to the store or to systemd.
#[derive(Clone, Debug)]
pub enum CallFault {
    LoseRequest,
    LoseReply,
    /// A store request takes effect even if its caller has given up by then.
    DelayRequest(Duration),
    DelayReply(Duration),
    /// The caller is killed between the effect and the reply.
    KillCaller(Duration),
    /// The fault strikes the caller's machine between the effect and the reply. It can also follow other events.
    Then(Fault),
}

#[derive(Clone, Debug)]
pub struct Trigger {
    /// Text that the event's line in the trace contains.
    pub pattern: String,
    /// Number of matching events to let pass.
    pub skip: usize,
    pub fault: CallFault,
}

#[derive(Default)]
pub struct FaultState {
    pub triggers: Vec<Trigger>,
    /// Time at which the last fault ends.
    pub end: Duration,
    pub outage_ends_at: Duration,
    lagging_watches: Vec<(usize, &'static str, Duration)>,
}

impl FaultState {
    /// Notes a fault that lasts for `time`, and returns its end.
    pub fn last_for(&mut self, time: Duration) -> Duration {
        self.end = self.end.max(now() + time);
        now() + time
    }

    pub fn watch_lag(&self, process: &Process, key: &Key) -> Duration {
        let matching = self.lagging_watches.iter().filter(|(number, prefix, _)| {
            process.machine == Some(*number) && key.as_bytes().starts_with(prefix.as_bytes())
        });
        matching.map(|(.., end)| end.saturating_sub(now())).max().unwrap_or_default()
    }

    fn record_and_trigger(&mut self, kind: EventKind, event: String) -> Option<CallFault> {
        let is_due = |trigger: &mut Trigger| {
            event.contains(&trigger.pattern)
                && trigger.skip.checked_sub(1).inspect(|left| trigger.skip = *left).is_none()
        };
        let fault = self.triggers.extract_if(.., is_due).next().map(|trigger| trigger.fault);
        match &fault {
            Some(fault) => record(EventKind::Change, format!("FAULT {fault:?} at: {event}")),
            None => record(kind, event),
        }
        fault
    }
}

impl World {
    /// Records a call, and returns the fault that strikes it.
    pub fn intercept(&mut self, call: String) -> Option<CallFault> {
        self.faults.record_and_trigger(EventKind::Call, call).inspect(|_| {
            self.history.timeline.note_late_reports(now());
            self.history.services.note_fault(None, None, now());
        })
    }

    /// Records that something has happened on a machine.
    pub fn announce(&mut self, number: usize, event: String) {
        self.history.last_progress = now();
        if let Some(CallFault::Then(fault)) =
            self.faults.record_and_trigger(EventKind::Change, format!("m{number} {event}"))
        {
            after(Duration::ZERO, move |world| world.inject(number, fault));
        }
    }

    pub fn request_delay(&mut self, fault: Option<&CallFault>) -> Duration {
        match fault {
            Some(CallFault::DelayRequest(delay)) => self.faults.last_for(*delay) - now(),
            _ => self.latency(),
        }
    }

    /// Injects the fault that follows the effect of a call, and returns the time until the reply.
    pub fn reply_delay(&mut self, caller: &Process, fault: Option<&CallFault>) -> Duration {
        match (fault, caller.machine) {
            (Some(CallFault::DelayReply(delay)), _) => return self.faults.last_for(*delay) - now(),
            (Some(CallFault::Then(fault)), Some(number)) => self.inject(number, fault.clone()),
            (Some(CallFault::KillCaller(time)), Some(number)) => {
                self.inject(number, Fault::Kill(caller.role, *time))
            }
            (Some(CallFault::KillCaller(_)), None) => caller.kill(),
            _ => {}
        }
        self.latency()
    }

    pub fn inject(&mut self, number: usize, fault: Fault) {
        if !self.machines[number].is_on() {
            return;
        }
        record(EventKind::Change, format!("FAULT m{number} {fault:?}"));
        let (machine, end) = (&mut self.machines[number], self.faults.last_for(fault.duration()));
        after(fault.duration(), Self::update_topology);
        self.history.services.note_fault(Some(number), Some(&fault), end);
        if matches!(fault, Fault::Freeze(Role::Agent, _) | Fault::DelaySignals(_)) {
            self.history.timeline.note_blind_agent(number, fault.duration());
        }
        if matches!(fault, Fault::Member(MemberState::Hung, _)) {
            self.history.timeline.note_late_reports(end);
        }
        match fault {
            Fault::Kill(role, time) => self.end_daemon(number, role, time),
            Fault::Restart(role) => machine.daemons.get(&role).iter().for_each(|it| it.sigterm.cancel()),
            Fault::Freeze(role, time) => machine.process(role).iter().for_each(|it| it.freeze(time)),
            Fault::PowerCut(time) => {
                self.history.note_machine_failure(number);
                self.power_off(number, time, false);
            }
            Fault::Partition(_) => machine.partition_ends_at = end,
            Fault::Member(state, _) => {
                self.store.members.get_mut(number).into_iter().for_each(|it| it.fault = Some((state, end)))
            }
            Fault::Outage(_) => self.faults.outage_ends_at = end,
            Fault::LagWatches(prefix, _) => self.faults.lagging_watches.push((number, prefix, end)),
            Fault::ClearHistory => self.store.cleared_index = self.store.keyspace.index(),
            Fault::SetClockError(error) => {
                machine.clock_error = SignedDuration::from_secs(error);
                self.history.timeline.wrong_clocks.insert(number);
            }
            Fault::LoseBus => self.disconnect_bus(number),
            Fault::DelaySignals(_) => machine.bus.signals_delayed_until = end,
            Fault::DelayNextShutdown(time) => machine.shutdown_delay = time,
            Fault::Crash(unit) if machine.manager.has_processes(&unit) => {
                self.systemd(number, |it| it.exit(&unit, 1))
            }
            Fault::FailHealthCheck(unit, time)
                if machine.manager.units.get(&unit).is_some_and(|it| it.is_healthy) =>
            {
                self.history.note_unit_failure(&unit);
                self.systemd(number, |it| it.become_healthy_after(&unit, Some(time)));
            }
            Fault::StopByHand(unit) if machine.manager.state(&unit) == State::Running => {
                self.systemd(number, |it| it.enqueue(&unit, JobKind::Stop, Origin::User));
            }
            Fault::Crash(_) | Fault::FailHealthCheck(..) | Fault::StopByHand(_) => {}
        }
        self.update_topology();
    }
}

impl Fault {
    fn duration(&self) -> Duration {
        match self {
            Self::Kill(_, time)
            | Self::Freeze(_, time)
            | Self::PowerCut(time)
            | Self::Partition(time)
            | Self::Member(_, time)
            | Self::Outage(time)
            | Self::LagWatches(_, time)
            | Self::DelaySignals(time)
            | Self::FailHealthCheck(_, time) => *time,
            _ => Duration::ZERO,
        }
    }
}
