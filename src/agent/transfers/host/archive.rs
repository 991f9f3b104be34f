//! Packs and unpacks a directory with GNU tar. The stream is a tar archive followed by the directory's checksum.
//!
//! The archive is unpacked once into a new directory. tar then writes nowhere else: it refuses names with `..`, makes absolute
//! ones relative, and creates the links that point outside only after all other members (tar manual, "Security").

use std::fs::{self, File, Permissions};
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};

use nix::fcntl::OFlag;
use nix::unistd::{Uid, syncfs};

use super::checksum::{LOST_AND_FOUND, STAGING_PREFIX, is_data, is_staging, tree_checksum};

/// ACLs and file capabilities are extended attributes too.
const COMMON_OPTIONS: [&str; 5] =
    ["--file=-", "--numeric-owner", "--xattrs", "--xattrs-include=*", "--blocking-factor=512"];
const CREATE_OPTIONS: [&str; 4] = ["--create", "--format=posix", "--sparse", "--warning=no-file-ignored"];
const EXTRACT_OPTIONS: [&str; 5] = [
    "--extract",
    "--same-owner",
    "--same-permissions",
    "--delay-directory-restore",
    "--warning=no-timestamp",
];

const TRAILER_PREFIX: &str = "checksum ";
const TRAILER_BYTES: usize = TRAILER_PREFIX.len() + 16;
const BUFFER_BYTES: usize = 256 << 10;
const MAX_MESSAGE_BYTES: u64 = 1000;

