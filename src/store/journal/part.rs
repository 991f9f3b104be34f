//! One part of the journal: a sled database of consecutive segments.
//!
//! | key | value |
//! |---|---|
//! | `c`, segment, chunk, piece | entries, perhaps compressed |
//! | `l`, segment, 0, piece | the segment's list of chunks |
//! | `t`, topic, 0, segment | the chunks that have the topic |
//! | `s`, segment | the summary; written last, so it commits the segment |
//!
//! sled silently drops what it cannot read. The file `seal` therefore records how many segments were synced to disk, and
//! a part with fewer is damaged.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use muster_base::util::atomic_file::{self, DEFAULT_MODE};

use super::database::JournalDatabase;
use super::entry::corruption_error;
use super::segment::{Segment, SegmentSummary, compress_chunk, expand_chunk};

/// Format identifier at the start of a journal part's `seal` file. Change it whenever the on-disk format changes.
const FORMAT_ID: &str = "muster-journal-1";

const SEAL_FILE_NAME: &str = "seal";
const REPLACEMENT_EXTENSION: &str = "new";

/// Maximum size of one value in the sled database; longer data is split into several values. This bounds sled's pages,
/// which hold up to 16 values each, however large the values are.
const MAX_SLED_VALUE_BYTES: usize = 4 << 10;

/// Typical size of the page that sled loads into its cache to read one chunk.
const APPROX_SLED_PAGE_BYTES: usize = 4 * MAX_SLED_VALUE_BYTES;

const CHECKSUM_BYTES: usize = 4;

/// Handle to one of the sled databases that make up the journal. A part holds numbered segments of entries. Segment 0
/// is empty and only records where the previous part ended. A cloned handle does not see segments that are added later.
#[derive(Clone, Debug)]
pub(crate) struct JournalPart {
    database: Arc<JournalDatabase>,
    directory: PathBuf,
    pub segment_count: u32,
    /// Summary of the newest segment.
    pub newest: SegmentSummary,
    /// Store index after which the part's entries begin.
    pub begins_after: u64,
    /// Time of the oldest entry, in milliseconds since 1970.
    pub begins_at: Option<i64>,
}

fn segment_db_key(kind: u8, segment: u32, rest: &[u8]) -> Vec<u8> {
    [&[kind][..], &segment.to_be_bytes(), rest].concat()
}

fn topic_key(topic: &str, segment: u32) -> Vec<u8> {
    [b"t", topic.as_bytes(), b"\0", &segment.to_be_bytes()].concat()
}

impl JournalPart {
    /// Creates an empty journal part. `previous` is the summary of the last segment in the preceding part.
    pub(crate) fn create(directory: PathBuf, owner: u64, previous: SegmentSummary) -> io::Result<Self> {
        let database = JournalDatabase::open_or_create(&directory)?;
        let newest = SegmentSummary { after: previous.last, min_time: previous.max_time, ..previous };
        database.handle()?.insert(segment_db_key(b's', 0, &[]), newest.encode())?;
        let begins_after = previous.last.index;
        let part = Self { database, directory, segment_count: 1, newest, begins_after, begins_at: None };
        part.seal(owner)?;
        Ok(part)
    }

    /// Returns whether the journal part in `directory` is complete. A crash while a part is created or deleted leaves
    /// it incomplete.
    pub(crate) fn has_seal_file(directory: &Path) -> io::Result<bool> {
        directory.join(SEAL_FILE_NAME).try_exists()
    }

    pub(crate) fn open(directory: PathBuf, owner: u64) -> io::Result<Self> {
        let seal = fs::read_to_string(directory.join(SEAL_FILE_NAME))?;
        let sealed =
            seal.trim().strip_prefix(&format!("{FORMAT_ID} {owner:x} ")).and_then(|count| count.parse().ok());
        let sealed: u32 =
            sealed.ok_or_else(|| corruption_error("its seal is unreadable or belongs to another member"))?;
        let database = JournalDatabase::open_or_create(&directory)?;
        let last = database
            .handle()?
            .range(segment_db_key(b's', 0, &[])..=segment_db_key(b's', u32::MAX, &[]))
            .next_back()
            .transpose()?;
        let (key, summary) = last.ok_or_else(|| corruption_error("a database is empty"))?;
        let segment_count = segment_number(&key)? + 1;
        if segment_count < sealed {
            return Err(corruption_error("a database has lost entries"));
        }
        let newest = SegmentSummary::decode(&summary)?;
        let mut part = Self { database, directory, segment_count, newest, begins_after: 0, begins_at: None };
        part.begins_after = part.summary(0)?.last.index;
        part.begins_at =
            (segment_count > 1).then(|| part.summary(1)).transpose()?.map(|first| first.min_time);
        Ok(part)
    }

