//! An in-memory disk that tracks unflushed changes in order to simulate crashes.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};

use crate::log::filesystem::{Filesystem, LogFile, SharedLogFile};

/// Size in bytes of an atomic disk write.
const SECTOR: usize = 512;

/// A simulated disk. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct SimulatedDisk(Arc<Shared>);

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

/// Disk contents and injected faults.
#[derive(Clone, Default)]
struct State {
    image: DiskImage,
    /// Disk image after each operation, if tracing is on.
    trace: Option<Vec<DiskImage>>,
    /// Number of upcoming removals that will fail.
    failing_removals: usize,
    /// Number of flushes that will still succeed. Every later flush fails.
    flushes_left: Option<usize>,
    held: bool,
}

/// Disk contents at one moment.
#[derive(Clone, Default)]
pub(crate) struct DiskImage {
    files: Vec<File>,
    /// Visible names, each with its index in `files`, or `None` for a directory.
    names: BTreeMap<String, Option<usize>>,
    durable_names: BTreeMap<String, Option<usize>>,
    unflushed_names: Vec<DirectoryChange>,
    /// Number of log steps acknowledged at this moment.
    pub acknowledged: usize,
}

#[derive(Clone, Default)]
struct File {
    durable: Arc<Vec<u8>>,
    current: Arc<Vec<u8>>,
    writes: Vec<(usize, Arc<[u8]>)>,
}

/// A change to a directory entry.
#[derive(Clone, Debug)]
enum DirectoryChange {
    Folder(String),
    File(String, usize),
    Rename(String, String, usize),
    Remove(String, usize),
}

impl DirectoryChange {
    fn directory(&self) -> &str {
        let (Self::Folder(name) | Self::File(name, _) | Self::Rename(_, name, _) | Self::Remove(name, _)) =
            self;
        name.rsplit_once('/').map_or("", |(directory, _)| directory)
    }

    fn apply(&self, names: &mut BTreeMap<String, Option<usize>>) {
        match self {
            Self::Folder(name) => drop(names.insert(name.clone(), None)),
            Self::File(name, file) => drop(names.insert(name.clone(), Some(*file))),
            Self::Rename(from, to, file) => {
                if names.get(from) == Some(&Some(*file)) {
                    names.remove(from);
                }
                names.insert(to.clone(), Some(*file));
            }
            Self::Remove(name, file) => {
                if names.get(name) == Some(&Some(*file)) {
                    names.remove(name);
                }
            }
        }
    }
}

/// A disk change that has not been flushed. A simulated power loss keeps or discards each such change separately.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum UnflushedChange {
    /// A change to a directory entry.
    Name(usize),
    /// Growth of a file.
    Length(usize),
    /// One sector of a write.
    Sector(usize, usize, usize),
}

impl DiskImage {
    pub(crate) fn unflushed(&self) -> Vec<UnflushedChange> {
        let mut units: Vec<UnflushedChange> =
            (0..self.unflushed_names.len()).map(UnflushedChange::Name).collect();
        let reachable = |file: usize| {
            let named = |names: &BTreeMap<String, Option<usize>>| names.values().any(|f| *f == Some(file));
            named(&self.names) || named(&self.durable_names)
        };
        for (number, file) in self.files.iter().enumerate().filter(|(number, _)| reachable(*number)) {
            if file.current.len() > file.durable.len() {
                units.push(UnflushedChange::Length(number));
            }
            for (write, (offset, bytes)) in file.writes.iter().enumerate() {
                for sector in offset / SECTOR..(offset + bytes.len()).div_ceil(SECTOR) {
                    let (from, until) = sector_overlap(*offset, bytes.len(), sector);
                    let same = file.durable.get(from..until) == Some(&bytes[from - offset..until - offset]);
                    if !same || file.writes.len() > 1 {
                        units.push(UnflushedChange::Sector(number, write, sector));
                    }
                }
            }
        }
        units
    }

