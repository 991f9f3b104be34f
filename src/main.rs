//! Muster coordinates Linux machines through systemd: a replicated key-value store with the etcd v2 and v3 APIs, a
//! scheduler for systemd units, a reboot coordinator, heartbeats, a timeline and a web dashboard.
//!
//! **Muster's crates are internal.** Their Rust API may change in any release. Muster's interface is its commands, settings,
//! HTTP routes, keys and files.
//!
//! # Overview
//!
//! One binary has two halves. **The store** is `muster store`, a node built on openraft and warp. **The services**, also
//! called *helpers*, use only the store's public API. They therefore work on machines without a node, work against
//! etcd, and restart independently. They communicate by writing and watching keys, as the commands do.
//!
//! ```text
//!              cli, compat
//!       ┌───────┴──────────────────────────────┐
//!   the store                              the services
//!   store     HTTP and gRPC  ◄── client ── agent, schedule, reboot, heartbeat, notify, dashboard, …
//!   raft      log and peers                status    what the records mean: reasons, problems, progress
//!   keyspace  state machine                cluster   all records, parsed once into a snapshot
//!                                          model     one record: its key, its fields, its rules
//! ```
//!
//! | service | job |
//! |---|---|
//! | `muster agent` | presence, this machine's units, the scheduler, fleet's API |
//! | `muster guard` | stops `OnPartition=stop` units when their machine has lost the store |
//! | `muster watchdog` | feeds the hardware watchdog |
//! | `muster rebootd` | reboots and patching |
//! | `muster heartbeat` | heartbeats of local units and commands |
//! | `muster dns` | DNS names for heartbeats |
//! | `muster notify serve` | notifications |
//! | `muster ui` | the dashboard |
//!
//! The store has two keyspaces on one Raft log: the v2 tree and the flat v3 keys. Helpers use the v2 tree; with
//! `[client] api = 3`, `client` maps it to v3 keys and leases.
//!
//! Decisions are pure functions or event-driven state machines; a separate driver does the I/O. By default, users' units
//! keep running when Muster exits, crashes or loses the store.
//!
//! # Code map
//!
//! Each directory of `src` is a crate: `src/store` is the package `muster-store`. A crate uses only crates below it in
//! this table, and its `Cargo.toml` says which.
//!
//! | crate | job | pure parts |
//! |---|---|---|
//! | `compat` | the command lines of the emulated programs: etcd, etcdctl, etcdutl, fleetctl, locksmithctl | |
//! | `cli` | argument parsing and output: commands, and the entry points of the daemons | |
//! | `dashboard` | the web dashboard's server: sign-in, the event stream, actions; a client of the store | deltas, sessions |
//! | `doctor` | checks of this machine and its cluster, returned as findings | |
//! | `notify` | messages about problems: the sender on the members, and `muster notify watch` | delays, ledger, wording |
//! | `setup` | installing Muster; creating, joining, leaving, restoring and upgrading a cluster; join tokens; a workstation's access over ssh; the demo's cluster | promotion of members |
//! | `loader` | reading and verifying the unit files that a command names: drop-ins, Quadlet files, folders | |
//! | `agent` | this machine's presence, facts, units and command executions; the agent API and fleet's | desired state, next steps |
//! | `status` | the cluster's state as people see it: rows, reasons, problems, progress and logs | |
//! | `ops` | every change of units, machines, budgets and runs: rules, preview and writes, for all front ends | effect of a change, plan of a folder |
//! | `reboot` | the reboot lock, the phases of a reboot, and a machine's part in patching | semaphore, lifecycle, preconditions |
//! | `schedule` | unit placement, conditions, updates, scheduled jobs and patch waves; the engine holds the scheduler lease and writes placements | all planning |
//! | `dns` | the DNS server, which answers from heartbeats and forwards other names | |
//! | `heartbeat` | refreshing TTL keys, for units and wrapped commands; the agent's socket for those commands; expected, lost and recovered heartbeats | tracker |
//! | `timeline` | events and their causes, from the store's journal | interpretation, causes |
//! | `lock` | locks and elections for applications, as queues of TTL keys; running a command under a lock | queue |
//! | `enrollment` | certificates, keys and configuration in `/etc/muster`; renewal; CA rotation | |
//! | `cluster` | the records of the cluster, parsed once, as a snapshot that is loaded or kept live; the states of updates, jobs and conditions; machine names and ids | tables |
//! | `store` | one node: reads, writes, watches, members, bootstrap, certificate issuing, backups | |
//! | `store::http` | the node's HTTP API: server, routing, authorization, Go-compatible parsing; gRPC and its JSON gateway | |
//! | `store::v3` | the v3 services, independent of the transport | |
//! | `store::journal` | this node's past v2 changes, on disk and not replicated | |
//! | `raft` | openraft integration: log, snapshots, peer protocol, membership | bootstrap and membership decisions |
//! | `client` | etcd v2 and v3 clients: failover, typed records, compare-and-swap, resumable watches, users, members, backups, copying between stores | the v2 tree in v3 keys |
//! | `daemon` | what long-running processes share: HTTP serving, log setup, signals, instance locks; the interface between a node and its dashboard | |
//! | `trust` | TLS, the cluster's certificate authority, join tokens | |
//! | `config` | settings from files, environment and flags | |
//! | `systemd` | systemd and logind over D-Bus; service notifications; transient units | |
//! | `keyspace` | the replicated state machine: v2 and v3 keys, history, leases, users, roles, members | all |
//! | `model` | key layout and record types of the helpers; unit file parsing | all |
//! | `proto` | the messages and errors of the v3 API, as protobuf and JSON | |
//! | `format` | versioned encoding of files, records and messages | all |
//! | `base` | what every crate may use | |
//! | `base::clock` | the cluster clock and the wall clock | |
//! | `base::process` | tasks, blocking calls and jitter of the helpers; the hooks of the simulation | |
//! | `base::util` | error chains, log throttling, random numbers, atomic files | |
//! | `base::ids` | validated identifiers | all |
//!
//! A crate's `lib.rs` describes it, and exports only what other crates or the tests use.
//!
//! # Invariants
//!
//! The manifests state these, and a crate can use only what its manifest names:
//!
//! - `openraft` appears only in `raft`, `sled` only in `raft` and `store`, `warp` only in `store`, `zbus` only in
//!   `systemd`, `reqwest` and `lettre` only in `client`, and TLS and certificate crates only in `trust`.
//! - Helpers never use `store`, `raft` or `keyspace`.
//! - `store` may use `client`, because a node without data finds its cluster as a client.
//!
//! `tests/layout.rs` enforces these:
//!
//! - Pure modules use no runtime, disk, D-Bus, clock, socket or hash-ordered collection.
//! - Within `store`, only `http` uses `warp` and only `journal` uses `sled`.
//! - Files have no dependency cycles.
//! - Simulated code starts tasks and threads only through `process`, and reaches systemd only through its traits.
//!
//! Clippy enforces these (`.clippy.toml`):
//!
//! - Only `clock` reads the wall clock.
//! - Lock poisoning is never ignored.
//!
//! No tool checks these:
//!
//! - A rule about a change lives in `ops`, and the scheduler and all views read records through `cluster`.
//! - Time in the keyspace advances only through the leader's stamp on each log entry.
//! - Writes are flushed before they are acknowledged, and disk corruption is never ignored.
//! - Helpers do not act on possibly stale reads, do not judge liveness by wall time, and never treat unreadable data as
//!   absent. An unreachable store does not mean that machines are dead.
//! - A helper's write is conditional on what it read whenever another writer could race with it.
//!
//! # Six flows
//!
//! **PUT.** `store::http` parses the request into a keyspace command; key requests bypass warp's filters. The store
//! batches the command and sends the batch to the leader, which stamps it and appends it as one log entry. Once a
//! majority has flushed the entry, every member applies it with `keyspace::Keyspace::apply`, updates its history and
//! notifies its watchers. The member that received the request responds.
//!
//! **v3 put.** `store::http` passes a gRPC or gateway request to `store::v3`, which decodes it into a `proto` message
//! and checks the caller's rights. The command then takes the same path through the log as a PUT. Applying it raises
//! the v3 revision, not the v2 index.
//!
//! **Unit start.** `muster unit start`, the dashboard or fleet's API passes the request to `ops::Plan`. That checks
//! it, and writes the unit file and a record with desired state `launched` and a new generation. The holder of the
//! scheduler lease plans a placement and writes it conditionally. The chosen machine's agent writes and links the file
//! and starts the unit over D-Bus. After `JobRemoved` it publishes the unit's state and the handled generations, which
//! the command waits for.
//!
//! **Reboot.** `muster reboot request` writes a request. The machine's `rebootd` writes a reboot record and waits until
//! the lock has a free slot and the store can spare this member. It takes the slot by compare-and-swap, rechecks all
//! conditions and calls logind. After the boot it finds its record with the old boot id, waits until systemd and the
//! member are healthy, and removes the request, slot and record.
//!
//! **Heartbeat.** A heartbeat refreshes a key's TTL without waking watchers. When a TTL runs out, the leader proposes
//! expiry; every member deletes the key at the same log entry and notifies its watchers. A machine's presence is a
//! directory with a TTL: when it expires, the scheduler moves that machine's units.
//!
//! **Timeline.** Each member queues the v2 changes that it applies, and a background thread writes them to its journal.
//! `muster timeline`, `muster why` and the `dashboard` read the journal over HTTP. `timeline` turns the changes into
//! events and follows them back to their causes.

use std::process::ExitCode;

/// mimalloc is faster than the system allocator when memory is allocated on one thread and freed on another.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    muster_compat::run().unwrap_or_else(muster_cli::main)
}
