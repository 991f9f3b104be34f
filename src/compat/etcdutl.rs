//! Entry point when Muster runs as `etcdutl`: commands for snapshots and for the data directory of a stopped node.

use std::path::Path;
use std::process::ExitCode;

use muster_cli::commands::backup::{verify_backup_file, write_backup_from_data_dir};
use muster_cli::commands::kv::v3::arguments::V3CommandArgs;
use muster_cli::commands::kv::v3::commands::{ETCDUTL_COMMANDS, OUTPUT_FLAGS};
use muster_cli::commands::kv::v3::output::{OutputFormat, ResponsePrinter, print_json, unsupported_error};
use muster_cli::commands::kv::v3::snapshot;
use muster_cli::terminal::say::{self, MessageStyle, print_notice};
use muster_cli::{Failure, block_on};
use muster_config::StoreFragment;
use muster_store::backup::etcd_snapshot::RestoreSource;
use muster_store::backup::file::open_backup;
use muster_store::{self as store, KeyCounts};

use crate::cobra::EmulatedProgram;

const ETCDUTL: EmulatedProgram = EmulatedProgram {
    name: "etcdutl",
    about: "Muster's etcdutl, for snapshots of Muster or etcd and for Muster's data directories",
    commands: ETCDUTL_COMMANDS,
    global_flags: &[OUTPUT_FLAGS],
};

pub(crate) fn main() -> ExitCode {
    say::hide_progress();
    ETCDUTL.main(run)
}

fn run(path: &str, args: V3CommandArgs) -> Result<(), Failure> {
    let printer =
        ResponsePrinter { format: OutputFormat::parse(args.string_flag_value("write-out"))?, is_hex: false };
    let directory = |name: &str| match args.string_flag_value(name) {
        "" => Err(Failure::new(format!("required flag(s) {name:?} not set"))),
        value => Ok(Path::new(value)),
    };
    let read_data_dir = || write_backup_from_data_dir(directory("data-dir")?, &[], |_| Ok(()));
    snapshot::reject_wal_flags(&args)?;
    match path {
        "snapshot status" => snapshot::print_status(&args, printer, MessageStyle::Etcdctl)?,
        "snapshot restore" => snapshot::restore(&args, 0, printer, StoreFragment::default())?,
        "hashkv" => print_hash(&args, printer)?,
        "defrag" => {
            read_data_dir()?;
            errln!(
                "finished defragmenting directory: it is readable, and Muster's files have no space to free"
            );
        }
        "backup" => {
            let (from, to) = (directory("data-dir")?, directory("backup-dir")?);
            block_on(async { Ok(store::copy_data_dir(from, to).await?) })?;
        }
        "check v2store" => {
            let summary = read_data_dir()?;
            if summary.counts != KeyCounts::default() || summary.access.is_v2_enabled {
                return Err(Failure::new("detected custom content in v2store"));
            }
            outln!("No custom content found in v2store.");
        }
        "version" => outln!("etcdutl version: 3.5.30\nAPI version: 3.5"),
        _ => return Err(unsupported_error(format!("{path} is not supported: see `muster help etcdctl`"))),
    }
    Ok(())
}

/// Prints what `endpoint hashkv` prints for a Muster cluster that is restored from the snapshot.
fn print_hash(args: &V3CommandArgs, printer: ResponsePrinter) -> Result<(), Failure> {
    let path = snapshot::file_operand(args, "hashkv requires exactly one argument")?;
    let source = RestoreSource::open(&path, true, print_notice)?;
    let keys = store::load_v3_keys(&verify_backup_file(&source.path)?, &mut open_backup(&source.path)?)?;
    let revision = Some(args.integer_flag_value("rev")).filter(|given| *given > 0).unwrap_or(keys.revision());
    let (hash, compacted) = (keys.hash(revision, &Default::default())?, keys.compact_revision());
    match printer.format {
        OutputFormat::Simple | OutputFormat::Table => {
            let row = vec![hash.to_string(), revision.to_string(), compacted.to_string()];
            printer.print_rows(&["HASH", "HASH REVISION", "COMPACT REVISION"], &[row])
        }
        OutputFormat::Json => print_json(&format!(
            r#"{{"hash":{hash},"hashRevision":{revision},"compactRevision":{compacted}}}"#
        )),
        OutputFormat::Fields => {
            let mut lines = printer.new_buffer();
            lines.write_field("Hash", hash);
            lines.write_field("Hash revision", revision);
            lines.write_field("Compact revision", compacted);
            lines.print()
        }
        OutputFormat::Protobuf => Err(printer.format.unsupported_format_error()),
    }
}
