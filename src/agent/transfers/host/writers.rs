//! Finds a running service that may write to a directory, such as a local one, or a unit whose stop has timed out.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use muster_systemd::transient::UNIT_PREFIX;

/// Returns such a service and its process. `directory` must be canonical. Needs root.
pub(super) fn find_writer(directory: &Path) -> Option<String> {
    let (service, pid) = find_services(|process| may_write(process, directory)).next()?;
    Some(format!("{service} (process {pid})"))
}

/// Returns the services that work in `directory`, or run as its owner. Nothing else betrays one that saves only now and then.
pub(super) fn find_possible_writers(directory: &Path) -> BTreeSet<String> {
    find_services(|process| is_at_home(process, directory)).map(|(service, _)| service).collect()
}

/// Returns the processes of services for whose directory in `/proc` the function `matches` holds.
fn find_services(matches: impl Fn(&Path) -> bool) -> impl Iterator<Item = (String, u32)> {
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(move |entry| {
        let pid: u32 = entry.file_name().to_str()?.parse().ok()?;
        let groups = fs::read_to_string(entry.path().join("cgroup")).ok()?;
        let service = groups.split(['/', '\n']).rfind(|part| part.ends_with(".service"))?;
        (!service.starts_with(UNIT_PREFIX) && matches(&entry.path())).then(|| (service.into(), pid))
    })
}

fn is_at_home(process: &Path, directory: &Path) -> bool {
    let owner = |path: &Path| fs::metadata(path).ok().map(|metadata| metadata.uid());
    let is_owner = owner(directory).is_some_and(|user| user != 0 && owner(process) == Some(user));
    let works_in_it = fs::read_link(process.join("cwd")).is_ok_and(|path| path.starts_with(directory));
    (is_owner || works_in_it) && is_visible_to(process, directory)
}

/// Returns whether `directory` has the state directory of a process, or a file that it has opened for writing.
fn may_write(process: &Path, directory: &Path) -> bool {
    let environment = fs::read(process.join("environ")).unwrap_or_default();
    let environment = String::from_utf8_lossy(&environment);
    let state = environment.split('\0').filter_map(|variable| variable.strip_prefix("STATE_DIRECTORY="));
    let state = state.flat_map(|paths| paths.split(':')).flat_map(fs::canonicalize);
    // The mode of a link in `fd` is that with which the file was opened; see proc(5).
    let links = fs::read_dir(process.join("fd")).into_iter().flatten().flatten();
    let writable = links.filter(|link| link.metadata().is_ok_and(|metadata| metadata.mode() & 0o200 != 0));
    state.chain(writable.flat_map(|link| fs::read_link(link.path()))).any(|path| path.starts_with(directory))
        && is_visible_to(process, directory)
}

/// A container may have another directory under the same path.
fn is_visible_to(process: &Path, directory: &Path) -> bool {
    let identity = |path: &Path| fs::metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino()));
    identity(&process.join("root").join(directory.strip_prefix("/").unwrap_or(directory)))
        == identity(directory)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_file_that_is_open_for_writing_makes_a_writer() {
        let directory = tempfile::tempdir().unwrap();
        let (path, process) = (directory.path().canonicalize().unwrap(), Path::new("/proc/self"));
        let (writer, _reader) =
            (fs::File::create(path.join("a")).unwrap(), fs::File::open(path.join("a")).unwrap());
        assert!(may_write(process, &path));
        drop(writer);
        assert!(!may_write(process, &path));
    }
}
