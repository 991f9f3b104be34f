//! The log's flush thread. It performs all queued writes, flushes them together and runs their callbacks (group commit).

use std::borrow::Cow;
use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Instant;

use super::segment;
use super::segment::{Segment, SegmentPreallocator, file_name};
use super::{DurableCallback, SegmentFiles};
use crate::log::disk_limit::LogDiskLimit;
use crate::log::faults;
use crate::log::filesystem::Filesystem;
use crate::log::watermark::FlushWatermark;
use crate::metrics::{RaftLayerMetrics, observe_duration};

/// Maximum number of bytes to collect for one flush. Once it is reached, further queued writes wait for the next flush.
const MAX_FLUSH_BYTES: usize = 8 << 20;

#[derive(Clone)]
pub(crate) struct SegmentWrite {
    /// Segment number. A write at offset 0 creates the segment.
    pub segment: u64,
    pub offset: u64,
    /// Total size of the segment in bytes.
    pub segment_bytes: u64,
    pub bytes: Vec<u8>,
}

pub(crate) struct WriteJob {
    pub writes: Vec<SegmentWrite>,
    /// Sequence number of the last log record in this write.
    pub last_record: u64,
    /// Log index that follows the last entry in this write, or 0 if the write contains no entries.
    pub next_entry: u64,
    /// Log segments to delete once this write is durable, before `on_durable` runs.
    pub purged_segments: Vec<u64>,
    pub on_durable: DurableCallback,
}

pub(crate) struct FlushThread {
    pub filesystem: Arc<dyn Filesystem>,
    pub files: SegmentFiles,
    pub preallocator: SegmentPreallocator,
    /// The most recently written segment.
    pub current_segment: Option<Segment>,
    /// Fully purged segments awaiting deletion, oldest first.
    pub obsolete_segments: VecDeque<u64>,
    pub disk_limit: Arc<LogDiskLimit>,
    /// Sequence number of the last durable record.
    pub last_durable_record: Arc<AtomicU64>,
    /// Index after the last durable entry.
    pub first_unflushed_index: Arc<AtomicU64>,
    pub watermark: FlushWatermark,
    pub metrics: Arc<RaftLayerMetrics>,
}

impl FlushThread {
    /// Starts the thread, which exits when the returned sender is dropped.
    pub(crate) fn start(self) -> io::Result<mpsc::Sender<WriteJob>> {
        let (jobs, queue) = mpsc::channel();
        let run = if faults::should_ack_before_flush() { Self::run_with_early_acks } else { Self::run };
        crate::tasks::spawn_essential_thread("log-flush", move || run(self, &queue))?;
        Ok(jobs)
    }

    /// Fault injection: acknowledges log writes before performing them, to prove that the tests detect lost writes.
    fn run_with_early_acks(mut self, queue: &mpsc::Receiver<WriteJob>) {
        let mut unwritten: Vec<WriteJob> = Vec::new();
        while let Ok(mut job) = queue.recv() {
            let on_durable = std::mem::replace(&mut job.on_durable, Box::new(drop));
            unwritten.push(job);
            if unwritten.iter().map(job_bytes).sum::<usize>() >= MAX_FLUSH_BYTES {
                let unwritten = std::mem::take(&mut unwritten);
                on_durable(self.write_and_flush(&unwritten).map(|()| self.mark_durable(&unwritten)));
            } else {
                on_durable(Ok(()));
            }
        }
    }

    fn run(mut self, queue: &mpsc::Receiver<WriteJob>) {
        let mut failed: Option<io::Error> = None;
        self.remove_obsolete_segments();
        while let Ok(first) = queue.recv() {
            let mut bytes = job_bytes(&first);
            let mut jobs = vec![first];
            while bytes < MAX_FLUSH_BYTES
                && let Ok(job) = queue.try_recv()
            {
                bytes += job_bytes(&job);
                jobs.push(job);
            }
            // After an error the disk contents are unknown. Never retry: the node must stop.
            if failed.is_none() {
                failed = self.write_and_flush(&jobs).err();
            }
            if failed.is_none() {
                self.mark_durable(&jobs);
            }
            let notify = |job: WriteJob| {
                (job.on_durable)(failed.as_ref().map_or(Ok(()), |error| Err(to_log_write_error(error))))
            };
            let (purges, others): (Vec<_>, Vec<_>) =
                jobs.into_iter().partition(|job| !job.purged_segments.is_empty());
            others.into_iter().for_each(notify);
            for job in purges {
                if failed.is_none() {
                    self.obsolete_segments.extend(&job.purged_segments);
                    self.remove_obsolete_segments();
                }
                notify(job);
            }
        }
    }

