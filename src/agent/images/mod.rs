//! Removes the container images that this machine has pulled for the cluster's units, once nothing names them.
//!
//! podman does not record who has pulled an image. The agent therefore lists the images before and after a pull, and
//! keeps the new ones in a `ledger`. `references` reads what the units and their revisions name; `podman` runs the commands.

mod ledger;
mod podman;
mod references;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, Notify};
use tokio::time::{Instant, sleep, timeout};

use muster_base::clock::wall_time;
use muster_base::process;
use muster_base::util::log_throttle::LogThrottle;
use muster_client::{Client, Mirror};
use muster_systemd::Systemd;

use crate::units::state_file;
use ledger::{ImageLedger, ImageName, LocalImage};
pub(crate) use podman::has_foreign_container;
use references::ReferenceReader;

const FILE_NAME: &str = "images.json";

/// Time from a change of this machine's units to the removal, so that one removal follows a whole update.
const REMOVAL_DELAY: Duration = Duration::from_secs(10);
/// Time between two removals without such a change. A revision can also leave the history of a unit that runs elsewhere.
const REMOVAL_INTERVAL: Duration = Duration::from_secs(3600);
/// Pause after a removal for each unit record that it has read, which limits the load on the store of a large cluster.
const DELAY_PER_UNIT: Duration = Duration::from_millis(100);

/// The images that this machine has pulled; cheap to clone.
#[derive(Clone)]
pub(crate) struct PulledImages(Arc<Shared>);

struct Shared {
    systemd: Systemd,
    directory: PathBuf,
    state: Mutex<State>,
    /// Wakes the removal, which does nothing while the ledger is empty.
    claimed: Notify,
}

#[derive(Default)]
struct State {
    ledger: ImageLedger,
    saved: ImageLedger,
    listing: Vec<LocalImage>,
    /// Time at which the command that gave `listing` began.
    listed_at: Option<Instant>,
    /// Number of times that a unit was about to use an image.
    uses: u64,
}

impl PulledImages {
    pub(crate) fn load(directory: &Path, systemd: Systemd) -> Self {
        let ledger: ImageLedger = state_file::load(directory, FILE_NAME).unwrap_or_default();
        let state = Mutex::new(State { saved: ledger.clone(), ledger, ..State::default() });
        Self(Arc::new(Shared { systemd, directory: directory.into(), state, claimed: Notify::new() }))
    }

    /// Runs `pull`, and takes note of the images that it brings under `names`.
    pub(crate) async fn track_pull<T>(&self, names: &[String], pull: impl Future<Output = T>) -> T {
        let names = self.claim(names, true).await;
        let output = pull.await;
        if !names.is_empty() {
            let ended = Instant::now();
            let mut state = self.0.state.lock().await;
            log_failure(self.list(&mut state, ended).await);
            state.ledger.release(&names);
            log_failure(self.save(&mut state).await);
        }
        output
    }

    /// Takes note that a service is about to pull those of `names` that are missing.
    pub(crate) async fn expect_pull(&self, names: &[String]) {
        self.claim(names, false).await;
    }

    /// Returns the names under which a new image may arrive. With `may_replace`, that includes a tag that exists.
    async fn claim(&self, names: &[String], may_replace: bool) -> Vec<ImageName> {
        let asked_at = Instant::now();
        let mut state = self.0.state.lock().await;
        state.uses += 1;
        let may_arrive = |state: &State, name: &ImageName| {
            !name.is_local()
                && (may_replace && !name.has_digest()
                    || !state.listing.iter().any(|image| name.matches(image)))
        };
        let mut names: Vec<ImageName> = names.iter().map(|name| ImageName::parse(name)).collect();
        // The last listing spares most starts a call of podman.
        names.retain(|name| may_arrive(&state, name));
        if names.is_empty() || log_failure(self.list(&mut state, asked_at).await).is_none() {
            return Vec::new();
        }
        names.retain(|name| may_arrive(&state, name));
        let State { ledger, listing, .. } = &mut *state;
        ledger.claim(&names, listing, wall_time());
        log_failure(self.save(&mut state).await);
        self.0.claimed.notify_one();
        names
    }

