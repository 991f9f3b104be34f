//! Carries out the requests of `muster kv forget` on this member.

use std::io;
use std::path::Path;
use std::time::Duration;

use muster_base::util::backoff::Backoff;
use muster_keyspace::{Command, Key, WriteContent};
use muster_model::erasure::{ERASURE_REQUESTS_DIR, ErasureReport, Erasures};

use crate::Store;
use crate::journal::JOURNAL_DIR;

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(600));

struct Eraser<'a> {
    store: &'a Store,
    data_dir: &'a Path,
    report_key: Key,
}

/// Follows the requests. The member must have caught up with the log, or it would repeat finished ones.
pub(super) async fn erase_on_request(store: &Store, data_dir: &Path) -> ! {
    let report_key = ErasureReport::key(&format!("{:x}", store.node().identity().member));
    let report_key = Key::parse(report_key.as_bytes()).expect("a member id is a valid key name");
    let eraser = Eraser { store, data_dir, report_key };
    let (mut changes, mut backoff) = (store.node().state().signals().watch_cluster_changes(), RETRY_BACKOFF);
    loop {
        let result = eraser.handle_open_requests().await;
        match &result {
            Ok(()) => backoff = RETRY_BACKOFF,
            Err(error) => tracing::warn!(%error, "cannot erase past values for `muster kv forget`; retrying"),
        }
        tokio::select! {
            _ = changes.changed() => {}
            () = async { backoff.wait().await }, if result.is_err() => {}
        }
    }
}

impl Eraser<'_> {
    async fn handle_open_requests(&self) -> io::Result<()> {
        let (done, erasures) = self.open_requests();
        let Some(index) = erasures.last_index() else { return Ok(()) };
        if let Err(error) = self.erase(done, erasures).await {
            self.report(done, Some(error.to_string())).await?;
            return Err(error);
        }
        tracing::info!(index, "erased past values for `muster kv forget`");
        self.report(index, None).await
    }

    /// Returns the store index up to which requests are done, and the later requests.
    fn open_requests(&self) -> (u64, Erasures) {
        let state = self.store.node().state().read();
        let report = state.keyspace.find(&self.report_key);
        let done = report.map_or(0, |it| ErasureReport::parse(it.value(), it.modified).index);
        let open =
            state.keyspace.descendants(ERASURE_REQUESTS_DIR.as_bytes()).filter(|it| it.modified > done);
        (
            done,
            Erasures(
                open.filter_map(|it| Some((it.modified, serde_json::from_slice(it.value()).ok()?))).collect(),
            ),
        )
    }

    async fn erase(&self, done: u64, erasures: Erasures) -> io::Result<()> {
        let node = self.store.node();
        let history = node.state().read().keyspace.history().clone();
        if let Some(last) = history.iter().filter(|it| erasures.cover(it.key().as_bytes(), it.index)).last() {
            node.state().drop_history_until(last.index);
        }
        drop(history);
        // Once this write is applied, the journal has been given every change before the requests.
        self.report(done, None).await?;
        let directory = self.data_dir.join(JOURNAL_DIR);
        match &self.store.feed.journal {
            Some(journal) => journal.erase(erasures).await.map_err(io::Error::other)?,
            None if directory.try_exists()? => {
                let directory = directory.display();
                return Err(io::Error::other(format!(
                    "its journal is switched off, but {directory} still exists; delete that directory"
                )));
            }
            None => {}
        }
        node.discard_log_files(|| self.report(done, None)).await
    }

    async fn report(&self, index: u64, error: Option<String>) -> io::Result<()> {
        let json = serde_json::to_string(&ErasureReport { index, error })?;
        let content = WriteContent { value: json.as_str().into(), ..Default::default() };
        let command = Command::Set { key: self.report_key.clone(), dir: false, content };
        self.store.propose(command).await.map(drop).map_err(io::Error::other)
    }
}
