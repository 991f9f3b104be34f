//! The replicated state machine: a tree of keys with the semantics of etcd's v2 store, and the [`v3`] keyspace.
//!
//! [`Keyspace::apply`] applies a committed [`Command`]. Besides the keys, the state holds the event history, the member
//! list, and users and roles. Snapshots and backups are sequences of [`KeyspaceRecord`]s.
//!
//! The same commands with the same timestamps must yield the same state, events and errors on every member. Results must
//! not depend on local clocks, randomness, I/O or hash order.

pub mod auth;
pub mod backup;
pub mod batch;
mod command;
mod deferred_drop;
mod error;
#[cfg(any(test, feature = "test-hooks"))]
pub mod fuzz;
mod members;
mod output;
mod record;
mod snapshot;
mod v2;
pub mod v3;

pub(crate) use backup::StagedRestoreHeader;
pub use backup::{BackupValidator, CompletedRestore, KeyCounts, RestoreError, RestoreStep};
pub use command::{Command, CompareCondition, MAX_RAISED_INDEX, RECOVERY_REVISION_BUMP, WriteContent};
pub use error::{CommandError, KeyError};
pub use members::{MAX_PEER_URLS_BYTES, MemberEntry, MemberError, MemberList};
pub(crate) use members::{MemberAttributeMap, MemberAttributes};
pub use output::{AppliedCommand, CommandOutput};
pub use record::{HistoryState, KeyspaceRecord};
pub use snapshot::KeyspaceSnapshot;
pub use v2::counters::{OperationCount, OperationCounters};
pub use v2::event::{AppliedChange, EventAction, KeyspaceEvent};
pub use v2::history::{HistoryLimits, KeyspaceHistory};
pub use v2::json::write_json_string as json_string;
pub use v2::lazy_json::LazyJson;
pub use v2::listing::ListingRenderer;
pub use v2::mismatch::CompareMismatch;
pub use v2::tree::{Blob, Deadline, Key, NodeKind, NodeWithTtl, TreeNode, Ttl};
pub(crate) use v2::tree::{KeyTree, TreeSize};

use std::sync::Arc;

use muster_base::clock::LogEntryTimestamp;
use muster_format::{MIN_DATA_VERSION, Version};
use muster_proto::V3Error;

use auth::{AuthChange, AuthCommand, AuthError, AuthState};
use backup::StagedRestore;
use deferred_drop::DeferredDrops;
use v2::overwritten::OverwrittenBytesCounter;
use v2::tree::Deadlines;
use v3::{V3Announcement, V3Command, V3State};

/// Debug builds verify after every command that the expiry index matches the key tree. The check is skipped if the tree
/// has more nodes than this.
const MAX_NODES_FOR_EXPIRY_CHECK: usize = 1000;

/// Maximum number of keys that one [`Command::Expire`] removes. The limit bounds the time needed to apply a log entry.
/// If expired keys remain, the leader proposes another `Expire`.
const MAX_EXPIRED_KEYS_PER_SWEEP: usize = 8192;

/// Maximum number of expired keys to remove before applying a command other than `Expire`. The limit is low because one
/// log entry can hold hundreds of commands.
const MAX_EXPIRED_KEYS_PER_COMMAND: usize = 512;

/// Number of digits in the key names that the store generates for POST requests (etcd's "in-order keys").
pub const IN_ORDER_KEY_DIGITS: usize = 20;

/// The replicated state: keys, event history, members, users and roles.
#[derive(Debug)]
pub struct Keyspace {
    tree: KeyTree,
    deadlines: Deadlines,
    history: KeyspaceHistory,
    members: MemberAttributeMap,
    auth: Arc<AuthState>,
    counters: OperationCounters,
    member_list: MemberList,
    index: u64,
    raised_index: u64,
    now: LogEntryTimestamp,
    staged_restore: Option<StagedRestore>,
    last_restore: Option<CompletedRestore>,
    /// Cluster time at which the restored backup was taken, in nanoseconds; used to compute the restored keys'
    /// remaining TTLs. Set when this keyspace is built from a backup, and cleared when the first log entry is applied.
    backup_clock: Option<i64>,
    version: Version,
    deferred_drops: DeferredDrops,
    overwritten_bytes: OverwrittenBytesCounter,
    v3: V3State,
}