    /// Lists the images and updates the ledger, unless another caller has done so since `not_before`.
    async fn list(&self, state: &mut State, not_before: Instant) -> Result<(), String> {
        if state.listed_at < Some(not_before) {
            let began = Instant::now();
            (state.listing, state.listed_at) = (podman::list_images(&self.0.systemd).await?, Some(began));
            state.ledger.observe(&state.listing, wall_time());
        }
        Ok(())
    }

    async fn save(&self, state: &mut State) -> Result<(), String> {
        if state.ledger != state.saved {
            let (directory, ledger) = (self.0.directory.clone(), state.ledger.clone());
            let saved = process::run_blocking(move || state_file::save(&directory, FILE_NAME, &ledger)).await;
            saved.map_err(|error| format!("cannot save {FILE_NAME}: {error}"))?;
            state.saved = state.ledger.clone();
        }
        Ok(())
    }

    /// Removes unneeded images after each change of `assignments`, until the future is dropped.
    pub(crate) async fn remove_unneeded(self, client: Client, mut assignments: Mirror) {
        let mut reader = ReferenceReader::new(client);
        loop {
            while self.0.state.lock().await.ledger.is_empty() {
                self.0.claimed.notified().await;
            }
            sleep(REMOVAL_DELAY).await;
            let is_complete = log_failure(self.remove_once(&mut reader).await) != Some(false);
            sleep(DELAY_PER_UNIT * reader.unit_count()).await;
            if is_complete {
                let _ = timeout(REMOVAL_INTERVAL, assignments.changed()).await;
            }
        }
    }

    /// Returns false if it must be repeated, because a unit has asked for an image meanwhile.
    async fn remove_once(&self, reader: &mut ReferenceReader) -> Result<bool, String> {
        let mut state = self.0.state.lock().await;
        self.list(&mut state, Instant::now()).await?;
        // A full disk must not keep images from being removed.
        log_failure(self.save(&mut state).await);
        let (mut candidates, uses) = (state.ledger.removable(&state.listing), state.uses);
        drop(state);
        if candidates.is_empty() {
            return Ok(true);
        }
        // The records are read after the listing, so they have the revision for which any listed image was pulled.
        let needed = reader.read().await?;
        candidates.retain(|image| !needed.iter().any(|name| name.matches(image)));
        for image in candidates {
            let mut state = self.0.state.lock().await;
            if state.uses != uses {
                return Ok(false);
            }
            if log_failure(podman::remove_image(&self.0.systemd, &image).await).is_some() {
                tracing::info!(image = image.id, names = ?image.names, "removed an image that no unit or revision names");
                state.listing.retain(|listed| listed.id != image.id);
                state.ledger.forget(&image);
                log_failure(self.save(&mut state).await);
            }
        }
        Ok(true)
    }
}

fn log_failure<T>(result: Result<T, String>) -> Option<T> {
    static THROTTLE: LogThrottle = LogThrottle::new();
    if let Err(error) = &result
        && THROTTLE.should_log_now()
    {
        tracing::warn!(error, "cannot keep track of pulled container images; old ones may stay on disk");
    }
    result.ok()
}

/// Fuzz target for the names of images; see `tests/fuzz`.
#[cfg(feature = "test-hooks")]
pub fn fuzz_image_name(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    let entry = serde_json::json!({"Id": "a", "Names": [text, format!("{text}:latest")], "Containers": 0});
    let image = serde_json::from_value(entry).expect("a complete entry");
    assert!(
        ImageName::parse(&text).matches(&image)
            || text.contains(['%', '$', '@'])
            || text.starts_with("docker")
    );
}
