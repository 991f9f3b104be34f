//! Log segment files. They are zero-filled in advance, so a flush writes no file system metadata. Appends use direct
//! I/O, since they are flushed immediately anyway.

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;

use super::SegmentFiles;
use crate::log::filesystem::{Filesystem, SharedLogFile, for_each_nonzero_chunk};

pub(crate) const LOG_DIR: &str = "log";

/// Returns a segment's file name without the directory.
pub(crate) fn base_name(number: u64) -> String {
    format!("{number:016}.log")
}

/// Returns a segment's path relative to the data directory.
pub(crate) fn file_name(number: u64) -> String {
    format!("{LOG_DIR}/{}", base_name(number))
}

/// Alignment in bytes for direct I/O (`O_DIRECT`). Every device accepts this alignment.
const BLOCK_BYTES: usize = 4096;

/// Alignment in bytes for small direct I/O writes, if the device supports it. Each write is padded to its alignment, so
/// using sectors instead of 4 KiB blocks writes less data.
const SECTOR_BYTES: usize = 512;

const ZERO_FILL_CHUNK_BYTES: usize = 1 << 20;

#[derive(Clone, Copy, Debug)]
pub(crate) struct SegmentSizes {
    /// Segment size in bytes. A segment is larger if a single record requires it.
    pub segment: u64,
    /// Segments are preallocated in the background only if they have at least this many bytes.
    pub min_preallocated: u64,
}

/// A segment that is open for appending.
pub(crate) struct Segment {
    pub number: u64,
    buffered: SharedLogFile,
    /// Writer that uses direct I/O; `None` if direct I/O is unavailable.
    direct: Option<DirectWriter>,
}

struct DirectWriter {
    file: SharedLogFile,
    /// Contents of the last, partially written block.
    block: Vec<u8>,
    /// Offset of the last, partially written block in the segment file.
    block_offset: u64,
    /// Whether writes may be aligned to [`SECTOR_BYTES`] instead of whole blocks. It becomes `false` once the device
    /// rejects such a write.
    supports_sector_writes: bool,
}

impl Segment {
    /// Opens a segment of `size` bytes for appending at offset `end`.
    pub(crate) fn open(
        fs: &dyn Filesystem,
        files: &SegmentFiles,
        number: u64,
        size: u64,
        end: u64,
    ) -> io::Result<Self> {
        let buffered = get_file(files, number)?;
        let direct = if size.is_multiple_of(BLOCK_BYTES as u64) {
            DirectWriter::open(fs, &file_name(number), &buffered, end)?
        } else {
            None
        };
        Ok(Self { number, buffered, direct })
    }

    pub(crate) fn write(&mut self, bytes: &[u8], offset: u64) -> io::Result<()> {
        if let Some(direct) = &mut self.direct {
            match direct.write(bytes, offset) {
                // Fall back to buffered I/O: the write is not an append, or the device needs another alignment.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => self.direct = None,
                written => return written,
            }
        }
        self.buffered.write_all_at(bytes, offset)
    }

    pub(crate) fn flush(&self) -> io::Result<()> {
        self.direct.as_ref().map_or(&self.buffered, |direct| &direct.file).sync_data()
    }
}

impl DirectWriter {
    /// Opens the segment for direct writes at offset `end`. Returns `None` if the file system does not support direct
    /// I/O.
    fn open(fs: &dyn Filesystem, name: &str, buffered: &SharedLogFile, end: u64) -> io::Result<Option<Self>> {
        let Some(file) = fs.open_direct(name)? else { return Ok(None) };
        let within = end % BLOCK_BYTES as u64;
        let block_offset = end - within;
        let mut block = vec![0; usize::try_from(within).map_err(io::Error::other)?];
        buffered.read_exact_at(&mut block, block_offset)?;
        Ok(Some(Self { file, block, block_offset, supports_sector_writes: true }))
    }

