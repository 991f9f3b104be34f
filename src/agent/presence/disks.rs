//! Finds the file systems of this machine that are nearly full.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::statvfs::statvfs;
use tokio::task::JoinHandle;

use muster_base::process;
use muster_model::records::machine::{DiskResource, DiskShortage};

use crate::mounts::{FileSystem, file_system_of, file_systems};

/// podman reads only the first of these that exists (containers-storage.conf(5)).
const STORAGE_CONFIG_PATHS: [&str; 2] =
    ["/etc/containers/storage.conf", "/usr/share/containers/storage.conf"];
const DEFAULT_STORAGE_PATH: &str = "/var/lib/containers/storage";

/// Directories with the mounts of the kernel, of logins and of single containers. Volumes are not among them.
const FOREIGN_MOUNT_DIRS: [&str; 8] = [
    "/dev",
    "/proc",
    "/sys",
    "/run/credentials",
    "/run/user",
    "/var/lib/docker/containers",
    "/var/lib/docker/zfs",
    "/var/lib/kubelet",
];

/// Free bytes from which a large file system has enough space, unless they are less than 3 % of it.
const AMPLE_BYTES: u64 = 10 << 30;

/// Time after which the registration goes on without the answer of a file system that hangs.
const MEASUREMENT_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct DiskProbe {
    shortages: Vec<DiskShortage>,
    measurement: Option<JoinHandle<io::Result<Vec<DiskShortage>>>>,
}

impl DiskProbe {
    pub(super) async fn shortages(&mut self) -> Vec<DiskShortage> {
        if process::simulated().is_some() {
            return Vec::new();
        }
        let known = self.shortages.clone();
        let measurement = self
            .measurement
            .get_or_insert_with(|| process::spawn(process::run_blocking(move || Ok(measure(&known)))));
        if let Ok(result) = tokio::time::timeout(MEASUREMENT_TIMEOUT, measurement).await {
            (self.shortages, self.measurement) =
                (result.ok().and_then(Result::ok).unwrap_or(self.shortages.clone()), None);
        }
        self.shortages.clone()
    }
}

fn configured_path(file: &Path, table: &str, key: &str) -> Option<PathBuf> {
    let config: toml::Table = std::fs::read_to_string(file).ok()?.parse().ok()?;
    config.get(table)?.get(key)?.as_str().filter(|path| !path.is_empty()).map(Into::into)
}

fn podman_storage() -> PathBuf {
    let file = STORAGE_CONFIG_PATHS.iter().map(Path::new).find(|file| file.exists());
    file.and_then(|file| configured_path(file, "storage", "graphroot"))
        .unwrap_or_else(|| DEFAULT_STORAGE_PATH.into())
}

/// Returns the directory of podman's volumes. The last file that sets it counts (containers.conf(5)).
pub(crate) fn podman_volumes() -> PathBuf {
    let drop_ins = std::fs::read_dir("/etc/containers/containers.conf.d")
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    let drop_ins = BTreeSet::from_iter(
        drop_ins.filter(|file| file.extension().is_some_and(|extension| extension == "conf")),
    );
    let mut files = drop_ins.into_iter().rev().chain(["/etc/containers/containers.conf".into()]);
    files
        .find_map(|file| configured_path(&file, "engine", "volume_path"))
        .unwrap_or_else(|| podman_storage().join("volumes"))
}

/// Resolves the part of `path` that exists.
fn canonical(path: &Path) -> Option<PathBuf> {
    let mut resolved = path.ancestors().map(std::fs::canonicalize);
    resolved.find(|result| !result.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound))?.ok()
}

/// Returns the mount points of the writable local file systems, each once. The root, `/var/lib` and podman's `storage` count
/// wherever they lie.
fn watched_mount_points<'a>(mounts: &'a [FileSystem], storage: &Path) -> Vec<&'a Path> {
    let is_foreign = |point: &Path| {
        FOREIGN_MOUNT_DIRS.iter().any(|directory| point.starts_with(directory))
            || point.starts_with(storage) && point != storage && !point.starts_with(storage.join("volumes"))
    };
    let local = mounts.iter().filter(|mount| mount.is_local && !is_foreign(&mount.mount_point));
    let mut others = Vec::from_iter(local.map(|mount| mount.mount_point.clone()));
    others.sort_by_key(|point| point.as_os_str().len());
    let mut devices = BTreeSet::new();
    let paths = ["/".as_ref(), "/var/lib".as_ref(), storage].into_iter().filter_map(canonical).chain(others);
    let mounts = paths.filter_map(|path| file_system_of(mounts, &path));
    // An image, such as the root of Fedora CoreOS, is always full.
    let writable = mounts.filter(|mount| !mount.is_read_only && devices.insert(&mount.device));
    writable.map(|mount| mount.mount_point.as_path()).collect()
}