    /// Returns the disk contents after a power loss. The unflushed changes in `surviving` are kept, and all others are
    /// lost.
    pub(crate) fn after_power_loss(&self, surviving: &[UnflushedChange]) -> Self {
        let mut after = self.clone();
        after.names = self.durable_names.clone();
        for unit in surviving {
            if let UnflushedChange::Name(place) = unit {
                self.unflushed_names[*place].apply(&mut after.names);
            }
        }
        // Files in a lost directory are lost too.
        let directories: Vec<String> =
            after.names.iter().filter(|(_, file)| file.is_none()).map(|(name, _)| name.clone()).collect();
        after.names.retain(|name, _| {
            name.rsplit_once('/')
                .is_none_or(|(directory, _)| directories.iter().any(|known| known == directory))
        });
        for (number, file) in after.files.iter_mut().enumerate() {
            if file.writes.is_empty() && file.current.len() == file.durable.len() {
                file.current = file.durable.clone();
                continue;
            }
            let old = &self.files[number];
            let grown = surviving.contains(&UnflushedChange::Length(number));
            let mut bytes = old.durable.to_vec();
            bytes.resize(if grown { old.current.len().max(bytes.len()) } else { bytes.len() }, 0);
            for (write, (offset, written)) in old.writes.iter().enumerate() {
                for sector in offset / SECTOR..(offset + written.len()).div_ceil(SECTOR) {
                    let (from, until) = sector_overlap(*offset, written.len(), sector);
                    let until = until.min(bytes.len());
                    if from < until && surviving.contains(&UnflushedChange::Sector(number, write, sector)) {
                        bytes[from..until].copy_from_slice(&written[from - offset..until - offset]);
                    }
                }
            }
            file.durable = Arc::new(bytes);
            file.current = file.durable.clone();
            file.writes.clear();
        }
        after.durable_names = after.names.clone();
        after.unflushed_names.clear();
        after
    }
}

/// Returns the file range in which a write overlaps `sector`.
fn sector_overlap(offset: usize, length: usize, sector: usize) -> (usize, usize) {
    ((sector * SECTOR).max(offset), ((sector + 1) * SECTOR).min(offset + length))
}

impl SimulatedDisk {
    pub(crate) fn with(image: DiskImage) -> Self {
        let disk = Self::default();
        disk.state().image = image;
        disk
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap()
    }

    /// Starts recording an image after each operation.
    pub(crate) fn trace(&self) {
        let mut state = self.state();
        state.trace = Some(vec![state.image.clone()]);
    }

    pub(crate) fn take_trace(&self) -> Vec<DiskImage> {
        self.state().trace.take().unwrap_or_default()
    }

    pub(crate) fn image(&self) -> DiskImage {
        self.state().image.clone()
    }

    /// Marks the log steps up to `step` as acknowledged.
    pub(crate) fn acknowledge(&self, step: usize) {
        let mut state = self.state();
        state.image.acknowledged = state.image.acknowledged.max(step);
        state.trace_image();
    }

    pub(crate) fn fail_removals(&self, count: usize) {
        self.state().failing_removals = count;
    }

    pub(crate) fn fail_flushes_after(&self, count: usize) {
        self.state().flushes_left = Some(count);
    }

    /// Blocks all operations until [`SimulatedDisk::release`].
    pub(crate) fn hold(&self) {
        self.state().held = true;
    }

    pub(crate) fn release(&self) {
        self.state().held = false;
        self.0.changed.notify_all();
    }

    /// Runs one disk operation, waiting while the disk is held.
    fn step<T>(&self, work: impl FnOnce(&mut State) -> io::Result<T>) -> io::Result<T> {
        let mut state = self.0.changed.wait_while(self.state(), |state| state.held).unwrap();
        let done = work(&mut state)?;
        state.trace_image();
        Ok(done)
    }
}

impl State {
    fn trace_image(&mut self) {
        let image = self.image.clone();
        if let Some(trace) = &mut self.trace {
            trace.push(image);
        }
    }