    /// Syncs the database to disk, then records the number of synced segments in the part's `seal` file. `owner` is
    /// the id of the data directory.
    pub(crate) fn seal(&self, owner: u64) -> io::Result<()> {
        self.flush()?;
        File::open(self.directory.join("db"))?.sync_all()?;
        let temporary = self.directory.join("seal.new");
        let line = format!("{FORMAT_ID} {owner:x} {}\n", self.segment_count);
        atomic_file::replace(&self.directory.join(SEAL_FILE_NAME), &temporary, DEFAULT_MODE, line.as_bytes())
    }

    /// Replaces the part by a copy in which `edit` may replace each chunk. In place, sled would keep the old bytes in its
    /// file. The handle is unusable after an error.
    pub(crate) fn rewrite(
        &mut self,
        owner: u64,
        edit: impl Fn(&[u8]) -> io::Result<Option<Vec<u8>>>,
    ) -> io::Result<()> {
        let directory = self.directory.with_extension(REPLACEMENT_EXTENSION);
        let copy = Self { database: JournalDatabase::open_or_create(&directory)?, directory, ..self.clone() };
        for segment in 1..self.segment_count {
            for slot in 0..self.summary(segment)?.chunk_count as u8 {
                let key = segment_db_key(b'c', segment, &[slot]);
                let stored = self.read_split_value(&key)?;
                let edited = edit(&expand_chunk(stored.clone())?)?;
                copy.insert_split_value(key, edited.map_or(stored, |entries| compress_chunk(&entries)))?;
            }
        }
        // All other keys sort after those of the chunks.
        for pair in self.database.handle()?.range(&b"d"[..]..) {
            let (key, value) = pair?;
            copy.database.handle()?.insert(key, value)?;
        }
        copy.seal(owner)?;
        drop(copy);
        sync_parent(&self.directory)?;
        self.clone().delete()?;
        Self::finish_rewrite(&self.directory)?;
        *self = Self::open(self.directory.clone(), owner)?;
        Ok(())
    }

    /// Moves a complete copy from [`Self::rewrite`] to `directory`, and deletes an incomplete one.
    pub(crate) fn finish_rewrite(directory: &Path) -> io::Result<()> {
        let copy = directory.with_extension(REPLACEMENT_EXTENSION);
        if !Self::has_seal_file(&copy)? {
            return if copy.try_exists()? { fs::remove_dir_all(copy) } else { Ok(()) };
        }
        if directory.try_exists()? {
            fs::remove_dir_all(directory)?;
        }
        fs::rename(copy, directory)?;
        sync_parent(directory)
    }

    /// Deletes the part's files.
    pub(crate) fn delete(self) -> io::Result<()> {
        fs::remove_file(self.directory.join(SEAL_FILE_NAME))?;
        // Truncate the file too: sled keeps it open for a while, so unlinking alone would not free the disk space.
        let file = File::options().write(true).open(self.directory.join("db"))?;
        self.database.mark_deleted();
        fs::remove_dir_all(&self.directory)?;
        file.set_len(0)
    }

    /// Returns whether this journal part has been deleted. If so, a read error does not indicate corruption.
    pub(crate) fn is_deleted(&self) -> bool {
        self.database.is_deleted()
    }

    /// Frees the part's cache if it is large. Only for parts that get no more segments.
    pub(crate) fn trim_cache(&self) {
        self.database.trim_cache();
    }

    /// Flushes sled's write buffers to the operating system.
    pub(crate) fn flush(&self) -> io::Result<()> {
        Ok(self.database.handle()?.flush().map(drop)?)
    }

    pub(crate) fn size_on_disk(&self) -> io::Result<u64> {
        Ok(self.database.handle()?.size_on_disk()?)
    }

    /// Stores a segment whose chunks are all closed.
    pub(crate) fn append(&mut self, segment: Segment) -> io::Result<()> {
        let number = self.segment_count;
        for (slot, chunk) in (0..).zip(segment.chunks) {
            self.insert_split_value(segment_db_key(b'c', number, &[slot]), chunk)?;
        }
        self.insert_split_value(segment_db_key(b'l', number, &[0]), segment.chunk_list)?;
        for (topic, chunks) in &segment.topics {
            self.database.handle()?.insert(topic_key(topic, number), &chunks.to_le_bytes())?;
        }
        self.database.handle()?.insert(segment_db_key(b's', number, &[]), segment.summary.encode())?;
        (self.segment_count, self.newest) = (number + 1, segment.summary);
        self.begins_at.get_or_insert(segment.summary.min_time);
        Ok(())
    }

