//! Writes and removes the files of `muster install`. A manifest records them, so that no other file is replaced or removed.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use muster_base::util::atomic_file;

use super::examples::{EXAMPLE_FILES, EXAMPLES_DIR};
use crate::{SetupError, failed};

/// Path of the installed binary, relative to the root directory. The path is fixed because Muster's unit files and
/// drop-ins refer to it. It must not be in a home directory, which the sandboxed services cannot access.
pub const BINARY_PATH: &str = "usr/bin/muster";
const MANIFEST_PATH: &str = "usr/lib/muster/installed-files";

macro_rules! embed {
    ($directory:literal, $name:literal) => {
        (concat!($directory, $name), include_str!(concat!("../../../units/", $name)))
    };
}

/// Relative path and content of each installed file except the binary.
const EMBEDDED_FILES: [(&str, &str); 19] = [
    embed!("usr/libexec/muster/", "patch-drivers/apt"),
    embed!("usr/libexec/muster/", "patch-drivers/dnf"),
    embed!("usr/libexec/muster/", "run-patch-driver"),
    embed!("usr/lib/systemd/system/", "muster-agent.service"),
    embed!("usr/lib/systemd/system/", "muster-backup.service"),
    embed!("usr/lib/systemd/system/", "muster-backup.timer"),
    embed!("usr/lib/systemd/system/", "muster-dns.service"),
    embed!("usr/lib/systemd/system/", "muster-fleet.socket"),
    embed!("usr/lib/systemd/system/", "muster-guard-end.service"),
    embed!("usr/lib/systemd/system/", "muster-guard.service"),
    embed!("usr/lib/systemd/system/", "muster-heartbeat@.service"),
    embed!("usr/lib/systemd/system/", "muster-notify.service"),
    embed!("usr/lib/systemd/system/", "muster-rebootd.service"),
    embed!("usr/lib/systemd/system/", "muster-store-restart.service"),
    embed!("usr/lib/systemd/system/", "muster-store.service"),
    embed!("usr/lib/systemd/system/", "muster-watchdog.service"),
    embed!("usr/lib/", "sysusers.d/muster.conf"),
    embed!("usr/lib/", "tmpfiles.d/muster.conf"),
    embed!("usr/share/", "polkit-1/rules.d/muster.rules"),
];

/// Reads the installation manifest, which lists the files that `muster install` has written below `root`.
pub(super) fn read_manifest(root: &Path) -> Result<BTreeSet<String>, SetupError> {
    let path = root.join(MANIFEST_PATH);
    match fs::read_to_string(&path) {
        Ok(text) => Ok(text.lines().map(Into::into).collect()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(BTreeSet::new()),
        Err(error) => Err(io_failure("read", &path, &error)),
    }
}

/// Installs `binary` and the embedded files below `root`. Returns whether any of them changed.
pub(super) fn install(root: &Path, binary: &[u8]) -> Result<bool, SetupError> {
    let mut manifest = read_manifest(root)?;
    let embedded = EMBEDDED_FILES
        .map(|(name, text)| (name, text.as_bytes(), if text.starts_with("#!") { 0o755 } else { 0o644 }));
    let mut outdated = Vec::new();
    for (name, content, mode) in [(BINARY_PATH, binary, 0o755)].into_iter().chain(embedded) {
        let path = root.join(name);
        let existing = path.symlink_metadata().ok();
        let is_identical = fs::read(&path).is_ok_and(|found| found == content);
        let is_unlisted = manifest.insert(name.into());
        if existing.is_some() && is_unlisted && !is_identical {
            return Err(failed(format!(
                "{} exists and was not installed by `muster install`: upgrade it the way it was installed, or remove \
                 it first",
                path.display()
            )));
        }
        // Also replace a file with identical content if it is a symlink, or if its permissions would deny the services
        // access.
        if !is_identical
            || existing.is_none_or(|found| !found.is_file() || found.permissions().mode() & mode != mode)
        {
            outdated.push((path, content, mode));
        }
    }
    // An example must not replace a file that Muster has not installed.
    let is_free = |name: &String| manifest.contains(name) || root.join(name).symlink_metadata().is_err();
    let examples = Vec::from_iter(EXAMPLE_FILES.iter().filter(|(name, _)| is_free(&name.to_string())));
    manifest.extend(examples.iter().map(|(name, _)| name.to_string()));
    // Write the manifest first, so that an interrupted installation can be repeated or uninstalled.
    let manifest: String = manifest.iter().map(|name| format!("{name}\n")).collect();
    replace_file(&root.join(MANIFEST_PATH), manifest.as_bytes(), 0o644)?;
    for (path, content, mode) in &outdated {
        replace_file(path, content, *mode)?;
    }
    for (name, text) in examples {
        let path = root.join(name);
        if !fs::read(&path).is_ok_and(|found| found == text.as_bytes()) {
            replace_file(&path, text.as_bytes(), 0o644)?;
        }
    }
    Ok(!outdated.is_empty())
}

/// Returns the links that `systemctl enable` has created to any of the `installed` files.
fn find_wants_symlinks(root: &Path, installed: &BTreeSet<String>) -> Vec<PathBuf> {
    let entries = |directory: PathBuf| {
        fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
    };
    // Some distributions link to /lib instead of /usr/lib.
    let is_installed = |target: PathBuf| {
        let target = target.to_string_lossy();
        installed.contains(target.trim_start_matches('/')) || installed.contains(&format!("usr{target}"))
    };
    entries(root.join("etc/systemd/system"))
        .filter(|path| path.extension().is_some_and(|extension| extension == "wants"))
        .flat_map(entries)
        .filter(|link| fs::read_link(link).is_ok_and(is_installed))
        .collect()
}

/// Uninstalls the files that `muster install` wrote below `root`. Also removes the symlinks that `systemctl enable`
/// created for them. The manifest that lists the files is removed last.
pub(super) fn remove(root: &Path) -> Result<(), SetupError> {
    let manifest = root.join(MANIFEST_PATH);
    let names = read_manifest(root)?;
    let files = names.iter().map(|name| root.join(name));
    for path in find_wants_symlinks(root, &names).into_iter().chain(files).chain([manifest.clone()]) {
        match fs::remove_file(&path) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(io_failure("remove", &path, &error));
            }
            _ => {}
        }
    }
    // Removing the manifest's directory fails harmlessly if it still holds a vendor's configuration files.
    for directory in ["usr/lib/muster", "usr/libexec/muster"].map(|it| root.join(it)) {
        let _ = fs::remove_dir(directory.join("patch-drivers"));
        let _ = fs::remove_dir(directory);
    }
    for (name, _) in EXAMPLE_FILES {
        for directory in Path::new(name).ancestors().skip(1).take_while(|path| path.starts_with(EXAMPLES_DIR))
        {
            let _ = fs::remove_dir(root.join(directory));
        }
    }
    Ok(())
}

