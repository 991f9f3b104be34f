//! The units of random runs and sweeps, each with the operations that make sense for it.

use crate::operations::UnitOperation::{self, *};

#[derive(Clone, Copy, Debug)]
pub struct Workload {
    pub unit: &'static str,
    /// The unit file, with `; ` for a line break.
    pub file: &'static str,
    /// The first operation submits the unit.
    pub operations: &'static [UnitOperation],
}

/// Returns whether a unit with this file sends heartbeats.
pub fn has_heartbeat(file: &str) -> bool {
    file.contains("Heartbeat=") || file.contains("HealthCheck=")
}

pub fn is_sticky(file: &str) -> bool {
    file.contains("Sticky=yes") || file.contains("StateDirectory=") && !file.contains("Sticky=no")
}

/// Replicas that exist at every scale. Budgets are judged by them.
pub const MIN_REPLICAS: u32 = 3;

const ALL: &[UnitOperation] = &[Start, Start, Start, Stop, Restart, Restart, Update, Destroy];
const OF_JOBS: &[UnitOperation] = &[Start, RunNow, RunNow, Stop, Update];

pub const PLAIN: Workload = Workload {
    unit: "plain.service",
    file: "[Service]; ExecStartPre=/root/work 0-4; ExecStart=/root/work hold 0-15; \
           [X-Muster]; Heartbeat=yes; OnFailure=restart",
    operations: ALL,
};
pub const QUICK: Workload = Workload {
    unit: "quick.service",
    file: "[Service]; ExecStart=/root/work hold; [X-Muster]; Heartbeat=yes; OnFailure=move",
    operations: &[Start, Stop, Restart],
};
/// Must not run twice during a move.
pub const WORKER: Workload = Workload {
    unit: "worker.service",
    file: "[Service]; ExecStartPre=/root/work 0-2; ExecStart=/root/work hold 0-5; Restart=always; RestartSec=3",
    operations: &[Start, Start, Stop, Restart, Update, Rollback, Destroy, Move(0), Move(2)],
};
pub const WORKERS: Workload = Workload {
    unit: "pool@.service",
    file: "[Service]; ExecStart=/root/work hold 0-3; Restart=always; RestartSec=3; [X-Muster]; Replicas=3",
    operations: &[Start, Update, RestartInSteps, Scale(3), Scale(4)],
};
pub const SITE: Workload = Workload {
    unit: "site@.service",
    file: "[Service]; ExecStart=/root/work hold 0-3; Restart=always; RestartSec=3; Environment=WARM_UP=4; \
           [X-Muster]; Replicas=3; HealthCheck=/root/check %n",
    operations: &[Start, Update, BrokenUpdate, RestartInSteps, Scale(3), Scale(4)],
};
pub const GLOBAL: Workload = Workload {
    unit: "global.service",
    file: "[Service]; ExecStartPre=/root/work 1-3; ExecStart=/root/work hold 2-6; Restart=always; RestartSec=3; \
           [X-Fleet]; Global=true; MachineMetadata=role=edge; [X-Muster]; Heartbeat=yes",
    operations: ALL,
};
pub const ONCE: Workload = Workload {
    unit: "once.service",
    file: "[Service]; Type=oneshot; ExecStart=/root/work 0-2",
    operations: &[Start, Start, Update, Destroy],
};
pub const GUARDED: Workload = Workload {
    unit: "guarded.service",
    file: "[Service]; ExecStart=/root/work hold; Restart=always; RestartSec=3; TimeoutStopSec=2; \
           [X-Muster]; OnPartition=stop",
    operations: ALL,
};
pub const SLOW_GUARDED: Workload = Workload {
    unit: "slow.service",
    file: "[Service]; ExecStartPre=/root/work 0-2; ExecStart=/root/work hold 5-16; TimeoutStopSec=15; \
           [X-Muster]; OnPartition=stop; OnFailure=move",
    operations: ALL,
};
pub const JOB: Workload = Workload {
    unit: "job.service",
    file: "[Service]; Type=oneshot; ExecStart=/root/work 0-25; [X-Muster]; Schedule=2030-01-01 00:00..02:30",
    operations: OF_JOBS,
};
/// Exits with 0 on SIGTERM, or ignores it until the stop deadline.
pub const SLOW_JOB: Workload = Workload {
    unit: "batch.service",
    file: "[Service]; Type=oneshot; ExecStart=/root/work 5-40 0-60; [X-Muster]; Schedule=2030-01-01 00:01..02:00",
    operations: OF_JOBS,
};
pub const ORDERED_JOB: Workload = Workload {
    unit: "ordered.service",
    file: "[Unit]; After=global.service; [Service]; Type=oneshot; ExecStart=/root/work 0-3; \
           [X-Muster]; Schedule=2030-01-01 00:00..02:0/20; OnPartition=keep",
    operations: OF_JOBS,
};
pub const TIMED: Workload = Workload {
    unit: "tick.service",
    file: "[Service]; Type=oneshot; ExecStart=/root/work 0-8; TimeoutStopSec=2; [X-Muster]; OnPartition=stop",
    operations: &[Stop, Update],
};
pub const TIMER: Workload = Workload {
    unit: "tick.timer",
    file: "[Timer]; OnActiveSec=20; OnActiveSec=40; OnActiveSec=60; OnActiveSec=80",
    operations: &[Start, Restart],
};
pub const BASE: Workload = Workload {
    unit: "base.service",
    file: "[Service]; ExecStart=/root/work hold 0-3; Restart=always; RestartSec=3",
    operations: &[Start, Restart, Update],
};
pub const DEPENDENT: Workload = Workload {
    unit: "app.service",
    file: "[Unit]; Requires=base.service; After=base.service; \
           [Service]; ExecStart=/root/work hold 0-3; Restart=always; RestartSec=3; [X-Fleet]; MachineOf=base.service",
    operations: &[Start, Stop, Restart, Update],
};
pub const WATCHED: Workload = Workload {
    unit: "watched.service",
    file: "[Service]; ExecStart=/root/work hold; Restart=always; RestartSec=3; Environment=WARM_UP=2; \
           [X-Muster]; HeartbeatTTL=15; HealthCheck=/root/check %n; OnHeartbeatLost=restart",
    operations: ALL,
};
pub const WEB: Workload = Workload {
    unit: "web@.service",
    file: "[Service]; ExecStart=/root/work hold 0-3; Restart=always; RestartSec=3; Environment=WARM_UP=4; \
           [X-Muster]; Replicas=3; UpdateHealthy=5s; UpdateDeadline=30s; UpdateDrain=2s; \
           HealthCheck=/root/check %n",
    operations: &[Start, Update, BrokenUpdate, RestartInSteps, Scale(3), Scale(4)],
};
pub const SURGING: Workload = Workload {
    unit: "api@.service",
    file: "[Service]; ExecStartPre=/root/work 0-3; ExecStart=/root/work hold; Restart=always; RestartSec=3; \
           [X-Muster]; Replicas=3; MaxSurge=1; Heartbeat=yes",
    operations: &[Start, Update],
};
pub const DATABASE: Workload = Workload {
    unit: "db@.service",
    file: "[Service]; ExecStartPre=/root/work 1-4; ExecStart=/root/work hold 0-2; Restart=always; RestartSec=3; \
           TimeoutStopSec=3; [X-Muster]; Replicas=3; OnPartition=stop",
    operations: &[Start, Update, RestartInSteps, Scale(3), Scale(4)],
};
pub const CHECKED: Workload = Workload {
    unit: "checked.service",
    file: "[Service]; ExecStart=/root/work hold 0-3; Restart=always; RestartSec=3; Environment=WARM_UP=4; \
           [X-Muster]; UpdateHealthy=5s; UpdateDeadline=30s; UpdateDrain=2s; \
           HealthCheck=/root/check %n",
    operations: &[Start, Update, BrokenUpdate, Rollback, Destroy],
};
pub const CHECKED_GLOBAL: Workload = Workload {
    unit: "edge.service",
    file: "[Service]; ExecStart=/root/work hold 0-3; Restart=always; RestartSec=3; Environment=WARM_UP=4; \
           [X-Fleet]; Global=true; MachineMetadata=role=edge; \
           [X-Muster]; UpdateHealthy=5s; UpdateDeadline=30s; UpdateDrain=2s; \
           HealthCheck=/root/check %n",
    operations: &[Start, Update, BrokenUpdate, Rollback, RestartInSteps],
};
/// Fits only while [`PREEMPTING`] does not exist.
pub const VICTIM: Workload = Workload {
    unit: "low.service",
    file: "[Service]; ExecStart=/root/work hold 2-10; Restart=always; RestartSec=3; \
           [X-Fleet]; MachineID=m1; [X-Muster]; Memory=700M",
    operations: &[Start, Restart],
};
pub const PREEMPTING: Workload = Workload {
    unit: "high.service",
    file: "[Service]; ExecStart=/root/work hold; Restart=always; RestartSec=3; \
           [X-Fleet]; MachineID=m1; [X-Muster]; Memory=700M; Priority=10; Preempt=yes",
    operations: &[Start, Destroy],
};

