//! The keyspace of etcd's v3 API: flat keys with revisions, leases and alarms. It shares no keys with the v2 tree.
//!
//! - [`V3State`] applies [`V3Command`]s: `write` has puts, deletes and transactions, `compact` drops history.
//! - [`V3View`] answers reads and gives watchers their events. It holds the current keys, sorted, and the history as a
//!   list of changes. Both share one allocation per revision of a key (`entry`).
//! - Both are persistent lists (`list`), so a view costs nothing and large ranges are cut in logarithmic time.
//! - `validate` has the checks that run before a request is proposed; `cost` and `lease_cost` limit its work.
//! - [`auth`] has the users and roles.
//! - `record` has the form in snapshots and backups; `import` builds a state from the data of another store.

pub mod auth;
mod cancel;
mod change;
mod command;
mod compact;
mod compare;
mod cost;
mod entry;
mod events;
mod import;
mod key_range;
mod lease;
mod lease_cost;
mod list;
mod record;
mod response;
mod selection;
mod validate;
mod view;
mod write;

pub use cancel::CancelFlag;
pub use command::{V3Command, V3Request, is_read_only};
pub use compact::MAX_HISTORY_BYTES;
pub use cost::{RequestCost, WriteCost};
pub use events::{EventsCompactedError, LargeRevision};
pub use import::{V3ImportError, V3Importer};
pub use key_range::KeyRange;
pub use lease::LeaseTable;
pub(crate) use lease::{Lease, MAX_LEASE_TTL_SECONDS, MIN_LEASE_TTL_SECONDS};
pub(crate) use record::V3RecordValidator;
pub use record::{V3Counts, V3Record};
pub use response::V3Response;
pub use selection::RangeSelection;
pub use validate::{validate_range, validate_request, validate_txn, validate_txn_size};
pub use view::V3View;

use std::collections::BTreeSet;
use std::sync::Arc;

use muster_base::clock::LogEntryTimestamp;
use muster_proto::{
    AlarmAction, AlarmMember, AlarmRequest, AlarmResponse, AlarmType, Code, CompactionResponse,
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveResponse, LeaseRevokeResponse, V3Error,
};

use auth::V3AuthState;
use selection::header;

/// Estimated memory use of one lease, for [`V3State::size_bytes`].
const BYTES_PER_LEASE: u64 = 96;

/// Limit on raised alarms. It is needed because a client can raise an alarm for any member id.
const MAX_ALARMS: usize = 256;

/// Result of a [`V3Command`]. After an error nothing has changed.
pub type V3Result = Result<V3Response, V3Error>;

/// The replicated v3 state. Cloning takes constant time.
#[derive(Clone, Debug)]
pub struct V3State {
    current: V3View,
    leases: LeaseTable,
    /// Most recent automatically assigned lease id; 0 if there is none. An id is assigned if a grant request specifies
    /// none.
    last_lease_id: i64,
    /// Pairs of member id and [`AlarmType`].
    alarms: BTreeSet<(u64, i32)>,
    max_history_bytes: u64,
    extended_history: compact::ExtendedHistory,
    auth: Arc<V3AuthState>,
    /// For each recent compaction, the keys and history as they were just before it. Kept until the next
    /// [`V3Announcement`] hands them to the watchers.
    before_compactions: Vec<V3View>,
}

/// State that is passed to the v3 services, such as Watch, after a log entry is applied or a snapshot is installed.
#[derive(Clone, Debug)]
pub struct V3Announcement {
    pub revision: i64,
    pub compact_revision: i64,
    pub auth: Arc<V3AuthState>,
    /// For each compaction since the last announcement, the keys and history as they were just before it. Watchers read
    /// the compacted events from here. Do not drop these views on Raft's thread, because freeing the history is slow.
    pub before_compactions: Vec<V3View>,
}

impl Default for V3State {
    fn default() -> Self {
        Self {
            current: V3View::default(),
            leases: LeaseTable::default(),
            last_lease_id: 0,
            alarms: BTreeSet::new(),
            max_history_bytes: MAX_HISTORY_BYTES,
            extended_history: Default::default(),
            auth: Arc::default(),
            before_compactions: Vec::new(),
        }
    }
}

impl V3State {
    /// Returns the current revision of the v3 keyspace; 1 if no key was ever written.
    pub fn revision(&self) -> i64 {
        self.current.revision()
    }

