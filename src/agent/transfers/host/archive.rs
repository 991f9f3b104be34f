//! Packs and unpacks a directory with GNU tar. The stream is a tar archive, any number of zeros, and the directory's checksum.
//!
//! The archive is unpacked once into a new directory. tar then writes nowhere else: it refuses names with `..`, makes absolute
//! ones relative, and creates the links that point outside only after all other members (tar manual, "Security").

use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::time::{Duration, Instant};

use nix::fcntl::OFlag;
use nix::unistd::{Uid, syncfs};
use rustix::io::Errno;

use muster_model::homes::transfer::with_order_id;

use super::checksum::{
    LOST_AND_FOUND, OLD_DATA_DIR_PREFIX, STAGING_PREFIX, is_data, is_staging, tree_checksum,
};
use crate::mounts::Mounts;

/// ACLs and file capabilities are extended attributes too.
const COMMON_OPTIONS: [&str; 5] =
    ["--file=-", "--numeric-owner", "--xattrs", "--xattrs-include=*", "--blocking-factor=512"];
const CREATE_OPTIONS: [&str; 4] = ["--create", "--format=posix", "--sparse", "--warning=no-file-ignored"];
/// `--delay-directory-restore` would take quadratic time. tar's own archives do not need it: they finish each directory
/// before the next.
const EXTRACT_OPTIONS: [&str; 4] =
    ["--extract", "--same-owner", "--same-permissions", "--warning=no-timestamp"];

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

/// Writes the stream of `directory`. After a failure the stream has no checksum. If that takes longer than the archive, a zero
/// after each `progress_interval` tells the target that the source still works.
pub(super) fn export(directory: &Path, mut output: File, progress_interval: Duration) -> io::Result<()> {
    let mut command = tar(directory, &CREATE_OPTIONS);
    command.args(["--anchored", &format!("--exclude=./{LOST_AND_FOUND}")]);
    command.args(
        [STAGING_PREFIX, OLD_DATA_DIR_PREFIX]
            .map(|prefix| format!("--exclude=./{prefix}{}", "[0-9a-fA-F]".repeat(8))),
    );
    let mounts = Mounts::of(directory)?;
    let exclusion = |point: &PathBuf| OsString::from_iter(["--exclude=./".as_ref(), point.as_os_str()]);
    command.arg("--no-wildcards").args(mounts.below.iter().map(exclusion));
    command.arg(".").stdout(output.try_clone()?);
    let checksum = std::thread::scope(|scope| {
        let (packer, mut sent_at) = (scope.spawn(|| run_tar(&mut command, |_| Ok(()))), Instant::now());
        let checksum = tree_checksum(directory, &mounts, || {
            if !packer.is_finished() {
                sent_at = Instant::now();
            } else if sent_at.elapsed() >= progress_interval {
                output.write_all(&[0])?;
                sent_at = Instant::now();
            }
            Ok(())
        });
        packer.join().expect("running tar does not panic").and(checksum)
    })?;
    output.write_all(trailer(checksum).as_bytes())
}

/// Returns whether this machine has GNU tar. Other programs of that name lack its options.
pub(super) fn has_gnu_tar() -> bool {
    let output = Command::new("tar").arg("--version").env("LC_ALL", "C").output();
    output.is_ok_and(|output| output.stdout.starts_with(b"tar (GNU tar)"))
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
        match output.write_all(&buffer[..ready]) {
            // tar exits at the end of the archive.
            Err(error)
                if error.kind() == io::ErrorKind::BrokenPipe
                    && buffer[..ready].iter().all(|byte| *byte == 0) => {}
            written => written?,
        }
        buffer.copy_within(ready..filled, 0);
        filled -= ready;
    }
}

/// Returns the directory that takes the displaced data of `destination`, without the order's id. It lies beside the destination
/// if a rename can get there.
pub(super) fn aside_prefix(destination: &Path, mounts: &Mounts) -> String {
    format!("{}{}{OLD_DATA_DIR_PREFIX}", destination.display(), if mounts.is_root { "/" } else { "" })
}

/// Returns the entries that hold the data of `directory`, relative to it. Moving them leaves every mount point in its place.
pub(super) fn movable_entries(directory: &Path, mounts: &Mounts) -> io::Result<Vec<PathBuf>> {
    let (parents, mut entries) = (mounts.parents(), Vec::new());
    for parent in &parents {
        let listing = match fs::read_dir(directory.join(parent)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            listing => listing?,
        };
        for entry in listing {
            let path = parent.join(entry?.file_name());
            let stays =
                !is_data(path.as_os_str()) || parents.contains(&*path) || mounts.below.contains(&path);
            entries.extend((!stays).then_some(path));
        }
    }
    Ok(entries)
}

