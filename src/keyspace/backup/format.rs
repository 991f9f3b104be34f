//! The backup file format. A backup holds a whole keyspace and consists of:
//!
//! 1. A text line with the version needed to read the records.
//! 2. A frame (see [`super::frame`]) with the [`BackupInfo`].
//! 3. Frames with consecutive records (see [`muster_format`]), then an empty frame.
//! 4. The number of records (64 bits, little endian).
//! 5. The SHA-256 of all preceding bytes.
//! 6. Only in a file from v3's `Snapshot` call: see [`etcdctl_snapshot_suffix`].

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tokio_util::bytes::{Buf, Bytes, BytesMut};

use muster_format::{self as format, FileFormatError, FileHeader, Version, record, with_encoding_version};

use super::check::{BackupAccessControl, BackupValidator, InvalidRecordError, KeyCounts};
use super::frame::{FRAME_HEADER_BYTES, FrameHeader};
use super::step::Digest;
use crate::KeyspaceRecord;
use crate::v3::V3Counts;

/// File type that appears in the header line of a backup file.
const FILE_KIND: &str = "backup";

const FORMAT_VERSION: u16 = 2;

/// Format of a backup with [`BackupInfo::secret_keys`].
const KEYED_FORMAT_VERSION: u16 = 3;

/// Target size of one checksummed frame in a backup file. The encoder starts a new frame once this size is reached.
const TARGET_FRAME_BYTES: usize = 1 << 20;

/// Maximum size of one checksummed frame in a backup file. It leaves room for the largest possible record, which is a 10
/// MiB value plus its key.
pub const MAX_FRAME_BYTES: usize = 16 << 20;

/// Size of the record count and the SHA-256 at the end of the file.
const TRAILER_BYTES: usize = 8 + 32;

/// `etcdctl` requires the size of a snapshot file, without its trailing checksum, to be a multiple of this value.
const ETCDCTL_SNAPSHOT_ALIGNMENT_BYTES: u64 = 512;

/// Returns the suffix that `etcdctl snapshot save` requires after a backup: zero padding to a multiple of 512 bytes,
/// then the SHA-256 of the backup and the padding. The caller must already have fed the whole backup into `hash`.
/// `length` is the size of the backup in bytes.
pub fn etcdctl_snapshot_suffix(hash: Sha256, length: u64) -> Vec<u8> {
    let mut suffix = vec![0; (length.next_multiple_of(ETCDCTL_SNAPSHOT_ALIGNMENT_BYTES) - length) as usize];
    let sum = hash.chain_update(&suffix).finalize();
    suffix.extend_from_slice(&sum);
    suffix
}

/// Metadata that says when and where a backup was created. New fields must be added at the end, to keep old backups
/// readable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupInfo {
    #[serde(rename = "cluster")]
    pub cluster_id: u64,
    /// Id of the member that wrote the backup.
    #[serde(rename = "member")]
    pub member_id: u64,
    /// Creation time on the writer's wall clock, in nanoseconds since 1970.
    #[serde(rename = "wall")]
    pub created_unix_nanos: i64,
    /// Muster release that wrote the backup.
    pub version: String,
    /// Keys that decrypt the backup's secrets. They are no records, so a restore never writes them to the log.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secret_keys: Vec<[u8; 32]>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupSummary {
    pub info: BackupInfo,
    /// Oldest Muster version that can read the backup.
    pub required_version: Version,
    /// Store index at backup time.
    pub index: u64,
    pub counts: KeyCounts,
    /// Revision, key count and lease count of the v3 keyspace; `None` if the cluster never used the v3 API.
    pub v3: Option<V3Counts>,
    pub access: BackupAccessControl,
    pub has_secrets: bool,
    /// File size.
    pub bytes: u64,
    /// The SHA-256 of the whole file, as `sha256sum` prints it.
    pub sha256: Digest,
    pub chunks: u64,
    /// Combined checksum of all record chunks in the backup, computed with [`extend_checksum`].
    pub chunks_checksum: Digest,
}

