//! A sled database that can be closed to free its cache, and that opens again on its next use.
//!
//! sled's cache limit does not bound memory. Each of the cache's 256 shards evicts only at every 64th access and always
//! keeps one page, so a database holds tens of MiB for as long as it is open.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

const SLED_CACHE_BYTES: u64 = 256 << 10;

/// Estimated cache size above which [`JournalDatabase::trim_cache`] closes the database.
const MAX_IDLE_CACHE_BYTES: usize = 2 << 20;

/// Maximum wait for sled's background threads to unlock a database that was just closed.
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(4);
const UNLOCK_POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(crate) struct JournalDatabase {
    directory: PathBuf,
    /// `None` while the database is closed.
    open: Mutex<Option<Arc<sled::Db>>>,
    is_deleted: AtomicBool,
    /// Estimate of the bytes that have entered the cache since the database was opened.
    cached_bytes: AtomicUsize,
}

/// sled's own output would list all pages.
impl std::fmt::Debug for JournalDatabase {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("JournalDatabase")
    }
}

fn open_sled(directory: &Path) -> io::Result<Arc<sled::Db>> {
    let deadline = Instant::now() + UNLOCK_TIMEOUT;
    loop {
        // sled's flusher thread would wake while the node is idle; the writer flushes instead.
        let config =
            sled::Config::new().path(directory).flush_every_ms(None).cache_capacity(SLED_CACHE_BYTES);
        match config.mode(sled::Mode::LowSpace).open() {
            Ok(database) => return Ok(Arc::new(database)),
            Err(error) if !error.to_string().contains("could not acquire lock") => return Err(error.into()),
            Err(_) if Instant::now() < deadline => std::thread::sleep(UNLOCK_POLL_INTERVAL),
            Err(_) => return Err(io::Error::new(io::ErrorKind::WouldBlock, "its database is still open")),
        }
    }
}

impl JournalDatabase {
    pub(crate) fn open_or_create(directory: &Path) -> io::Result<Arc<Self>> {
        Ok(Arc::new(Self {
            directory: directory.into(),
            open: Mutex::new(Some(open_sled(directory)?)),
            is_deleted: AtomicBool::new(false),
            cached_bytes: AtomicUsize::new(0),
        }))
    }

    fn lock(&self) -> MutexGuard<'_, Option<Arc<sled::Db>>> {
        self.open.lock().expect("journal database lock poisoned")
    }

    /// Returns the database, which stays open while the handle exists.
    pub(crate) fn handle(&self) -> io::Result<Arc<sled::Db>> {
        let mut open = self.lock();
        if let Some(database) = &*open {
            return Ok(database.clone());
        }
        if self.is_deleted() || !self.directory.try_exists()? {
            return Err(io::Error::new(io::ErrorKind::NotFound, "a database was deleted"));
        }
        Ok(open.insert(open_sled(&self.directory)?).clone())
    }

    pub(crate) fn count_cached_bytes(&self, bytes: usize) {
        self.cached_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Closes the database if its cache is large and no handle exists.
    pub(crate) fn trim_cache(&self) {
        if self.cached_bytes.load(Ordering::Relaxed) <= MAX_IDLE_CACHE_BYTES {
            return;
        }
        let mut open = self.lock();
        if open.take_if(|database| Arc::strong_count(database) == 1).is_some() {
            self.cached_bytes.store(0, Ordering::Relaxed);
        }
    }

    /// Keeps readers from opening the database again, which would recreate its files.
    pub(crate) fn mark_deleted(&self) {
        self.is_deleted.store(true, Ordering::SeqCst);
        *self.lock() = None;
    }

    pub(crate) fn is_deleted(&self) -> bool {
        self.is_deleted.load(Ordering::SeqCst)
    }
}
