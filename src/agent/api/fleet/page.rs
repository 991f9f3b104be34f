//! Pagination. All pages of a list come from one cached read of the store.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use tokio::time::Instant;

use super::error::AgentApiError;

/// Items per page, as in fleet.
const PAGE_SIZE: usize = 100;
/// Time for which a paginated result stays cached, so that the client can request its remaining pages.
const CACHED_LIST_TTL: Duration = Duration::from_secs(60);
/// Maximum total size of the paginated results in the cache. An evicted result is read from the store again when a
/// client requests its next page.
const MAX_CACHED_BYTES: usize = 64 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FleetListKind {
    Units,
    States,
    Machines,
}

impl FleetListKind {
    /// Returns the name of the JSON field that holds the items.
    fn field_name(self) -> &'static str {
        match self {
            Self::Units => "units",
            Self::States => "states",
            Self::Machines => "machines",
        }
    }
}

/// The items of a list response as (sort key, JSON text) pairs, sorted by key.
pub(crate) type SortedJsonItems = Vec<(String, String)>;

/// Cache of paginated API results, from which requests for later pages are answered.
#[derive(Default)]
pub(crate) struct ListCache {
    lists: Mutex<VecDeque<CachedList>>,
    /// Lock that allows only one list to be read from the store at a time, because a list may be large.
    read_lock: tokio::sync::Mutex<()>,
}

struct CachedList {
    list_id: u64,
    cached_at: Instant,
    bytes: usize,
    list: Arc<SortedJsonItems>,
}

#[derive(Debug, PartialEq, Eq)]
struct PageToken {
    kind: String,
    /// Id of the cached list. It is random, so that a client cannot guess the id of another client's list.
    list_id: u64,
    /// Sort key of the last item on the previous page.
    last_key: String,
}

impl PageToken {
    fn encode(&self) -> String {
        URL_SAFE_NO_PAD.encode(format!("{} {:016x} {}", self.kind, self.list_id, self.last_key))
    }

    fn decode(text: &str) -> Option<Self> {
        let text = String::from_utf8(URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).ok()?).ok()?;
        let (kind, rest) = text.split_once(' ')?;
        let (list_id, last_key) = rest.split_once(' ')?;
        let list_id = u64::from_str_radix(list_id, 16).ok()?;
        Some(Self { kind: kind.into(), list_id, last_key: last_key.into() })
    }
}

impl ListCache {
    /// Returns one page of a list as JSON: the page that `token` names, or the first page if there is no token. Calls
    /// `read` to load the list if it is not cached.
    ///
    /// # Errors
    /// The token is invalid for `kind`, or `read` fails.
    pub(crate) async fn get_page(
        &self,
        kind: FleetListKind,
        token: Option<&str>,
        read: impl AsyncFnOnce() -> Result<SortedJsonItems, AgentApiError>,
    ) -> Result<String, AgentApiError> {
        let token = match token.filter(|text| !text.is_empty()) {
            None => None,
            Some(text) => Some(
                PageToken::decode(text)
                    .filter(|token| token.kind == kind.field_name())
                    .ok_or_else(|| AgentApiError::bad_request("invalid value of nextPageToken"))?,
            ),
        };
        let cached = token.as_ref().and_then(|token| Some((token.list_id, self.find(token.list_id)?)));
        let (list_id, list) = match cached {
            Some((list_id, list)) => (list_id, list),
            None => {
                let _read_guard = self.read_lock.lock().await;
                (random_list_id()?, Arc::new(read().await?))
            }
        };
        let begin = token.map_or(0, |token| list.partition_point(|(key, _)| *key <= token.last_key));
        let end = (begin + PAGE_SIZE).min(list.len());
        let mut document = String::from("{");
        if begin < end {
            let items: Vec<&str> = list[begin..end].iter().map(|(_, item)| item.as_str()).collect();
            document.push_str(&format!("\"{}\":[{}]", kind.field_name(), items.join(",")));
        }
        if end < list.len() {
            let next =
                PageToken { kind: kind.field_name().into(), list_id, last_key: list[end - 1].0.clone() };
            document.push_str(&format!(",\"nextPageToken\":\"{}\"", next.encode()));
            self.insert(list_id, list);
        }
        document.push('}');
        Ok(document)
    }