/// Reason why a backup cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
    #[error("it is not a Muster backup")]
    NotABackup,
    /// An incompatible version wrote the backup.
    #[error(transparent)]
    OtherVersion(FileFormatError),
    #[error("it is truncated after {bytes} bytes: copy it again, or use another backup")]
    Truncated { bytes: u64 },
    #[error("it is damaged ({what}): copy it again, or use another backup")]
    Damaged { what: String },
}

impl From<InvalidRecordError> for BackupError {
    fn from(error: InvalidRecordError) -> Self {
        Self::corruption_error(error)
    }
}

impl From<FileFormatError> for BackupError {
    fn from(error: FileFormatError) -> Self {
        match error {
            FileFormatError::WrongKind { .. } => Self::NotABackup,
            other => Self::OtherVersion(other),
        }
    }
}

impl BackupError {
    fn corruption_error(detail: impl ToString) -> Self {
        Self::Damaged { what: detail.to_string() }
    }
}

/// Extends a running checksum by one chunk of a backup: returns the SHA-256 of the previous checksum `before`, followed
/// by `chunk`.
pub(crate) fn extend_checksum(before: &Digest, chunk: &[u8]) -> Digest {
    Sha256::new().chain_update(before).chain_update(chunk).finalize().into()
}

/// Decodes the records of a chunk and calls `visit` on them in order.
///
/// # Errors
/// `Damaged` if a record cannot be decoded, or the error of `visit`.
pub fn for_each_record<E: From<BackupError>>(
    chunk: &[u8],
    mut visit: impl FnMut(KeyspaceRecord) -> Result<(), E>,
) -> Result<(), E> {
    let mut rest = chunk;
    while !rest.is_empty() {
        let unreadable = |reason: &dyn std::fmt::Display| {
            BackupError::corruption_error(format!("cannot decode a record: {reason}"))
        };
        let (record, after) = record::split(rest).ok_or_else(|| unreadable(&"it is truncated"))?;
        visit(format::decode(record).map_err(|error| unreadable(&error))?)?;
        rest = after;
    }
    Ok(())
}

/// Encodes records into a backup file incrementally.
#[derive(Debug)]
pub struct BackupEncoder {
    hash: Sha256,
    records: u64,
    current_frame: Vec<u8>,
    version: Version,
}

impl BackupEncoder {
    /// Starts a backup with records encoded for `version`. Returns the encoder and the first bytes of the file.
    ///
    /// # Errors
    /// `info` does not fit in a frame.
    pub fn begin(info: &BackupInfo, version: Version) -> Result<(Self, Bytes), BackupError> {
        let mut writer = Self { hash: Sha256::new(), records: 0, current_frame: Vec::new(), version };
        let format_version = if info.secret_keys.is_empty() { FORMAT_VERSION } else { KEYED_FORMAT_VERSION };
        let mut output =
            FileHeader { kind: FILE_KIND, format_version, min_reader_version: version }.to_bytes();
        let info =
            with_encoding_version(version, || format::encode(info)).map_err(BackupError::corruption_error)?;
        append_frame(&mut output, &info)?;
        writer.hash.update(&output);
        Ok((writer, output.into()))
    }

    /// Adds a record to the backup. Records are buffered into frames. When a frame is full, returns its bytes for the
    /// caller to write.
    ///
    /// # Errors
    /// The frame would exceed [`MAX_FRAME_BYTES`].
    pub fn push(&mut self, record: &KeyspaceRecord) -> Result<Option<Bytes>, BackupError> {
        let open = std::mem::take(&mut self.current_frame);
        let pushed = with_encoding_version(self.version, || record::push(open, record));
        self.current_frame = pushed.map_err(BackupError::corruption_error)?;
        self.records += 1;
        if self.current_frame.len() < TARGET_FRAME_BYTES {
            return Ok(None);
        }
        let mut output = Vec::with_capacity(FRAME_HEADER_BYTES + self.current_frame.len());
        append_frame(&mut output, &self.current_frame)?;
        self.current_frame.clear();
        self.hash.update(&output);
        Ok(Some(output.into()))
    }

