// The contract between the dashboard's front end and its server (src/dashboard). It is internal: both sides ship in one
// binary.
//
// - The page is /ui/ and routes by its fragment (#/units/web.service). Its files are /ui/app.js and /ui/app.css.
//   The page uses only relative addresses, so that a proxy may serve it under any path.
// - The content security policy allows scripts, styles, images and connections from the same origin only, and `data:`
//   images. Inline scripts, <style> elements and style="" attributes are refused; `element.style.x = …` works.
// - Every request that is not a GET sends `Content-Type: application/json` and the header `Muster-Dashboard: 1`.
// - Every error is an `ApiError`. 400: bad input. 401: sign in. 403: no permission. 404: unknown name. 409: refused, or
//   the plan has changed. 429: a limit. 503: the store or an agent is unavailable.
// - Every string may have been written by a user or a unit, and must be shown as text.

/** RFC 3339 in UTC. */
export type Time = string;
/** 32 hexadecimal digits. */
export type MachineId = string;

export interface ApiError {
  error: string;
}

// Sign-in
//
// GET    /ui/api/session                  -> Session; 200 also if nobody is signed in
// POST   /ui/api/session  SignInRequest   -> Session, and sets the cookie; 401 wrong, 429 too many failures
// DELETE /ui/api/session                  -> Session, signed out
//
// A one-time link is /ui/#link=TOKEN. The page removes the fragment from the address and posts `{ link: TOKEN }`.

export type SignInRequest = { user: string; password: string } | { certificate: true } | { link: string };

export interface Session {
  /** False: show the sign-in form. */
  signed_in: boolean;
  /** Null if nobody is signed in. */
  user: string | null;
  /** `open`: access control is off, and everybody who reaches the port may do everything. The page must say so. */
  method: "password" | "certificate" | "link" | "open" | null;
  /** User named by the browser's client certificate; offer "Sign in as …". */
  certificate_user: string | null;
  /** `muster ui` serves the page: only its links sign in, so show no form. */
  link_only: boolean;
  rights: Rights;
  /** Name of the store member or machine that serves the page. */
  node: string;
  version: string;
}

/** Decides which controls are offered. The store still checks every request. */
export interface Rights {
  /** The stream, units, machines and the timeline. Without it, only the key browser can work. */
  read: boolean;
  units: boolean;
  machines: boolean;
  reboots: boolean;
}

// GET /ui/api/cluster -> ClusterName, for every signed-in user

export interface ClusterName {
  /** Empty if none is set. */
  name: string;
  key: string;
}

// The event stream, one per page for all views
//
// GET /ui/api/stream (text/event-stream); 401, 403 or 429 before the stream begins
//   event: snapshot  data: Snapshot   first, and again if the page has fallen behind; replaces everything
//   event: delta     data: Delta
//   event: ping      data: {}         every 5 s; after 12 s of silence, reconnect
//   event: end       data: ApiError   the session or its rights have ended; close the stream and ask for the Session
// If the serving member dies, the stream breaks. Keep the data, say so, and offer the other members' `client_urls`.
//
// With poll=true, this stream and that of logs respond with { id: string } instead.
// GET /ui/api/poll?id=ID -> { events: string }, the text since the last poll; 404 after the end, or 10 s without a poll

export interface Snapshot {
  summary: Summary;
  /** Rows by their `id`, in no particular order. */
  members: Record<string, Member>;
  machines: Record<MachineId, Machine>;
  units: Record<string, UnitRow>;
  reboots: Record<string, RebootGroup>;
  /** The last 50 events, oldest first. The first ones may come in a delta. */
  events: TimelineEvent[];
}

/** Only what has changed. A row replaces the row with its id; null removes it. */
export interface Delta {
  summary?: Summary;
  members?: Record<string, Member | null>;
  machines?: Record<MachineId, Machine | null>;
  units?: Record<string, UnitRow | null>;
  reboots?: Record<string, RebootGroup | null>;
  /** New events, oldest first. */
  events?: TimelineEvent[];
}

export interface Summary {
  /** With `no_quorum`, the tables hold the last known state, which may be empty. */
  health: "healthy" | "degraded" | "no_quorum";
  /** False: the machines and units are unknown, although their tables are empty. */
  is_loaded: boolean;
  /** Most serious first; at most 50 of one kind. */
  problems: Problem[];
  omitted_problems: number;
  /** Why there are no events, for example because the journal is off. */
  events_error: string | null;
}

