//! Creates and removes the runtime symlinks that make unit files known to systemd.
//!
//! The equivalent D-Bus methods have unwanted side effects. After `LinkUnitFiles`, recent systemd versions report every
//! unit as "changed on disk" until the next reload. `DisableUnitFiles` also removes the links of `Also=` units and of a
//! template's instances.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use muster_base::ids::UnitName;

use crate::BusError;

/// systemd's directory for runtime units. It is on a tmpfs, so blocking calls are acceptable.
pub(super) const RUNTIME_UNIT_DIR: &str = "/run/systemd/system";

const DEPENDENCY_DIR_SUFFIXES: [&str; 3] = ["wants", "requires", "upholds"];

/// Links `file` into `directory`. Replaces a symlink of the same name, but never a regular file.
pub(super) fn create_link(directory: &Path, file: &Path) -> Result<(), BusError> {
    let link = directory.join(file.file_name().unwrap_or_default());
    match fs::read_link(&link) {
        Ok(target) if target == file => return Ok(()),
        Ok(_) => remove_link(&link)?,
        Err(_) => {}
    }
    std::os::unix::fs::symlink(file, &link).map_err(file_error("create", &link))
}

/// Corrects the symlink `link`, which systemd has just created while enabling `files`. A link that enables another unit
/// through `Also=` is removed. An alias is changed to point at the unit's primary name in `directory`, because systemd
/// 252 would otherwise load the alias as a separate unit.
pub(super) fn fix_link_after_enable(
    directory: &Path,
    files: &[PathBuf],
    link: &Path,
    target: &Path,
) -> Result<(), BusError> {
    let name = target.file_name();
    if !files.iter().any(|file| file.file_name() == name) {
        // `Also=` enabled another unit.
        return remove_link(link);
    }
    // Repoint the alias. systemd 252 links it to a file outside the search path, and then loads it as a second unit.
    let primary = directory.join(name.unwrap_or_default());
    if link.parent() == Some(directory) && link != primary && target != primary {
        remove_link(link)?;
        std::os::unix::fs::symlink(primary, link).map_err(file_error("create", link))?;
    }
    Ok(())
}

/// Removes the links to the files of `units`, including aliases and dependency links.
pub(super) fn remove_unit_links(directory: &Path, units: &[UnitName]) -> Result<(), BusError> {
    let names: BTreeSet<&str> = units.iter().map(UnitName::as_str).collect();
    for entry in list_directory(directory)? {
        let paths = if is_dependency_directory(&entry) { list_directory(&entry)? } else { vec![entry] };
        for path in paths {
            let Ok(target) = fs::read_link(&path) else { continue };
            let name = target.file_name().and_then(OsStr::to_str).unwrap_or_default();
            let is_instance = path.file_name() != target.file_name()
                && name.parse::<UnitName>().is_ok_and(|unit| unit.is_template());
            if names.contains(name) && !is_instance {
                remove_link(&path)?;
            }
        }
    }
    Ok(())
}

/// Removes a symlink. Also removes its parent if that is a `.wants`, `.requires` or `.upholds` directory and is now
/// empty.
fn remove_link(link: &Path) -> Result<(), BusError> {
    match fs::remove_file(link) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(file_error("remove", link)(error)),
        _ => {}
    }
    if let Some(parent) = link.parent().filter(|parent| is_dependency_directory(parent)) {
        // Fails if other links remain.
        let _ = fs::remove_dir(parent);
    }
    Ok(())
}

fn is_dependency_directory(path: &Path) -> bool {
    path.extension().and_then(OsStr::to_str).is_some_and(|suffix| DEPENDENCY_DIR_SUFFIXES.contains(&suffix))
        && fs::symlink_metadata(path).is_ok_and(|metadata| metadata.is_dir())
}

fn list_directory(directory: &Path) -> Result<Vec<PathBuf>, BusError> {
    fs::read_dir(directory)
        .and_then(|entries| entries.map(|entry| entry.map(|entry| entry.path())).collect())
        .map_err(file_error("read", directory))
}

fn file_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> BusError {
    move |cause| BusError::File { action, path: path.into(), cause: cause.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removal_keeps_masks_and_the_links_of_other_units() {
        let directory = tempfile::tempdir().unwrap();
        let links = [
            ("app.service", "/units/app.service", false),
            ("alias.service", "/units/app.service", false),
            ("a.target.requires/app.service", "/units/app.service", false),
            ("web@.service", "/units/web@.service", false),
            ("app.socket", "/units/app.socket", true),
            ("web@1.service", "/units/web@1.service", true),
            ("a.target.wants/web@2.service", "/units/web@.service", true),
            ("masked.service", "/dev/null", true),
        ];
        for (name, target, _) in links {
            let link = directory.path().join(name);
            fs::create_dir_all(link.parent().unwrap()).unwrap();
            std::os::unix::fs::symlink(target, link).unwrap();
        }
        let units = ["app.service", "web@.service", "masked.service"].map(|name| name.parse().unwrap());
        remove_unit_links(directory.path(), &units).unwrap();
        for (name, _, is_kept) in links {
            assert_eq!(directory.path().join(name).is_symlink(), is_kept, "{name}");
        }
        assert!(!directory.path().join("a.target.requires").exists());
    }

    #[test]
    fn linking_is_idempotent_and_keeps_regular_files() {
        let directory = tempfile::tempdir().unwrap();
        let link = |file: &str| create_link(directory.path(), Path::new(file));
        link("/units/a.service").unwrap();
        link("/units/a.service").unwrap();
        fs::write(directory.path().join("b.service"), "host").unwrap();
        assert!(link("/units/b.service").is_err());
        assert_eq!(fs::read_to_string(directory.path().join("b.service")).unwrap(), "host");
    }

    #[test]
    fn an_alias_is_pointed_at_the_primary_link() {
        let directory = tempfile::tempdir().unwrap();
        let files = [PathBuf::from("/units/a.service")];
        let [primary, alias] = ["a.service", "b.service"].map(|name| directory.path().join(name));
        for link in [&primary, &alias] {
            std::os::unix::fs::symlink(&files[0], link).unwrap();
            fix_link_after_enable(directory.path(), &files, link, &files[0]).unwrap();
        }
        assert_eq!(fs::read_link(alias).unwrap(), primary);
        assert_eq!(fs::read_link(primary).unwrap(), files[0]);
    }
}
