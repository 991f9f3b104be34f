//! `muster agent --data`: the steps of a move with data that need root's access to volumes and state directories.

use std::fs::{self, File};
use std::io::{self, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::os::fd::AsFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use nix::sys::statvfs::statvfs;
use nix::unistd::{Group, User};
use serde::{Deserialize, Serialize};

use muster_model::homes::transfer::{DataUsage, UnitSurvey};
use muster_model::options::local_data::{DataLocation, is_persistent};

use super::STALL_TIMEOUT;
use super::archive::{self, StagingDirectory, aside_prefix, has_gnu_tar, movable_entries};
use super::checksum::measure_size_and_links;
use super::needs::UnitNeeds;
use super::writers::{find_possible_writers, find_writer};
use crate::mounts::Mounts;
use crate::units::known_data::path_of;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const PRIVATE_DIRECTORY: &str = "/var/lib/private";
/// Time after which a call of podman is ended. It is below the time for which the target waits for the source.
const PODMAN_TIMEOUT_SECONDS: &str = "60";
/// The directories in which systemd looks for a program without a path (systemd.service(5)).
const PROGRAM_DIRECTORIES: [&str; 6] =
    ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin"];

/// `id` and `force` are those of the order.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DiskRequest {
    /// Prints the [`DataUsage`] as JSON.
    Measure(DataLocation),
    /// Prints the [`UnitSurvey`] as JSON.
    Survey(UnitNeeds),
    /// Writes the data to standard output, unless the directory is no longer `inode`.
    Export {
        location: DataLocation,
        inode: Option<u64>,
    },
    /// Reads the data from standard input, and keeps it apart.
    Import {
        location: DataLocation,
        id: u32,
        force: bool,
        is_private: bool,
        /// podman's options for the owner of a new volume.
        #[serde(default)]
        owner: Option<String>,
    },
    Install {
        locations: Vec<DataLocation>,
        id: u32,
        force: bool,
    },
    Discard {
        locations: Vec<DataLocation>,
        id: u32,
    },
}

/// The fields of `podman volume inspect`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct VolumeInfo {
    mountpoint: PathBuf,
    driver: String,
    #[serde(default)]
    options: serde_json::Value,
}

/// An element of `Mounts` in `podman container inspect`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct MountInfo {
    r#type: String,
    #[serde(default)]
    name: String,
    #[serde(default)]
    source: String,
    #[serde(rename = "RW")]
    is_writable: bool,
}

/// What a location is on this machine.
enum ResolvedLocation {
    Missing,
    External,
    /// The second field has podman's options for the owner of a volume.
    Directory(PathBuf, Option<String>),
}

impl DiskRequest {
    /// Returns the paths that must be mounted, so that the step sees what the unit sees.
    pub(super) fn paths(&self) -> Vec<String> {
        let locations = match self {
            Self::Survey(_) => &[][..],
            Self::Measure(location) | Self::Export { location, .. } | Self::Import { location, .. } => {
                std::slice::from_ref(location)
            }
            Self::Install { locations, .. } | Self::Discard { locations, .. } => locations,
        };
        let portable = locations.iter().filter(|location| location.is_portable());
        portable.map(|location| path_of(location).display().to_string()).collect()
    }

    /// # Errors
    /// The message names the location and the cause.
    pub fn run(&self) -> Result<(), String> {
        match self {
            Self::Measure(location) => {
                at(location, || io::stdout().write_all(&serde_json::to_vec(&measure(location)?)?))
            }
            Self::Survey(needs) => survey(needs)
                .and_then(|survey| io::stdout().write_all(&serde_json::to_vec(&survey)?))
                .map_err(|error| error.to_string()),
            Self::Export { location, inode } => at(location, || {
                let path = idle_directory(location)?;
                if inode.is_some() && *inode != Some(fs::metadata(&path)?.ino()) {
                    return Err(io::Error::other("it was unmounted or replaced since the move was planned"));
                }
                archive::export(
                    &path,
                    File::from(io::stdout().as_fd().try_clone_to_owned()?),
                    STALL_TIMEOUT / 4,
                )
            }),
            Self::Import { location, id, force, is_private, owner } => at(location, || {
                create(location, *is_private, owner.as_deref())?;
                let input = File::from(io::stdin().as_fd().try_clone_to_owned()?);
                StagingDirectory::create(&destination(location, *force)?, *id)?.import(input)
            }),
            Self::Install { locations, id, force } => {
                let open =
                    |location| at(location, || StagingDirectory::open(&destination(location, *force)?, *id));
                let copies = locations.iter().map(open).collect::<Result<Vec<_>, _>>()?;
                locations
                    .iter()
                    .zip(copies)
                    .try_for_each(|(location, copy)| at(location, || copy.install(*id)))
            }
            Self::Discard { locations, id } => locations.iter().try_for_each(|location| {
                at(location, || match directory(location).and_then(|it| StagingDirectory::open(&it, *id)) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                    staging => staging?.remove(),
                })
            }),
        }
    }
}