impl Keyspace {
    /// Creates an empty keyspace. `history` is a [`HistoryLimits`] or a number of events to keep.
    pub fn new(history: impl Into<HistoryLimits>) -> Self {
        Self {
            tree: KeyTree::default(),
            deadlines: Deadlines::default(),
            history: KeyspaceHistory::new(history.into()),
            members: MemberAttributeMap::default(),
            auth: Arc::default(),
            counters: OperationCounters::default(),
            member_list: MemberList::default(),
            index: 0,
            raised_index: 0,
            now: LogEntryTimestamp::default(),
            staged_restore: None,
            last_restore: None,
            backup_clock: None,
            version: MIN_DATA_VERSION,
            deferred_drops: DeferredDrops::default(),
            overwritten_bytes: OverwrittenBytesCounter::default(),
            v3: V3State::default(),
        }
    }

    /// Returns the store index, which is the index of the last change.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Returns the highest index from which a watch of a copied store may resume, or 0 before the first
    /// [`Command::RaiseIndex`]. No watch may start at or before it, because it would get this store's events instead.
    pub fn raised_index(&self) -> u64 {
        self.raised_index
    }

    /// Returns the timestamp of the last applied command.
    pub fn now(&self) -> LogEntryTimestamp {
        self.now
    }

    /// Returns the cluster version: a data format version that all members support. No member writes a newer format.
    pub fn version(&self) -> Version {
        self.version
    }

    /// Returns the version to which the cluster can be upgraded: the highest one that all members support. Returns
    /// `None` if the cluster already has that version, or if a member has not reported its version yet.
    pub fn upgrade_target_version(&self) -> Option<Version> {
        let members = self.member_list.members().keys();
        let supported = members.map(|id| self.members.get(*id).map(|attributes| attributes.version));
        let lowest = supported.min().flatten()?;
        (lowest > self.version).then_some(lowest)
    }

    /// Names and client URLs of the members.
    pub fn members(&self) -> &MemberAttributeMap {
        &self.members
    }

    /// Returns the users and roles. The returned `Arc` is an immutable snapshot: each change creates a new one.
    pub fn auth(&self) -> &Arc<AuthState> {
        &self.auth
    }

    pub fn v3(&self) -> &V3State {
        &self.v3
    }

    /// Fails if the sender of `command` lacks permission, or if a raised alarm forbids the command.
    pub fn check_v3_command(&self, command: &V3Command) -> Result<(), V3Error> {
        self.v3.check_command(command, self.auth.is_enabled())
    }

    /// Returns what the v3 services, such as Watch, need to know after a log entry is applied. Each compaction is
    /// reported only once.
    pub fn take_v3_announcement(&mut self) -> V3Announcement {
        self.v3.take_announcement()
    }

    pub fn counters(&self) -> &OperationCounters {
        &self.counters
    }

    pub fn member_list(&self) -> &MemberList {
        &self.member_list
    }

    /// Initializes the member list from the Raft configuration, if the list is empty.
    pub fn seed_member_list(&mut self, members: impl IntoIterator<Item = (u64, Vec<String>)>) {
        if self.member_list.members().is_empty() {
            self.member_list.set_initial_members(members);
        }
    }

    pub fn history(&self) -> &KeyspaceHistory {
        &self.history
    }

    /// Drops the events up to store index `index`. Members may differ in the length of their history.
    pub fn drop_history_until(&mut self, index: u64) {
        self.history.drop_until(index);
    }

