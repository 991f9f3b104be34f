//! The endpoint list: order of preference and failure notifications.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use url::Url;

/// Maximum number of endpoints learned from the member list, in addition to the configured ones. No store is expected to
/// have this many members.
const MAX_LEARNED_ENDPOINTS: usize = 32;

/// Time after a failed request in which a retry is expected. A presence refresh needs less for an attempt and its backoff.
const RETRY_PERIOD: Duration = Duration::from_secs(3);

/// Known endpoints, shared by all clones of a client so that every request benefits from a failover.
#[derive(Debug)]
pub(crate) struct Endpoints {
    /// Fixed-size storage for the endpoints, filled from the front. Entries are never removed or moved.
    slots: Box<[OnceLock<EndpointState>]>,
    count: AtomicUsize,
    /// Lock that is held while an endpoint is added to the list.
    add_lock: Mutex<()>,
    /// List index of the endpoint to try first, normally the one that responded most recently.
    preferred_index: AtomicUsize,
    /// List index of the endpoint that the client chose at startup. After a failover, the client switches back to this
    /// endpoint. Only daemons set it.
    initial_endpoint_index: OnceLock<usize>,
    /// When a request has last failed at all endpoints, unless one has responded since.
    unavailable_at: Mutex<Option<Instant>>,
}

#[derive(Debug)]
struct EndpointState {
    url: Url,
    /// Number of failed requests to this endpoint. Key watches that use the endpoint subscribe to this counter, and
    /// switch to another endpoint when it changes.
    failures: watch::Sender<u64>,
}

impl Endpoints {
    pub(crate) fn new(urls: Vec<Url>) -> Self {
        let this = Self {
            slots: (0..urls.len() + MAX_LEARNED_ENDPOINTS).map(|_| OnceLock::new()).collect(),
            count: AtomicUsize::new(0),
            add_lock: Mutex::new(()),
            preferred_index: AtomicUsize::new(0),
            initial_endpoint_index: OnceLock::new(),
            unavailable_at: Mutex::new(None),
        };
        urls.into_iter().for_each(|url| this.add(url));
        this
    }

    /// Appends the URLs that are not in the list yet.
    pub(crate) fn add_missing_urls(&self, urls: impl IntoIterator<Item = Url>) {
        for url in urls {
            if !self.urls().contains(&url) {
                self.add(url);
            }
        }
    }

    fn add(&self, url: Url) {
        let _adding = self.add_lock.lock().expect("endpoints lock poisoned");
        let state = EndpointState { url, failures: watch::Sender::new(0) };
        // If the list is full, drop the URL: there are enough endpoints already.
        if self.slots.get(self.len()).is_some_and(|free| free.set(state).is_ok()) {
            self.count.fetch_add(1, Ordering::Release);
        }
    }

    fn state(&self, position: usize) -> &EndpointState {
        self.slots[position % self.len()].get().expect("endpoint slots below the count are filled")
    }

    pub(crate) fn len(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }

    pub(crate) fn urls(&self) -> Vec<Url> {
        (0..self.len()).map(|position| self.url(position).clone()).collect()
    }

    pub(crate) fn url(&self, position: usize) -> &Url {
        &self.state(position).url
    }

    /// Returns the position of the endpoint to try first.
    pub(crate) fn preferred_index(&self) -> usize {
        self.preferred_index.load(Ordering::Relaxed)
    }

    pub(crate) fn initial_endpoint_index(&self) -> Option<usize> {
        self.initial_endpoint_index.get().copied()
    }

    /// Makes the endpoint at `position` the preferred endpoint, and the one to return to after a failover. Only the
    /// first call has an effect.
    pub(crate) fn set_initial_endpoint_index(&self, position: usize) {
        if self.initial_endpoint_index.set(position).is_ok() {
            self.record_success(position);
        }
    }