/// Runs `step` if the location may be moved, and names the location in an error.
fn at<T>(location: &DataLocation, step: impl FnOnce() -> io::Result<T>) -> Result<T, String> {
    if !location.is_portable() {
        return Err(format!("{location} is neither a volume nor a state directory"));
    }
    step().map_err(|error| format!("{location}: {error}"))
}

fn podman(arguments: &[&str]) -> io::Result<String> {
    let output = Command::new("timeout")
        .args(["--kill-after=5", PODMAN_TIMEOUT_SECONDS, "podman"])
        .args(arguments)
        .output();
    let output = output.map_err(|error| io::Error::other(format!("cannot run podman: {error}")))?;
    if matches!(output.status.code(), None | Some(124 | 137)) {
        return Err(io::Error::other(format!("podman has not answered within {PODMAN_TIMEOUT_SECONDS} s")));
    } else if !output.status.success() {
        return Err(io::Error::other(format!("podman: {}", String::from_utf8_lossy(&output.stderr).trim())));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().into())
}

fn find(location: &DataLocation) -> io::Result<ResolvedLocation> {
    let DataLocation::Volume(name) = location else {
        // With `DynamicUser=`, the directory is a link into `/var/lib/private`.
        return match fs::canonicalize(location.to_string()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(ResolvedLocation::Missing),
            path => Ok(ResolvedLocation::Directory(path?, None)),
        };
    };
    // `inspect` alone would also accept the name as a prefix of another volume's.
    if !podman(&["volume", "ls", "--quiet"])?.lines().any(|it| it == name) {
        return Ok(ResolvedLocation::Missing);
    }
    let [info]: [VolumeInfo; 1] = serde_json::from_str(&podman(&["volume", "inspect", name])?)?;
    let is_external = info.driver != "local" || info.options.get("device").is_some();
    let id = |name: &str| {
        Some(format!("{}={}", name.to_lowercase(), info.options.get(name)?.as_str()?.parse::<u32>().ok()?))
    };
    let owner = Some(Vec::from_iter(["UID", "GID"].into_iter().filter_map(id)).join(","))
        .filter(|owner| !owner.is_empty());
    Ok(if is_external {
        ResolvedLocation::External
    } else {
        ResolvedLocation::Directory(fs::canonicalize(info.mountpoint)?, owner)
    })
}

fn directory(location: &DataLocation) -> io::Result<PathBuf> {
    match find(location)? {
        ResolvedLocation::Directory(path, _) => Ok(path),
        ResolvedLocation::Missing => Err(io::ErrorKind::NotFound.into()),
        ResolvedLocation::External => {
            Err(io::Error::other("podman mounts this volume from a device or through a plugin"))
        }
    }
}

fn idle_directory(location: &DataLocation) -> io::Result<PathBuf> {
    let path = directory(location)?;
    find_writer(&path).map_or(Ok(path), |writer| Err(io::Error::other(format!("{writer} still uses it"))))
}

/// Without an `owner`, podman before 5.1 gives a new volume to the user of the first container that mounts it.
fn create(location: &DataLocation, is_private: bool, owner: Option<&str>) -> io::Result<()> {
    let option = owner.map(|owner| format!("--opt=o={owner}"));
    match (find(location)?, location) {
        (ResolvedLocation::Missing, DataLocation::Volume(name)) => podman(&Vec::from_iter(
            ["volume", "create"].into_iter().chain(option.as_deref()).chain([name.as_str()]),
        ))
        .map(drop),
        (ResolvedLocation::Missing, DataLocation::StateDirectory(name)) if is_private => {
            create_private_directory(name)
        }
        (ResolvedLocation::Missing, _) => fs::create_dir_all(location.to_string()),
        _ => Ok(()),
    }
}

/// Creates a state directory as systemd does for `DynamicUser=`, where no other user can reach it (systemd.exec(5)).
fn create_private_directory(name: &str) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(PRIVATE_DIRECTORY)?;
    fs::create_dir_all(Path::new(PRIVATE_DIRECTORY).join(name))?;
    let link = Path::new(PRIVATE_DIRECTORY).with_file_name(name);
    link.parent().map_or(Ok(()), fs::create_dir_all)?;
    if fs::read_link(&link).is_ok_and(|target| is_private_link(&target)) {
        return Ok(());
    }
    symlink(format!("{}private/{name}", "../".repeat(name.matches('/').count())), link)
}

