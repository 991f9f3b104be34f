//! Encoding and scanning of the records in a log segment. Does no I/O.
//!
//! A record is a header, a payload, padding to eight bytes, and a trailer that repeats the sequence number. The trailer
//! shows that the record was written to its end, which distinguishes corruption from a torn write.

pub(crate) const HEADER_BYTES: usize = 56;

pub(crate) const TRAILER_BYTES: usize = 16;

const HEADER_MAGIC: u32 = 0x4c57_534d;
const TRAILER_MAGIC: u32 = 0x544c_534d;

/// Record alignment in bytes.
pub(crate) const RECORD_ALIGNMENT_BYTES: usize = 8;

/// Size of an atomic disk write. A torn write leaves whole sectors of zeros.
const SECTOR_BYTES: usize = 512;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecordKind {
    /// First record of a segment. It repeats the latest vote and the id of the last purged entry, so that older segments
    /// can be deleted.
    SegmentStart,
    /// A log entry at `index`.
    Entry,
    /// Entries from `index` on are no longer part of the log.
    Truncate,
    /// Entries up to and including `index` are no longer needed.
    Purge,
    Vote,
    /// Last record of a segment. It is written only after the next segment file has been created.
    SegmentEnd,
}

impl RecordKind {
    fn code(self) -> u32 {
        match self {
            Self::SegmentStart => 1,
            Self::Entry => 2,
            Self::Truncate => 3,
            Self::Purge => 4,
            Self::Vote => 5,
            Self::SegmentEnd => 6,
        }
    }

    fn from_code(code: u32) -> Option<Self> {
        [Self::SegmentStart, Self::Entry, Self::Truncate, Self::Purge, Self::Vote, Self::SegmentEnd]
            .into_iter()
            .find(|kind| kind.code() == code)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordHeader {
    pub kind: RecordKind,
    /// Raft log index; its meaning depends on `kind`.
    pub index: u64,
    /// Sequence number, counting all records of the log from 1.
    pub number: u64,
    /// Sequence number of the last record that was durable when this one was written.
    pub last_durable_record: u64,
    /// Commit index when the record was written.
    pub committed: u64,
    /// Payload length in bytes.
    pub length: u32,
    crc: u32,
}

impl RecordHeader {
    pub(crate) fn record_bytes(&self) -> usize {
        record_bytes(self.length as usize)
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        let bytes = bytes.get(..HEADER_BYTES)?;
        let (body, checksum) = bytes.split_at(HEADER_BYTES - 4);
        if u32_at(bytes, 0) != HEADER_MAGIC || crc32fast::hash(body) != u32_at(checksum, 0) {
            return None;
        }
        Some(Self {
            kind: RecordKind::from_code(u32_at(bytes, 4))?,
            index: u64_at(bytes, 8),
            number: u64_at(bytes, 16),
            last_durable_record: u64_at(bytes, 24),
            committed: u64_at(bytes, 32),
            length: u32_at(bytes, 40),
            crc: u32_at(bytes, 44),
        })
    }
}

/// Returns the on-disk size of a record with a payload of `length` bytes.
pub(crate) fn record_bytes(length: usize) -> usize {
    HEADER_BYTES + length.next_multiple_of(RECORD_ALIGNMENT_BYTES) + TRAILER_BYTES
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    bytes[at..at + 4].iter().rev().fold(0, |number, byte| number << 8 | u32::from(*byte))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from(u32_at(bytes, at)) | u64::from(u32_at(bytes, at + 4)) << 32
}

/// The fields of a [`RecordHeader`] that the writer supplies.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecordHeaderFields {
    pub kind: RecordKind,
    pub index: u64,
    pub number: u64,
    pub last_durable_record: u64,
    pub committed: u64,
}

pub(crate) fn write(out: &mut Vec<u8>, info: RecordHeaderFields, payload: &[u8]) {
    let start = out.len();
    // The request size limit keeps entries, the largest payloads, far below 4 GiB.
    let length = u32::try_from(payload.len()).expect("entries are bounded");
    out.extend_from_slice(&HEADER_MAGIC.to_le_bytes());
    out.extend_from_slice(&info.kind.code().to_le_bytes());
    for number in [info.index, info.number, info.last_durable_record, info.committed] {
        out.extend_from_slice(&number.to_le_bytes());
    }
    out.extend_from_slice(&length.to_le_bytes());
    out.extend_from_slice(&crc32fast::hash(payload).to_le_bytes());
    out.extend_from_slice(&[0; 4]);
    let checksum = crc32fast::hash(&out[start..]);
    out.extend_from_slice(&checksum.to_le_bytes());
    out.extend_from_slice(payload);
    out.resize(start + HEADER_BYTES + payload.len().next_multiple_of(RECORD_ALIGNMENT_BYTES), 0);
    write_trailer(out, info.number);
}

fn write_trailer(out: &mut Vec<u8>, number: u64) {
    out.extend_from_slice(&TRAILER_MAGIC.to_le_bytes());
    out.extend_from_slice(&crc32fast::hash(&number.to_le_bytes()).to_le_bytes());
    out.extend_from_slice(&number.to_le_bytes());
}

/// An intact record's header and its offset in the segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LocatedRecord {
    pub header: RecordHeader,
    pub offset: usize,
}