pub const CACHE: Workload = Workload {
    unit: "cache.service",
    file: "[Service]; ExecStart=/root/work hold 0-3; Restart=always; RestartSec=3",
    operations: &[Start, Restart, Update, Move(2)],
};
/// Forms a group with [`BASE`] and [`CACHE`].
pub const FRONT: Workload = Workload {
    unit: "front.service",
    file: "[Unit]; Requires=base.service cache.service; After=base.service cache.service; \
           [Service]; ExecStart=/root/work hold 0-3; Restart=always; RestartSec=3; [X-Muster]; Heartbeat=yes",
    operations: &[Start, Stop, Restart, Update, Destroy, Move(0)],
};
pub const LEDGER: Workload = Workload {
    unit: "ledger.service",
    file: "[Service]; ExecStart=/root/work hold 0-3; Restart=always; RestartSec=3; [X-Muster]; Sticky=yes",
    operations: &[Start, Restart, Update, Move(2)],
};
/// Stays with [`LEDGER`].
pub const CLERK: Workload = Workload {
    unit: "clerk.service",
    file: "[Unit]; Requires=ledger.service; After=ledger.service; \
           [Service]; ExecStart=/root/work hold 0-3; Restart=always; RestartSec=3",
    operations: &[Start, Stop, Restart, Update, Destroy],
};
pub const VAULT: Workload = Workload {
    unit: "vault.service",
    file: "[Service]; ExecStart=/root/work hold 0-3; Restart=always; RestartSec=3; StateDirectory=vault",
    operations: &[Start, Restart, Update, MoveWithData(0), MoveWithData(1), MoveWithData(2), MoveWithData(2)],
};
/// Moves with [`VAULT`].
pub const TELLER: Workload = Workload {
    unit: "teller.service",
    file: "[Unit]; Requires=vault.service; After=vault.service; \
           [Service]; ExecStart=/root/work hold 0-3; Restart=always; RestartSec=3; StateDirectory=teller",
    ..CLERK
};
/// [`VAULT`], with the operations that can separate it from its data.
pub const RESTLESS_VAULT: Workload = Workload {
    operations: &[
        Start,
        Start,
        Restart,
        Update,
        Relocate,
        Rollback,
        Move(1),
        Move(2),
        MoveWithData(0),
        MoveWithData(1),
        MoveWithData(2),
    ],
    ..VAULT
};
pub const RESTLESS_TELLER: Workload = Workload {
    operations: &[
        Start,
        Start,
        Start,
        Stop,
        Update,
        Relocate,
        Rollback,
        Unload,
        Destroy,
        Rename { keeps_machine: false },
    ],
    ..TELLER
};
pub const ARCHIVE: Workload = Workload {
    unit: "archive.service",
    file: "[Service]; ExecStart=/root/work hold 0-3; Restart=always; RestartSec=3; StateDirectory=archive",
    operations: &[
        Start,
        Start,
        Start,
        Stop,
        Restart,
        Update,
        Relocate,
        Rollback,
        Unload,
        Destroy,
        Forget,
        Rename { keeps_machine: false },
        Rename { keeps_machine: true },
        Move(1),
        Move(2),
        MoveWithData(0),
        MoveWithData(1),
        MoveWithData(2),
    ],
};
pub const SHARDS: Workload = Workload {
    unit: "shard@.service",
    file: "[Service]; ExecStart=/root/work hold 0-2; Restart=always; RestartSec=3; TimeoutStopSec=3; \
           StateDirectory=shard-%i; [X-Muster]; Replicas=3; OnPartition=stop",
    operations: &[Start, Update, Scale(3), Scale(4)],
};
pub const RESTLESS_SHARDS: Workload =
    Workload { operations: &[Start, Update, Scale(3), Scale(3), Scale(4), Scale(4), Forget], ..SHARDS };

