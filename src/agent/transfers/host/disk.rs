//! `muster agent --data`: the steps of a move with data that need root's access to volumes and state directories.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::sys::statvfs::statvfs;
use serde::{Deserialize, Serialize};

use muster_model::homes::transfer::DataUsage;
use muster_model::options::local_data::DataLocation;

use super::archive::{self, Staging};
use super::checksum::{is_data, used_bytes};

const PRIVATE_DIRECTORY: &str = "/var/lib/private";

/// `id` and `force` are those of the order.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DiskRequest {
    /// Prints the [`DataUsage`] as JSON.
    Measure(DataLocation),
    /// Writes the data to standard output.
    Export(DataLocation),
    /// Reads the data from standard input, and keeps it apart.
    Import {
        location: DataLocation,
        id: u32,
        force: bool,
        is_private: bool,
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

/// What a location is on this machine.
enum Place {
    Missing,
    External,
    Directory(PathBuf),
}

impl DiskRequest {
    /// # Errors
    /// The message names the location and the cause.
    pub fn run(&self) -> Result<(), String> {
        match self {
            Self::Measure(location) => {
                at(location, || io::stdout().write_all(&serde_json::to_vec(&measure(location)?)?))
            }
            Self::Export(location) => at(location, || {
                archive::export(&directory(location)?, File::from(io::stdout().as_fd().try_clone_to_owned()?))
            }),
            Self::Import { location, id, force, is_private } => at(location, || {
                create(location, *is_private)?;
                let input = File::from(io::stdin().as_fd().try_clone_to_owned()?);
                Staging::create(&destination(location, *force)?, *id)?.import(input)
            }),
            Self::Install { locations, id, force } => {
                let open = |location| at(location, || Staging::open(&destination(location, *force)?, *id));
                let copies = locations.iter().map(open).collect::<Result<Vec<_>, _>>()?;
                locations.iter().zip(copies).try_for_each(|(location, copy)| at(location, || copy.install()))
            }
            Self::Discard { locations, id } => locations.iter().try_for_each(|location| {
                at(location, || match directory(location).and_then(|it| Staging::open(&it, *id)) {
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
    let output = Command::new("podman").args(arguments).output();
    let output = output.map_err(|error| io::Error::other(format!("cannot run podman: {error}")))?;
    if !output.status.success() {
        return Err(io::Error::other(format!("podman: {}", String::from_utf8_lossy(&output.stderr).trim())));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().into())
}

fn find(location: &DataLocation) -> io::Result<Place> {
    let DataLocation::Volume(name) = location else {
        // With `DynamicUser=`, the directory is a link into `/var/lib/private`.
        return match fs::canonicalize(location.to_string()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Place::Missing),
            path => path.map(Place::Directory),
        };
    };
    // `inspect` alone would also accept the name as a prefix of another volume's.
    if !podman(&["volume", "ls", "--quiet"])?.lines().any(|it| it == name) {
        return Ok(Place::Missing);
    }
    let [info]: [VolumeInfo; 1] = serde_json::from_str(&podman(&["volume", "inspect", name])?)?;
    let is_external = info.driver != "local" || info.options.get("device").is_some();
    Ok(if is_external { Place::External } else { Place::Directory(info.mountpoint) })
}

fn directory(location: &DataLocation) -> io::Result<PathBuf> {
    match find(location)? {
        Place::Directory(path) => Ok(path),
        Place::Missing => Err(io::ErrorKind::NotFound.into()),
        Place::External => {
            Err(io::Error::other("podman mounts this volume from a device or through a plugin"))
        }
    }
}

fn create(location: &DataLocation, is_private: bool) -> io::Result<()> {
    match (find(location)?, location) {
        (Place::Missing, DataLocation::Volume(name)) => podman(&["volume", "create", name]).map(drop),
        (Place::Missing, DataLocation::StateDirectory(name)) if is_private => create_private_directory(name),
        (Place::Missing, _) => fs::create_dir_all(location.to_string()),
        _ => Ok(()),
    }
}

/// Creates a state directory as systemd does for `DynamicUser=`, where no other user can reach it (systemd.exec(5)).
fn create_private_directory(name: &str) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(PRIVATE_DIRECTORY)?;
    fs::create_dir_all(Path::new(PRIVATE_DIRECTORY).join(name))?;
    let link = Path::new(PRIVATE_DIRECTORY).with_file_name(name);
    link.parent().map_or(Ok(()), fs::create_dir_all)?;
    symlink(format!("{}private/{name}", "../".repeat(name.matches('/').count())), link)
}

/// Returns the location's directory if a copy may be installed in it.
fn destination(location: &DataLocation, force: bool) -> io::Result<PathBuf> {
    let path = directory(location)?;
    if has_data(&path)? && !force {
        return Err(io::Error::other("it already has data; --force replaces that"));
    }
    Ok(path)
}

fn has_data(directory: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(directory)? {
        if is_data(&entry?.file_name()) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn measure(location: &DataLocation) -> io::Result<DataUsage> {
    let mut usage = DataUsage { exists: true, ..DataUsage::default() };
    let path = match (find(location)?, location) {
        (Place::External, _) => return Ok(DataUsage { is_external: true, ..usage }),
        (Place::Directory(path), _) => {
            (usage.has_data, usage.bytes) = (has_data(&path)?, used_bytes(&path)?);
            usage.is_private = path.starts_with(PRIVATE_DIRECTORY);
            path
        }
        (Place::Missing, location) => {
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