/// State of the bytes after a segment's last intact record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SegmentTail {
    /// The rest of the segment contains only zeros.
    Clean,
    /// An incomplete write, which was never acknowledged.
    Torn,
    /// A record was written completely but is now corrupt. The string explains how this was detected.
    Damaged(&'static str),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SegmentScan {
    /// The intact records, in order.
    pub records: Vec<LocatedRecord>,
    /// Offset after the last intact record.
    pub end: usize,
    pub tail: SegmentTail,
}

/// Scans a segment whose first record must have sequence number `first`.
pub(crate) fn scan(segment: &[u8], first: u64) -> SegmentScan {
    let mut records: Vec<LocatedRecord> = Vec::new();
    let mut end = 0;
    let mut number = first;
    while let Some(header) = parse_intact_record(&segment[end..], number) {
        records.push(LocatedRecord { header, offset: end });
        end += header.record_bytes();
        number += 1;
    }
    let rest = &segment[end..];
    let rest = if is_zeroed(rest) { SegmentTail::Clean } else { classify_tail(rest, number, end) };
    SegmentScan { records, end, tail: rest }
}

pub(crate) fn payload<'a>(segment: &'a [u8], record: &LocatedRecord) -> &'a [u8] {
    let start = record.offset + HEADER_BYTES;
    &segment[start..start + record.header.length as usize]
}

/// Returns the header at the start of `bytes` if the record is intact and has sequence number `number`.
pub(crate) fn parse_intact_record(bytes: &[u8], number: u64) -> Option<RecordHeader> {
    let header = RecordHeader::parse(bytes)?;
    let payload = bytes.get(HEADER_BYTES..HEADER_BYTES + header.length as usize)?;
    (header.number == number
        && bytes.len() >= header.record_bytes()
        && crc32fast::hash(payload) == header.crc)
        .then_some(header)
}

/// Decides whether the unreadable record at the start of `rest` is a torn write or corruption. `number` is the expected
/// sequence number, and `at` is the record's offset in the segment.
fn classify_tail(rest: &[u8], number: u64, at: usize) -> SegmentTail {
    let later = || (RECORD_ALIGNMENT_BYTES..rest.len()).step_by(RECORD_ALIGNMENT_BYTES);
    let proves_durable = |at: usize| {
        RecordHeader::parse(&rest[at..])
            .is_some_and(|header| header.number > number && header.last_durable_record >= number)
    };
    if later().any(proves_durable) {
        return SegmentTail::Damaged("unreadable, although a later record shows that it was flushed");
    }
    let tail = {
        let mut tail = Vec::new();
        write_trailer(&mut tail, number);
        tail
    };
    let extent = match RecordHeader::parse(rest) {
        Some(header) if header.number != number => {
            return SegmentTail::Damaged("unexpected sequence number");
        }
        Some(header) => Some(header.record_bytes()).filter(|span| *span <= rest.len()),
        None => later().find(|at| rest[*at..].starts_with(&tail)).map(|at| at + TRAILER_BYTES),
    };
    match extent {
        Some(extent)
            if rest[extent - TRAILER_BYTES..extent] == tail && !has_zeroed_sector(&rest[..extent], at) =>
        {
            SegmentTail::Damaged("it was fully written, but its checksum is wrong")
        }
        Some(_) | None => SegmentTail::Torn,
    }
}