/// Replaces a file by writing a temporary file and renaming it. Overwriting in place would fail for a running binary.
fn replace_file(path: &Path, content: &[u8], mode: u32) -> Result<(), SetupError> {
    let temporary = path.with_added_extension("muster-new");
    let write = |file: &mut fs::File| {
        file.write_all(content)?;
        file.set_permissions(Permissions::from_mode(mode))?;
        file.sync_all()
    };
    let created = path.parent().map_or(Ok(()), fs::create_dir_all);
    created
        .and_then(|()| atomic_file::replace_with(path, &temporary, mode, write))
        .map_err(|error| io_failure("write", path, &error))
}

fn io_failure(verb: &str, path: &Path, error: &io::Error) -> SetupError {
    let hint = match error.kind() {
        ErrorKind::ReadOnlyFilesystem => {
            "; a read-only /usr needs the system extension (muster help install)"
        }
        _ => "",
    };
    failed(format!("cannot {verb} {}: {error}{hint}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_binary_embeds_the_same_units_as_the_packages() {
        let lines =
            include_str!("../../../packaging/files").lines().filter(|line| line.starts_with("units/"));
        let destination = |line: &str| {
            let columns: Vec<&str> = line.split_whitespace().collect();
            format!("{}{}", columns[1], columns[0].rsplit('/').next().unwrap())
        };
        let packaged: BTreeSet<String> = lines.map(destination).collect();
        assert_eq!(packaged, BTreeSet::from(EMBEDDED_FILES.map(|(name, _)| name.to_string())));
    }

    #[test]
    fn installed_files_are_upgraded_and_removed() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        assert!(install(root, b"old").unwrap());
        assert!(!install(root, b"old").unwrap());
        assert!(install(root, b"new").unwrap());
        assert_eq!(fs::read(root.join(BINARY_PATH)).unwrap(), b"new");
        assert!(root.join(EXAMPLES_DIR).join("examples/web/web@.service").is_file());
        remove(root).unwrap();
        assert!(!root.join("usr/lib/muster").exists() && !root.join(EXAMPLES_DIR).exists());
        for name in EMBEDDED_FILES.map(|(name, _)| name).into_iter().chain([BINARY_PATH, MANIFEST_PATH]) {
            assert!(!root.join(name).exists(), "{name}");
        }
    }

    #[test]
    fn a_foreign_file_stops_the_installation_before_any_write() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let foreign = root.join(EMBEDDED_FILES[5].0);
        replace_file(&foreign, b"foreign", 0o644).unwrap();
        assert!(install(root, b"binary").unwrap_err().to_string().contains(EMBEDDED_FILES[5].0));
        assert!(!root.join(BINARY_PATH).exists());
        remove(root).unwrap();
        assert_eq!(fs::read(foreign).unwrap(), b"foreign");
    }

    #[test]
    fn removal_deletes_only_the_links_to_installed_units() {
        let root = tempfile::tempdir().unwrap();
        let wants = root.path().join("etc/systemd/system/multi-user.target.wants");
        fs::create_dir_all(&wants).unwrap();
        let links = [
            ("muster-agent.service", "/usr/lib/systemd/system/muster-agent.service"),
            ("muster-heartbeat@web.service", "/lib/systemd/system/muster-heartbeat@.service"),
            ("muster-dns.service", "/etc/systemd/system/muster-dns.service"),
        ];
        for (name, target) in links {
            std::os::unix::fs::symlink(target, wants.join(name)).unwrap();
        }
        install(root.path(), b"binary").unwrap();
        remove(root.path()).unwrap();
        assert_eq!(links.map(|(name, _)| wants.join(name).is_symlink()), [false, false, true]);
    }
}
