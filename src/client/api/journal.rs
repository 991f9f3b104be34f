//! Reads a store node's journal of changes. Muster extension.

use std::time::Duration;

use url::{Url, form_urlencoded};

use muster_model::journal::{JOURNAL_PATH, JournalPage, JournalQuery, JournalSelector};

use crate::Client;
use crate::error::ClientError;
use crate::request::{EndpointRequest, HttpReply};

/// HTTP status that a store node returns if its journal is disabled or cannot be written.
const JOURNAL_UNAVAILABLE_STATUS: u16 = 409;

const NOT_FOUND: u16 = 404;

#[derive(Clone, Debug, thiserror::Error)]
pub enum JournalError {
    /// The store keeps no journal, or its journal cannot answer the query. The string says why.
    #[error("{0}")]
    NoJournal(String),
    #[error(transparent)]
    Client(#[from] ClientError),
}

impl Client {
    /// Reads one page from the first endpoint that has a journal.
    pub async fn read_journal(&self, query: &JournalQuery) -> Result<JournalPage, JournalError> {
        self.require_v2()?;
        if self.v3_backend.is_some() {
            let problem = "the journal covers only the v2 keyspace, but client.api is 3";
            return Err(JournalError::NoJournal(problem.into()));
        }
        let request = EndpointRequest { query: query_string(query), ..EndpointRequest::get(JOURNAL_PATH) };
        if query.wait_seconds == 0 {
            let (reply, endpoint) = self.send_idempotent(&request).await?;
            match parse_page(&reply, &endpoint) {
                Err(JournalError::NoJournal(_)) if self.endpoints().len() > 1 => {}
                result => return result,
            }
        }
        // Try one endpoint at a time, without hedging: a slow reply to a long poll does not indicate a failure.
        let timeout = self.timeout + Duration::from_secs(query.wait_seconds);
        let (mut attempts, mut refusal) = (Vec::new(), None);
        for position in self.endpoints.failover_order() {
            let endpoint = self.endpoints.url(position);
            match request.send_and_read(&self.watch_http, endpoint, timeout).await {
                Ok(reply) => {
                    match parse_page(&self.require_authorized(&request, reply, endpoint)?.0, endpoint) {
                        Err(error @ JournalError::NoJournal(_)) => refusal = refusal.or(Some(error)),
                        result => return result,
                    }
                }
                Err(failure) => attempts.push(failure.into_attempt(endpoint)),
            }
        }
        Err(refusal.unwrap_or(ClientError::Unavailable { attempts }.into()))
    }

    /// Reads journal pages until `query.limit` entries have arrived or the queried range ends.
    pub async fn read_journal_pages(&self, query: &JournalQuery) -> Result<JournalPage, JournalError> {
        let mut all = self.read_journal(query).await?;
        let mut rest = query.clone();
        while let Some(next) = all.next.filter(|_| all.entries.len() < query.limit) {
            rest.continue_from(next);
            rest.limit = query.limit - all.entries.len();
            let page = self.read_journal(&rest).await?;
            all.entries.extend(page.entries);
            all.next = page.next;
        }
        Ok(all)
    }
}

fn parse_page(reply: &HttpReply, endpoint: &Url) -> Result<JournalPage, JournalError> {
    let address = endpoint.origin().ascii_serialization();
    match reply.status {
        NOT_FOUND => {
            Err(JournalError::NoJournal(format!("the store at {address} keeps no journal: it is not Muster")))
        }
        JOURNAL_UNAVAILABLE_STATUS => {
            Err(JournalError::NoJournal(format!("{address}: {}", reply.to_error(endpoint))))
        }
        _ => Ok(reply.parse(endpoint)?),
    }
}

fn query_string(query: &JournalQuery) -> String {
    let mut form = form_urlencoded::Serializer::new(String::new());
    match &query.selector {
        JournalSelector::Key { key, recursive } => {
            form.append_pair("key", key).append_pair("recursive", &recursive.to_string())
        }
        JournalSelector::Topics(topics) => form.extend_pairs(topics.iter().map(|topic| ("topic", topic))),
    };
    let options = [
        ("after", query.after.map(String::from)),
        ("before", query.before.map(String::from)),
        ("since", query.since.map(|time| time.to_string())),
        ("until", query.until.map(|time| time.to_string())),
        ("order", query.newest_first.then(|| "newest".into())),
        ("limit", Some(query.limit.to_string())),
        ("wait", (query.wait_seconds > 0).then(|| query.wait_seconds.to_string())),
    ];
    form.extend_pairs(options.into_iter().filter_map(|(name, value)| Some((name, value?)))).finish()
}