#[allow(clippy::useless_conversion, reason = "the counts have 32 bits on some systems")]
fn measure(known: &[DiskShortage]) -> Vec<DiskShortage> {
    let mounts = file_systems(&std::fs::read("/proc/self/mountinfo").unwrap_or_default());
    let mut shortages = Vec::new();
    for point in watched_mount_points(&mounts, &podman_storage()) {
        let Ok(counts) = statvfs(point) else { continue };
        let bytes = |blocks| u64::from(blocks).saturating_mul(counts.fragment_size().into());
        let used_bytes = bytes(counts.blocks().saturating_sub(counts.blocks_free()));
        let used_inodes = counts.files().saturating_sub(counts.files_free());
        for (resource, used, available) in [
            (DiskResource::Space, used_bytes, bytes(counts.blocks_available())),
            (DiskResource::Inodes, used_inodes.into(), counts.files_available().into()),
        ] {
            let shortage = DiskShortage { mount_point: point.display().to_string(), resource };
            if has_shortage(resource, used, available, known.contains(&shortage)) {
                shortages.push(shortage);
            }
        }
    }
    shortages
}

/// Like df(1), leaves out what is reserved for root. A shortage ends only at a higher limit, so that it does not flap.
fn has_shortage(resource: DiskResource, used: u64, available: u64, was_short: bool) -> bool {
    let total = used.saturating_add(available);
    let limit = match resource {
        DiskResource::Space => (total / 10).min(AMPLE_BYTES.max(total / 100 * 3)),
        DiskResource::Inodes => total / 10,
    };
    available < if was_short { limit + limit / 4 } else { limit }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shortage_depends_on_the_size_and_ends_later_than_it_begins() {
        let has_shortage = |total: u64, free: u64, was_short| {
            has_shortage(DiskResource::Space, (total - free) << 30, free << 30, was_short)
        };
        assert_eq!(
            [(50, 4), (50, 6), (250, 9), (250, 11)].map(|(total, free)| has_shortage(total, free, false)),
            [true, false, true, false]
        );
        assert_eq!(
            [(2000, 59), (2000, 61)].map(|(total, free)| has_shortage(total, free, false)),
            [true, false]
        );
        assert!(has_shortage(50, 6, true) && !has_shortage(50, 7, true));
        assert!(!super::has_shortage(DiskResource::Inodes, 0, 0, false), "btrfs counts no inodes");
    }

    #[test]
    fn every_writable_local_file_system_is_watched_once() {
        let table = [
            "8:1 / / rw - ext4 /dev/sda1 rw",
            "8:2 /app /srv/data/app ro - xfs /dev/sdb rw",
            "8:2 / /srv/data ro - xfs /dev/sdb rw",
            "8:3 / /boot ro - ext2 /dev/sda2 rw",
            "0:40 / /tank/mail rw - zfs tank/mail rw",
            "0:41 / /tmp rw - tmpfs tmpfs rw",
            "0:42 / /run/user/1000 rw - tmpfs tmpfs rw",
            "0:43 / /mnt/shared rw - nfs4 files:/shared rw",
            "0:44 / /etc/pve rw - fuse /dev/fuse rw",
            "0:45 / /storage/overlay-containers/1/userdata/shm rw - tmpfs shm rw",
            "7:0 / /snap/core/1 ro - squashfs /dev/loop0 ro",
            "8:4 / /storage/volumes/db rw - ext4 /dev/sdc rw",
        ];
        let mounts = file_systems(table.map(|line| format!("1 0 {line}\n")).concat().as_bytes());
        let expected = ["/", "/tmp", "/boot", "/srv/data", "/tank/mail", "/storage/volumes/db"];
        assert_eq!(watched_mount_points(&mounts, Path::new("/storage")), expected.map(Path::new));
    }
}
