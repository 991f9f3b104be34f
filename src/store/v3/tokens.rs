//! Issues and verifies the tokens that v3 clients get for a password.
//!
//! Tokens are signed, not stored, so every member accepts them without a write. Each token carries a proof: a MAC of
//! the user's password hash under the cluster's token key. A new password, a deleted user or a new token key therefore
//! invalidates the token.

use std::collections::HashMap;
use std::sync::Mutex;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD as BASE64, Engine};
use serde::{Deserialize, Serialize};

use muster_base::clock::{NANOS_PER_SECOND, wall_time};
use muster_config::AuthTokenSettings;
use muster_keyspace::v3::auth::{Account, CombinedAuthState, UserApiVersion};
use muster_proto::{Code, V3Error};
use muster_trust::TrustError;
use muster_trust::jwt::{JwtKeys, equal_in_constant_time, hmac_sha256};

/// Maximum number of simple (non-JWT) tokens whose time of last use is tracked. Each use of a tracked token restarts
/// its TTL. Tokens beyond this limit still work, but using them does not restart their TTL.
const MAX_TRACKED_TOKENS: usize = 50_000;

pub(crate) struct TokenProvider {
    ttl_nanos: i64,
    /// Keys that sign and verify JWTs; `None` if the node issues simple (non-JWT) tokens.
    jwt: Option<JwtKeys>,
    last_uses: Mutex<TokenLastUseTimes>,
}

/// Tracks when each simple (non-JWT) token was last used on this member, by the cluster clock. Old entries are dropped
/// by rotating two maps: once per token TTL, `current` becomes `previous`.
#[derive(Default)]
struct TokenLastUseTimes {
    current: HashMap<Vec<u8>, i64>,
    previous: HashMap<Vec<u8>, i64>,
    rotated_at: i64,
}

#[derive(Serialize, Deserialize)]
struct JwtClaims {
    username: String,
    /// Auth revision at the time of the login.
    revision: u64,
    /// End of validity, in Unix seconds.
    exp: f64,
    /// Start of validity, in Unix seconds.
    #[serde(default)]
    nbf: Option<f64>,
    /// MAC that ties the token to the user's password. `None` in tokens that etcd or another issuer signed.
    #[serde(default)]
    proof: Option<String>,
}

impl TokenProvider {
    pub(crate) fn new(settings: &AuthTokenSettings) -> Result<Self, TrustError> {
        Ok(Self {
            ttl_nanos: i64::try_from(settings.ttl.as_nanos()).unwrap_or(i64::MAX),
            jwt: settings.jwt.as_ref().map(JwtKeys::load).transpose()?,
            last_uses: Mutex::default(),
        })
    }

    /// Returns a token for `account`. `now` is the cluster clock.
    pub(crate) fn issue(
        &self,
        auth: &CombinedAuthState,
        account: &Account,
        now: i64,
    ) -> Result<String, V3Error> {
        let proof_at =
            |time| token_mac(auth, account, time).map(|mac| BASE64.encode(mac)).ok_or(V3Error::AuthFailed);
        let Some(jwt) = &self.jwt else {
            return Ok(format!("{}.{now}.{}", BASE64.encode(&account.name), proof_at(now)?));
        };
        let claims = serde_json::json!({
            "username": account.name,
            "revision": auth.v3.revision(),
            "exp": wall_time().as_second() + self.ttl_nanos / NANOS_PER_SECOND,
            "proof": proof_at(0)?,
        });
        jwt.sign(claims.to_string().as_bytes()).ok_or_else(|| {
            let reason = "auth: this member cannot sign tokens: its auth_token setting has no priv-key";
            V3Error::Other(Code::FailedPrecondition, reason.into())
        })
    }

    /// Verifies `token` and returns its account. Also extends the validity of a simple (non-JWT) token. `now` is the
    /// time on the cluster clock.
    pub(crate) fn verify(&self, auth: &CombinedAuthState, token: &str, now: i64) -> Option<Account> {
        if let Some(jwt) = &self.jwt {
            return verify_claims(auth, &serde_json::from_slice(&jwt.verify(token)?).ok()?);
        }
        let mut parts = token.splitn(3, '.');
        let name = String::from_utf8(BASE64.decode(parts.next()?).ok()?).ok()?;
        let issued_at: i64 = parts.next()?.parse().ok()?;
        let mac = BASE64.decode(parts.next()?).ok()?;
        let account = account_matching_mac(auth, &name, issued_at, &mac)?;
        let mut last_uses = self.last_uses.lock().expect("token use lock poisoned");
        last_uses.touch_if_unexpired(mac, issued_at, now, self.ttl_nanos).then_some(account)
    }
}

impl TokenLastUseTimes {
    fn touch_if_unexpired(&mut self, mac: Vec<u8>, issued_at: i64, now: i64, ttl: i64) -> bool {
        if now.saturating_sub(self.rotated_at) > ttl {
            (self.previous, self.rotated_at) = (std::mem::take(&mut self.current), now);
        }
        let last_use = self.current.get(&mac).or_else(|| self.previous.get(&mac)).unwrap_or(&issued_at);
        let is_fresh = now.saturating_sub(*last_use) <= ttl;
        if is_fresh && (self.current.len() < MAX_TRACKED_TOKENS || self.current.contains_key(&mac)) {
            self.current.insert(mac, now);
        }
        is_fresh
    }
}