    fn mark_durable(&self, jobs: &[WriteJob]) {
        for job in jobs {
            self.last_durable_record.fetch_max(job.last_record, Ordering::AcqRel);
            self.first_unflushed_index.fetch_max(job.next_entry, Ordering::AcqRel);
        }
    }

    fn write_and_flush(&mut self, jobs: &[WriteJob]) -> io::Result<()> {
        let writes = || jobs.iter().flat_map(|job| &job.writes);
        // Create new segments first: a `SegmentEnd` record guarantees that the next segment exists.
        for write in writes().filter(|write| write.offset == 0) {
            segment::create(
                &mut self.preallocator,
                &self.files,
                write.segment,
                write.segment_bytes,
                &write.bytes,
            )?;
            self.disk_limit.add(write.segment_bytes);
        }
        for write in merge_adjacent(writes().filter(|write| write.offset > 0)) {
            let started_at = Instant::now();
            let mut newest = match self.current_segment.take() {
                Some(newest) if newest.number == write.segment => newest,
                _ => Segment::open(
                    &*self.filesystem,
                    &self.files,
                    write.segment,
                    write.segment_bytes,
                    write.offset,
                )?,
            };
            newest.write(&write.bytes, write.offset)?;
            faults::stall_flushes();
            newest.flush()?;
            observe_duration(&self.metrics.flush_duration, started_at.elapsed());
            self.current_segment = Some(newest);
            if write.offset > write.segment_bytes / 2
                && let Err(error) = self.preallocator.start_preallocation()
            {
                tracing::debug!(%error, "cannot preallocate the next log segment; creating it on demand");
            }
        }
        let appends = jobs.iter().filter(|job| job.next_entry > 0).count();
        if appends > 0 {
            self.metrics.appends_per_flush.observe(appends as f64);
        }
        let last = jobs.iter().map(|job| job.last_record).max();
        last.map_or(Ok(()), |last| self.watermark.set_flushed(last))
    }

    /// Deletes the segment files whose entries are all purged. A failed deletion is retried at the next purge or at the
    /// next startup.
    fn remove_obsolete_segments(&mut self) {
        while let Some(number) = self.obsolete_segments.front() {
            match self.filesystem.remove(&file_name(*number)) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => {
                    tracing::warn!(%error, "cannot delete a purged log segment; retrying at the next purge");
                    return;
                }
            }
            let file = self.files.lock().expect("open segments lock poisoned").remove(number);
            // Subtract only open segments from the disk usage. Files left by an earlier start were never added to it.
            if let Some(length) = file.and_then(|file| file.length().ok()) {
                self.disk_limit.subtract(length);
            }
            self.obsolete_segments.pop_front();
        }
    }
}

/// Merges contiguous writes to the same segment, to save disk writes.
fn merge_adjacent<'a>(writes: impl Iterator<Item = &'a SegmentWrite>) -> Vec<Cow<'a, SegmentWrite>> {
    let mut all: Vec<Cow<'a, SegmentWrite>> = Vec::new();
    for write in writes {
        match all.last_mut() {
            Some(last)
                if last.segment == write.segment && last.offset + last.bytes.len() as u64 == write.offset =>
            {
                last.to_mut().bytes.extend_from_slice(&write.bytes);
            }
            _ => all.push(Cow::Borrowed(write)),
        }
    }
    all
}

fn job_bytes(job: &WriteJob) -> usize {
    job.writes.iter().map(|write| write.bytes.len()).sum()
}

fn to_log_write_error(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("cannot write the log: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adjacent_writes_are_merged() {
        let write = |segment, offset, text: &str| SegmentWrite {
            segment,
            offset,
            segment_bytes: 4096,
            bytes: text.into(),
        };
        let writes =
            [write(1, 8, "ab"), write(1, 10, "cd"), write(1, 13, "e"), write(2, 14, "f"), write(2, 15, "g")];
        let joined: Vec<_> = merge_adjacent(writes.iter()).into_iter().map(Cow::into_owned).collect();
        let found: Vec<_> = joined.iter().map(|p| (p.segment, p.offset, p.bytes.as_slice())).collect();
        assert_eq!(found, [(1, 8, &b"abcd"[..]), (1, 13, b"e"), (2, 14, b"fg")]);
    }
}