    /// Returns the next time at which a key or lease expires or an unfinished backup restore times out, in nanoseconds on the
    /// cluster clock.
    pub fn next_expiry(&self) -> Option<i64> {
        let staging = self.staged_restore.as_ref().map(StagedRestore::deadline);
        self.deadlines.earliest_deadline().into_iter().chain(staging).chain(self.v3.next_expiry()).min()
    }

    /// Returns the number of keys and directories, excluding the root.
    pub fn len(&self) -> usize {
        self.tree.len()
    }

    pub fn size(&self) -> TreeSize {
        self.tree.size()
    }

    /// Returns a running total of the bytes in overwritten or deleted keys that a directory listing may keep in memory.
    ///
    /// A [listing](Self::track_listing_snapshot) holds a snapshot of the key tree until it has been sent. The growth of this
    /// total since the listing began is an estimate of the old data in that snapshot.
    pub fn overwritten_bytes(&self) -> u64 {
        self.overwritten_bytes.bytes()
    }

    /// Records that a directory listing holds a snapshot of the tree at store index `index`. [`Self::overwritten_bytes`]
    /// then counts the old data that this snapshot keeps in memory.
    pub fn track_listing_snapshot(&self, index: u64) {
        self.overwritten_bytes.track_snapshot(index);
    }

    pub fn ttl_key_count(&self) -> usize {
        self.deadlines.count()
    }

    /// Whether only the root exists.
    pub fn is_empty(&self) -> bool {
        self.tree.is_empty()
    }

    /// Takes the data that is slow to free, if any, so that the caller can drop it on another thread.
    pub fn take_deferred_drops(&mut self) -> Option<DeferredDrops> {
        Some(std::mem::take(&mut self.deferred_drops)).filter(|drops| !drops.is_empty())
    }

    /// Applies a committed command. `at` is the timestamp of its log entry. A limited number of expired keys is removed
    /// first. The events of these removals and of the command are appended to `changes`, in order.
    ///
    /// # Errors
    /// The command was rejected. The expired keys stay removed.
    pub fn apply(
        &mut self,
        command: &Command,
        at: LogEntryTimestamp,
        changes: &mut Vec<AppliedChange>,
    ) -> Result<AppliedCommand, CommandError> {
        let before = self.index;
        self.now = LogEntryTimestamp { clock: at.clock.max(self.now.clock), wall: at.wall };
        self.advance_restore_timers();
        let max_expired = if matches!(command, Command::Expire) {
            MAX_EXPIRED_KEYS_PER_SWEEP
        } else {
            MAX_EXPIRED_KEYS_PER_COMMAND
        };
        self.expire_due_keys(max_expired, changes);
        self.v3.set_extended_history_limit(self.history.limits.v3_bytes);
        self.v3.expire_leases(self.now.clock, max_expired);
        let (changes_before, index_after_expiry) = (changes.len(), self.index);
        let result = self.execute_command(command, changes);
        debug_assert!(
            result.is_ok() || changes.len() == changes_before,
            "rejected command {command:?} produced events"
        );
        debug_assert!(
            result.is_ok() || self.index == index_after_expiry,
            "rejected command {command:?} consumed an index"
        );
        self.counters.count_command(command, result.as_ref().err());
        debug_assert!(
            self.tree.len() > MAX_NODES_FOR_EXPIRY_CHECK
                || self.deadlines.count() == self.tree.iter().filter(|n| n.deadline.is_some()).count(),
            "deadlines and tree disagree after {command:?}"
        );
        assert!(self.index >= before, "the index went from {before} to {} by {command:?}", self.index);
        result.map_err(|error| CommandError { error, index: self.index })
    }