/** An entry of the list that `muster status` shows. */
export interface Problem {
  id: string;
  /** The `kind` of `muster status -o json`. */
  kind: string;
  severity: "critical" | "error" | "warning" | "planned";
  subject: { type: "cluster" | "store" | "member" | "machine" | "unit" | "reboot_group" | "heartbeat" | "channel" | "key"; name?: string };
  /** The first cause, unless that is the subject itself. */
  cause: Problem["subject"] | null;
  machine: MachineId | null;
  text: string;
  since: Time | null;
  /** The next command; may be empty. */
  command: string;
}

export interface Member {
  id: string;
  name: string;
  client_urls: string[];
  peer_urls: string[];
  role: "voter" | "learner" | "replica";
  leader: boolean;
  healthy: boolean;
  /** Log entries behind the leader. */
  lag: number | null;
  /** From the serving member; null for that member itself. */
  round_trip_ms: number | null;
  version: string | null;
}

export interface Resources {
  cpu_millis: number;
  memory_bytes: number;
}

export interface Machine {
  id: MachineId;
  /** Host name, or the first 8 digits of the id. */
  name: string;
  /** The first that applies. `degraded`: its agent is stopped, or one of its units needs attention. */
  state: "unreachable" | "rebooting" | "degraded" | "drained" | "cordoned" | "healthy";
  /** The NOTE of `muster machine ls`. */
  note: string;
  present: boolean;
  cordoned: boolean;
  drained: boolean;
  since: Time | null;
  addresses: string[];
  metadata: Record<string, string>;
  version: string | null;
  active_units: number;
  /** Number of its units that need attention. */
  failing_units: number;
  capacity: Resources | null;
  claimed: Resources | null;
}

/** A row of `muster unit ls -a`: a unit on one machine, an unplaced unit, or a template. */
export interface UnitRow {
  /** `NAME/MACHINE`, or `NAME/` without a machine. */
  id: string;
  name: string;
  machine: MachineId | null;
  /** Null if the unit is adopted, destroyed or unreadable. */
  desired: "inactive" | "loaded" | "launched" | null;
  /** systemd's states; empty if no machine reports the unit. */
  active: string;
  sub: string;
  since: Time | null;
  /** The reason, if the unit is not as wanted. */
  note: string;
  /** The unit has failed, or should run and does not. */
  attention: boolean;
  /** The word of `muster unit ls`: unhealthy, restarting, starting, pending, waiting, or systemd's state. */
  state: string;
  /** The copy is active and passes its check, or is a job or one-shot service that has not failed. */
  healthy: boolean;
  /** Set on the row of a template with replicas. */
  replicas?: number;
  /** Set on the row of a template until its update is done. */
  update?: Update;
  global?: true;
  adopted?: true;
}

export interface RebootGroup {
  /** The group's name; the default group is "default". */
  id: string;
  max: number;
  available: number;
  /** Reason for the pause. */
  paused: string | null;
  paused_until: Time | null;
  /** Machines with a pause of their own, with its reason and, if it has one, its end. */
  pauses: Record<MachineId, string>;
  pauses_until: Record<MachineId, Time | undefined>;
  /** Machines whose request a user may withdraw. */
  cancellable: MachineId[];
  /** Lock holders first, then the queue. */
  machines: RebootStatus[];
  /** Machines that need a reboot that nobody has requested, with the reason. */
  required: Record<MachineId, string>;
  /** The patch rollout in progress. */
  patch: { text: string; stopped: boolean } | null;
}

export interface RebootStatus {
  machine: MachineId;
  present: boolean;
  /** Holds a slot of the lock. */
  holds: boolean;
  phase: string;
  since: Time | null;
  reason: string | null;
  waits_for: string | null;
  /** Unhealthy after its reboot; blocks the group. */
  stuck?: boolean;
}

// GET /ui/api/reboot-plan?group=NAME -> RebootPlan. Fetch it again when the group's row changes.

export interface RebootPlan {
  turns: {
    machine: MachineId;
    /** Null if the reboot is blocked or more than a week away. */
    from: Time | null;
    to: Time | null;
    moves: [unit: string, to: MachineId][];
    /** The units that go down with the machine. */
    stops: string[];
    blocked_by: string | null;
  }[];
}

// GET /ui/api/patch?group=NAME -> { machines: PatchedMachine[] } of the latest rollout, in the order of their waves

export interface PatchedMachine {
  machine: MachineId;
  wave: number | null;
  state: string;
  note: string;
}

// GET /ui/api/unit?name=web.service -> UnitDetail. Where it runs is in the stream; fetch this again when those rows
//                                      change, and after an action.
// GET /ui/api/unit-text?name=web.service&revision=2 -> { text: string }. The page computes differences.

