//! Sessions, one-time links and the limit on failed sign-ins. All live in memory; the caller supplies the time.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::{Duration, Instant};

use sha2::{Digest, Sha256};

pub(crate) const SESSION_LIFETIME: Duration = Duration::from_secs(12 * 3600);
/// Time within which a one-time link must be opened.
pub const SIGN_IN_LINK_LIFETIME: Duration = Duration::from_secs(60);
const MAX_SESSIONS: usize = 4096;
/// Limit on one user's sessions. A sign-in beyond it ends that user's oldest session.
const MAX_SESSIONS_PER_USER: usize = 256;
/// Number of failed sign-ins within [`FAILED_SIGN_IN_WINDOW`] after which an address may no longer try that user.
const MAX_FAILED_SIGN_INS: usize = 10;
/// Number of failed sign-ins with any names after which only those of existing users are checked and counted. That
/// bounds the work and the memory for an address, without blocking the other users of a proxy.
const MAX_FAILED_SIGN_INS_PER_ADDRESS: usize = 100;
const FAILED_SIGN_IN_WINDOW: Duration = Duration::from_secs(60);
const MAX_TRACKED_CLIENT_ADDRESSES: usize = 4096;

/// Hash of a token. Only hashes are stored and compared, so that lookup timing reveals nothing about the tokens.
pub(crate) type TokenHash = [u8; 32];

pub(crate) fn hash_token(token: &str) -> TokenHash {
    Sha256::digest(token).into()
}

struct SessionEntry<A> {
    account: A,
    user: String,
    expires_at: Instant,
}

pub(crate) struct Sessions<A> {
    sessions: BTreeMap<TokenHash, SessionEntry<A>>,
    links: BTreeMap<TokenHash, (A, Instant)>,
}

impl<A> Default for Sessions<A> {
    fn default() -> Self {
        Self { sessions: BTreeMap::new(), links: BTreeMap::new() }
    }
}

impl<A> Sessions<A> {
    /// Adds a session. Returns `false`, without adding it, if [`MAX_SESSIONS`] is reached.
    pub(crate) fn add(&mut self, token: TokenHash, user: &str, account: A, now: Instant) -> bool {
        self.sessions.retain(|_, entry| entry.expires_at > now);
        let own = self.sessions.iter().filter(|(_, entry)| entry.user == user);
        if own.clone().count() >= MAX_SESSIONS_PER_USER
            && let Some(oldest) = own.min_by_key(|(_, entry)| entry.expires_at).map(|(token, _)| *token)
        {
            self.sessions.remove(&oldest);
        }
        let has_room = self.sessions.len() < MAX_SESSIONS;
        if has_room {
            self.sessions.insert(
                token,
                SessionEntry { account, user: user.into(), expires_at: now + SESSION_LIFETIME },
            );
        }
        has_room
    }

    pub(crate) fn find(&self, token: &TokenHash, now: Instant) -> Option<&A> {
        self.sessions.get(token).filter(|entry| entry.expires_at > now).map(|entry| &entry.account)
    }

    pub(crate) fn remove(&mut self, token: &TokenHash) {
        self.sessions.remove(token);
    }

    pub(crate) fn add_sign_in_link(&mut self, token: &str, account: A, now: Instant) {
        self.links.retain(|_, (_, expires_at)| *expires_at > now);
        self.links.insert(hash_token(token), (account, now + SIGN_IN_LINK_LIFETIME));
    }

    pub(crate) fn redeem_sign_in_link(&mut self, token: &str, now: Instant) -> Option<A> {
        let (account, expires_at) = self.links.remove(&hash_token(token))?;
        (expires_at > now).then_some(account)
    }
}

/// The hashed user names of each address's failed sign-ins. Counting by address keeps an attacker from locking a user
/// out elsewhere, and counting by user keeps one user's mistakes from locking out all who share a proxy.
#[derive(Default)]
pub(crate) struct FailedSignIns(BTreeMap<IpAddr, (Vec<TokenHash>, Instant)>);