/// Its warm-up lasts longer than a reboot.
pub const WARMING_SHARDS: Workload = Workload {
    unit: "cold@.service",
    file: "[Service]; ExecStart=/root/work hold 0-2; Restart=always; RestartSec=3; Environment=WARM_UP=45; \
           [X-Muster]; Replicas=3; Sticky=yes; HealthCheck=/root/check %n; \
           UpdateHealthy=5s; UpdateDeadline=90s; UpdateDrain=3s",
    operations: &[Start, Update, Scale(3), Scale(4)],
};

/// Stops on one machine before it starts on the next.
pub const EXCLUSIVE: Workload = Workload {
    unit: "sole@.service",
    file: "[Service]; ExecStart=/root/work hold 0-2; Restart=always; RestartSec=3; TimeoutStopSec=3; \
           Environment=WARM_UP=30; [X-Muster]; Replicas=3; OnPartition=stop; HealthCheck=/root/check %n",
    operations: &[Start, Scale(3), Scale(4)],
};

/// Two sticky replicas, of which an update takes one down for long.
pub const PAIR: Workload = Workload {
    unit: "pair@.service",
    file: "[Service]; ExecStart=/root/work hold 0-2; Restart=always; RestartSec=3; Environment=WARM_UP=40; \
           [X-Muster]; Replicas=2; Sticky=yes; HealthCheck=/root/check %n; \
           UpdateHealthy=5s; UpdateDeadline=90s; UpdateDrain=3s",
    operations: &[Start, Update, Update, BrokenUpdate, RestartInSteps],
};
pub const EXCLUSIVE_PAIR: Workload = Workload {
    unit: "duo@.service",
    file: "[Service]; ExecStart=/root/work hold 0-2; Restart=always; RestartSec=3; TimeoutStopSec=3; \
           Environment=WARM_UP=15; [X-Muster]; Replicas=2; OnPartition=stop; \
           HealthCheck=/root/check %n; UpdateHealthy=5s; UpdateDeadline=90s",
    ..PAIR
};
pub const WARMING_GLOBAL: Workload = Workload {
    unit: "gate.service",
    file: "[Service]; ExecStart=/root/work hold 0-2; Restart=always; RestartSec=3; Environment=WARM_UP=40; \
           [X-Fleet]; Global=true; MachineMetadata=role=edge; [X-Muster]; \
           HealthCheck=/root/check %n; UpdateHealthy=5s; UpdateDeadline=90s; UpdateDrain=3s",
    ..PAIR
};
/// Forms one service with [`GREEN`].
pub const BLUE: Workload = Workload {
    unit: "blue.service",
    file: "[Service]; ExecStart=/root/work hold 0-2; Restart=always; RestartSec=3; Environment=WARM_UP=15; \
           [X-Muster]; Heartbeat=shop; HealthCheck=/root/check %n; UpdateHealthy=5s; UpdateDeadline=60s",
    operations: &[Start, Update, Update, BrokenUpdate],
};
pub const GREEN: Workload = Workload { unit: "green.service", ..BLUE };
/// Leaves m1 for [`OVERSIZED`].
pub const SMALL_PAIR: Workload = Workload {
    unit: "small@.service",
    file: "[Service]; ExecStart=/root/work hold 0-2; Restart=always; RestartSec=3; Environment=WARM_UP=15; \
           [X-Muster]; Replicas=2; Memory=300M; HealthCheck=/root/check %n",
    operations: &[Start],
};
pub const OVERSIZED: Workload = Workload {
    file: "[Service]; ExecStart=/root/work hold; Restart=always; RestartSec=3; \
           [X-Fleet]; MachineID=m1; [X-Muster]; Memory=900M; Priority=10; Preempt=yes",
    operations: &[Stop, Start, Start, Destroy],
    ..PREEMPTING
};

