//! Detects local changes to cluster units. They are reported, not reverted.

use std::path::{Path, PathBuf};

use muster_base::ids::UnitName;
use muster_systemd::{CLUSTER_DROP_IN_NAME, UnitStatus};

use super::files::AgentFiles;

/// Describes how `unit` was modified locally on this machine. Reports a mask, drop-ins, a unit file that no longer
/// matches `hash`, and other files of the same name in `directories`. Ignores drop-ins for a whole unit type, such as
/// `service.d`.
pub(crate) fn detect_drift(
    files: &AgentFiles,
    directories: &[PathBuf],
    unit: &UnitName,
    hash: &str,
    status: &UnitStatus,
) -> Vec<String> {
    if status.load == "masked" {
        return vec!["masked".into()];
    }
    let mut drift = Vec::new();
    let fragment = &status.fragment_path;
    if !fragment.is_empty() && !files.fragment_paths(unit).contains(fragment) {
        drift.push(format!("unit file overridden by {fragment}"));
    } else if files.is_unit_file_modified(unit, hash) {
        drift.push(format!("{} was edited", files.unit_path(unit).display()));
    }
    let hidden = files.find_local_unit_files(unit, directories).into_iter().filter(|file| file != fragment);
    drift.extend(hidden.map(|file| format!("shadows {file}, which was added later")));
    let type_wide_dir = format!("{}.d", unit.suffix());
    let is_unit_specific = |path: &&String| {
        let path = Path::new(path);
        let directory = path.parent().and_then(Path::file_name);
        directory.is_some_and(|directory| *directory != *type_wide_dir)
            && path.file_name().is_some_and(|name| name != CLUSTER_DROP_IN_NAME)
    };
    drift.extend(status.drop_ins.iter().filter(is_unit_specific).map(|path| format!("drop-in {path}")));
    drift
}

#[cfg(test)]
mod tests {
    use muster_model::unitfile;

    use super::*;

    #[test]
    fn local_changes_are_reported_as_drift() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let files = AgentFiles::open(&path("run"), &path("etc")).unwrap();
        let unit: UnitName = "web.service".parse().unwrap();
        files.write_unit(&unit, "text").unwrap();
        let hash = unitfile::hash("text");
        let status = |load: &str, fragment: &str, drop_ins: &[&str]| UnitStatus {
            load: load.into(),
            fragment_path: fragment.into(),
            drop_ins: drop_ins.iter().map(|path| path.to_string()).collect(),
            ..UnitStatus::not_found(unit.clone())
        };
        let directories = [path("lib")];
        let drift_text =
            |status: UnitStatus| detect_drift(&files, &directories, &unit, &hash, &status).join("; ");
        let [link, place] = files.fragment_paths(&unit);
        let usual =
            ["/run/systemd/system/web.service.d/50-muster.conf", "/etc/systemd/system/service.d/all.conf"];
        assert_eq!(drift_text(status("loaded", &link, &usual)), "");
        assert_eq!(drift_text(status("masked", "/etc/systemd/system/web.service", &[])), "masked");
        let added =
            drift_text(status("loaded", &place, &["/etc/systemd/system/web.service.d/override.conf"]));
        assert_eq!(added, "drop-in /etc/systemd/system/web.service.d/override.conf");
        let other = drift_text(status("loaded", "/etc/systemd/system/web.service", &[]));
        assert_eq!(other, "unit file overridden by /etc/systemd/system/web.service");
        std::fs::create_dir(path("lib")).unwrap();
        std::fs::write(path("lib/web.service"), "").unwrap();
        assert!(drift_text(status("loaded", &link, &[])).ends_with("lib/web.service, which was added later"));
        std::fs::write(files.unit_path(&unit), "edited").unwrap();
        assert!(drift_text(status("loaded", &link, &[])).contains("web.service was edited"));
    }
}