    /// Returns the list indexes of all endpoints in the order in which to try them, starting with the preferred
    /// endpoint.
    pub(crate) fn failover_order(&self) -> Vec<usize> {
        let (first, count) = (self.preferred_index(), self.len());
        (0..count).map(|step| (first + step) % count).collect()
    }

    /// Records that the endpoint at `position` responded, so that later requests try it first.
    pub(crate) fn record_success(&self, position: usize) {
        self.preferred_index.store(position, Ordering::Relaxed);
        *self.unavailable_at.lock().expect("endpoints lock poisoned") = None;
    }

    pub(crate) fn record_failure_of_all(&self) {
        *self.unavailable_at.lock().expect("endpoints lock poisoned") = Some(Instant::now());
    }

    /// Returns whether requests keep failing at all endpoints, and will therefore notice when the store is back.
    pub(crate) fn is_outage_observed(&self) -> bool {
        self.unavailable_at
            .lock()
            .expect("endpoints lock poisoned")
            .is_some_and(|at| at.elapsed() < RETRY_PERIOD)
    }

    /// Records that a request to the endpoint at `position` failed, and notifies the watches that use this endpoint. If
    /// it was the preferred endpoint, the next one in the list becomes preferred.
    pub(crate) fn record_failure(&self, position: usize) {
        let next = (position + 1) % self.len();
        // If the exchange fails, another request has already chosen a different endpoint, and that choice is kept.
        let _ = self.preferred_index.compare_exchange(position, next, Ordering::Relaxed, Ordering::Relaxed);
        self.state(position).failures.send_modify(|count| *count += 1);
    }

    /// Subscribes to future failures of the endpoint at `position`.
    pub(crate) fn subscribe_to_failures(&self, position: usize) -> watch::Receiver<u64> {
        self.state(position).failures.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three_endpoints() -> Endpoints {
        Endpoints::new(
            (1..=3).map(|n| Url::parse(&format!("http://127.0.0.{n}:1/")).expect("a URL")).collect(),
        )
    }

    #[test]
    fn failover_starts_at_the_last_successful_endpoint() {
        let endpoints = three_endpoints();
        assert_eq!(endpoints.failover_order(), [0, 1, 2]);
        endpoints.record_success(2);
        assert_eq!(endpoints.failover_order(), [2, 0, 1]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_outage_is_observed_until_a_request_succeeds_or_none_is_retried() {
        let endpoints = three_endpoints();
        endpoints.record_failure_of_all();
        assert!(endpoints.is_outage_observed());
        endpoints.record_success(1);
        assert!(!endpoints.is_outage_observed());
        endpoints.record_failure_of_all();
        tokio::time::sleep(RETRY_PERIOD).await;
        assert!(!endpoints.is_outage_observed());
    }

    #[test]
    fn learned_endpoints_are_appended_without_duplicates() {
        let endpoints = three_endpoints();
        let url = |n: usize| Url::parse(&format!("http://127.0.0.{n}:1/")).expect("a URL");
        endpoints.add_missing_urls([url(2), url(4), url(4)]);
        assert_eq!((endpoints.failover_order(), endpoints.url(3)), (vec![0, 1, 2, 3], &url(4)));
        endpoints.add_missing_urls((5..200).map(url));
        assert_eq!(endpoints.len(), 3 + MAX_LEARNED_ENDPOINTS);
    }

    #[test]
    fn only_the_failure_of_the_first_choice_changes_the_order() {
        let endpoints = three_endpoints();
        endpoints.record_failure(1);
        assert_eq!(endpoints.failover_order(), [0, 1, 2]);
        endpoints.record_failure(0);
        assert_eq!(endpoints.failover_order(), [1, 2, 0]);
    }

    #[test]
    fn failure_subscription_is_per_endpoint() {
        let endpoints = three_endpoints();
        let (first, second) = (endpoints.subscribe_to_failures(0), endpoints.subscribe_to_failures(1));
        endpoints.record_failure(0);
        assert!(first.has_changed().expect("the sender lives"));
        assert!(!second.has_changed().expect("the sender lives"));
    }
}
