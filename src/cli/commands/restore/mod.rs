//! `muster restore`: restores a backup into the running cluster or into a new data directory.

mod cluster;
mod data_dir;
mod secrets;
pub(crate) mod warnings;

use std::path::PathBuf;

use muster_store::backup::etcd_snapshot::RestoreSource;

use crate::terminal::consent::Consent;
use crate::terminal::say::print_notice;
use crate::{Context, Failure};

/// Replace all keys of the running cluster with a backup, or create a new cluster from it.
///
/// The whole file is verified before it is sent, and again by every member. The keys are replaced atomically on all
/// members, and the membership does not change. Watchers are told to read again. Keys resume with the TTL that they had
/// left when the backup was taken. What has happened on machines stays: where units run, where their data is, and that an
/// order was carried out.
///
/// With --data-dir, the command works offline and creates the data directory of one member of a new cluster. Run it for
/// each member with the same file and --initial-cluster. Then start the members with `muster store` and the same flags.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// Backup file, or a file from `etcdctl snapshot save`
    #[arg(value_name = "FILE")]
    file: PathBuf,

    /// Replace all keys without asking; without a terminal, the answer is otherwise no
    #[arg(long, short, conflicts_with = "data_dir")]
    yes: bool,

    /// Accept an etcd database without a checksum, as copied from etcd's data directory
    #[arg(long)]
    skip_hash_check: bool,

    /// Replace no keys; use the backup's secret key to make the cluster's secrets readable
    #[arg(long, conflicts_with_all = ["data_dir", "bump_revision", "keep_revision"])]
    only_secret_key: bool,

    #[command(flatten)]
    new: NewMemberArgs,
}

/// The member whose data directory is created.
#[derive(clap::Args, Debug)]
#[command(next_help_heading = "New cluster options")]
struct NewMemberArgs {
    /// Restore into this new or empty data directory instead of a running cluster
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,

    /// The member's name [default: default]
    #[arg(long, requires = "data_dir")]
    name: Option<String>,

    /// Peer URLs to advertise to other members [default: http://localhost:2380]
    #[arg(long, value_name = "URLS", value_delimiter = ',', requires = "data_dir")]
    initial_advertise_peer_urls: Option<Vec<String>>,

    /// Initial members, identical for every member: a=http://10.0.0.1:2380,b=http://10.0.0.2:2380,...
    #[arg(long, value_name = "NAME=URL,...", requires = "data_dir")]
    initial_cluster: Option<String>,

    /// Token that distinguishes clusters with the same URLs [default: etcd-cluster]
    #[arg(long, value_name = "TOKEN", requires = "data_dir")]
    initial_cluster_token: Option<String>,

    /// Add this number to the v3 revision and the v2 index; it must exceed the number of writes since the backup
    /// [default: 1000000000]
    #[arg(long, value_name = "NUMBER", requires = "mark_compacted")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    bump_revision: Option<u64>,

    /// Discard the history before the bumped revision, so that watchers read the keys again
    #[arg(long, requires = "bump_revision")]
    mark_compacted: bool,

    /// Keep the backup's revision and history; a client that resumes a watch may then miss writes without an error
    #[arg(long, conflicts_with = "bump_revision")]
    keep_revision: bool,
}

impl NewMemberArgs {
    fn revision_bump(&self) -> u64 {
        if self.keep_revision {
            0
        } else {
            self.bump_revision.unwrap_or(muster_store::RECOVERY_REVISION_BUMP)
        }
    }
}

pub(crate) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    if args.file.as_os_str() == "-" {
        return Err(Failure::usage(
            "cannot restore from standard input, because the backup is read twice: save it to a file first",
        ));
    }
    let source = RestoreSource::open(&args.file, args.skip_hash_check, print_notice)?;
    if source.is_from_etcd() {
        errln!("muster: {} is a snapshot of etcd; it holds v3 data and no v2 keys", args.file.display());
    }
    if args.only_secret_key {
        secrets::run(&source.path, context)
    } else if args.new.data_dir.is_some() {
        data_dir::run(&source.path, args.new, context)
    } else {
        cluster::run(&source.path, Consent { yes: args.yes }, args.new.revision_bump(), context)
    }
}