    fn may_flush(&mut self) -> io::Result<()> {
        match &mut self.flushes_left {
            Some(0) => Err(io::Error::other("the flush fails")),
            Some(left) => {
                *left -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }

    fn file(&self, name: &str) -> io::Result<usize> {
        let missing = || io::Error::new(io::ErrorKind::NotFound, format!("{name} is not there"));
        self.image.names.get(name).copied().flatten().ok_or_else(missing)
    }

    fn change_directory(&mut self, change: DirectoryChange) {
        change.apply(&mut self.image.names);
        self.image.unflushed_names.push(change);
    }
}

impl Filesystem for SimulatedDisk {
    fn path(&self, name: &str) -> PathBuf {
        PathBuf::from("/disk").join(name)
    }

    fn exists(&self, name: &str) -> io::Result<bool> {
        Ok(self.state().image.names.contains_key(name))
    }

    fn create_dir(&self, name: &str) -> io::Result<()> {
        if self.exists(name)? {
            return Ok(());
        }
        self.step(|state| {
            state.change_directory(DirectoryChange::Folder(name.into()));
            Ok(())
        })
    }

    fn list(&self, directory: &str) -> io::Result<Vec<String>> {
        let state = self.state();
        let names =
            state.image.names.keys().filter_map(|name| name.strip_prefix(directory)?.strip_prefix('/'));
        Ok(names.map(str::to_string).collect())
    }

    fn create(&self, name: &str) -> io::Result<SharedLogFile> {
        self.step(|state| {
            assert!(!state.image.names.contains_key(name), "{name} is made twice");
            let file = state.image.files.len();
            state.image.files.push(File::default());
            state.change_directory(DirectoryChange::File(name.into(), file));
            Ok(())
        })?;
        self.open(name)
    }

    fn open(&self, name: &str) -> io::Result<SharedLogFile> {
        let file = self.state().file(name)?;
        Ok(Arc::new(OpenFile { disk: self.clone(), file }))
    }

    fn open_direct(&self, name: &str) -> io::Result<Option<SharedLogFile>> {
        self.open(name).map(Some)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.step(|state| {
            let file = state.file(from)?;
            state.change_directory(DirectoryChange::Rename(from.into(), to.into(), file));
            Ok(())
        })
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.step(|state| {
            let file = state.file(name)?;
            if state.failing_removals > 0 {
                state.failing_removals -= 1;
                return Err(io::Error::other(format!("{name} stays")));
            }
            state.change_directory(DirectoryChange::Remove(name.into(), file));
            Ok(())
        })
    }

    fn sync_dir(&self, name: &str) -> io::Result<()> {
        self.step(|state| {
            state.may_flush()?;
            let image = &mut state.image;
            let (here, elsewhere) =
                std::mem::take(&mut image.unflushed_names).into_iter().partition(|n| n.directory() == name);
            image.unflushed_names = elsewhere;
            let here: Vec<DirectoryChange> = here;
            here.iter().for_each(|change| change.apply(&mut image.durable_names));
            Ok(())
        })
    }
}

struct OpenFile {
    disk: SimulatedDisk,
    file: usize,
}

impl LogFile for OpenFile {
    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        let state = self.disk.state();
        let from = usize::try_from(offset).unwrap();
        let found = state.image.files[self.file].current.get(from..from + bytes.len());
        bytes.copy_from_slice(found.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.disk.step(|state| {
            let offset = usize::try_from(offset).unwrap();
            let file = &mut state.image.files[self.file];
            let current = Arc::make_mut(&mut file.current);
            let end = offset + bytes.len();
            current.resize(current.len().max(end), 0);
            current[offset..end].copy_from_slice(bytes);
            file.writes.push((offset, bytes.into()));
            Ok(())
        })
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.disk.state().image.files[self.file].current.len() as u64)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.sync_all()
    }

    fn sync_all(&self) -> io::Result<()> {
        self.disk.step(|state| {
            state.may_flush()?;
            let file = &mut state.image.files[self.file];
            file.durable = file.current.clone();
            file.writes.clear();
            Ok(())
        })
    }
}