    fn find(&self, list_id: u64) -> Option<Arc<SortedJsonItems>> {
        let cached = self.lists.lock().expect("list cache lock poisoned");
        let found = cached
            .iter()
            .find(|cached| cached.list_id == list_id && cached.cached_at.elapsed() < CACHED_LIST_TTL)?;
        Some(found.list.clone())
    }

    fn insert(&self, list_id: u64, list: Arc<SortedJsonItems>) {
        let mut cached = self.lists.lock().expect("list cache lock poisoned");
        cached.retain(|cached| cached.cached_at.elapsed() < CACHED_LIST_TTL);
        if cached.iter().any(|cached| cached.list_id == list_id) {
            return;
        }
        let bytes = list.iter().map(|(key, item)| key.len() + item.len()).sum();
        cached.push_front(CachedList { list_id, cached_at: Instant::now(), bytes, list });
        let mut sum = 0;
        cached.retain(|cached| {
            sum += cached.bytes;
            sum <= MAX_CACHED_BYTES
        });
    }
}

fn random_list_id() -> Result<u64, AgentApiError> {
    muster_base::util::random::u64()
        .map_err(|error| AgentApiError::internal(format!("cannot generate a random page token: {error}")))
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn list(count: usize) -> SortedJsonItems {
        (0..count).map(|number| (format!("{number:05}"), format!("{{\"n\":{number}}}"))).collect()
    }

    async fn fetch_all_pages(pages: &ListCache, first: usize, later: usize) -> (Vec<usize>, Vec<u64>) {
        let (mut lengths, mut numbers, mut token) = (Vec::new(), Vec::new(), None);
        loop {
            let read = async || Ok(list(if token.is_none() { first } else { later }));
            let page = pages.get_page(FleetListKind::Units, token.as_deref(), read).await.unwrap();
            let page: Value = serde_json::from_str(&page).unwrap();
            let units = page["units"].as_array().cloned().unwrap_or_default();
            lengths.push(units.len());
            numbers.extend(units.iter().filter_map(|unit| unit["n"].as_u64()));
            match page["nextPageToken"].as_str() {
                Some(next) => token = Some(next.to_string()),
                None => return (lengths, numbers),
            }
        }
    }

    #[tokio::test]
    async fn only_an_empty_list_has_an_empty_page() {
        for (count, lengths) in [(0, vec![0]), (100, vec![100]), (101, vec![100, 1]), (300, vec![100; 3])] {
            let (found, numbers) = fetch_all_pages(&ListCache::default(), count, 0).await;
            assert_eq!(found, lengths, "{count}");
            assert_eq!(numbers.len(), count);
        }
        assert_eq!(
            ListCache::default().get_page(FleetListKind::Units, None, async || Ok(list(0))).await.unwrap(),
            "{}"
        );
    }

    #[tokio::test]
    async fn paging_resumes_after_a_cache_miss() {
        let pages = ListCache::default();
        let first = pages.get_page(FleetListKind::Units, None, async || Ok(list(250))).await.unwrap();
        let first: Value = serde_json::from_str(&first).unwrap();
        let token = first["nextPageToken"].as_str();
        let elsewhere = ListCache::default();
        let next = elsewhere.get_page(FleetListKind::Units, token, async || Ok(list(120))).await.unwrap();
        assert!(next.starts_with("{\"units\":[{\"n\":100}") && next.ends_with("{\"n\":119}]}"), "{next}");
        for (kind, token) in [
            (FleetListKind::States, token),
            (FleetListKind::Units, Some("ZAABAA==")),
            (FleetListKind::Units, Some("%")),
        ] {
            let refused = pages.get_page(kind, token, async || Ok(Vec::new())).await.unwrap_err();
            assert_eq!(refused.status, 400);
        }
    }
}
