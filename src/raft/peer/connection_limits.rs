//! Connection limits of the peer port. Anonymous peers have a separate quota, and no single address or member can
//! exhaust a quota.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use muster_base::util::log_throttle::LogThrottle;

use super::snapshot_receiver::IncomingSnapshots;

/// Limit on connections from one IP address that have not identified as a member.
const MAX_ANONYMOUS_CONNECTIONS_PER_IP: usize = 32;
const MAX_ANONYMOUS_CONNECTIONS: usize = 128;

/// Maximum number of connections from one member. A member needs three: for control messages, log entries and snapshots.
/// The rest allows for broken connections that have not timed out yet.
const MAX_CONNECTIONS_PER_MEMBER: usize = 16;

const MAX_TOTAL_MEMBER_CONNECTIONS: usize = 192;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(crate) enum PeerLimitError {
    #[error("reached the limit of {MAX_ANONYMOUS_CONNECTIONS_PER_IP} anonymous connections per address")]
    Address,
    #[error("reached the limit of {MAX_ANONYMOUS_CONNECTIONS} anonymous connections")]
    Unknown,
    #[error("reached the limit of {MAX_CONNECTIONS_PER_MEMBER} connections per member")]
    Member,
    #[error("reached the limit of {MAX_TOTAL_MEMBER_CONNECTIONS} member connections")]
    All,
}

/// State shared by all incoming peer connections of a node.
#[derive(Clone, Debug, Default)]
pub(crate) struct PeerServerState {
    counts: Arc<Mutex<PeerConnectionCounts>>,
    pub snapshot_transfers: IncomingSnapshots,
    refusal_log_throttle: Arc<LogThrottle<(IpAddr, String)>>,
    /// Throttles the logging of accept errors, by errno.
    pub accept_errors: Arc<LogThrottle<Option<i32>>>,
    /// Throttles the logging of invalid received snapshots.
    pub install_errors: Arc<LogThrottle<ErrorKind>>,
}

#[derive(Debug, Default)]
struct PeerConnectionCounts {
    anonymous: BTreeMap<IpAddr, usize>,
    members: BTreeMap<u64, usize>,
}

/// Counts one peer connection against the limits until dropped.
#[derive(Debug)]
pub(crate) struct PeerPermit {
    counts: Arc<Mutex<PeerConnectionCounts>>,
    holder: PermitOwner,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PermitOwner {
    Anonymous(IpAddr),
    Member(u64),
}

impl PeerServerState {
    /// Counts a new connection against the limit for peers that have not identified themselves yet. On error, the caller
    /// must close the connection.
    pub(crate) fn acquire(&self, from: IpAddr) -> Result<PeerPermit, PeerLimitError> {
        let mut counts = self.counts.lock().expect("peer connection counts lock poisoned");
        if counts.anonymous.values().sum::<usize>() >= MAX_ANONYMOUS_CONNECTIONS {
            return Err(PeerLimitError::Unknown);
        }
        if counts.anonymous.get(&from).is_some_and(|count| *count >= MAX_ANONYMOUS_CONNECTIONS_PER_IP) {
            return Err(PeerLimitError::Address);
        }
        *counts.anonymous.entry(from).or_default() += 1;
        Ok(PeerPermit { counts: self.counts.clone(), holder: PermitOwner::Anonymous(from) })
    }

    /// Returns whether `member` has a connection to this node.
    pub(crate) fn is_connected(&self, member: u64) -> bool {
        self.counts.lock().expect("peer connection counts lock poisoned").members.contains_key(&member)
    }

    /// Decides whether to log a refused connection, with a rate limit for each address and reason. Returns `None` to
    /// suppress the message. Otherwise returns how many messages were suppressed before it.
    pub(crate) fn should_log_refusal(&self, from: IpAddr, reason: &dyn std::fmt::Display) -> Option<u64> {
        self.refusal_log_throttle.should_log(&(from, reason.to_string()))
    }
}

impl PeerPermit {
    /// Counts this connection against the limit of `member` instead of the limit for unidentified peers. On error, the
    /// caller must close the connection.
    pub(crate) fn assign_to_member(&mut self, member: u64) -> Result<(), PeerLimitError> {
        let mut counts = self.counts.lock().expect("peer connection counts lock poisoned");
        if counts.members.values().sum::<usize>() >= MAX_TOTAL_MEMBER_CONNECTIONS {
            return Err(PeerLimitError::All);
        }
        if counts.members.get(&member).is_some_and(|count| *count >= MAX_CONNECTIONS_PER_MEMBER) {
            return Err(PeerLimitError::Member);
        }
        *counts.members.entry(member).or_default() += 1;
        counts.release(self.holder);
        self.holder = PermitOwner::Member(member);
        Ok(())
    }
}

impl Drop for PeerPermit {
    fn drop(&mut self) {
        // Skip a poisoned lock: panicking during an unwind would abort the process.
        if let Ok(mut counts) = self.counts.lock() {
            counts.release(self.holder);
        }
    }
}

impl PeerConnectionCounts {
    fn release(&mut self, holder: PermitOwner) {
        fn decrement_count<K: Ord>(counts: &mut BTreeMap<K, usize>, key: K) {
            if let Some(count) = counts.get_mut(&key) {
                *count -= 1;
                if *count == 0 {
                    counts.remove(&key);
                }
            }
        }
        match holder {
            PermitOwner::Anonymous(from) => decrement_count(&mut self.anonymous, from),
            PermitOwner::Member(id) => decrement_count(&mut self.members, id),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(last: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, last])
    }

    #[test]
    fn anonymous_connections_are_limited_per_address() {
        let callers = PeerServerState::default();
        let mut permits: Vec<PeerPermit> =
            (0..MAX_ANONYMOUS_CONNECTIONS_PER_IP).map(|_| callers.acquire(address(1)).unwrap()).collect();
        assert_eq!(callers.acquire(address(1)).unwrap_err(), PeerLimitError::Address);
        permits.push(callers.acquire(address(2)).unwrap());
        permits.remove(0);
        assert!(callers.acquire(address(1)).is_ok());
        drop(permits);
        assert!(callers.counts.lock().unwrap().anonymous.is_empty());
    }

    #[test]
    fn anonymous_and_member_connections_have_separate_limits() {
        let callers = PeerServerState::default();
        let permit = |number: usize| callers.acquire(address(u8::try_from(number % 9).unwrap()));
        let permits: Vec<PeerPermit> =
            (0..MAX_ANONYMOUS_CONNECTIONS).map(|number| permit(number).unwrap()).collect();
        assert_eq!(permit(8).unwrap_err(), PeerLimitError::Unknown);
        drop(permits);
        let mut known = Vec::new();
        for _ in 0..MAX_CONNECTIONS_PER_MEMBER {
            let mut permit = permit(0).unwrap();
            permit.assign_to_member(7).unwrap();
            known.push(permit);
        }
        let mut more = permit(0).unwrap();
        assert_eq!(more.assign_to_member(7).unwrap_err(), PeerLimitError::Member);
        more.assign_to_member(8).unwrap();
        assert_eq!(callers.counts.lock().unwrap().members, BTreeMap::from([(7, 16), (8, 1)]));
        assert!(callers.counts.lock().unwrap().anonymous.is_empty());
        for id in 100..100 + (MAX_TOTAL_MEMBER_CONNECTIONS - known.len() - 1) as u64 {
            let mut permit = permit(0).unwrap();
            permit.assign_to_member(id).unwrap();
            known.push(permit);
        }
        assert_eq!(permit(0).unwrap().assign_to_member(99).unwrap_err(), PeerLimitError::All);
    }
}
