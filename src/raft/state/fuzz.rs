//! Fuzz target for snapshots, which also arrive from peers; see `tests/fuzz`.

use muster_base::clock::{LogEntryTimestamp, NANOS_PER_SECOND};
use muster_base::fuzzing::split_into_chunks;
use muster_format::{self as format, FileHeader, MIN_DATA_VERSION};
use muster_keyspace::backup::frame::FrameHeader;
use muster_keyspace::{Command, HistoryLimits, Keyspace};

use super::snapshot::decode_snapshot;

/// History limits large enough for any input.
const HISTORY_LIMITS: HistoryLimits = HistoryLimits { events: 1000, bytes: 1 << 20, v3_bytes: 0 };

/// Fuzzes snapshot loading. If `input` starts like a snapshot file, it is loaded as is. Otherwise it is split into a
/// header and records, which are given valid checksums.
pub fn snapshot(input: &[u8]) {
    let made =
        if input.starts_with(b"muster") { input.to_vec() } else { build_snapshot(split_into_chunks(input)) };
    let Ok((meta, mut keyspace)) = decode_snapshot(&mut made.as_slice(), HISTORY_LIMITS) else { return };
    let written = format::encode(&meta).expect("encode the decoded value");
    assert_eq!(
        format::decode::<super::snapshot::SnapshotHeader>(&written).expect("decode the encoded value"),
        meta
    );
    let records = |keyspace: &Keyspace| keyspace.snapshot().records().collect::<Vec<_>>();
    let mut again = Keyspace::new(HISTORY_LIMITS);
    for record in records(&keyspace) {
        again.load_record(record).expect("reload the record");
    }
    assert_eq!(records(&again), records(&keyspace));
    // A loaded keyspace must be able to apply further commands.
    let clock = keyspace.now().clock.saturating_add(60 * NANOS_PER_SECOND);
    let _ = keyspace.apply(&Command::Expire, LogEntryTimestamp { clock, wall: 0 }, &mut Vec::new());
}

fn build_snapshot<'a>(mut pieces: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut file =
        FileHeader { kind: "snapshot", format_version: 2, min_reader_version: MIN_DATA_VERSION }.to_bytes();
    let mut frame = |bytes: &[u8]| {
        file.extend(FrameHeader::encode(bytes).expect("the length fits"));
        file.extend(bytes);
    };
    frame(pieces.next().unwrap_or_default());
    let mut records = Vec::new();
    for piece in pieces {
        records.extend(u32::try_from(piece.len()).expect("the length fits").to_le_bytes());
        records.extend(piece);
    }
    if !records.is_empty() {
        frame(&records);
    }
    frame(&[]);
    file
}
