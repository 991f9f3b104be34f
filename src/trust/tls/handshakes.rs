//! Limits concurrent TLS handshakes, which cost CPU and memory before the client is authenticated.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

const MAX_HANDSHAKES: usize = 1024;

/// Maximum concurrent handshakes from one IP address, so that one client cannot exhaust the listener's limit.
const MAX_HANDSHAKES_PER_ADDRESS: usize = 256;

/// Counts running handshakes by IP address. Clones share the counts.
#[derive(Clone, Debug, Default)]
pub(crate) struct HandshakeLimiter(Arc<Mutex<BTreeMap<IpAddr, usize>>>);

#[derive(Debug)]
pub(crate) struct HandshakePermit {
    limiter: HandshakeLimiter,
    client_ip: IpAddr,
}

impl HandshakeLimiter {
    /// Acquires a permit for one handshake with the client at `from`. Returns `None` if a limit is reached.
    pub(crate) fn try_acquire(&self, from: IpAddr) -> Option<HandshakePermit> {
        let mut open = self.0.lock().expect("handshakes lock poisoned");
        let address_count = open.get(&from).copied().unwrap_or_default();
        if address_count >= MAX_HANDSHAKES_PER_ADDRESS || open.values().sum::<usize>() >= MAX_HANDSHAKES {
            return None;
        }
        open.insert(from, address_count + 1);
        Some(HandshakePermit { limiter: self.clone(), client_ip: from })
    }
}

impl Drop for HandshakePermit {
    fn drop(&mut self) {
        // Skip a poisoned lock: panicking during an unwind would abort the process.
        let Ok(mut open) = self.limiter.0.lock() else { return };
        if let Some(count) = open.get_mut(&self.client_ip) {
            *count -= 1;
            if *count == 0 {
                open.remove(&self.client_ip);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handshakes_are_limited_per_address_and_in_total() {
        let (all, address) = (HandshakeLimiter::default(), |last| IpAddr::from([10, 0, 0, last]));
        let mut open: Vec<HandshakePermit> =
            (0..MAX_HANDSHAKES_PER_ADDRESS).map(|_| all.try_acquire(address(1)).unwrap()).collect();
        assert!(all.try_acquire(address(1)).is_none());
        while open.len() < MAX_HANDSHAKES {
            open.push(all.try_acquire(address(u8::try_from(2 + open.len() % 100).unwrap())).unwrap());
        }
        assert!(all.try_acquire(address(200)).is_none());
        open.pop();
        assert!(all.try_acquire(address(200)).is_some());
        drop(open);
        assert!(all.0.lock().unwrap().is_empty());
    }
}
