//! `muster kv get` and `ls`.

use muster_client::{Client, GetOptions};
use muster_timeline::PointInTime;

use super::history;
use super::output::KvOutput;
use crate::Failure;

/// Consistency of a read.
#[derive(clap::Args, Debug)]
struct QuorumArgs {
    /// Require a quorum for the read. With --quorum=false, read the node's local copy, which may be stale
    /// [default: true on a Muster store]
    #[arg(short, long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    quorum: Option<bool>,
}

/// Print a key's value
#[derive(clap::Args, Debug)]
pub(super) struct GetKeyArgs {
    /// The key to read
    pub(super) key: String,

    /// Print the value at a past store index, or at a time such as 2h or '2026-12-24 18:00'
    #[arg(long, value_name = "TIME|INDEX", value_parser = history::parse_point_in_time, conflicts_with = "quorum")]
    at: Option<PointInTime>,

    #[command(flatten)]
    freshness: QuorumArgs,
}

impl GetKeyArgs {
    pub(crate) async fn run(self, client: &Client, output: &KvOutput) -> Result<(), Failure> {
        if let Some(point) = self.at {
            return history::print_past_value(&self.key, point, client, output).await;
        }
        let options = GetOptions { quorum: self.freshness.quorum, ..GetOptions::default() };
        print_key_value(&self.key, &options, client, output).await
    }
}

/// Prints a key's value. Fails with status 1 for a directory.
pub async fn print_key_value(
    key: &str,
    options: &GetOptions,
    client: &Client,
    output: &KvOutput,
) -> Result<(), Failure> {
    let answer = client.get(key, options).await.map_err(|error| output.report_store_error(error))?;
    if answer.node.dir {
        errln!("{}: is a directory", answer.node.key);
        return Err(Failure::with_code(1, ""));
    }
    output.print_response(&answer)
}

/// List a directory's keys, one per line
#[derive(clap::Args, Debug)]
pub(super) struct ListKeysArgs {
    /// The directory to list
    #[arg(default_value = "/")]
    pub(super) key: String,

    /// List subdirectories recursively
    #[arg(short, long)]
    recursive: bool,

    /// Sort by key
    #[arg(long)]
    sort: bool,

    /// Append a slash to directories
    #[arg(short = 'p')]
    mark_directories: bool,

    #[command(flatten)]
    freshness: QuorumArgs,
}

impl ListKeysArgs {
    pub(crate) async fn run(self, client: &Client, output: &KvOutput) -> Result<(), Failure> {
        let options = GetOptions {
            recursive: self.recursive,
            sorted: self.sort,
            quorum: self.freshness.quorum,
            ..GetOptions::default()
        };
        list_keys(&self.key, &options, self.mark_directories, client, output).await
    }
}

/// Prints the keys in a directory, or `key` itself if it is not a directory.
pub async fn list_keys(
    key: &str,
    options: &GetOptions,
    mark_directories: bool,
    client: &Client,
    output: &KvOutput,
) -> Result<(), Failure> {
    let answer = client.get(key, options).await.map_err(|error| output.report_store_error(error))?;
    output.print_listing(&answer, mark_directories)
}
