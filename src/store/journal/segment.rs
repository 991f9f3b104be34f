//! Segments, the unit in which the journal is written. A segment has up to 64 chunks of entries, a topic index and a
//! summary.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};

use flate2::Compression;
use flate2::bufread::DeflateDecoder;
use flate2::write::DeflateEncoder;

use muster_model::journal::{CLUSTER_TOPIC, JournalPosition, STORE_TOPIC, journal_topics_for_key};
use muster_model::routine::is_routine;
use muster_model::{LOCKSMITH_DIR, ROOT};

use super::bloom;
use super::entry::{
    EntryDecoder, StoredEntry, StoredEntryBody, StoredNodeContent, write_leb128, write_length_prefixed,
};

/// Size at which a chunk of journal entries is closed. It is small because a query decodes whole chunks, and sled loads
/// up to 16 chunks at once.
const TARGET_CHUNK_BYTES: usize = 3 << 10;

/// Factor by which the changes of Muster's own records typically shrink in a compressed chunk. Each is JSON that differs
/// little from the previous value, which is stored beside it.
const RECORD_COMPRESSION_FACTOR: usize = 12;

/// First byte of a compressed chunk. The tag of an entry is lower.
const COMPRESSED_CHUNK_MARKER: u8 = 0xff;

/// Maximum number of chunks in a journal segment, because the topic index stores a 64-bit bitmap of chunks.
const MAX_CHUNKS: usize = 64;

/// A segment is closed once it has this size, even with fewer chunks.
const TARGET_SEGMENT_BYTES: usize = 256 << 10;

/// Search topic under which gap entries (records of missing changes) are indexed. Every search by topic also looks up
/// this topic, so that it finds the gaps.
pub(crate) const GAP_TOPIC: &str = "gap";

/// Search topics that divide the entries with other topics by [`is_routine`]. The segments of release 0.4 have neither.
pub(crate) const ROUTINE_TOPIC: &str = "routine";
pub(crate) const NOTABLE_TOPIC: &str = "notable";

/// Positions and time range of one journal segment. After a restart, writing resumes from the newest summary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SegmentSummary {
    /// Position of the last entry in earlier segments. If there is no such entry, the position at which the journal
    /// began.
    pub after: JournalPosition,
    pub last: JournalPosition,
    /// Time of the earliest entry, in milliseconds since 1970.
    pub min_time: i64,
    pub max_time: i64,
    /// Store index after which the journal has no gaps.
    pub complete_after: u64,
    /// Raft term of the last recorded election.
    pub term: u64,
    pub chunk_count: u64,
}

impl SegmentSummary {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let Self { after, last, min_time, max_time, complete_after, term, chunk_count } = *self;
        let times = [min_time, max_time].map(i64::cast_unsigned);
        let mut out = Vec::new();
        for number in [
            after.index,
            after.term,
            last.index,
            last.term,
            times[0],
            times[1],
            complete_after,
            term,
            chunk_count,
        ] {
            write_leb128(&mut out, number);
        }
        out
    }

    pub(crate) fn decode(bytes: &[u8]) -> io::Result<Self> {
        let mut input = EntryDecoder(bytes);
        Ok(Self {
            after: JournalPosition { index: input.read_leb128()?, term: input.read_leb128()? },
            last: JournalPosition { index: input.read_leb128()?, term: input.read_leb128()? },
            min_time: input.read_leb128()?.cast_signed(),
            max_time: input.read_leb128()?.cast_signed(),
            complete_after: input.read_leb128()?,
            term: input.read_leb128()?,
            chunk_count: input.read_leb128()?,
        })
    }
}

/// Decodes a segment's chunk list. Returns one pair per chunk: the store index of its last entry, and its Bloom filter.
pub(crate) fn decode_chunk_list(bytes: &[u8]) -> io::Result<Vec<(u64, &[u8])>> {
    let (mut input, mut chunks) = (EntryDecoder(bytes), Vec::new());
    while !input.0.is_empty() {
        chunks.push((input.read_leb128()?, input.bytes()?));
    }
    Ok(chunks)
}

pub(crate) fn compress_chunk(entries: &[u8]) -> Vec<u8> {
    let mut encoder = DeflateEncoder::new(vec![COMPRESSED_CHUNK_MARKER], Compression::default());
    encoder.write_all(entries).and_then(|()| encoder.finish()).expect("writing to a vector cannot fail")
}

/// Returns the encoded entries of a stored chunk, which may be compressed.
pub(crate) fn expand_chunk(stored: Vec<u8>) -> io::Result<Vec<u8>> {
    let Some(compressed) = stored.strip_prefix(&[COMPRESSED_CHUNK_MARKER]) else { return Ok(stored) };
    let mut entries = Vec::new();
    DeflateDecoder::new(compressed).read_to_end(&mut entries).map(|_| entries)
}

/// Returns whether `key` is one of Muster's or locksmith's keys. Only these keys are indexed by topic.
pub(crate) fn is_muster_or_locksmith_key(key: &[u8]) -> bool {
    key.starts_with(ROOT.as_bytes()) || key.starts_with(LOCKSMITH_DIR.as_bytes())
}