    /// Returns the remaining frames and the trailer.
    pub fn finish(mut self) -> Result<Bytes, BackupError> {
        let mut output = Vec::new();
        if !self.current_frame.is_empty() {
            append_frame(&mut output, &self.current_frame)?;
        }
        append_frame(&mut output, &[])?;
        output.extend_from_slice(&self.records.to_le_bytes());
        self.hash.update(&output);
        output.extend_from_slice(&self.hash.finalize());
        Ok(output.into())
    }
}

fn append_frame(output: &mut Vec<u8>, bytes: &[u8]) -> Result<(), BackupError> {
    let head = FrameHeader::encode(bytes).filter(|_| bytes.len() <= MAX_FRAME_BYTES);
    let head = head.ok_or_else(|| BackupError::corruption_error("a record is too large"))?;
    output.extend_from_slice(&head);
    output.extend_from_slice(bytes);
    Ok(())
}

/// Streaming parser for a backup file. It takes the file's bytes in pieces and returns validated chunks of records. The
/// file as a whole is valid only if [`Self::finish`] succeeds.
#[derive(Debug, Default)]
pub struct BackupReader {
    buffer: BytesMut,
    next_section: BackupSection,
    hash: Sha256,
    bytes: u64,
    required_version: Option<Version>,
    info: Option<BackupInfo>,
    validator: BackupValidator,
    records: u64,
    chunks: u64,
    chunks_checksum: Digest,
    sha256: Digest,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum BackupSection {
    #[default]
    FirstLine,
    Info,
    Chunk,
    Trailer,
    End,
}

impl BackupReader {
    /// Buffers more input. Call [`Self::next_chunk`] until it returns `None` before pushing again.
    pub fn push(&mut self, bytes: &[u8]) {
        self.bytes += bytes.len() as u64;
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the number of bytes and keys read so far.
    pub fn progress(&self) -> (u64, KeyCounts) {
        (self.bytes, self.validator.counts())
    }

    /// Returns the next chunk of records; `None` if more input is needed or the backup has ended.
    pub fn next_chunk(&mut self) -> Result<Option<Bytes>, BackupError> {
        loop {
            match self.next_section {
                BackupSection::FirstLine => {
                    if !self.read_first_line()? {
                        return Ok(None);
                    }
                }
                BackupSection::Info => {
                    let Some(frame) = self.read_frame()? else { return Ok(None) };
                    self.info = Some(format::decode(&frame).map_err(BackupError::corruption_error)?);
                    self.next_section = BackupSection::Chunk;
                }
                BackupSection::Chunk => match self.read_frame()? {
                    None => return Ok(None),
                    Some(frame) if frame.is_empty() => self.next_section = BackupSection::Trailer,
                    Some(frame) => return self.validate_chunk(frame).map(Some),
                },
                BackupSection::Trailer => {
                    if self.buffer.len() < TRAILER_BYTES {
                        return Ok(None);
                    }
                    self.verify_trailer()?;
                }
                BackupSection::End
                    if self.buffer.is_empty() || self.etcdctl_snapshot_suffix().starts_with(&self.buffer) =>
                {
                    return Ok(None);
                }
                BackupSection::End => {
                    return Err(BackupError::corruption_error("unexpected data after the end"));
                }
            }
        }
    }

    /// Returns the summary after all input has been read. Fails if the backup is truncated or has no records.
    pub fn finish(mut self) -> Result<BackupSummary, BackupError> {
        let truncated = BackupError::Truncated { bytes: self.bytes };
        if self.next_section != BackupSection::End {
            return Err(truncated);
        }
        if !self.buffer.is_empty() {
            if self.buffer != self.etcdctl_snapshot_suffix() {
                return Err(BackupError::corruption_error("unexpected data after the end"));
            }
            self.sha256 = self.hash.clone().chain_update(&self.buffer).finalize().into();
        }
        let (Some(info), Some(required_version), Some(index)) =
            (self.info, self.required_version, self.validator.index())
        else {
            return Err(BackupError::corruption_error("it contains no records"));
        };
        let Self { validator, bytes, sha256, chunks, chunks_checksum, .. } = self;
        Ok(BackupSummary {
            info,
            required_version,
            index,
            counts: validator.counts(),
            v3: validator.v3_counts(),
            access: validator.access(),
            has_secrets: validator.has_secrets(),
            bytes,
            sha256,
            chunks,
            chunks_checksum,
        })
    }

    /// Parses the first line. Returns false if more input is needed.
    fn read_first_line(&mut self) -> Result<bool, BackupError> {
        let header = match FileHeader::parse(FILE_KIND, FORMAT_VERSION, &self.buffer) {
            Err(FileFormatError::NewFormat { .. }) => {
                FileHeader::parse(FILE_KIND, KEYED_FORMAT_VERSION, &self.buffer)
            }
            header => header,
        };
        let Some((line, length)) = header? else { return Ok(false) };
        self.required_version = Some(line.min_reader_version);
        self.consume(length);
        self.next_section = BackupSection::Info;
        Ok(true)
    }

    /// Returns the next frame's payload; `None` if more input is needed.
    fn read_frame(&mut self) -> Result<Option<Bytes>, BackupError> {
        let Some(head) = self.buffer.first_chunk::<FRAME_HEADER_BYTES>() else { return Ok(None) };
        let head = FrameHeader::parse(*head);
        if head.length > MAX_FRAME_BYTES {
            return Err(BackupError::corruption_error("a frame is too long"));
        }
        let Some(frame) = self.buffer.get(FRAME_HEADER_BYTES..FRAME_HEADER_BYTES + head.length) else {
            return Ok(None);
        };
        if !head.matches(frame) {
            return Err(BackupError::corruption_error("a checksum does not match"));
        }
        self.consume(FRAME_HEADER_BYTES);
        Ok(Some(self.consume(head.length)))
    }

    fn validate_chunk(&mut self, frame: Bytes) -> Result<Bytes, BackupError> {
        for_each_record(&frame, |record| {
            self.records += 1;
            self.validator.validate_record(&record).map_err(BackupError::from)
        })?;
        self.chunks += 1;
        self.chunks_checksum = extend_checksum(&self.chunks_checksum, &frame);
        Ok(frame)
    }

    fn verify_trailer(&mut self) -> Result<(), BackupError> {
        let count = self.consume(8).get_u64_le();
        let sum: Digest = self.hash.clone().finalize().into();
        if *self.consume(32) != sum || count != self.records {
            return Err(BackupError::corruption_error("the overall checksum does not match"));
        }
        self.sha256 = self.hash.clone().finalize().into();
        self.next_section = BackupSection::End;
        Ok(())
    }

    /// Returns the only bytes that may follow the backup's trailer: the padding and checksum that the v3 `Snapshot`
    /// call appends for `etcdctl`.
    fn etcdctl_snapshot_suffix(&self) -> Vec<u8> {
        etcdctl_snapshot_suffix(self.hash.clone(), self.bytes - self.buffer.len() as u64)
    }

    /// Removes `length` bytes from the buffer and adds them to the file checksum.
    fn consume(&mut self, length: usize) -> Bytes {
        let consumed = self.buffer.split_to(length).freeze();
        self.hash.update(&consumed);
        consumed
    }
}

#[cfg(test)]
mod tests {
    use muster_base::clock::{LogEntryTimestamp, NANOS_PER_SECOND};
    use muster_format::CURRENT_VERSION;