fn verify_claims(auth: &CombinedAuthState, claims: &JwtClaims) -> Option<Account> {
    let now = wall_time().as_duration().as_secs_f64();
    if claims.exp < now.floor() || claims.nbf.is_some_and(|start| now < start) {
        return None;
    }
    match &claims.proof {
        Some(proof) => account_matching_mac(auth, &claims.username, 0, &BASE64.decode(proof).ok()?),
        None => auth
            .account(UserApiVersion::V3, &claims.username)
            .filter(|account| account.password_revision <= claims.revision),
    }
}

fn account_matching_mac(auth: &CombinedAuthState, name: &str, issued_at: i64, mac: &[u8]) -> Option<Account> {
    auth.accounts(name).find(|account| {
        token_mac(auth, account, issued_at).is_some_and(|token_mac| equal_in_constant_time(&token_mac, mac))
    })
}

/// Returns the MAC that ties a token to the password of `account`, or `None` if the cluster has no token key.
fn token_mac(auth: &CombinedAuthState, account: &Account, issued_at: i64) -> Option<Vec<u8>> {
    let Account { source, name, hash, password_revision } = account;
    let hash = hash.as_ref()?.as_str();
    let text = format!("{} {issued_at} {password_revision} {} {hash}{name}", *source as u8, hash.len());
    Some(hmac_sha256(&auth.v3.token_key()?.0, text.as_bytes()))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use muster_keyspace::auth::PasswordHash;
    use muster_keyspace::v3::auth::{TokenKey, V3AuthCommand};

    use super::*;

    fn provider() -> TokenProvider {
        TokenProvider::new(&AuthTokenSettings { ttl: Duration::from_nanos(100), jwt: None }).unwrap()
    }

    fn changed(auth: &CombinedAuthState, command: &V3AuthCommand) -> CombinedAuthState {
        let mut auth = auth.clone();
        Arc::make_mut(&mut auth.v3).apply(command).unwrap();
        auth
    }

    fn add(name: &str) -> V3AuthCommand {
        V3AuthCommand::AddUser { name: name.into(), hash: Some(PasswordHash::new("h")) }
    }

    fn state_and_token() -> (CombinedAuthState, String) {
        let commands = [add("ann"), add("bob"), V3AuthCommand::InitTokenKey(TokenKey([1; 32]))];
        let auth =
            commands.iter().fold(CombinedAuthState::default(), |auth, command| changed(&auth, command));
        let token = provider().issue(&auth, &auth.account(UserApiVersion::V3, "ann").unwrap(), 1000).unwrap();
        (auth, token)
    }

    #[test]
    fn use_prolongs_a_token_on_that_member() {
        let ((auth, token), member) = (state_and_token(), provider());
        for now in (1090..2000).step_by(90) {
            assert_eq!(member.verify(&auth, &token, now).unwrap().name, "ann");
        }
        assert_eq!(member.verify(&auth, &token, 2200), None);
        assert_eq!(provider().verify(&auth, &token, 1101), None);
    }

    #[test]
    fn a_token_ends_with_its_password_and_cannot_be_edited() {
        let (auth, token) = state_and_token();
        let is_valid = |auth: &CombinedAuthState, token: &str| provider().verify(auth, token, 1050).is_some();
        assert!(is_valid(&changed(&auth, &add("cid")), &token));
        let same_hash = V3AuthCommand::ChangePassword { name: "ann".into(), hash: PasswordHash::new("h") };
        let deleted = changed(&auth, &V3AuthCommand::DeleteUser { name: "ann".into() });
        let restored = CombinedAuthState { v3: Arc::new(auth.v3.for_backup()), ..auth.clone() };
        for auth in [changed(&auth, &same_hash), changed(&deleted, &add("ann")), deleted, restored] {
            assert!(!is_valid(&auth, &token));
        }
        let as_bob = token.replacen(&BASE64.encode("ann"), &BASE64.encode("bob"), 1);
        for token in [&as_bob, &token.replace(".1000.", ".1001."), "", "..", &token[..token.len() - 3]] {
            assert!(!is_valid(&auth, token), "{token}");
        }
    }

    #[test]
    fn foreign_claims_must_be_current() {
        let (auth, _) = state_and_token();
        let is_valid = |revision, exp| {
            verify_claims(&auth, &JwtClaims { username: "ann".into(), revision, exp, nbf: None, proof: None })
                .is_some()
        };
        assert_eq!([is_valid(2, 1e12), is_valid(1, 1e12), is_valid(2, 1.0)], [true, false, false]);
    }

    #[test]
    fn a_jwt_is_invalid_before_its_nbf() {
        let (auth, _) = state_and_token();
        let is_valid = |nbf| {
            let json = format!(r#"{{"username":"ann","revision":2,"exp":1e12,"nbf":{nbf}}}"#);
            serde_json::from_str(&json).is_ok_and(|claims| verify_claims(&auth, &claims).is_some())
        };
        assert_eq!(["1", "1.5", "100000000000", r#""soon""#].map(is_valid), [true, true, false, false]);
    }

    #[test]
    fn tracked_tokens_are_limited() {
        let mut uses = TokenLastUseTimes::default();
        for number in 0..=MAX_TRACKED_TOKENS {
            assert!(uses.touch_if_unexpired(number.to_le_bytes().into(), 0, 1, 10));
        }
        assert_eq!(uses.current.len(), MAX_TRACKED_TOKENS);
    }
}