    /// Appends `bytes`. Fails with `InvalidInput` if `offset` is not the end of the written data.
    fn write(&mut self, bytes: &[u8], offset: u64) -> io::Result<()> {
        if offset != self.block_offset + self.block.len() as u64 {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let length = self.block.len() + bytes.len();
        // Zero padding is safe: the rest of the segment is zeros.
        let mut buffer = vec![0; length.next_multiple_of(BLOCK_BYTES) + BLOCK_BYTES];
        let skip = buffer.as_ptr().align_offset(BLOCK_BYTES);
        let aligned = &mut buffer[skip..][..length.next_multiple_of(BLOCK_BYTES)];
        aligned[..self.block.len()].copy_from_slice(&self.block);
        aligned[self.block.len()..length].copy_from_slice(bytes);
        let unit =
            if self.supports_sector_writes && bytes.len() < BLOCK_BYTES { SECTOR_BYTES } else { BLOCK_BYTES };
        let start = self.block.len() - self.block.len() % unit;
        let changed = &aligned[start..length.next_multiple_of(unit)];
        match self.file.write_all_at(changed, self.block_offset + start as u64) {
            Err(error) if unit == SECTOR_BYTES && error.kind() == io::ErrorKind::InvalidInput => {
                self.supports_sector_writes = false;
                self.file.write_all_at(aligned, self.block_offset)?;
            }
            written => written?,
        }
        let full_block_bytes = length - length % BLOCK_BYTES;
        self.block = aligned[full_block_bytes..length].to_vec();
        self.block_offset += full_block_bytes as u64;
        Ok(())
    }
}

/// Creates the next segment file on a background thread.
pub(crate) struct SegmentPreallocator {
    filesystem: Arc<dyn Filesystem>,
    sizes: SegmentSizes,
    pending: Option<JoinHandle<io::Result<String>>>,
}

impl SegmentPreallocator {
    pub(crate) fn new(fs: Arc<dyn Filesystem>, sizes: SegmentSizes) -> Self {
        Self { filesystem: fs, sizes, pending: None }
    }

    /// Starts creating the next segment file in the background. Does nothing if that has already been started, or if
    /// segments are too small to need preallocation.
    pub(crate) fn start_preallocation(&mut self) -> io::Result<()> {
        if self.pending.is_none() && self.sizes.segment >= self.sizes.min_preallocated {
            let (fs, size) = (self.filesystem.clone(), self.sizes.segment);
            let work = move || create_zeroed_temp_file(&*fs, size);
            self.pending = Some(std::thread::Builder::new().name("log-spare".into()).spawn(work)?);
        }
        Ok(())
    }

