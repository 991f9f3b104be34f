//! Join token records and the rules for using a token. The store keeps only the hash of a token's secret.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use muster_base::ids::{AdmissionId, MachineId};

use crate::RecordTime;

/// Directory of join tokens, keyed by the SHA-256 of the secret.
pub const TOKENS_DIR: &str = "/muster/tokens";

/// Highest use limit that a join token may have. Each use adds about 200 bytes to the token's record.
pub const MAX_TOKEN_USES: u32 = 1000;

/// Time for which the record of an expired join token is kept. During this time, a join attempt gets an error that says
/// that the token has expired.
pub const TOKEN_RETENTION_SECONDS: u64 = 24 * 60 * 60;

/// Joining machines automatically become store members until the store has this many members. Three members tolerate one
/// failure.
pub const DEFAULT_STORE_MEMBER_COUNT: usize = 3;

/// Largest accepted clock difference between a joining machine and the store. New certificates are backdated by twice
/// this amount, so they are valid at once on both clocks.
pub const MAX_JOIN_CLOCK_SKEW: Duration = Duration::from_secs(150);

pub fn key(hash: &str) -> String {
    format!("{TOKENS_DIR}/{hash}")
}

/// Role that a token gives to a joining machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum JoinRole {
    /// The machine becomes a store member only if the store has fewer than three members.
    Auto,
    /// A member of the store.
    Store,
    /// Runs the daemons but no store node.
    Helper,
}

impl JoinRole {
    /// Returns whether a machine that joins with this role becomes a store member. `members` is the current number of
    /// store members.
    pub fn becomes_store_member(self, members: usize) -> bool {
        match self {
            Self::Auto => members < DEFAULT_STORE_MEMBER_COUNT,
            Self::Store => true,
            Self::Helper => false,
        }
    }
}