export interface UnitDetail {
  name: string;
  /** The unit that has the file and its revisions, which `update`, `rollback` and `scale` name: a replica's template. */
  source: string;
  /** Null if the unit is adopted or destroyed. */
  text: string | null;
  desired: UnitRow["desired"];
  global: boolean;
  replicas: number | null;
  placement: { machine: MachineId | null; since: Time; reason: string } | null;
  states: UnitMachineState[];
  /** Oldest first; the last is the current one. */
  revisions: { revision: number; hash: string; since: Time | null; by: string }[];
  update: (Update & { summary: string }) | null;
  job: Job | null;
  /** Whether this user may change this unit. */
  writable: boolean;
}

export interface Update {
  unit: string;
  state: "running" | "paused" | "canary" | "done" | "reverting" | "reverted" | "failed";
  revision: number | null;
  stable_revision: number | null;
  replicas: number;
  updated: number;
  waiting_for: string;
  failure: string;
}

// GET /ui/api/update-log?name=web@.service -> LogExcerpt of the copy that has failed the latest update, or null

export interface LogExcerpt {
  unit: string;
  machine: MachineId;
  lines: string[];
  error?: string;
}

export interface Job {
  schedule: string[];
  /** Says when the job runs next, or why it does not. */
  next: string;
  /** Newest first. */
  runs: {
    number: number;
    machine: MachineId;
    started: Time;
    cause: string;
    end: { seconds: number; outcome: string; result: string; log: string[] } | null;
  }[];
}

// GET /ui/api/unit-usage?copies=UNIT/MACHINE,… -> UnitUsage of at most 50 copies. Two samples give the CPU load.

export type UnitUsage = Record<string, { cpu_us: number; memory_bytes: number; measured_at_us: number } | { error: string }>;

// GET /ui/api/heartbeats -> Heartbeats

export type ExpectationState = "on_time" | "waiting" | "overdue" | "failed";

export interface Heartbeats {
  live: { name: string; machine: MachineId; state: string; address: string | null; seconds_left: number | null }[];
  expected: {
    name: string;
    state: ExpectationState;
    every_seconds: number;
    /** The calendar, which replaces `every_seconds`. */
    at: string | null;
    grace_seconds: number;
    instances: number;
    min: number;
    /** The machines that are expected, or that have reported. */
    machines: Record<MachineId, ExpectationState>;
    last: { at: Time; status: number } | null;
  }[];
}

// GET /ui/api/secrets -> Secret[]. No route returns a value.

export interface Secret {
  name: string;
  version: number;
  versions: number[];
  since: Time;
  by: string;
  machines: string;
  units: { unit: string; versions: number[]; is_outdated: boolean }[];
  is_lost: boolean;
}

export interface UnitMachineState {
  machine: MachineId;
  active: string;
  sub: string;
  /** systemd's result, such as `exit-code`. */
  result: string;
  exit_status: number | null;
  error: string;
  since: Time | null;
  main_pid: number | null;
  /** The last log lines of a failed unit. */
  log: string[];
  drift: string[];
}

// GET /ui/api/machine?id=ID -> MachineDetail. Its row, units and reboots are in the stream.
// GET /ui/api/machine-usage?id=ID -> Resources in use now; 503 if its agent cannot be asked.

export interface MachineDetail {
  id: MachineId;
  boot_id: string | null;
  cpus: number | null;
  memory_bytes: number | null;
  heartbeats: Heartbeats["live"];
  /** Null without the cluster's own certificate authority. */
  certificate: { names: string[]; since: Time; until: Time } | null;
}

// GET /ui/api/log-file takes the parameters below except `lines`, and returns the whole range as text.
// GET /ui/api/logs?unit=web.service&machine=ID&lines=200&since=TIME&until=TIME (text/event-stream). At most 10,000
// earlier lines; then it follows, unless `until` is set. Without `machine`: all copies or instances, merged. Without
// `unit`: Muster's own services on that machine, which needs `rights.units`.
//   event: lines  data: LogLine[]
//   event: live   data: { missing: string[] }   the earlier lines are complete; again when a machine fails or returns
//   event: ping   data: {}
//   event: end    data: ApiError   why there are no more lines; close the stream

export interface LogLine {
  time: Time;
  machine: MachineId;
  unit: string;
  /** syslog priority: 0 to 3 are errors, 4 is a warning. */
  priority: number;
  /** The program that wrote the line. */
  source: string;
  /** Cut after 16 KiB. */
  text: string;
}