    fn execute_command(
        &mut self,
        command: &Command,
        changes: &mut Vec<AppliedChange>,
    ) -> Result<AppliedCommand, KeyError> {
        let change = match command {
            Command::Expire | Command::Author { .. } => return Ok(self.command_result(None)),
            Command::Publish { .. }
            | Command::AddMember { .. }
            | Command::UpdateMember { .. }
            | Command::RemoveMember { .. }
            | Command::PromoteMember { .. }
            | Command::KeepOnlyMember { .. }
            | Command::Found { .. }
            | Command::Introduce { .. } => {
                self.index += self.change_members(command)?;
                return Ok(self.command_result(None));
            }
            Command::Restore(step) => return Ok(self.apply_restore_step(step)?),
            Command::RaiseVersion { version } => {
                self.raise_version(*version);
                return Ok(self.command_result(None));
            }
            Command::RaiseIndex { past } => {
                self.raise_index(MAX_RAISED_INDEX.min(*past));
                return Ok(self.command_result(None));
            }
            Command::RaiseRevision { past } => {
                self.v3.raise_revision(MAX_RAISED_INDEX.min(*past).cast_signed());
                return Ok(self.command_result(None));
            }
            #[cfg(feature = "test-hooks")]
            Command::Remark { id, text } => {
                self.members.set_upgrade_test_field(*id, text);
                return Ok(self.command_result(None));
            }
            Command::Set { key, dir, content } => self.set(key, *dir, content)?,
            Command::Create { key, dir, content } => self.create(key, *dir, content)?,
            Command::CreateInOrder { dir_key, dir, content } => {
                let key = dir_key.child(&format!("{:0IN_ORDER_KEY_DIGITS$}", self.index + 1));
                self.create(&key, *dir, content)?
            }
            Command::Update { key, content } => self.update(key, content)?,
            Command::CompareAndSwap { key, compare, content } => {
                self.compare_and_swap(key, compare, content)?
            }
            Command::Delete { key, dir, recursive } => self.delete(key, *dir || *recursive, *recursive)?,
            Command::CompareAndDelete { key, compare } => self.compare_and_delete(key, compare)?,
            Command::V3(command) => {
                let result = self.check_v3_command(command).and_then(|()| self.v3.apply(command, self.now));
                return Ok(AppliedCommand { output: CommandOutput::V3(Box::new(result)), index: self.index });
            }
            Command::Auth(command) => {
                let result = self.change_auth(command);
                return Ok(AppliedCommand {
                    output: CommandOutput::Auth(Box::new(result)),
                    index: self.index,
                });
            }
        };
        let event = change.event.clone();
        self.record_change(change, changes);
        Ok(self.command_result(Some(event)))
    }

    /// Raises the cluster version to `version` if all members support it. The check is repeated here because a member
    /// may have been downgraded after the command was proposed.
    fn raise_version(&mut self, version: Version) {
        if self.upgrade_target_version().is_some_and(|next| version <= next) {
            self.version = self.version.max(version);
        }
    }

    fn raise_index(&mut self, past: u64) {
        // A watch that has seen `past` resumes at the next index.
        self.raised_index = self.raised_index.max(past + 1);
        self.index = self.index.max(self.raised_index);
        self.history.refuse_watches_until(self.raised_index);
    }

    fn command_result(&self, event: Option<Arc<KeyspaceEvent>>) -> AppliedCommand {
        AppliedCommand { output: event.map_or(CommandOutput::None, CommandOutput::Event), index: self.index }
    }

    /// Applies a command that changes users, roles or the auth setting. The cluster's first such command also
    /// initializes the auth state. That advances the store index even if the command is then rejected.
    fn change_auth(&mut self, command: &AuthCommand) -> Result<AuthChange, AuthError> {
        let before = self.auth.clone();
        let outcome = Arc::make_mut(&mut self.auth).apply(command, &mut self.counters);
        if outcome.index_increment == 0 {
            self.auth = before;
        }
        self.index += outcome.index_increment;
        outcome.result
    }