/// Returns the location's directory if a copy may be installed in it.
fn destination(location: &DataLocation, force: bool) -> io::Result<PathBuf> {
    let path = idle_directory(location)?;
    if !force && !movable_entries(&path, &Mounts::of(&path)?)?.is_empty() {
        return Err(io::Error::other("it already has data; --force sets that aside"));
    }
    Ok(path)
}

fn survey(needs: &UnitNeeds) -> io::Result<UnitSurvey> {
    let is_installed = |program: &String| {
        PROGRAM_DIRECTORIES.iter().any(|directory| Path::new(directory).join(program).exists())
    };
    let missing = [
        needs
            .program
            .as_ref()
            .filter(|program| !is_installed(program))
            .map(|program| format!("the program {program}")),
        needs
            .user
            .as_ref()
            .filter(|user| User::from_name(user) == Ok(None))
            .map(|user| format!("the user {user}")),
        needs
            .group
            .as_ref()
            .filter(|group| Group::from_name(group) == Ok(None))
            .map(|group| format!("the group {group}")),
    ];
    let mounts = needs.container.as_deref().map(container_mounts).transpose()?.flatten();
    let taken_port = needs.port.filter(|port| {
        TcpStream::connect_timeout(&(Ipv4Addr::LOCALHOST, *port).into(), CONNECT_TIMEOUT).is_ok()
    });
    Ok(UnitSurvey {
        mounts,
        taken_port,
        missing: missing.into_iter().flatten().collect(),
        has_tar: has_gnu_tar(),
    })
}

fn container_mounts(name: &str) -> io::Result<Option<Vec<(DataLocation, bool)>>> {
    if !podman(&["ps", "--all", "--format={{.Names}}"])?.lines().any(|listed| listed == name) {
        return Ok(None);
    }
    let mounts: Option<Vec<MountInfo>> =
        serde_json::from_str(&podman(&["container", "inspect", "--format={{json .Mounts}}", "--", name])?)?;
    let location = |mount: MountInfo| match mount.r#type.as_str() {
        "volume" => Some((DataLocation::Volume(mount.name), mount.is_writable)),
        "bind" if mount.is_writable && is_persistent(&mount.source) => {
            Some((DataLocation::HostPath(mount.source), true))
        }
        _ => None,
    };
    Ok(Some(mounts.into_iter().flatten().filter_map(location).collect()))
}

/// Returns whether `target` is that of a link which systemd has made for `DynamicUser=`. The link may dangle.
fn is_private_link(target: &Path) -> bool {
    target.starts_with(PRIVATE_DIRECTORY)
        || target.iter().find(|part| *part != "..").is_some_and(|part| part == "private")
}

fn measure(location: &DataLocation) -> io::Result<DataUsage> {
    let is_link = matches!(location, DataLocation::StateDirectory(_))
        && fs::read_link(location.to_string()).is_ok_and(|target| !is_private_link(&target));
    let mut usage = DataUsage { exists: true, is_link, ..DataUsage::default() };
    let path = match (find(location)?, location) {
        (ResolvedLocation::External, _) => return Ok(DataUsage { is_external: true, ..usage }),
        (ResolvedLocation::Directory(path, owner), _) => {
            let mounts = Mounts::of(&path)?;
            (usage.bytes, usage.outward_links) =
                measure_size_and_links(&path, Path::new(&location.to_string()), &mounts)?;
            usage.has_data = !movable_entries(&path, &mounts)?.is_empty();
            usage.mounts = mounts.below.iter().map(|point| point.display().to_string()).collect();
            (usage.aside_prefix, usage.owner) = (Some(aside_prefix(&path, &mounts)), owner);
            usage.inode = Some(fs::metadata(&path)?.ino());
            usage.is_private = path.starts_with(PRIVATE_DIRECTORY);
            (usage.writer, usage.possible_writers) = (find_writer(&path), find_possible_writers(&path));
            path
        }
        (ResolvedLocation::Missing, location) => {
            usage.exists = false;
            match location {
                DataLocation::Volume(_) => podman(&["info", "--format", "{{.Store.VolumePath}}"])?.into(),
                _ => location.to_string().into(),
            }
        }
    };
    let existing = path.ancestors().find(|it| it.exists()).unwrap_or(Path::new("/"));
    let space = statvfs(existing)?;
    let free_bytes = (space.blocks_available() as u64).saturating_mul(space.fragment_size() as u64);
    Ok(DataUsage { device: fs::metadata(existing)?.dev(), free_bytes, ..usage })
}