/// Removes a directory's ACLs. Whatever is created in it would inherit the default one.
fn remove_acls(directory: &File) -> io::Result<()> {
    for name in ["system.posix_acl_default", "system.posix_acl_access"] {
        match rustix::fs::fremovexattr(directory, name) {
            Ok(()) | Err(Errno::NODATA | Errno::NOTSUP) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// The directory in which a copy is assembled. It lies inside the destination, which may be a mount point.
pub(super) struct StagingDirectory {
    destination: PathBuf,
    path: PathBuf,
    /// All access goes through this handle, because the destination's owner could put a link in the directory's place.
    handle: File,
}

impl StagingDirectory {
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
        destination.join(with_order_id(STAGING_PREFIX, id))
    }

    fn data(&self) -> PathBuf {
        format!("/proc/self/fd/{}/data", self.handle.as_raw_fd()).into()
    }

    /// Unpacks a stream and compares the result with the stream's checksum.
    pub(super) fn import(&self, input: impl Read) -> io::Result<()> {
        remove_acls(&self.handle)?;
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
        if last_bytes
            != Some(trailer(tree_checksum(&self.data(), &Mounts::default(), || Ok(()))?).into_bytes())
        {
            return Err(io::Error::other(
                "the copy differs from the original; is a process still writing to it?",
            ));
        }
        Ok(syncfs(&self.handle)?)
    }

    /// Fails unless the copy fits around the destination's `mounts`. Returns the directories above them that it has too.
    fn parents_in_copy<'a>(&self, mounts: &'a Mounts) -> io::Result<Vec<&'a Path>> {
        let conflict = |path: &Path| {
            io::Error::other(format!(
                "the copy has data at {}, where this machine has a mount",
                path.display()
            ))
        };
        let mut found = Vec::new();
        for path in mounts.parents().into_iter().chain(mounts.below.iter().map(PathBuf::as_path)) {
            match fs::symlink_metadata(self.data().join(path)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
                Ok(metadata) if !metadata.is_dir() => return Err(conflict(path)),
                Ok(_) if !mounts.below.contains(path) => found.push(path),
                Ok(_) if fs::read_dir(self.data().join(path))?.next().is_some() => {
                    return Err(conflict(path));
                }
                Ok(_) => {}
            }
        }
        Ok(found)
    }

    /// Sets the destination's data aside and puts the copy in its place. The directories that stay get the owner, mode and
    /// attributes of the original.
    pub(super) fn install(self, id: u32) -> io::Result<()> {
        let (destination, mounts) = (self.destination.clone(), Mounts::of(&self.destination)?);
        let parents = self.parents_in_copy(&mounts)?;
        let parents_archive = self.data().with_file_name("parents.tar");
        let mut pack = tar(&self.data(), &CREATE_OPTIONS);
        pack.args(["--no-recursion", "--no-unquote"])
            .args(parents.iter().map(|path| Path::new(".").join(path)));
        run_tar(pack.stdout(File::create(&parents_archive)?), |_| Ok(()))?;
        let parents_archive = fs::read(parents_archive)?;
        let (aside, displaced) = (
            PathBuf::from(with_order_id(&aside_prefix(&destination, &mounts), id)),
            movable_entries(&destination, &mounts)?,
        );
        if !displaced.is_empty() {
            fs::DirBuilder::new().mode(0o700).create(&aside)?;
        }
        for entry in displaced {
            fs::create_dir_all(aside.join(&entry).with_file_name(""))?;
            fs::rename(destination.join(&entry), aside.join(&entry))?;
        }
        for parent in parents {
            // The original's mode may not allow its entries to be moved.
            fs::set_permissions(self.data().join(parent), Permissions::from_mode(0o700))?;
            remove_acls(&File::open(destination.join(parent))?)?;
        }
        for entry in movable_entries(&self.data(), &mounts)? {
            fs::rename(self.data().join(&entry), destination.join(&entry))?;
        }
        self.remove()?;
        run_tar(&mut tar(&destination, &EXTRACT_OPTIONS), |mut input| input.write_all(&parents_archive))?;
        Ok(syncfs(File::open(destination)?)?)
    }

    pub(super) fn remove(self) -> io::Result<()> {
        fs::remove_dir_all(&self.path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sh(directory: &Path, script: &str) -> String {
        let output = Command::new("sh").args(["-ec", script]).current_dir(directory).output().unwrap();
        assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into()
    }

    /// Creates the directories `from`, `to` and `outside`, and runs `script` beside them.
    fn prepare(script: &str) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        sh(root.path(), &format!("mkdir from to outside; {script}"));
        root
    }

    fn exported(root: &Path) -> Vec<u8> {
        export(&root.join("from"), File::create(root.join("stream")).unwrap(), Duration::MAX).unwrap();
        fs::read(root.join("stream")).unwrap()
    }

    fn import_error(root: &Path, stream: &[u8]) -> String {
        StagingDirectory::create(&root.join("to"), 1).unwrap().import(stream).unwrap_err().to_string()
    }

    #[test]
    fn a_copy_sets_the_old_data_aside_and_keeps_all_metadata() {
        let root = prepare(
        "mkdir to/lost+found to/stale to/.muster-move-00000000; touch to/lost+found/kept to/old; cd from
         mkdir -p a/lost+found lost+found .muster-move-mine; echo x > a/file; ln a/file hard; ln -s /etc/passwd link; mkfifo pipe
         printf y > \"$(printf 'odd\\n\\377')\"; truncate -s 5G sparse; echo z >> sparse; chmod 4750 a/file
         touch -d '2001-02-03 04:05:06.789' a/file a; touch -d 2099-01-01 pipe; chmod 710 .",
    );
        let (root, to) = (root.path(), root.path().join("to"));
        let stream = exported(root);
        assert!(stream.len() < 1 << 20, "the holes are in the archive");
        StagingDirectory::create(&to, 7).unwrap().import(&stream[..]).unwrap();
        assert!(to.join("old").exists());
        StagingDirectory::open(&to, 7).unwrap().install(7).unwrap();
        assert_eq!(sh(root, "ls to.muster-old-00000007"), "old\nstale\n");
        let list = "find . -path ./lost+found -prune -o -printf '%p %M %U:%G %T@ %l' ! -type d -printf ' %n %s' -printf '\\n' \
                -o -printf '\\n' | sort";
        assert_eq!(sh(&to, list), sh(&root.join("from"), list));
        assert!(fs::metadata(to.join("sparse")).unwrap().blocks() < 2048);
        assert!(to.join("lost+found/kept").exists());
    }

    #[test]
    fn signs_of_life_after_the_archive_do_not_disturb_the_import() {
        let root = prepare("echo x > from/file");
        let stream = exported(root.path());
        let (archive, trailer) = stream.split_at(stream.len() - TRAILER_BYTES);
        // The zeros exceed what the pipe to tar can hold after its exit.
        let padded = archive.chain(io::repeat(0).take(4 << 20)).chain(trailer);
        StagingDirectory::create(&root.path().join("to"), 1).unwrap().import(padded).unwrap();
    }

    #[test]
    fn a_damaged_stream_is_refused() {
        let root = prepare("yes needle | head -c 300000 > from/file");
        let mut stream = exported(root.path());
        for length in [0, 1024, 200_000, stream.len() - TRAILER_BYTES, stream.len() - 1] {
            assert!(import_error(root.path(), &stream[..length]).contains("stopped sending"), "{length}");
        }
        let content = stream.windows(6).position(|it| it == b"needle").unwrap();
        stream[content] = b'N';
        assert!(import_error(root.path(), &stream).contains("differs from the original"));
    }

    #[test]
    fn an_archive_writes_nothing_outside_its_directory() {
        let rename =
            |name: &str| format!("tar -P -b 512 -rf ../stream --transform \"s,^evil$,{name},\" evil");
        for script in [
            rename("../../../outside/victim"),
            rename("$PWD/../outside/victim"),
            format!("ln -s $PWD/../outside door; tar -cf ../stream door; {}", rename("door/victim")),
            format!("ln -s ../../../outside door; tar -cf ../stream door; {}", rename("door/victim")),
            format!("ln -s ../../../outside/victim door; tar -cf ../stream door; {}", rename("door")),
            format!(
                "ln ../outside/victim door; tar -P -cf ../stream $PWD/../outside/victim door; {}",
                rename("door")
            ),
        ] {
            let root = prepare(&format!("echo good > outside/victim; cd from; echo evil > evil; {script}"));
            let stream = [fs::read(root.path().join("stream")).unwrap(), trailer(0).into_bytes()].concat();
            import_error(root.path(), &stream);
            assert_eq!(sh(root.path(), "ls outside; cat outside/victim"), "victim\ngood\n", "{script}");
        }
    }
}
