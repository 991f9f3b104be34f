//! `muster kv import`.

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};

use futures_util::{StreamExt, TryStreamExt, stream};

use muster_base::clock::wall_time;
use muster_base::util::limited_read;
use muster_client::{Client, PutOptions};
use muster_store::backup::etcd04_snapshot::{Etcd04Snapshot, ImportStep};

use super::output::{KvOutput, STORE_ERROR_EXIT_STATUS};
use crate::Failure;

/// Minimum TTL of an imported key. Shorter TTLs are raised, so that keys do not expire before clients can use them.
const MIN_IMPORTED_TTL_SECONDS: i64 = 300;

/// Import the keys of an etcd 0.4 snapshot
#[derive(clap::Args, Debug)]
#[command(
    after_help = "The snapshot is a file from etcd's data directory (snapshot/TERM_INDEX.ss), or a download from \
     /v2/migration/snapshot of a running etcd 0.4. TTLs below 300 seconds are raised to 300. Existing keys are \
     overwritten."
)]
pub(super) struct Import {
    /// Snapshot file
    #[arg(long, value_name = "FILE")]
    snap: PathBuf,

    /// Also import this hidden key and everything below it; may be repeated
    #[arg(long, value_name = "KEY")]
    hidden: Vec<String>,

    /// Number of concurrent writers
    #[arg(short = 'c', default_value = "10", value_name = "COUNT")]
    clients: NonZeroUsize,
}

impl Import {
    pub(crate) async fn run(self, client: &Client, output: &KvOutput) -> Result<(), Failure> {
        import_snapshot(&self.snap, &self.hidden, self.clients, client, output).await
    }
}

/// Imports the keys of an etcd 0.4 snapshot file. Hidden keys, whose names start with `_`, are imported only if `hidden`
/// lists them.
pub async fn import_snapshot(
    path: &Path,
    hidden: &[String],
    clients: NonZeroUsize,
    client: &Client,
    output: &KvOutput,
) -> Result<(), Failure> {
    const MAX_SNAPSHOT_BYTES: usize = 512 << 20;
    let bytes = match limited_read::file(path, MAX_SNAPSHOT_BYTES) {
        Ok(bytes) => bytes,
        Err(error) => {
            outln!("cannot read snapshot file {}", path.display());
            // etcdctl names no cause.
            let is_too_large = error.kind() == std::io::ErrorKind::FileTooLarge;
            return Err(Failure::with_code(1, if is_too_large { error.to_string() } else { String::new() }));
        }
    };
    let snapshot = Etcd04Snapshot::parse(&bytes).map_err(|problem| {
        errln!("cannot use {}: {problem}", path.display());
        Failure::with_code(1, "")
    })?;
    outln!("starting to import snapshot {} with {clients} clients", path.display());
    let now = wall_time();
    let mut steps = Vec::new();
    for tree in std::iter::once("/").chain(hidden.iter().map(String::as_str)) {
        let Some(found) = snapshot.import_steps(tree, now) else {
            errln!("Error:  100: Key not found ({tree}) [{}]", snapshot.index());
            return Err(Failure::with_code(STORE_ERROR_EXIT_STATUS, ""));
        };
        steps.extend(found);
    }
    let keys = steps.iter().filter(|step| matches!(step, ImportStep::Write { .. })).count();
    stream::iter(steps)
        .map(Ok)
        .try_for_each_concurrent(clients.get(), |step| apply_import_step(step, client, output))
        .await?;
    outln!("finished importing {keys} keys");
    Ok(())
}

async fn apply_import_step(step: ImportStep, client: &Client, output: &KvOutput) -> Result<(), Failure> {
    let (key, value, ttl) = match step {
        ImportStep::EnterDirectory(dir) => {
            errln!("entering dir: {dir}");
            return Ok(());
        }
        ImportStep::Write { key, value, ttl } => (key, value, ttl),
    };
    errln!("copying key: {key}");
    let ttl = ttl.filter(|ttl| *ttl != 0).map(|ttl| {
        if ttl < MIN_IMPORTED_TTL_SECONDS {
            errln!("extending key {key}'s ttl to {MIN_IMPORTED_TTL_SECONDS} seconds");
        }
        ttl.max(MIN_IMPORTED_TTL_SECONDS).unsigned_abs()
    });
    let options = PutOptions { value: Some(value), ttl, ..PutOptions::default() };
    client.put(&key, &options).await.map(drop).map_err(|error| {
        errln!("failed to copy key: {}", output.error_text(&error));
        Failure::with_code(1, "")
    })
}