/// `/muster/tokens/HASH`: a join token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinToken {
    #[serde(rename = "part")]
    pub role: JoinRole,
    /// Maximum number of machines that may use the token; `None` means unlimited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "machines")]
    pub max_uses: Option<u32>,
    /// Creation time.
    #[serde(rename = "since")]
    pub created_at: RecordTime,
    /// Time at which the token expires, or `None` if it never does. This is only for display; the TTL of the store key
    /// enforces the expiry.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "until")]
    pub expires_at: Option<RecordTime>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub revoked: bool,
    /// One entry for each machine that has joined with this token. Only the last 1,000 entries are kept.
    #[serde(default)]
    #[serde(rename = "used")]
    pub uses: Vec<TokenUse>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenUse {
    pub machine: MachineId,
    pub hostname: String,
    /// SHA-256 of the machine's public key. It is used to recognize a retry of the same join request.
    #[serde(rename = "key")]
    pub public_key_hash: String,
    pub admission: AdmissionId,
    #[serde(rename = "at")]
    pub used_at: RecordTime,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenRejection {
    #[error("this token has expired; run `muster token create` on a cluster machine to get a new one")]
    Expired,
    #[error("this token was revoked; run `muster token create` on a cluster machine to get a new one")]
    Revoked,
    /// The token has reached its use limit.
    #[error("this token was used by {} and has reached its use limit; run `muster token create` on a cluster machine to get a \
     new one", by.join(", "))]
    Used {
        /// Host names of the last few machines that used the token.
        by: Vec<String>,
    },
}

impl JoinToken {
    /// Records that a machine joins with this token, and returns the id under which its certificates are issued. A
    /// repeated request with the same machine id and public key gets the same id, because the first response may have
    /// been lost.
    pub fn admit_machine(
        &mut self,
        token_use: TokenUse,
        is_expired: bool,
    ) -> Result<AdmissionId, TokenRejection> {
        if self.revoked {
            return Err(TokenRejection::Revoked);
        }
        if is_expired {
            return Err(TokenRejection::Expired);
        }
        let earlier_use = self.uses.iter().find(|earlier| {
            earlier.machine == token_use.machine && earlier.public_key_hash == token_use.public_key_hash
        });
        if let Some(earlier) = earlier_use {
            return Ok(earlier.admission.clone());
        }
        if self.max_uses.is_some_and(|limit| self.uses.len() >= limit as usize) {
            const MAX_LISTED_HOSTS: usize = 5;
            let by = self
                .uses
                .iter()
                .rev()
                .take(MAX_LISTED_HOSTS)
                .map(|token_use| token_use.hostname.clone())
                .collect();
            return Err(TokenRejection::Used { by });
        }
        if self.uses.len() >= MAX_TOKEN_USES as usize {
            self.uses.remove(0);
        }
        let admission = token_use.admission.clone();
        self.uses.push(token_use);
        Ok(admission)
    }

    /// Returns whether the token has admitted `machine` with the public key hash `key`.
    pub fn has_admitted(&self, machine: &MachineId, key: &str) -> bool {
        self.uses.iter().any(|token_use| token_use.machine == *machine && token_use.public_key_hash == key)
    }

    /// Returns how many more machines may use the token, or `None` if it is unlimited.
    pub fn remaining_uses(&self) -> Option<u32> {
        let used = u32::try_from(self.uses.len()).unwrap_or(u32::MAX);
        self.max_uses.map(|limit| limit.saturating_sub(used))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_time() -> RecordTime {
        serde_json::from_str("\"2026-12-17T12:00:00Z\"").unwrap()
    }

    fn token(machines: Option<u32>) -> JoinToken {
        JoinToken {
            role: JoinRole::Auto,
            max_uses: machines,
            created_at: test_time(),
            expires_at: None,
            revoked: false,
            uses: vec![],
        }
    }

    fn use_by(machine: &str, key: &str, admission: u64) -> TokenUse {
        let (machine, hostname) = (machine.parse().unwrap(), format!("host-{machine}"));
        TokenUse {
            machine,
            hostname,
            public_key_hash: key.into(),
            admission: AdmissionId::new(admission),
            used_at: test_time(),
        }
    }

    #[test]
    fn single_use_token_readmits_only_the_same_machine() {
        let mut token = token(Some(1));
        assert_eq!(token.admit_machine(use_by("a", "k", 1), false), Ok(AdmissionId::new(1)));
        assert_eq!(
            token.admit_machine(use_by("a", "k", 2), false),
            Ok(AdmissionId::new(1)),
            "its answer was lost"
        );
        let used = Err(TokenRejection::Used { by: vec!["host-a".into()] });
        assert_eq!(token.admit_machine(use_by("b", "k", 3), false), used);
        assert_eq!(
            token.admit_machine(use_by("a", "other", 4), false),
            used,
            "somebody else who has copied its disk"
        );
        assert_eq!(token.remaining_uses(), Some(0));
    }

    #[test]
    fn expired_or_revoked_token_is_rejected() {
        let mut token = token(None);
        assert!(token.admit_machine(use_by("a", "k", 1), false).is_ok());
        assert_eq!(token.admit_machine(use_by("a", "k", 1), true), Err(TokenRejection::Expired));
        token.revoked = true;
        assert_eq!(token.admit_machine(use_by("a", "k", 1), false), Err(TokenRejection::Revoked));
    }

    #[test]
    fn unlimited_token_drops_its_oldest_uses() {
        let mut token = token(None);
        for number in 0..=u64::from(MAX_TOKEN_USES) {
            assert!(token.admit_machine(use_by(&format!("m{number}"), "k", number), false).is_ok());
        }
        assert_eq!(token.uses.len(), MAX_TOKEN_USES as usize);
        assert_eq!((token.uses[0].machine.as_str(), token.remaining_uses()), ("m1", None));
    }

    #[test]
    fn the_first_three_machines_become_members_of_the_store() {
        assert!(JoinRole::Auto.becomes_store_member(2) && !JoinRole::Auto.becomes_store_member(3));
        assert!(JoinRole::Store.becomes_store_member(3) && !JoinRole::Helper.becomes_store_member(1));
        assert_eq!(serde_json::to_string(&JoinRole::Auto).unwrap(), "\"auto\"");
    }
}
