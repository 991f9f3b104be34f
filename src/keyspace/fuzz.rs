//! Fuzz targets for commands and backups; see `tests/fuzz`.

use serde::de::IgnoredAny;
use sha2::{Digest, Sha256};
use tokio_util::bytes::Bytes;

use muster_base::clock::{LogEntryTimestamp, NANOS_PER_SECOND};
use muster_base::fuzzing::split_into_chunks;
use muster_format::{self as format, CURRENT_VERSION, MIN_DATA_VERSION};

use super::backup::frame::FrameHeader;
use super::backup::{
    BackupEncoder, BackupError, BackupInfo, BackupReader, BackupSummary, RESTORABLE_STORE_INDEX_LIMIT,
};
use super::{AppliedChange, Command, HistoryState, Key, Keyspace, KeyspaceRecord, batch};

/// History length, short enough that events get dropped.
const HISTORY_EVENTS: u64 = 5;

/// A wall clock reading in 2026, in nanoseconds.
const WALL_NANOS: i64 = 1_790_000_000 * NANOS_PER_SECOND;

/// Fuzzes the decoding and execution of keyspace commands. `input` is either an encoded batch, or a sequence of commands
/// that are each preceded by one byte of elapsed time.
///
/// The keyspace is also copied through a snapshot during the run. The copy and the original then apply the same commands
/// and must stay identical.
pub fn command(input: &[u8]) {
    if let Ok(commands) = batch::decode(input) {
        let written = batch::encode(&commands, CURRENT_VERSION).expect("commands can be written");
        assert_eq!(batch::decode(&written).expect("decode the encoded value"), commands);
    }
    let steps: Vec<(i64, Command)> = split_into_chunks(input)
        .filter_map(|piece| {
            let (time, command) = piece.split_first()?;
            Some((
                i64::from(*time).pow(2) * NANOS_PER_SECOND / 4,
                without_next_version_fields(format::decode(command).ok()?),
            ))
        })
        .collect();
    let (mut first, mut second) = (Keyspace::new(HISTORY_EVENTS), None);
    let mut at = LogEntryTimestamp { clock: 0, wall: WALL_NANOS };
    for (position, (time, command)) in steps.iter().enumerate() {
        at = LogEntryTimestamp { clock: at.clock + time, wall: at.wall + time };
        if position == steps.len() / 2 {
            second = Some(copy(&first));
        }
        let (mut changes, mut same) = (Vec::new(), Vec::new());
        let result = first.apply(command, at, &mut changes);
        if let Some(second) = &mut second {
            assert_eq!(second.apply(command, at, &mut same), result, "{command:?}");
            assert_eq!(same, changes, "{command:?}");
        }
        changes.iter().for_each(check_json);
    }
    if let Some(second) = &second {
        assert_eq!(records(second), records(&first));
    }
    check_listing(&first);
}

/// Returns `command` without the dummy `remark` field, which only upgrade tests set.
fn without_next_version_fields(mut command: Command) -> Command {
    #[cfg(feature = "test-hooks")]
    if let Command::Publish { remark, .. } = &mut command {
        *remark = None;
    }
    command
}

/// Copies the keyspace by encoding and decoding a snapshot.
fn copy(keyspace: &Keyspace) -> Keyspace {
    let mut copy = Keyspace::new(HISTORY_EVENTS);
    for record in keyspace.snapshot().records() {
        let bytes = format::encode(&record).expect("a record can be written");
        copy.load_record(format::decode(&bytes).expect("decode the encoded value")).expect("load the record");
    }
    copy
}

/// Returns the snapshot records, without events that are too old to be watched.
fn records(keyspace: &Keyspace) -> Vec<KeyspaceRecord> {
    let oldest = keyspace.history().oldest_index(keyspace.index());
    let counts = |record: KeyspaceRecord| match record {
        KeyspaceRecord::Event(event) if event.index < oldest => None,
        KeyspaceRecord::Past(past) => {
            Some(KeyspaceRecord::Past(HistoryState { last_dropped_index: 0, ..past }))
                .filter(|past| *past != KeyspaceRecord::Past(HistoryState::default()))
        }
        record => Some(record),
    };
    keyspace.snapshot().records().filter_map(counts).collect()
}

fn check_json(change: &AppliedChange) {
    let line = change.event.to_json_line();
    assert!(serde_json::from_slice::<IgnoredAny>(&line).is_ok(), "{}", String::from_utf8_lossy(&line));
}