/// Splits `bytes` at disk sector boundaries and returns whether any piece contains only zeros. Such a piece indicates a
/// torn write. `at` is the offset of `bytes` in the segment.
fn has_zeroed_sector(bytes: &[u8], at: usize) -> bool {
    let (first, rest) = bytes.split_at((SECTOR_BYTES - at % SECTOR_BYTES).min(bytes.len()));
    std::iter::once(first).chain(rest.chunks(SECTOR_BYTES)).any(is_zeroed)
}

/// Whether `bytes` contains only zeros. Compares a sector at a time for speed, because startup may check a whole
/// segment.
fn is_zeroed(bytes: &[u8]) -> bool {
    bytes.chunks(SECTOR_BYTES).all(|sector| *sector == [0; SECTOR_BYTES][..sector.len()])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn segment(payloads: &[&[u8]]) -> Vec<u8> {
        let mut out = Vec::new();
        for (place, payload) in payloads.iter().enumerate() {
            let number = place as u64 + 1;
            let info = RecordHeaderFields {
                kind: RecordKind::Entry,
                index: number,
                number,
                last_durable_record: number - 1,
                committed: 0,
            };
            write(&mut out, info, payload);
        }
        out.resize(out.len() + 4096, 0);
        out
    }

    #[test]
    fn records_round_trip() {
        let bytes = segment(&[b"one", b"", b"three"]);
        let scan = scan(&bytes, 1);
        assert_eq!(scan.tail, SegmentTail::Clean);
        let payloads: Vec<_> = scan.records.iter().map(|record| payload(&bytes, record)).collect();
        assert_eq!(payloads, [&b"one"[..], b"", b"three"]);
        assert_eq!(scan.records[2].header.last_durable_record, 2);
    }

    #[test]
    fn torn_write_loses_only_the_last_entry() {
        let long = [7; 1000];
        let bytes = segment(&[b"one", &long]);
        let first = record_bytes(3);
        for length in first + 1..first + record_bytes(1000) - TRAILER_BYTES {
            let mut cut = bytes[..length].to_vec();
            cut.resize(bytes.len(), 0);
            let scan = scan(&cut, 1);
            assert_eq!((scan.records.len(), &scan.tail), (1, &SegmentTail::Torn), "cut at {length}");
        }
    }

    #[test]
    fn bit_flips_are_detected_or_harmless() {
        let bytes = segment(&[b"one", b"two, which is longer than one", b"three"]);
        let intact = scan(&bytes, 1);
        for at in 0..intact.end {
            for bit in 0..8 {
                let mut flipped = bytes.clone();
                flipped[at] ^= 1 << bit;
                let scan = scan(&flipped, 1);
                let harmless = scan.records == intact.records
                    && scan.records.iter().all(|record| payload(&flipped, record) == payload(&bytes, record));
                assert!(
                    harmless || matches!(scan.tail, SegmentTail::Damaged(_)),
                    "byte {at}, bit {bit}: {} records, {:?}",
                    scan.records.len(),
                    scan.tail
                );
            }
        }
    }

    #[test]
    fn unwritten_sector_counts_as_a_torn_write() {
        let long = [7; 4000];
        let mut bytes = segment(&[b"one", &long]);
        let hole = record_bytes(3) + 1024;
        bytes[hole..hole + 1024].fill(0);
        assert_eq!(scan(&bytes, 1).tail, SegmentTail::Torn);
    }

    #[test]
    fn zeroed_record_header_at_a_sector_end_is_a_torn_write() {
        let (first, long) = ([1; 408], [7; 1000]);
        let mut bytes = segment(&[&first, &long]);
        assert_eq!(record_bytes(first.len()), SECTOR_BYTES - 32);
        bytes[SECTOR_BYTES - 32..SECTOR_BYTES].fill(0);
        assert_eq!(scan(&bytes, 1).tail, SegmentTail::Torn);
        bytes[SECTOR_BYTES - 1] = 1;
        std::assert_matches!(scan(&bytes, 1).tail, SegmentTail::Damaged(_));
    }
}