    /// Applies a membership command and returns the amount by which the store index must advance. The amounts match
    /// etcd, which stores members as keys.
    fn change_members(&mut self, command: &Command) -> Result<u64, KeyError> {
        self.counters.count_member_lookup(command, self.member_list.has_removed_members());
        match command {
            Command::Publish { id, .. } if self.member_list.is_removed(*id) => return Ok(0),
            Command::Publish {
                id,
                name,
                client_urls,
                version,
                #[cfg(feature = "test-hooks")]
                remark,
            } => {
                self.counters.count_member_publish(self.members.get(*id).is_none(), self.members.is_empty());
                let (name, client_urls) = (name.clone(), client_urls.clone());
                let attributes = MemberAttributes {
                    name,
                    client_urls,
                    version: *version,
                    #[cfg(feature = "test-hooks")]
                    remark: remark.clone(),
                };
                self.members.publish(*id, attributes);
            }
            Command::AddMember { id, peer_urls, replica } => {
                self.member_list.add(*id, peer_urls, *replica)?
            }
            Command::UpdateMember { id, peer_urls } => self.member_list.update(*id, peer_urls)?,
            Command::PromoteMember { id } => self.member_list.promote(*id)?,
            Command::RemoveMember { id, seen } => {
                self.member_list.remove(*id, *seen)?;
                self.members.remove(*id);
                return Ok(2);
            }
            Command::KeepOnlyMember { id, peer_urls } => {
                let removed_ids = self.member_list.remove_all_except(*id, peer_urls);
                removed_ids.iter().for_each(|id| self.members.remove(*id));
                return Ok(2 * removed_ids.len() as u64);
            }
            Command::Found { incarnation, folders } => {
                self.member_list.record_bootstrap(*incarnation, folders);
                return Ok(0);
            }
            Command::Introduce { id, folder: directory, run } => {
                self.member_list.register_data_dir(*id, *directory, *run)?;
                return Ok(0);
            }
            _ => return Ok(0),
        }
        Ok(1)
    }

    /// Removes up to `max_expired` expired keys, earliest deadline first. Each removal advances the store index by one.
    fn expire_due_keys(&mut self, max_expired: usize, changes: &mut Vec<AppliedChange>) {
        for _ in 0..max_expired {
            let Some(key) = self.deadlines.next_due_key(self.now.clock).cloned() else { return };
            let change = self.remove(&key, EventAction::Expire);
            self.counters.expired += 1;
            self.record_change(change, changes);
        }
    }

    fn record_change(&mut self, change: AppliedChange, changes: &mut Vec<AppliedChange>) {
        assert_eq!(change.event.index, self.index + 1, "a change must take the next index");
        self.index = change.event.index;
        self.history.push(change.event.clone());
        changes.push(change);
    }

    /// Returns a renderer for the JSON response to a GET request for `key`. Remaining TTLs are computed at cluster time
    /// `clock`. The renderer holds a snapshot of the tree, so it needs no lock and does not see later writes.
    ///
    /// # Errors
    /// `NotFound` or `NotDirectory`.
    pub fn start_listing(
        &self,
        key: &Key,
        recursive: bool,
        clock: i64,
    ) -> Result<ListingRenderer, CommandError> {
        let node = if key.is_root() { None } else { Some(self.find(key)?.clone()) };
        Ok(ListingRenderer::new(&self.tree, node, recursive, clock.max(self.now.clock)))
    }

    /// Returns a directory's descendants in tree order; empty if it does not exist.
    pub fn descendants<'a>(&'a self, directory: &'a [u8]) -> impl Iterator<Item = &'a Arc<TreeNode>> {
        self.tree.descendants(directory)
    }

    /// Returns the node at `key`, which must not be the root.
    ///
    /// # Errors
    /// `NotFound` or `NotDirectory`.
    pub fn find(&self, key: &Key) -> Result<&Arc<TreeNode>, CommandError> {
        self.tree.find(key).map_err(|error| CommandError { error, index: self.index })
    }
}

#[cfg(test)]
mod tests;