/// Asserts that a listing does not depend on the chunk size.
fn check_listing(keyspace: &Keyspace) {
    let list = |bytes: usize| {
        let mut listing = keyspace.start_listing(&Key::root(), true, 0).expect("the root is there");
        let mut all = Vec::new();
        while !listing.is_finished() {
            all.extend(listing.next_chunk(bytes));
        }
        all
    };
    let (whole, pieces) = (list(1 << 20), list(1));
    assert_eq!(String::from_utf8_lossy(&pieces), String::from_utf8_lossy(&whole));
    assert!(serde_json::from_slice::<IgnoredAny>(&whole).is_ok(), "{}", String::from_utf8_lossy(&whole));
}

/// Fuzzes the backup reader. If `input` starts with `muster`, it is used as a complete backup file. Otherwise it is
/// split into metadata and records, which are wrapped in a backup file with valid checksums.
pub fn backup(input: &[u8]) {
    let file =
        if input.starts_with(b"muster") { input.to_vec() } else { build_backup(split_into_chunks(input)) };
    let read = read(&file, file.len().max(1));
    assert_eq!(self::read(&file, 5).ok(), read.as_ref().ok().cloned(), "the result depends on the read size");
    let Ok((summary, chunks)) = read else { return };
    let found = Keyspace::from_backup(HISTORY_EVENTS, summary.required_version, |take| {
        chunks.iter().try_for_each(|chunk| take(chunk))
    });
    if summary.index >= RESTORABLE_STORE_INDEX_LIMIT {
        return assert!(found.is_err(), "its next backup could not be read");
    }
    let mut keyspace = found.expect("a backup that was checked is a keyspace");
    let (again, _) = read_whole(&encode_backup(&keyspace, &summary));
    assert_eq!(again.counts, summary.counts);
    // Restored TTLs start at this time.
    let now = LogEntryTimestamp { clock: 3 * NANOS_PER_SECOND, wall: WALL_NANOS };
    let mut changes = Vec::new();
    keyspace.apply(&Command::Expire, now, &mut changes).expect("apply Expire");
    changes.iter().for_each(check_json);
    check_listing(&keyspace);
    assert_eq!(records(&copy(&keyspace)), records(&keyspace));
}

fn build_backup<'a>(mut pieces: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut file =
        format::FileHeader { kind: "backup", format_version: 2, min_reader_version: MIN_DATA_VERSION }
            .to_bytes();
    let mut frame = |bytes: &[u8]| {
        file.extend(FrameHeader::encode(bytes).expect("the length fits"));
        file.extend(bytes);
    };
    frame(pieces.next().unwrap_or_default());
    let (mut records, mut count) = (Vec::new(), 0_u64);
    for piece in pieces {
        // An empty part closes the frame.
        if piece.is_empty() && !records.is_empty() {
            frame(&std::mem::take(&mut records));
            continue;
        }
        records.extend(u32::try_from(piece.len()).expect("the length fits").to_le_bytes());
        records.extend(piece);
        count += 1;
    }
    if !records.is_empty() {
        frame(&records);
    }
    frame(&[]);
    file.extend(count.to_le_bytes());
    let sum = Sha256::digest(&file);
    file.extend(sum);
    file
}

type ParsedBackup = (BackupSummary, Vec<Bytes>);

fn read(bytes: &[u8], step: usize) -> Result<ParsedBackup, BackupError> {
    let (mut reader, mut chunks) = (BackupReader::default(), Vec::new());
    for part in bytes.chunks(step) {
        reader.push(part);
        while let Some(chunk) = reader.next_chunk()? {
            chunks.push(chunk);
        }
    }
    reader.finish().map(|summary| (summary, chunks))
}

fn read_whole(bytes: &[u8]) -> ParsedBackup {
    read(bytes, bytes.len()).expect("what was written can be read")
}

fn encode_backup(keyspace: &Keyspace, summary: &BackupSummary) -> Vec<u8> {
    let info = BackupInfo {
        cluster_id: 1,
        member_id: 2,
        created_unix_nanos: WALL_NANOS,
        version: summary.info.version.clone(),
        secret_keys: Vec::new(),
    };
    let (mut writer, begin) = BackupEncoder::begin(&info, CURRENT_VERSION).expect("a short version");
    let mut file = begin.to_vec();
    for record in keyspace.snapshot_for_backup().backup_records(keyspace.now().clock) {
        file.extend(writer.push(&record).expect("a short record").unwrap_or_default());
    }
    file.extend(writer.finish().expect("short records"));
    file
}