    use super::*;
    use crate::{Command, Key, Keyspace, Ttl, WriteContent};

    fn small_backup() -> Vec<u8> {
        let mut keyspace = Keyspace::new(10);
        for (path, ttl) in [("/a/b", None), ("/a/c", Some(Ttl { nanos: 9 * NANOS_PER_SECOND })), ("/d", None)]
        {
            let content = WriteContent { value: path.into(), ttl, refresh: false };
            let key = Key::parse(path.as_bytes()).unwrap();
            let at = LogEntryTimestamp { clock: NANOS_PER_SECOND, wall: 1_700_000_000 * NANOS_PER_SECOND };
            keyspace.apply(&Command::Set { key, dir: false, content }, at, &mut Vec::new()).unwrap();
        }
        write(&keyspace)
    }

    fn write(keyspace: &Keyspace) -> Vec<u8> {
        let info = BackupInfo {
            cluster_id: 1,
            member_id: 2,
            created_unix_nanos: 3,
            version: "4".into(),
            secret_keys: Vec::new(),
        };
        let (mut writer, output) = BackupEncoder::begin(&info, CURRENT_VERSION).unwrap();
        let mut bytes = output.to_vec();
        let snapshot = keyspace.snapshot();
        for record in snapshot.backup_records(2 * NANOS_PER_SECOND) {
            bytes.extend(writer.push(&record).unwrap().unwrap_or_default());
        }
        bytes.extend(writer.finish().unwrap());
        bytes
    }