    /// Returns the oldest revision that can be read; -1 before the first compaction, as in etcd.
    pub fn compact_revision(&self) -> i64 {
        self.current.compact_revision()
    }

    /// Borrows the current keys and history. The caller holds the state lock, so use this only for [small
    /// reads](RequestCost::MAX_INLINE).
    pub fn current(&self) -> &V3View {
        &self.current
    }

    /// Returns a frozen copy of the keys and their history, in constant time.
    pub fn view(&self) -> V3View {
        self.current.clone()
    }

    pub fn leases(&self) -> &LeaseTable {
        &self.leases
    }

    /// Returns the users and roles. Each change replaces the `Arc`.
    pub fn auth(&self) -> &Arc<V3AuthState> {
        &self.auth
    }

    pub fn announcement(&self) -> V3Announcement {
        V3Announcement {
            revision: self.revision(),
            compact_revision: self.compact_revision(),
            auth: self.auth.clone(),
            before_compactions: Vec::new(),
        }
    }

    pub fn alarms(&self) -> Vec<AlarmMember> {
        self.alarms.iter().map(|&(member_id, alarm)| AlarmMember { member_id, alarm }).collect()
    }

    pub fn alarm_names(&self) -> impl Iterator<Item = &'static str> {
        [AlarmType::NoSpace, AlarmType::Corrupt]
            .into_iter()
            .filter(|alarm| self.has_alarm(*alarm))
            .map(|alarm| alarm.name())
    }

    pub fn has_alarm(&self, alarm: AlarmType) -> bool {
        self.alarms.iter().any(|(_, raised)| *raised == i32::from(alarm))
    }

    /// Returns the approximate memory use of keys, history and leases, which is the size that the storage quota limits.
    /// All members compute the same value.
    pub fn size_bytes(&self) -> u64 {
        self.current.keys.totals().bytes + self.history_bytes() + self.leases.len() as u64 * BYTES_PER_LEASE
    }

    pub fn history_bytes(&self) -> u64 {
        self.current.history.totals().bytes
    }

    /// Returns the time at which the next lease expires, in nanoseconds on the cluster clock.
    pub(super) fn next_expiry(&self) -> Option<i64> {
        self.leases.next_to_expire().map(|(deadline, _)| deadline)
    }

    /// Revokes the leases that have expired at cluster time `clock`. Stops after removing about `max_work` leases and
    /// keys in total.
    pub(super) fn expire_leases(&mut self, clock: i64, max_work: usize) {
        let mut work = 0;
        while work < max_work
            && let Some((_, id)) = self.leases.next_to_expire().filter(|(deadline, _)| *deadline <= clock)
        {
            work += 1 + self.revoke_lease(id).unwrap_or(0);
            self.trim_history();
        }
    }

    pub(super) fn take_announcement(&mut self) -> V3Announcement {
        V3Announcement {
            before_compactions: std::mem::take(&mut self.before_compactions),
            ..self.announcement()
        }
    }

    /// Applies a committed command. `now` is the timestamp of its log entry. The command must have passed
    /// [`Self::check_command`].
    pub(super) fn apply(&mut self, command: &V3Command, now: LogEntryTimestamp) -> V3Result {
        let response = match &command.request {
            V3Request::Put(put) => self.apply_put(put)?,
            V3Request::DeleteRange(delete) => self.apply_delete(delete),
            V3Request::Txn(txn) => self.apply_txn(txn)?,
            V3Request::Compact(compaction) => {
                self.compact(compaction.revision)?;
                V3Response::Compact(CompactionResponse { header: header(self.revision()) })
            }
            V3Request::LeaseGrant(grant) => V3Response::LeaseGrant(self.grant_lease(grant, now)?),
            V3Request::LeaseRevoke(revoke) => {
                self.revoke_lease(revoke.id)?;
                V3Response::LeaseRevoke(LeaseRevokeResponse { header: header(self.revision()) })
            }
            V3Request::LeaseKeepAlive(renewal) => {
                V3Response::LeaseKeepAlive(self.renew_lease(renewal.id, now.clock))
            }
            V3Request::Alarm(alarm) => V3Response::Alarm(self.apply_alarm_request(alarm)?),
            V3Request::Auth(change) => {
                let mut auth = V3AuthState::clone(&self.auth);
                auth.apply(change)?;
                self.auth = Arc::new(auth);
                V3Response::Auth(header(self.revision()).unwrap_or_default())
            }
        };
        self.trim_history();
        Ok(response)
    }

    /// Fails if the sender of `command` lacks permission, or if a raised alarm forbids the command.
    pub(super) fn check_command(&self, command: &V3Command, is_v2_auth_enabled: bool) -> Result<(), V3Error> {
        self.auth
            .rights(&command.user, is_v2_auth_enabled)
            .check_committed_request(&command.request, &self.leases)?;
        self.check_alarms(&command.request)
    }

    fn check_alarms(&self, request: &V3Request) -> Result<(), V3Error> {
        use V3Request::{Compact, DeleteRange, LeaseGrant, LeaseRevoke, Put, Txn};
        let changes_data =
            matches!(request, Put(_) | DeleteRange(_) | Txn(_) | Compact(_) | LeaseGrant(_) | LeaseRevoke(_));
        if changes_data && self.has_alarm(AlarmType::Corrupt) {
            return Err(V3Error::Corrupt);
        }
        if self.has_alarm(AlarmType::NoSpace) && request.can_add_data() {
            return Err(V3Error::NoSpace);
        }
        Ok(())
    }

    fn grant_lease(
        &mut self,
        request: &LeaseGrantRequest,
        now: LogEntryTimestamp,
    ) -> Result<LeaseGrantResponse, V3Error> {
        if request.ttl > MAX_LEASE_TTL_SECONDS {
            return Err(V3Error::LeaseTtlTooLarge);
        }
        if self.leases.get(request.id).is_some() {
            return Err(V3Error::LeaseExists);
        }
        let id = if request.id == 0 { self.pick_lease_id(now.wall) } else { request.id };
        let ttl = request.ttl.max(MIN_LEASE_TTL_SECONDS);
        self.leases.set(id, Lease::starting_at(now.clock, ttl));
        Ok(LeaseGrantResponse { header: header(self.revision()), id, ttl, error: String::new() })
    }

    /// Returns an unused, positive lease id. Ids are derived from `wall`, the log entry's wall time. A cluster that was
    /// restored from a backup therefore does not reuse ids that were assigned after the backup.
    fn pick_lease_id(&mut self, wall: i64) -> i64 {
        let mut id = self.last_lease_id.max(wall);
        loop {
            id = id.checked_add(1).unwrap_or(1).max(1);
            if self.leases.get(id).is_none() {
                self.last_lease_id = id;
                return id;
            }
        }
    }

    fn renew_lease(&mut self, id: i64, clock: i64) -> LeaseKeepAliveResponse {
        let ttl = self.leases.get(id).map(|lease| lease.granted_ttl);
        if let Some(ttl) = ttl {
            self.leases.set(id, Lease::starting_at(clock, ttl));
        }
        LeaseKeepAliveResponse { header: header(self.revision()), id, ttl: ttl.unwrap_or(0) }
    }

    fn apply_alarm_request(&mut self, request: &AlarmRequest) -> Result<AlarmResponse, V3Error> {
        let invalid = |text: String| Err(V3Error::Other(Code::InvalidArgument, text));
        let (Ok(action), Ok(kind)) =
            (AlarmAction::try_from(request.action), AlarmType::try_from(request.alarm))
        else {
            return invalid("unknown alarm action or type".into());
        };
        let (member_id, alarm) = (request.member_id, request.alarm);
        let alarms = match action {
            AlarmAction::Get => self
                .alarms()
                .into_iter()
                .filter(|raised| kind == AlarmType::None || raised.alarm == alarm)
                .collect(),
            AlarmAction::Activate if kind == AlarmType::None => Vec::new(),
            AlarmAction::Activate
                if self.alarms.len() >= MAX_ALARMS && !self.alarms.contains(&(member_id, alarm)) =>
            {
                return invalid(format!("{MAX_ALARMS} alarms are raised already; disarm some first"));
            }
            AlarmAction::Activate => {
                self.alarms.insert((member_id, alarm));
                vec![AlarmMember { member_id, alarm }]
            }
            AlarmAction::Deactivate => self
                .alarms
                .remove(&(member_id, alarm))
                .then_some(AlarmMember { member_id, alarm })
                .into_iter()
                .collect(),
        };
        Ok(AlarmResponse { header: header(self.revision()), alarms })
    }
}

#[cfg(test)]
mod tests;
