//! Hashes and verifies passwords on blocking threads of the node that receives the request.
//!
//! A bcrypt check costs about 50 ms of CPU, so results are cached. The cache key includes the stored hash, so a password
//! change takes effect immediately.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use sha2::{Digest, Sha256};
use tokio::sync::Semaphore;

use muster_keyspace::auth::PasswordHash;

/// bcrypt cost: the base 2 logarithm of the number of rounds. etcd uses the same value.
const BCRYPT_COST: u32 = 10;

const CACHE_TTL: Duration = Duration::from_secs(300);

/// Maximum number of cached password checks. The limit applies separately to successful and failed checks.
const MAX_CACHED_RESULTS: usize = 1024;

#[derive(Debug, thiserror::Error)]
#[error("cannot hash the password: {0}")]
pub struct PasswordHashError(String);

/// Key of the password cache: the SHA-256 of a per-process secret, the user's stored hash and the password that the
/// client sent.
type PasswordCacheKey = [u8; 32];

pub struct PasswordHasher {
    /// Limits concurrent bcrypt work, to leave CPU for requests without passwords.
    permits: Arc<Semaphore>,
    /// Secret that is hashed into every cache key. It is random per process, so that cache keys are useless elsewhere.
    cache_key_secret: [u64; 2],
    cache: Mutex<PasswordCache>,
}

#[derive(Default)]
struct PasswordCache {
    accepted: HashMap<PasswordCacheKey, Instant>,
    rejected: HashMap<PasswordCacheKey, Instant>,
}

impl PasswordHasher {
    pub fn new() -> io::Result<Self> {
        let slots = std::thread::available_parallelism().map_or(1, |count| (count.get() / 2).max(1));
        let key = [muster_raft::random_id()?, muster_raft::random_id()?];
        Ok(Self { permits: Arc::new(Semaphore::new(slots)), cache_key_secret: key, cache: Mutex::default() })
    }

    pub async fn hash(&self, password: String) -> Result<PasswordHash, PasswordHashError> {
        let failed = |error: &dyn std::fmt::Display| PasswordHashError(error.to_string());
        let _slot = self.permits.acquire().await.map_err(|e| failed(&e))?;
        let work = move || bcrypt::hash(password, BCRYPT_COST);
        let hash = tokio::task::spawn_blocking(work).await.map_err(|e| failed(&e))?;
        hash.map(|hash| PasswordHash::new(&hash)).map_err(|e| failed(&e))
    }

    pub async fn verify(&self, hash: &PasswordHash, password: &[u8]) -> bool {
        let cache_key = self.cache_key(hash, password);
        if let Some(cached) = self.cache().get(&cache_key) {
            return cached;
        }
        let Ok(_slot) = self.permits.acquire().await else { return false };
        // Another request may have cached the result during the wait.
        if let Some(cached) = self.cache().get(&cache_key) {
            return cached;
        }
        let (text, password) = (hash.as_str().to_string(), password.to_vec());
        let work = move || bcrypt::verify(password, &text);
        let is_valid = match tokio::task::spawn_blocking(work).await {
            Ok(Ok(is_valid)) => is_valid,
            Ok(Err(error)) => {
                tracing::warn!(%error, "stored password hash is invalid; access denied until the password is reset");
                false
            }
            Err(error) => {
                tracing::warn!(%error, "password check task failed; access denied");
                return false;
            }
        };
        self.cache().insert(cache_key, is_valid);
        is_valid
    }

    fn cache(&self) -> MutexGuard<'_, PasswordCache> {
        self.cache.lock().expect("password cache lock poisoned")
    }

    fn cache_key(&self, hash: &PasswordHash, password: &[u8]) -> PasswordCacheKey {
        let digest = self
            .cache_key_secret
            .iter()
            .fold(Sha256::new(), |digest, part| digest.chain_update(part.to_le_bytes()));
        digest.chain_update(hash.as_str()).chain_update([0]).chain_update(password).finalize().into()
    }
}

impl PasswordCache {
    fn get(&self, cache_key: &PasswordCacheKey) -> Option<bool> {
        let fresh = |at: &Instant| at.elapsed() < CACHE_TTL;
        let is_valid = self.accepted.get(cache_key).is_some_and(fresh);
        (is_valid || self.rejected.get(cache_key).is_some_and(fresh)).then_some(is_valid)
    }

    fn insert(&mut self, cache_key: PasswordCacheKey, is_valid: bool) {
        let outcomes = if is_valid { &mut self.accepted } else { &mut self.rejected };
        if outcomes.len() >= MAX_CACHED_RESULTS {
            outcomes.retain(|_, at| at.elapsed() < CACHE_TTL);
        }
        if outcomes.len() >= MAX_CACHED_RESULTS
            && let Some(oldest) = outcomes.iter().min_by_key(|(_, at)| **at).map(|(key, _)| *key)
        {
            outcomes.remove(&oldest);
        }
        outcomes.insert(cache_key, Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn password_verification_is_correct_and_cached() {
        let passwords = PasswordHasher::new().unwrap();
        let hash = passwords.hash("secret\0ä".into()).await.unwrap();
        assert!(passwords.verify(&hash, "secret\0ä".as_bytes()).await);
        assert!(!passwords.verify(&hash, b"secret").await);
        assert!(!passwords.verify(&hash, b"").await);
        // Without permits, only the cache can answer.
        let _all =
            passwords.permits.acquire_many(passwords.permits.available_permits() as u32).await.unwrap();
        assert_eq!(passwords.verify(&hash, "secret\0ä".as_bytes()).now_or_never(), Some(true));
        assert_eq!(passwords.verify(&hash, b"secret").now_or_never(), Some(false));
    }

    #[tokio::test]
    async fn cached_result_does_not_apply_to_another_hash() {
        let passwords = PasswordHasher::new().unwrap();
        let (one, other) =
            (passwords.hash("a".into()).await.unwrap(), passwords.hash("b".into()).await.unwrap());
        assert!(passwords.verify(&one, b"a").await);
        assert!(!passwords.verify(&other, b"a").await);
    }

    #[tokio::test]
    async fn etcd_hashes_are_verified() {
        // Hash that etcd 3.4.23 wrote for the password "p".
        let hash = PasswordHash::new("$2a$10$Nswzsie2QquyaqkQSCoG2uojgPcepFB/xU1NODDoIHRIKE5O91k9G");
        assert!(PasswordHasher::new().unwrap().verify(&hash, b"p").await);
        assert!(!PasswordHasher::new().unwrap().verify(&hash, b"wrong").await);
        assert!(!PasswordHasher::new().unwrap().verify(&PasswordHash::new("no hash"), b"wrong").await);
    }

    #[test]
    fn cache_is_bounded_and_evicts_the_oldest() {
        let mut cache = PasswordCache::default();
        let name = |n: usize| {
            let mut name = [0; 32];
            name[..8].copy_from_slice(&n.to_le_bytes());
            name
        };
        for n in 0..=MAX_CACHED_RESULTS {
            cache.insert(name(n), n % 2 == 0);
            cache.insert(name(n + 1_000_000), true);
        }
        assert!(cache.accepted.len() <= MAX_CACHED_RESULTS && cache.rejected.len() <= MAX_CACHED_RESULTS);
        assert_eq!(cache.get(&name(0)), None);
        assert_eq!(cache.get(&name(MAX_CACHED_RESULTS + 1_000_000)), Some(true));
        assert_eq!(cache.get(&name(1)), Some(false));
    }
}