    fn read(bytes: &[u8], step: usize) -> Result<BackupSummary, BackupError> {
        let mut reader = BackupReader::default();
        for output in bytes.chunks(step) {
            reader.push(output);
            while reader.next_chunk()?.is_some() {}
        }
        reader.finish()
    }

    #[test]
    fn summary_is_independent_of_read_size() {
        let bytes = small_backup();
        let whole = read(&bytes, bytes.len()).unwrap();
        assert_eq!(whole.index, 3);
        assert_eq!(whole.counts, KeyCounts { keys: 3, directories: 1, expiring: 1 });
        assert_eq!(whole.bytes, bytes.len() as u64);
        assert_eq!(whole.sha256, <Digest>::from(Sha256::digest(&bytes)));
        for step in [1, 7, 64] {
            assert_eq!(read(&bytes, step).unwrap(), whole);
        }
    }

    #[test]
    fn large_values_make_many_chunks() {
        let mut keyspace = Keyspace::new(1);
        for n in 0..30 {
            let content = WriteContent { value: vec![n; 200_000].into(), ..WriteContent::default() };
            let key = Key::parse(format!("/{n}").as_bytes()).unwrap();
            let set = Command::Set { key, dir: false, content };
            keyspace.apply(&set, LogEntryTimestamp::default(), &mut Vec::new()).unwrap();
        }
        let summary = read(&write(&keyspace), 100_000).unwrap();
        assert_eq!(summary.counts.keys, 30);
        assert!((5..8).contains(&summary.chunks), "{} chunks", summary.chunks);
    }

    #[test]
    fn any_bit_flip_is_detected() {
        let whole = small_backup();
        for at in 0..whole.len() {
            for bit in 0..8 {
                let mut bytes = whole.clone();
                bytes[at] ^= 1 << bit;
                assert!(read(&bytes, 4096).is_err(), "bit {bit} of byte {at}");
            }
        }
    }

    #[test]
    fn truncation_and_trailing_bytes_are_detected() {
        let whole = small_backup();
        for length in 0..whole.len() {
            let error = read(&whole[..length], 4096).unwrap_err();
            assert_eq!(error, BackupError::Truncated { bytes: length as u64 });
        }
        let longer = [&whole[..], b"\0"].concat();
        std::assert_matches!(read(&longer, 4096), Err(BackupError::Damaged { .. }));
    }

    #[test]
    fn wrong_file_type_and_wrong_version_give_distinct_errors() {
        assert_eq!(read(b"muster snapshot 1\n", 4096), Err(BackupError::NotABackup));
        assert_eq!(read(b"\x1f\x8b", 4096), Err(BackupError::NotABackup));
        let error_for = |line: &[u8]| read(&[line, b"and more"].concat(), 4096).unwrap_err().to_string();
        assert!(error_for(b"muster backup 1\n").contains("an earlier version"));
        assert!(error_for(b"muster backup 4 0.1\n").contains("a later version of Muster"));
        assert!(error_for(b"muster backup 2 9.9\n").contains("needs Muster 9.9 or later"));
    }
}