/// Returns the key for counting failed sign-ins: an IPv4 address, or the /64 prefix of an IPv6 address, because one
/// host may use a whole /64.
fn rate_limit_key(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SignInLimit {
    Allowed,
    Blocked(Duration),
    /// The address has reached [`MAX_FAILED_SIGN_INS_PER_ADDRESS`]. All its failures must look alike and take equally
    /// long, because `may_try` reveals whether the user exists.
    Restricted {
        may_try: bool,
        remaining: Duration,
    },
}

impl FailedSignIns {
    pub(crate) fn limit(
        &mut self,
        address: IpAddr,
        user: &str,
        user_exists: bool,
        now: Instant,
    ) -> SignInLimit {
        self.0.retain(|_, (_, window_end)| *window_end > now);
        let Some((users, window_end)) = self.0.get(&rate_limit_key(address)) else {
            let is_full = self.0.len() >= MAX_TRACKED_CLIENT_ADDRESSES;
            return if is_full { SignInLimit::Blocked(FAILED_SIGN_IN_WINDOW) } else { SignInLimit::Allowed };
        };
        let (user, remaining) = (hash_token(user), *window_end - now);
        let has_attempts = users.iter().filter(|other| **other == user).count() < MAX_FAILED_SIGN_INS;
        if users.len() >= MAX_FAILED_SIGN_INS_PER_ADDRESS {
            SignInLimit::Restricted { may_try: has_attempts && user_exists, remaining }
        } else if has_attempts {
            SignInLimit::Allowed
        } else {
            SignInLimit::Blocked(remaining)
        }
    }

    pub(crate) fn record(&mut self, address: IpAddr, user: &str, now: Instant) {
        self.0
            .entry(rate_limit_key(address))
            .or_insert((Vec::new(), now + FAILED_SIGN_IN_WINDOW))
            .0
            .push(hash_token(user));
    }
}

#[cfg(test)]
mod tests {
    use super::SignInLimit::*;
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn token(number: usize) -> TokenHash {
        hash_token(&number.to_string())
    }

    #[test]
    fn a_session_ends_with_its_lifetime_or_when_removed() {
        let (mut sessions, now) = (Sessions::default(), Instant::now());
        assert!(sessions.add(token(1), "ann", 7, now));
        assert_eq!(sessions.find(&token(1), now + SESSION_LIFETIME - SECOND), Some(&7));
        assert_eq!(sessions.find(&token(1), now + SESSION_LIFETIME), None);
        assert_eq!(sessions.find(&token(2), now), None);
        sessions.remove(&token(1));
        assert_eq!(sessions.find(&token(1), now), None);
    }

    #[test]
    fn a_user_displaces_only_their_own_sessions() {
        let (mut sessions, now) = (Sessions::default(), Instant::now());
        sessions.add(token(9999), "bob", (), now);
        for number in 0..=MAX_SESSIONS_PER_USER {
            assert!(sessions.add(token(number), "ann", (), now + SECOND * number as u32));
        }
        let exists = |number| sessions.find(&token(number), now).is_some();
        assert!(!exists(0) && exists(1) && exists(9999));
    }

    #[test]
    fn sessions_are_limited_until_some_expire() {
        let (mut sessions, now) = (Sessions::default(), Instant::now());
        let entry =
            |number: usize| SessionEntry { account: (), user: number.to_string(), expires_at: now + SECOND };
        sessions.sessions.extend((0..MAX_SESSIONS).map(|number| (token(number), entry(number))));
        assert!(!sessions.add(token(9999), "ann", (), now));
        assert!(sessions.add(token(9999), "ann", (), now + SECOND));
    }

    #[test]
    fn a_link_works_once_and_for_a_minute() {
        let (mut sessions, now) = (Sessions::default(), Instant::now());
        sessions.add_sign_in_link("a", 1, now);
        sessions.add_sign_in_link("b", 2, now);
        assert_eq!(sessions.find(&hash_token("a"), now), None, "a link is no session");
        assert_eq!(sessions.redeem_sign_in_link("a", now + SECOND * 59), Some(1));
        assert_eq!(sessions.redeem_sign_in_link("a", now + SECOND * 59), None);
        assert_eq!(sessions.redeem_sign_in_link("b", now + SECOND * 60), None);
    }

    #[test]
    fn failures_block_one_network_for_the_rest_of_the_minute() {
        let (mut failures, now) = (FailedSignIns::default(), Instant::now());
        let address = |text: &str| text.parse::<IpAddr>().unwrap();
        for number in 0..MAX_FAILED_SIGN_INS {
            assert_eq!(failures.limit(address("fd00::1"), "ann", true, now), Allowed);
            failures.record(address(&format!("fd00::{number}")), "ann", now);
        }
        assert_eq!(failures.limit(address("fd00::ff"), "ann", true, now + SECOND * 20), Blocked(SECOND * 40));
        assert_eq!(failures.limit(address("fd00::1"), "bob", true, now), Allowed);
        assert_eq!(failures.limit(address("fd00:1::1"), "ann", true, now), Allowed);
        assert_eq!(failures.limit(address("fd00::1"), "ann", true, now + FAILED_SIGN_IN_WINDOW), Allowed);
    }

    #[test]
    fn a_restricted_address_may_try_only_existing_users_with_attempts_left() {
        let (mut failures, now, proxy) =
            (FailedSignIns::default(), Instant::now(), IpAddr::from([10, 0, 0, 1]));
        for number in 0..MAX_FAILED_SIGN_INS_PER_ADDRESS {
            assert_eq!(failures.limit(proxy, "unknown", false, now), Allowed);
            failures.record(proxy, &(number / MAX_FAILED_SIGN_INS).to_string(), now);
        }
        for (user, user_exists, may_try) in
            [("bob", true, true), ("0", true, false), ("unknown", false, false)]
        {
            let expected = Restricted { may_try, remaining: FAILED_SIGN_IN_WINDOW };
            assert_eq!(failures.limit(proxy, user, user_exists, now), expected, "{user}");
        }
    }
}