/// Returns the search topics under which `entry` is indexed. If the entry removes a directory, the result includes the
/// topics of the keys in that directory.
pub(crate) fn topics_of(entry: &StoredEntry) -> Vec<String> {
    match &entry.body {
        StoredEntryBody::Note(_) if entry.position.term > 0 => vec![CLUSTER_TOPIC.into(), STORE_TOPIC.into()],
        StoredEntryBody::Note(_) => vec![CLUSTER_TOPIC.into()],
        StoredEntryBody::Change(change) if !is_muster_or_locksmith_key(change.key) => Vec::new(),
        StoredEntryBody::Change(change) => {
            let values = [change.prev.and_then(|prev| prev.value()), change.node.value()];
            let mut topics = journal_topics_for_key(
                &String::from_utf8_lossy(change.key),
                values.map(Option::unwrap_or_default),
            );
            for key in &change.removed {
                topics.extend(journal_topics_for_key(&String::from_utf8_lossy(key), [b"", b""]));
            }
            topics
        }
    }
}

pub(crate) fn is_routine_entry(entry: &StoredEntry) -> bool {
    let StoredEntryBody::Change(change) = &entry.body else { return false };
    let is_routine = |key| is_routine(key, change.action.as_str(), change.node.value());
    change.removed.is_empty() && str::from_utf8(change.key).is_ok_and(is_routine)
}

/// A journal segment that is being built in memory: chunks of entries and their search indexes.
#[derive(Debug)]
pub(crate) struct Segment {
    pub summary: SegmentSummary,
    pub chunks: Vec<Vec<u8>>,
    /// Last store index and Bloom filter of each closed chunk, encoded for [`decode_chunk_list`].
    pub chunk_list: Vec<u8>,
    /// Maps each topic to a bitmap of the chunks that contain entries for it.
    pub topics: BTreeMap<String, u64>,
    pub bytes: usize,
    open_chunk: Vec<u8>,
    /// Bytes of the open chunk that compression is expected to save.
    compressible_bytes: usize,
    /// Store index and time of the last entry in the open chunk. The next entry stores its own as deltas from these.
    base: (u64, i64),
    hashes: Vec<u64>,
    /// Path prefix hashes of the previous key. Prefixes shared with that key are not added to the Bloom filter again.
    previous_path: Vec<u64>,
}

impl Segment {
    /// Starts an empty segment. `previous` is the summary of the preceding segment.
    pub(crate) fn after(previous: SegmentSummary) -> Self {
        Self {
            summary: SegmentSummary {
                after: previous.last,
                min_time: i64::MAX,
                max_time: i64::MIN,
                ..previous
            },
            chunks: Vec::new(),
            chunk_list: Vec::new(),
            topics: BTreeMap::new(),
            bytes: 0,
            open_chunk: Vec::new(),
            compressible_bytes: 0,
            base: (0, 0),
            hashes: Vec::new(),
            previous_path: Vec::new(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.chunks.is_empty() && self.open_chunk.is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.chunks.len() >= MAX_CHUNKS || self.bytes >= TARGET_SEGMENT_BYTES
    }

    /// Adds an entry to a segment that is not full.
    pub(crate) fn push(&mut self, entry: &StoredEntry, is_gap: bool) {
        if self.open_chunk.is_empty() {
            self.open_chunk.reserve(TARGET_CHUNK_BYTES + TARGET_CHUNK_BYTES / 4);
        }
        let start = self.open_chunk.len();
        entry.encode(self.base, &mut self.open_chunk);
        self.base = (entry.position.index, entry.time);
        let summary = &mut self.summary;
        summary.last = entry.position;
        (summary.min_time, summary.max_time) =
            (summary.min_time.min(entry.time), summary.max_time.max(entry.time));
        if is_gap {
            summary.complete_after = entry.position.index;
            self.hashes.push(bloom::GAP_MARKER_HASH);
        }
        let mut topics = topics_of(entry);
        if !topics.is_empty() {
            topics.push(if is_routine_entry(entry) { ROUTINE_TOPIC } else { NOTABLE_TOPIC }.into());
        }
        for topic in topics.into_iter().chain(is_gap.then(|| GAP_TOPIC.into())) {
            *self.topics.entry(topic).or_default() |= 1 << self.chunks.len();
        }
        if let StoredEntryBody::Change(change) = &entry.body {
            self.add_key(change.key, change.node.content == StoredNodeContent::RemovedDirectory);
            if is_muster_or_locksmith_key(change.key) {
                let bytes = self.open_chunk.len() - start;
                self.compressible_bytes += bytes - bytes / RECORD_COMPRESSION_FACTOR;
            }
        }
        if self.open_chunk.len() - self.compressible_bytes >= TARGET_CHUNK_BYTES {
            self.close_chunk();
        }
    }

    fn add_key(&mut self, key: &[u8], is_removed_directory: bool) {
        let (mut depth, mut last) = (0, 0);
        bloom::hash_path(key, |hash| {
            if self.previous_path.get(depth) != Some(&hash) {
                self.previous_path.truncate(depth);
                self.previous_path.push(hash);
                self.hashes.push(hash);
            }
            (depth, last) = (depth + 1, hash);
        });
        if is_removed_directory {
            self.hashes.push(bloom::removed_directory_hash(last));
        }
    }

    pub(crate) fn close_chunk(&mut self) {
        if self.open_chunk.is_empty() {
            return;
        }
        write_leb128(&mut self.chunk_list, self.base.0);
        write_length_prefixed(&mut self.chunk_list, &bloom::build(&self.hashes));
        // Other chunks stay as they are: an application may write thousands of keys per second.
        if std::mem::take(&mut self.compressible_bytes) * 2 > self.open_chunk.len() {
            self.open_chunk = compress_chunk(&self.open_chunk);
        }
        self.bytes += self.open_chunk.len();
        self.chunks.push(std::mem::take(&mut self.open_chunk));
        self.summary.chunk_count = self.chunks.len() as u64;
        self.base = (0, 0);
        self.hashes.clear();
        self.previous_path.clear();
    }
}