// GET /ui/api/store -> StoreStatus of the serving member. Ask every few seconds while it is shown.
// GET /ui/api/keys?key=/a/b -> KeyListing, with the user's own rights; 403 or 404
// GET /ui/api/key-search?key=/a&q=WORDS -> { matches: KeyEntry[]; omitted: number }
// GET /ui/api/key-history?key=/a/b -> { changes: KeyChange[]; truncated: boolean; writable: boolean }, newest first;
//                                     503 without a journal

export interface StoreStatus {
  index: number | null;
  raft_term: number | null;
  /** Time that one linearizable read took just now; null without a quorum. */
  read_ms: number | null;
  keys: number | null;
  size_bytes: number | null;
  quota_bytes: number | null;
  watchers: number | null;
}

export interface KeyEntry {
  key: string;
  dir: boolean;
  /** Null for a directory. In `children`, cut after 200 characters. */
  value: string | null;
  ttl: number | null;
  modified_index: number;
}

export interface KeyListing extends KeyEntry {
  /** Sorted; at most 1,000. */
  children: KeyEntry[];
  /** Number of children that were left out. */
  omitted: number;
  writable: boolean;
  /** The user may not list the directory. `children` are the keys below it that the user's roles name, without values. */
  partial: boolean;
}

/** An entry of `muster kv history -o json`. A gap in the journal has a `reason` and no `action`. */
export type KeyChange = { index: number; time: Time; withheld?: true } & Partial<
  Record<"user" | "action" | "value" | "prev_value" | "reason", string>
>;

// GET /ui/api/timeline?since=TIME&until=TIME&unit=NAME&machine=ID&limit=N -> Timeline. Every parameter is optional.
//                                     The newest `limit` events (default 1,000, at most 10,000) of the range.
//                                     severity=LEVEL sets the lowest level, and fold=true folds repeats.
// GET /ui/api/why?unit=NAME or ?machine=ID -> { lines: string[]; times: (Time | null)[] }: the present state, then its
//                                     causes, latest first. `times[i]` belongs to `lines[i]`.

export interface Timeline {
  /** In the order of the log. */
  events: TimelineEvent[];
  /** Older events of the range were left out. */
  truncated: boolean;
  /** Nothing is known about earlier times. */
  journal_since: Time | null;
}

export interface TimelineEvent {
  /** Store index; several events may share one. */
  index: number;
  time: Time;
  /** As in `muster timeline -o json`. */
  kind: string;
  level: "info" | "warning" | "error";
  text: string;
  unit: string | null;
  machine: MachineId | null;
  user: string | null;
  /** Set on the last event of a folded series. */
  repeats: { count: number; since: Time } | null;
  /**
   * Set if the event begins a bar: the state from then on of `unit` on `machine`, or of `machine` if there is no unit.
   * Units: active, activating, failed, inactive, pending, unreachable.
   * Machines: healthy, unreachable, rebooting, drained, cordoned.
   */
  state: string | null;
}

// POST /ui/api/action  ActionRequest -> ActionResult
// Send it with `dry_run: true`, show the lines, then send it with `if_plan`. It returns once the change is stored; the
// stream shows the effect. 409 if the plan or the replaced text has changed meanwhile, or if the key is not at
// `seen_index`, where 0 stands for no key.

export type Action =
  | { action: "start" | "stop" | "restart" | "run_now" | "pause_update" | "resume_update"; unit: string }
  | { action: "request_reboot"; machine: MachineId; reason: string; now: boolean }
  | { action: "scale"; unit: string; replicas: number }
  | { action: "update"; unit: string; text: string }
  | { action: "rollback"; unit: string; revision?: number }
  | { action: "drain" | "undrain" | "cordon" | "uncordon"; machine: MachineId }
  | { action: "pause_reboots"; group: string; reason: string }
  | { action: "resume_reboots"; group: string; machine?: MachineId }
  | { action: "free_lock" | "cancel_reboot"; group: string; machine: MachineId }
  | { action: "set_key"; key: string; value: string; seen_index?: number }
  | { action: "delete_key"; key: string; seen_index: number };

export type ActionRequest = Action & ({ dry_run: true } | { if_plan: string; yes: boolean });

export interface ActionResult {
  /** What would happen, or what was requested. Empty: nothing would change. */
  lines: string[];
  /** What the user should know before confirming. */
  warnings: string[];
  /** Losses of data or service. The change is refused unless the user accepts each. */
  questions: string[];
  /** The unit file or value as it is now, and what replaces it. */
  replacement: { before: string | null; after: string } | null;
  plan: string;
  applied: boolean;
}