    /// Returns the name of a zero-filled file of `size` bytes. Uses the preallocated file if it has that size, and
    /// creates a new file otherwise.
    fn take_or_create_zeroed_file(&mut self, size: u64) -> io::Result<String> {
        match self.pending.take_if(|_| size == self.sizes.segment).map(JoinHandle::join) {
            Some(Ok(Ok(name))) => Ok(name),
            // Create the file now, even if preallocation failed: that failure may have been temporary.
            Some(Ok(Err(_)) | Err(_)) | None => create_zeroed_temp_file(&*self.filesystem, size),
        }
    }
}

/// Creates a zero-filled temporary file and returns its name.
fn create_zeroed_temp_file(fs: &dyn Filesystem, size: u64) -> io::Result<String> {
    let name = format!("{LOG_DIR}/{:016x}.part", crate::random_id()?);
    let result = write_zeroed_file(fs, &name, size);
    if result.is_err() {
        // Best effort: free the space, which snapshots may need.
        let _ = fs.remove(&name);
    }
    result.map(|()| name)
}

fn write_zeroed_file(fs: &dyn Filesystem, name: &str, size: u64) -> io::Result<()> {
    let file = fs.create(name)?;
    let zeros = vec![0; ZERO_FILL_CHUNK_BYTES];
    let mut offset = 0;
    while offset < size {
        let length =
            usize::try_from(size - offset).unwrap_or(ZERO_FILL_CHUNK_BYTES).min(ZERO_FILL_CHUNK_BYTES);
        file.write_all_at(&zeros[..length], offset)?;
        // Sync each chunk, so that log flushes do not queue behind one large sync.
        file.sync_data()?;
        offset += length as u64;
    }
    file.sync_all()
}

/// Durably creates a segment of `size` bytes that starts with `bytes`.
pub(crate) fn create(
    preallocator: &mut SegmentPreallocator,
    files: &SegmentFiles,
    number: u64,
    size: u64,
    bytes: &[u8],
) -> io::Result<()> {
    let temp_name = preallocator.take_or_create_zeroed_file(size)?;
    let file = preallocator.filesystem.open(&temp_name)?;
    file.write_all_at(bytes, 0)?;
    file.sync_all()?;
    preallocator.filesystem.rename(&temp_name, &file_name(number))?;
    preallocator.filesystem.sync_dir(LOG_DIR)?;
    files.lock().expect("open segments lock poisoned").insert(number, file);
    Ok(())
}

/// Opens an existing segment and adds it to `files`.
pub(crate) fn open(fs: &dyn Filesystem, number: u64, files: &SegmentFiles) -> io::Result<()> {
    let file = fs.open(&file_name(number))?;
    files.lock().expect("open segments lock poisoned").insert(number, file);
    Ok(())
}

/// Returns a segment's open file. Fails with `NotFound` if the segment was deleted.
pub(crate) fn get_file(files: &SegmentFiles, number: u64) -> io::Result<SharedLogFile> {
    let files = files.lock().expect("open segments lock poisoned");
    let not_found =
        || io::Error::new(io::ErrorKind::NotFound, format!("log segment {} was deleted", file_name(number)));
    files.get(&number).cloned().ok_or_else(not_found)
}

/// Zeroes the segment after the last record, so the remains of a torn write cannot be misread later.
pub(crate) fn zero_unused_tail(files: &SegmentFiles, number: u64, (end, size): (u64, u64)) -> io::Result<()> {
    let file = get_file(files, number)?;
    let mut is_changed = false;
    for_each_nonzero_chunk(&*file, end..size, |offset, chunk| {
        is_changed = true;
        file.write_all_at(&vec![0; chunk.len()], offset)
    })?;
    if is_changed {
        file.sync_all()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;
    use crate::log::filesystem::{LogFile, OsFilesystem};

    const SIZE: u64 = 64 << 10;

    fn new_preallocator(directory: &Path) -> SegmentPreallocator {
        let fs = OsFilesystem::new(directory);
        fs.create_dir(LOG_DIR).unwrap();
        SegmentPreallocator::new(Arc::new(fs), SegmentSizes { segment: SIZE, min_preallocated: SIZE })
    }

    fn create_first_segment(directory: &Path) -> SegmentFiles {
        let files = SegmentFiles::default();
        create(&mut new_preallocator(directory), &files, 1, SIZE, b"begin---").unwrap();
        assert_eq!(std::fs::metadata(directory.join(file_name(1))).unwrap().len(), SIZE);
        files
    }

    #[test]
    fn appends_are_contiguous_and_zero_padded() {
        let directory = tempfile::tempdir().unwrap();
        let files = create_first_segment(directory.path());
        let fs = OsFilesystem::new(directory.path());
        let mut expected = b"begin---".to_vec();
        for (number, length) in [1, 511, 4096, 3, 4084, 4096 * 3 + 7, 9000, 1].into_iter().enumerate() {
            // Reopen as after a restart, which reads back the last block.
            let mut segment = Segment::open(&fs, &files, 1, SIZE, expected.len() as u64).unwrap();
            for temp_name in [vec![number as u8 + 1; length], vec![b'x'; length / 2 + 1]] {
                segment.write(&temp_name, expected.len() as u64).unwrap();
                segment.flush().unwrap();
                expected.extend(temp_name);
                let mut found = vec![0; SIZE as usize];
                get_file(&files, 1).unwrap().read_exact_at(&mut found, 0).unwrap();
                assert_eq!(found[..expected.len()], expected);
                assert!(found[expected.len()..].iter().all(|byte| *byte == 0));
            }
        }
    }

    #[test]
    fn direct_writer_accepts_only_sequential_writes() {
        let directory = tempfile::tempdir().unwrap();
        let files = create_first_segment(directory.path());
        let fs = OsFilesystem::new(directory.path());
        let path = directory.path().join(file_name(1));
        let Some(mut direct) =
            DirectWriter::open(&fs, &file_name(1), &get_file(&files, 1).unwrap(), 8).unwrap()
        else {
            // This file system does not support direct I/O.
            return;
        };
        direct.write(b"next", 8).unwrap();
        assert_eq!(direct.write(b"gap", 13).unwrap_err().kind(), io::ErrorKind::InvalidInput);
        assert_eq!(direct.write(b"back", 8).unwrap_err().kind(), io::ErrorKind::InvalidInput);
        direct.write(b"last", 12).unwrap();
        assert!(std::fs::read(&path).unwrap().starts_with(b"begin---nextlast\0"));
    }

    #[test]
    fn next_segment_is_preallocated_once() {
        let directory = tempfile::tempdir().unwrap();
        let mut spare = new_preallocator(directory.path());
        spare.start_preallocation().unwrap();
        spare.start_preallocation().unwrap();
        let path = directory.path().join(spare.take_or_create_zeroed_file(SIZE).unwrap());
        assert_eq!(std::fs::read(&path).unwrap(), vec![0; SIZE as usize]);
        assert_eq!(std::fs::read_dir(directory.path().join(LOG_DIR)).unwrap().count(), 1);
        std::fs::remove_file(&path).unwrap();
        // A request for another size does not use the preallocated file.
        spare.start_preallocation().unwrap();
        let other = spare.take_or_create_zeroed_file(SIZE + 4096).unwrap();
        assert_eq!(std::fs::metadata(directory.path().join(other)).unwrap().len(), SIZE + 4096);
        assert!(spare.pending.is_some());
    }

    /// A file that counts written bytes and, like direct I/O, rejects misaligned writes.
    struct AlignedFile {
        file: SharedLogFile,
        alignment: usize,
        written: AtomicUsize,
    }

    impl LogFile for AlignedFile {
        fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
            if !(bytes.len() | offset as usize | bytes.as_ptr().addr()).is_multiple_of(self.alignment) {
                return Err(io::ErrorKind::InvalidInput.into());
            }
            self.written.fetch_add(bytes.len(), Ordering::Relaxed);
            self.file.write_all_at(bytes, offset)
        }

        fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
            self.file.read_exact_at(bytes, offset)
        }

        fn length(&self) -> io::Result<u64> {
            self.file.length()
        }

        fn sync_data(&self) -> io::Result<()> {
            self.file.sync_data()
        }

        fn sync_all(&self) -> io::Result<()> {
            self.file.sync_all()
        }
    }

    #[test]
    fn small_appends_write_the_smallest_unit_that_the_device_accepts() {
        for alignment in [SECTOR_BYTES, BLOCK_BYTES] {
            let directory = tempfile::tempdir().unwrap();
            let file = OsFilesystem::new(directory.path()).create("segment").unwrap();
            let file = Arc::new(AlignedFile { file, alignment, written: AtomicUsize::new(0) });
            let mut writer = DirectWriter {
                file: file.clone(),
                block: Vec::new(),
                block_offset: 0,
                supports_sector_writes: true,
            };
            let records: Vec<_> = (1..=64).map(|byte| [byte; 128]).collect();
            for (offset, record) in (0..).step_by(128).zip(&records) {
                writer.write(record, offset).unwrap();
            }
            assert_eq!(file.written.load(Ordering::Relaxed), 64 * alignment);
            assert_eq!(std::fs::read(directory.path().join("segment")).unwrap(), records.concat());
        }
    }
}
