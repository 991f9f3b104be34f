//! Declares each option of `[X-Muster]` once, in the group whose parser reads it. `options.md` is generated from this.

/// Options that one parser reads.
pub(crate) struct OptionGroup(pub(super) &'static [OptionDeclaration]);

/// An option's name, the syntax of its value, its default and its meaning. The last two are Markdown.
pub(super) type OptionDeclaration = [&'static str; 4];

impl OptionGroup {
    pub(crate) fn names(&self) -> impl Iterator<Item = &'static str> + use<> {
        self.0.iter().map(|[name, ..]| *name)
    }

    pub(crate) fn contains(&self, key: &str) -> bool {
        self.names().any(|name| name == key)
    }
}

/// Options that `UnitOptions` parses itself, and `OnPartition=`.
pub(crate) const GENERAL_OPTIONS: OptionGroup = OptionGroup(&[
    ["Replicas", "N", "none", "in a template: run [instances 1 to N](units.md#replicas)"],
    [
        "Sticky",
        "yes|no",
        "`yes` if the file names data",
        "[stay with the data](groups.md#sticky-units) on the machine where the unit first ran",
    ],
    ["Budget", "NAME", "none", "count the unit in this [budget](budgets.md)"],
    [
        "OnFailure",
        "give-up|restart|move",
        "`give-up`",
        "what to do once systemd reports a [failure](failures.md#units-that-fail)",
    ],
    ["FailureLimit", "N", "`5`", "maximum consecutive retries, or `infinity`"],
    [
        "OnPartition",
        "keep|stop",
        "`keep`",
        "stop on a machine that loses the store, so as [never to run \
           twice](failures.md#units-that-must-not-run-twice). Jobs default to `stop`",
    ],
    [
        "OnHeartbeatLost",
        "restart|move|reboot|exec …",
        "none",
        "[recovery action](heartbeats.md#recovery-actions) for an unhealthy unit",
    ],
]);

pub(crate) const AFFINITY_OPTIONS: OptionGroup = OptionGroup(&[
    ["MaxPerMachine", "N", "none", "at most N instances of the template per machine"],
    ["Spread", "KEY", "none", "spread instances evenly over the values of this metadata key"],
    [
        "Prefer",
        "KEY=VALUE:WEIGHT",
        "none",
        "count matching machines as having WEIGHT fewer units, or 10 without it",
    ],
    ["Avoid", "KEY=VALUE:WEIGHT", "none", "count them as having that many more"],
]);

pub(crate) const RESOURCE_OPTIONS: OptionGroup = OptionGroup(&[
    ["CPU", "N", "from `CPUWeight=`", "[reserve](resources.md#claims) CPUs"],
    ["Memory", "BYTES", "the unit's memory limit", "reserve memory"],
    ["Priority", "N", "`0`", "place units with a higher value first"],
    ["Preempt", "yes|no", "`no`", "[stop units of lower priority](resources.md#preemption) to make room"],
]);

pub(crate) const HEARTBEAT_OPTIONS: OptionGroup = OptionGroup(&[
    [
        "Heartbeat",
        "yes|no|NAME",
        "`yes` with `Port=` or `HealthCheck=`",
        "[announce the service](heartbeats.md) while it is healthy",
    ],
    ["HeartbeatTTL", "TIME", "`presence_ttl`", "time after which a silent service is lost"],
    ["Port", "N", "none", "announced port"],
    [
        "ProbePort",
        "yes|no",
        "`yes`",
        "a copy [whose `Port=` is closed](heartbeats.md#the-announced-port) counts as broken",
    ],
    ["Tag", "TEXT", "none", "announced tag"],
    [
        "HealthCheck",
        "CHECK",
        "none",
        "`tcp:PORT`, a URL, a command or `watchdog`; [all must pass](heartbeats.md#health-checks)",
    ],
    ["HealthCheckStartPeriod", "TIME", "`1min`", "time for a new process to pass"],
    ["HealthCheckTimeout", "TIME", "a third of the TTL, at most 5 s", "time limit of one check"],
    ["HealthCheckCA", "PATH", "the system's CAs", "CAs that `https` checks trust"],
    ["HealthCheckUser", "NAME", "root", "user of command checks"],
]);

pub(crate) const UPDATE_OPTIONS: OptionGroup = OptionGroup(&[
    [
        "Update",
        "rolling|canary|replace",
        "`rolling`",
        "give the copies a new file [in steps](updates.md#update-options), or all at once",
    ],
    ["MaxUnavailable", "N", "`1`", "replicas that may be out of service; 0 with `MaxSurge=`"],
    ["MaxSurge", "N", "`0`", "extra replicas that start first"],
    [
        "UpdateHealthy",
        "TIME",
        "30 s for the first copy, then 3 s",
        "time for which a new copy must be healthy",
    ],
    ["UpdateDeadline", "TIME", "10 min plus `UpdateHealthy=`", "time limit for that"],
    [
        "UpdateDrain",
        "TIME",
        "`5s`",
        "time between leaving service discovery and any [planned stop](placement.md#planned-stops)",
    ],
    ["AutoRevert", "yes|no", "`yes` unless the unit is sticky", "return to the old file after a failure"],
]);

pub(crate) const CONDITION_OPTIONS: OptionGroup = OptionGroup(&[
    ["WaitFor", "CONDITION", "none", "start only once a [key, heartbeat or unit](conditions.md) is there"],
    ["RunWhile", "CONDITION", "none", "also stop when it ends"],
    ["RunWhileGrace", "TIME", "0 for keys, otherwise 10 s", "delay of that stop"],
    ["RestartOn", "key:PATH", "none", "[restart](conditions.md#restarts-and-reloads) when the key changes"],
    ["ReloadOn", "key:PATH", "none", "reload instead"],
    ["KeyEnvironment", "NAME=PATH", "none", "pass a key's value in a variable"],
]);

pub(crate) const JOB_OPTIONS: OptionGroup =
    OptionGroup(&[["Schedule", "CALENDAR", "none", "run a `oneshot` service as a [job](jobs.md)"]]);

pub(crate) const CREDENTIAL_OPTIONS: OptionGroup = OptionGroup(&[
    ["File", "PATH", "none", "[bring a file](files.md) to the unit's machine"],
    ["Secret", "NAME", "none", "deliver a [secret](secrets.md) as a file"],
    ["SecretEnvironment", "NAME=SECRET", "none", "deliver it in a variable"],
]);