/// The groups of the runs in which planned steps overlap.
pub const SERVICE_GROUPS: &[&[Workload]] = &[
    &[PAIR],
    &[EXCLUSIVE_PAIR],
    &[WARMING_GLOBAL],
    &[BLUE, GREEN],
    &[SMALL_PAIR, OVERSIZED],
    &[WEB],
    &[SITE],
    &[SURGING],
];

/// The groups of the runs that also restore backups and remove machines.
pub const DATA_GROUPS: &[&[Workload]] = &[
    &[RESTLESS_VAULT, RESTLESS_TELLER],
    &[ARCHIVE],
    &[RESTLESS_SHARDS],
    &[VAULT],
    &[LEDGER, CLERK],
    &[ONCE],
    &[GUARDED],
    &[CHECKED],
];

/// Units that are submitted together.
pub const GROUPS: &[&[Workload]] = &[
    &[PLAIN],
    &[QUICK],
    &[WORKER],
    &[WORKERS],
    &[SITE],
    &[VAULT],
    &[GLOBAL],
    &[ONCE],
    &[GUARDED],
    &[GUARDED, SLOW_GUARDED],
    &[JOB],
    &[SLOW_JOB],
    &[GLOBAL, ORDERED_JOB],
    &[TIMED, TIMER],
    &[BASE, DEPENDENT],
    &[WATCHED],
    &[WEB],
    &[SURGING],
    &[DATABASE],
    &[CHECKED],
    &[CHECKED_GLOBAL],
    &[VICTIM, PREEMPTING],
    &[BASE, CACHE, FRONT],
    &[LEDGER, CLERK],
    &[SHARDS],
    &[WARMING_SHARDS],
    &[EXCLUSIVE],
    &[VAULT, TELLER],
];