    /// Stores `bytes` and their checksum as numbered pieces under the key `prefix`. A piece shorter than
    /// [`MAX_SLED_VALUE_BYTES`], possibly empty, marks the end.
    fn insert_split_value(&self, prefix: Vec<u8>, mut bytes: Vec<u8>) -> io::Result<()> {
        bytes.extend_from_slice(&crc32fast::hash(&bytes).to_le_bytes());
        self.database.count_cached_bytes(bytes.len());
        let terminator = bytes.len().is_multiple_of(MAX_SLED_VALUE_BYTES).then_some(&[][..]);
        for (number, piece) in (0_u16..).zip(bytes.chunks(MAX_SLED_VALUE_BYTES).chain(terminator)) {
            self.database.handle()?.insert([&prefix[..], &number.to_be_bytes()].concat(), piece)?;
        }
        Ok(())
    }

    fn read_split_value(&self, prefix: &[u8]) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        for number in 0..=u16::MAX {
            let piece = self.database.handle()?.get([prefix, &number.to_be_bytes()].concat())?;
            let piece = piece.ok_or_else(|| corruption_error("a chunk is missing"))?;
            bytes.extend_from_slice(&piece);
            if piece.len() < MAX_SLED_VALUE_BYTES {
                break;
            }
        }
        self.database.count_cached_bytes(bytes.len());
        let checksum = bytes.split_off(bytes.len().saturating_sub(CHECKSUM_BYTES));
        let is_intact = checksum == crc32fast::hash(&bytes).to_le_bytes();
        if is_intact { Ok(bytes) } else { Err(corruption_error("a chunk has a wrong checksum")) }
    }

    pub(crate) fn chunk(&self, segment: u32, slot: u8) -> io::Result<Vec<u8>> {
        self.database.count_cached_bytes(APPROX_SLED_PAGE_BYTES);
        expand_chunk(self.read_split_value(&segment_db_key(b'c', segment, &[slot]))?)
    }

    pub(crate) fn read_chunk_list(&self, segment: u32) -> io::Result<Vec<u8>> {
        self.read_split_value(&segment_db_key(b'l', segment, &[0]))
    }

    pub(crate) fn summary(&self, segment: u32) -> io::Result<SegmentSummary> {
        let bytes = self.database.handle()?.get(segment_db_key(b's', segment, &[]))?;
        SegmentSummary::decode(&bytes.ok_or_else(|| corruption_error("a segment is missing"))?)
    }

    /// Binary search: returns the number of the first segment for which `is_before` is false, or the segment count if
    /// there is none. Skips segment 0, which has no entries.
    pub(crate) fn partition_point(&self, is_before: impl Fn(&SegmentSummary) -> bool) -> io::Result<u32> {
        if is_before(&self.newest) {
            return Ok(self.segment_count);
        }
        let (mut low, mut high) = (1, self.segment_count);
        while low < high {
            let middle = low + (high - low) / 2;
            if is_before(&self.summary(middle)?) { low = middle + 1 } else { high = middle }
        }
        Ok(low)
    }

    /// Returns the segments in `range` that have entries for `topic`, each with a bitmap of the matching chunks.
    ///
    /// A bitmap may include chunks that do not exist. It can be left over from a segment that was lost in a crash and
    /// whose number was then reused.
    pub(crate) fn segments_with_topic(&self, topic: &str, range: Range<u32>) -> io::Result<Vec<(u32, u64)>> {
        let database = self.database.handle()?;
        let segments =
            database.range(topic_key(topic, range.start)..topic_key(topic, range.end)).map(|pair| {
                let (key, chunks) = pair?;
                let chunks = chunks
                    .as_ref()
                    .try_into()
                    .map_err(|_| corruption_error("the index of a topic is malformed"))?;
                Ok((segment_number(&key)?, u64::from_le_bytes(chunks)))
            });
        segments.collect()
    }
}

fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}

fn segment_number(key: &[u8]) -> io::Result<u32> {
    key.last_chunk()
        .map(|number| u32::from_be_bytes(*number))
        .ok_or_else(|| corruption_error("a key is too short"))
}