fn tar(directory: &Path, options: &[&str]) -> Command {
    let mut command = Command::new("tar");
    command.args(COMMON_OPTIONS).args(options).current_dir(directory).env_remove("TAR_OPTIONS");
    command.env("LC_ALL", "C").stdin(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Runs tar while `feed` writes its input. Any message is a failure, because tar only warns about an attribute that it
/// cannot set.
fn run_tar<T>(command: &mut Command, feed: impl FnOnce(ChildStdin) -> io::Result<T>) -> io::Result<T> {
    let spawned = command.spawn().map_err(|error| io::Error::other(format!("cannot run GNU tar: {error}")));
    let mut child: Child = spawned?;
    let (input, mut messages) = child.stdin.take().zip(child.stderr.take()).expect("both streams are pipes");
    std::thread::scope(|scope| {
        let reader = scope.spawn(move || {
            let mut text = Vec::new();
            (&mut messages).take(MAX_MESSAGE_BYTES).read_to_end(&mut text)?;
            // Closing the pipe ends a tar that would go on to fail on every file.
            Ok::<_, io::Error>(String::from_utf8_lossy(&text).lines().next().map(String::from))
        });
        let (fed, status) = (feed(input), child.wait()?);
        match reader.join().expect("reading a pipe does not panic")? {
            // tar reports a short write without its cause.
            Some(message) if message.contains("Wrote only") => {
                Err(io::Error::other(message + "; no space is left"))
            }
            Some(message) => Err(io::Error::other(message)),
            None if status.success() => fed,
            None => Err(io::Error::other(format!("tar has ended with {status}"))),
        }
    })
}

/// Writes the stream of `directory`. After a failure the stream has no checksum.
pub(super) fn export(directory: &Path, mut output: File) -> io::Result<()> {
    let mut command = tar(directory, &CREATE_OPTIONS);
    command.args([
        "--anchored",
        &format!("--exclude=./{LOST_AND_FOUND}"),
        &format!("--exclude=./{STAGING_PREFIX}{}", "[0-9a-fA-F]".repeat(8)),
    ]);
    let checksum = run_tar(command.arg(".").stdout(output.try_clone()?), |_| tree_checksum(directory))?;
    output.write_all(trailer(checksum).as_bytes())
}

fn trailer(checksum: u64) -> String {
    format!("{TRAILER_PREFIX}{checksum:016x}")
}

/// Copies all but the last [`TRAILER_BYTES`] of `input`, and returns those.
fn copy_until_trailer(mut input: impl Read, mut output: impl Write) -> io::Result<Vec<u8>> {
    let (mut buffer, mut filled) = (vec![0; BUFFER_BYTES], 0);
    loop {
        match input.read(&mut buffer[filled..])? {
            0 => return Ok(buffer[..filled].into()),
            count => filled += count,
        }
        let ready = filled.saturating_sub(TRAILER_BYTES);
        output.write_all(&buffer[..ready])?;
        buffer.copy_within(ready..filled, 0);
        filled -= ready;
    }
}

/// The directory in which a copy is assembled. It lies inside the destination, which may be a mount point.
pub(super) struct Staging {
    destination: PathBuf,
    path: PathBuf,
    /// All access goes through this handle, because the destination's owner could put a link in the directory's place.
    handle: File,
}

impl Staging {
    /// Also deletes what interrupted copies have left.
    pub(super) fn create(destination: &Path, id: u32) -> io::Result<Self> {
        for entry in fs::read_dir(destination)? {
            let entry = entry?;
            if is_staging(&entry.file_name()) {
                fs::remove_dir_all(entry.path())?;
            }
        }
        fs::DirBuilder::new().mode(0o700).create(Self::path(destination, id))?;
        Self::open(destination, id)
    }

    pub(super) fn open(destination: &Path, id: u32) -> io::Result<Self> {
        let (path, flags) = (Self::path(destination, id), OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW);
        let handle = File::options().read(true).custom_flags(flags.bits()).open(&path)?;
        if handle.metadata()?.uid() != Uid::effective().as_raw() {
            return Err(io::Error::other(format!("{} belongs to another user", path.display())));
        }
        // An agent that was restarted may have left a step running.
        handle.lock()?;
        Ok(Self { destination: destination.into(), path, handle })
    }

    fn path(destination: &Path, id: u32) -> PathBuf {
        destination.join(format!("{STAGING_PREFIX}{id:08x}"))
    }

    fn data(&self) -> PathBuf {
        format!("/proc/self/fd/{}/data", self.handle.as_raw_fd()).into()
    }

    /// Unpacks a stream and compares the result with the stream's checksum.
    pub(super) fn import(&self, input: impl Read) -> io::Result<()> {
        fs::create_dir(self.data())?;
        let mut last_bytes = None;
        let unpacked = run_tar(&mut tar(&self.data(), &EXTRACT_OPTIONS), |tar_input| {
            last_bytes = Some(copy_until_trailer(input, tar_input)?);
            Ok(())
        });
        if last_bytes.as_ref().is_some_and(|it| !it.starts_with(TRAILER_PREFIX.as_bytes())) {
            return Err(io::Error::other("the source has stopped sending; see the log of its agent"));
        }
        unpacked?;
        if last_bytes != Some(trailer(tree_checksum(&self.data())?).into_bytes()) {
            return Err(io::Error::other(
                "the copy differs from the original; is a process still writing to it?",
            ));
        }
        Ok(syncfs(&self.handle)?)
    }

    /// Replaces the destination's data with the copy, and gives the destination the owner, mode and attributes of the original.
    pub(super) fn install(self) -> io::Result<()> {
        let root_archive = self.data().with_file_name("root.tar");
        let mut pack_root = tar(&self.data(), &CREATE_OPTIONS);
        run_tar(pack_root.args(["--no-recursion", "."]).stdout(File::create(&root_archive)?), |_| Ok(()))?;
        let root_archive = fs::read(root_archive)?;
        // The original's mode may not allow its entries to be moved.
        fs::set_permissions(self.data(), Permissions::from_mode(0o700))?;
        for entry in fs::read_dir(&self.destination)? {
            match entry? {
                old if !is_data(&old.file_name()) => {}
                old if old.file_type()?.is_dir() => fs::remove_dir_all(old.path())?,
                old => fs::remove_file(old.path())?,
            }
        }
        for entry in fs::read_dir(self.data())? {
            let entry = entry?;
            fs::rename(entry.path(), self.destination.join(entry.file_name()))?;
        }
        let destination = self.destination.clone();
        self.remove()?;
        run_tar(&mut tar(&destination, &EXTRACT_OPTIONS), |mut input| input.write_all(&root_archive))?;
        Ok(syncfs(File::open(destination)?)?)
    }

    pub(super) fn remove(self) -> io::Result<()> {
        fs::remove_dir_all(&self.path)
    }
}

#[cfg(test)]
#[path = "archive_test.rs"]
mod tests;