pub const ON: &str = "/muster/flags/on";
pub const READY: &str = "/muster/flags/ready";
pub const CONFIG: &str = "/muster/flags/config";

pub const FLAGGED: Workload = Workload {
    unit: "flagged.service",
    file: "[Service]; ExecStart=/root/work hold; Restart=always; RestartSec=3; TimeoutStopSec=2; \
           [X-Muster]; OnPartition=stop; RunWhile=key:/muster/flags/on",
    operations: ALL,
};
pub const FLAGGED_ONCE: Workload = Workload {
    unit: "task.service",
    file: "[Service]; Type=oneshot; ExecStart=/root/work 0-2; [X-Muster]; RunWhile=key:/muster/flags/on",
    ..ONCE
};
pub const UNLESS_FLAGGED: Workload = Workload {
    unit: "unflagged.service",
    file: "[Service]; ExecStart=/root/work hold 0-3; Restart=always; RestartSec=3; \
           [X-Fleet]; Global=true; MachineMetadata=role=edge; \
           [X-Muster]; RunWhile=!key:/muster/flags/on; RestartOn=key:/muster/flags/config",
    operations: ALL,
};
pub const PATIENT: Workload = Workload {
    unit: "patient.service",
    file: "[Service]; ExecStart=/root/work hold 0-3; [X-Muster]; OnFailure=restart; WaitFor=key:/muster/flags/ready",
    operations: ALL,
};
pub const STANDBY: Workload = Workload {
    unit: "standby.service",
    file: "[Service]; ExecStart=/root/work hold; [X-Muster]; OnFailure=move; RunWhile=!heartbeat:quick",
    operations: ALL,
};
pub const TUNED: Workload = Workload {
    unit: "tuned@.service",
    file: "[Service]; ExecStart=/root/work hold 0-3; Restart=always; RestartSec=3; Environment=WARM_UP=4; \
           [X-Muster]; Replicas=3; UpdateHealthy=3s; UpdateDeadline=30s; \
           HealthCheck=/root/check %n; RestartOn=key:/muster/flags/config",
    operations: &[Start, Update, Scale(3), Scale(4)],
};

pub const TUNED_GLOBAL: Workload = Workload {
    unit: "tuned-edge.service",
    file: "[Service]; ExecStart=/root/work hold 0-3; Restart=always; RestartSec=3; Environment=WARM_UP=4; \
           [X-Fleet]; Global=true; MachineMetadata=role=edge; \
           [X-Muster]; HealthCheck=/root/check %n; RestartOn=key:/muster/flags/config",
    operations: &[Start],
};

/// The groups of the runs that also change flags.
pub const CONDITION_GROUPS: &[&[Workload]] = &[
    &[FLAGGED],
    &[FLAGGED_ONCE],
    &[UNLESS_FLAGGED],
    &[PATIENT],
    &[QUICK, STANDBY],
    &[TUNED],
    &[TUNED_GLOBAL],
];
