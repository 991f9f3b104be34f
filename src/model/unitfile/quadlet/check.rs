//! Refuses Quadlet files that cannot work as cluster units. Podman's generator checks the keys themselves, because they
//! depend on its version.

use std::collections::BTreeSet;

use muster_base::ids::UnitName;

use super::adapt::is_ignored_companion_setting;
use super::bundle::{
    MAX_COMPANION_FILES, QuadletFiles, is_companion_file, is_relative_volume_source, is_safe_file_name,
    main_section, name_setting, referenced_resource_name,
};
use super::service::{DEPENDENCY_KEYS, ENVIRONMENT_KEYS};
use crate::options::MUSTER_SECTION;
use crate::records::job::schedule_entries;
use crate::unitfile::{self, UnitFileEntry};

const CLUSTER_SECTIONS: [&str; 2] = ["X-Fleet", MUSTER_SECTION];

const RELATIVE_PATH_ERROR: &str = "only Volume= and EnvironmentFile= take a relative path; use an absolute path on the machines, \
    or %d/NAME with File=NAME in [X-Muster]";

/// Validates a Podman Quadlet unit file. Any other unit file is accepted.
///
/// # Errors
/// Returns the first problem, with its file name or line number.
pub fn check(unit: &UnitName, text: &str) -> Result<(), String> {
    let Some(files) = QuadletFiles::parse(text).map_err(|error| error.to_string())? else { return Ok(()) };
    check_main_section(unit, &files)?;
    if files.companions.len() > MAX_COMPANION_FILES {
        return Err(format!("names more than {MAX_COMPANION_FILES} .volume, .network and .image files"));
    }
    let stops_on_partition = match super::last_value(&files.container, MUSTER_SECTION, "OnPartition") {
        Some(policy) => policy == "stop",
        None => !schedule_entries(&files.container).is_empty(),
    };
    if stops_on_partition && files.is_pod() {
        return Err(
            "OnPartition=stop and Schedule= do not apply to a pod; set them in its .container files".into()
        );
    }
    let is_used = |(file, entry): &(Option<&str>, &UnitFileEntry)| {
        file.is_none() || !is_ignored_companion_setting(entry)
    };
    for (file, entry) in files.entries().filter(is_used) {
        let place = file.map_or_else(|| format!("line {}", entry.line), Into::into);
        if has_registry_password(entry) {
            // Leave the value out of the message, because it contains a password.
            return Err(format!(
                "{place}: {}= would put a registry password into the store; name an auth file on the machines \
                 instead (see `muster help containers`)",
                entry.key
            ));
        }
        let problem = file_reference_error(&files, entry)
            .or_else(|| unsupported_setting_error(unit, entry, stops_on_partition).map(Into::into))
            .or_else(|| companion_setting_error(file?, entry));
        if let Some(problem) = problem {
            return Err(format!("{place}: {}={}: {problem}", entry.key, entry.value));
        }
    }
    let used: BTreeSet<String> = files.references().collect();
    let mut bundled = files.companions.keys().chain(files.joined_units.keys());
    match bundled.find(|name| !used.contains(*name) || !is_safe_file_name(name)) {
        Some(unused) => Err(format!("the unit does not use {unused}; remove its sections")),
        None => Ok(()),
    }
}

fn check_main_section(unit: &UnitName, files: &QuadletFiles) -> Result<(), &'static str> {
    let is_set = |key| super::last_value(&files.container, "Container", key).is_some();
    if files.container.iter().any(|entry| &*entry.section == "Pod") {
        return match super::pod_file_name(unit).filter(|_| files.is_pod()) {
            None => Err("[Pod] is allowed only in a .pod file, and without [Container]"),
            Some(file) if !is_safe_file_name(&file) => {
                Err("a pod cannot be a template; name the file with only letters, digits and -_.")
            }
            Some(_) => Ok(()),
        };
    }
    if unit.suffix() != "service" {
        Err("[Container] is allowed only in a .container file")
    } else if is_set("Image") == is_set("Rootfs") {
        Err("[Container] needs either Image= or Rootfs=")
    } else {
        Ok(())
    }
}

fn has_registry_password(entry: &UnitFileEntry) -> bool {
    match (&*entry.section, entry.key.as_str()) {
        ("Image", "Creds") => true,
        (_, "PodmanArgs") => has_flag(entry, "--creds"),
        // containers-auth.json(5)
        ("Service", "SetCredential") => entry.value.contains("\"auths"),
        _ => false,
    }
}

fn has_flag(entry: &UnitFileEntry, flag: &str) -> bool {
    entry.value.split_whitespace().any(|word| word.trim_matches(['"', '\'']).split('=').next() == Some(flag))
}

fn file_reference_error(files: &QuadletFiles, entry: &UnitFileEntry) -> Option<String> {
    let source = referenced_resource_name(entry).filter(|source| !source.is_empty())?;
    let kind = source.rsplit_once('.').map_or("", |(_, suffix)| suffix);
    let is_joined = match (&*entry.section, entry.key.as_str()) {
        (_, "Pod") if kind != "pod" => {
            return Some("expected the name of a .pod file, such as app.pod".into());
        }
        (_, "Pod") => true,
        ("Container", "Network") => kind == "container" && !entry.value.contains(':'),
        _ => false,
    };
    if source.starts_with('.') {
        Some(RELATIVE_PATH_ERROR.into())
    } else if kind == "build" {
        Some(".build files are not supported; push the image to a registry and name it in Image=".into())
    } else if matches!(kind, "artifact" | "container") && !is_joined {
        Some(format!("a .{kind} file is not supported here; name a .volume, .network or .image file"))
    } else if !is_companion_file(source) && !is_joined {
        None
    } else if !is_safe_file_name(source) {
        Some("the file name may contain only letters, digits and -_.".into())
    } else if !files.contains(source) {
        let (section, key) = name_setting(source);
        let section = match main_section(source) {
            Some(section) => format!("[{source}/{section}]"),
            None => format!("[{source}/{section}] with its {key}="),
        };
        Some(format!("{source} was not found; put it next to this file, or add a section {section}"))
    } else {
        None
    }
}

fn unsupported_setting_error(
    unit: &UnitName,
    entry: &UnitFileEntry,
    stops_on_partition: bool,
) -> Option<&'static str> {
    let value = entry.value.as_str();
    if unitfile::has_line_continuation(value) {
        return Some("white space follows the backslash at the end of the line; remove it");
    }
    if value.is_empty() || !matches!(&*entry.section, "Container" | "Image" | "Network" | "Pod" | "Volume") {
        return None;
    }
    let is_relative = |path: &str| !path.trim_start_matches(['"', '\'']).starts_with(['/', '%']);
    let leaves_cgroup = match entry.key.as_str() {
        "CgroupsMode" => value != "split",
        "PodmanArgs" => ["--cgroups", "--cgroup-parent", "--pod"].iter().any(|flag| has_flag(entry, flag)),
        _ => false,
    };
    match entry.key.as_str() {
        // A pod only gets a warning, because no file name gives its service a name without `-pod`.
        "ServiceName" if &*entry.section != "Pod" && value.trim_matches('"') != unit.stem() => {
            Some("the service is always named after the file; remove this line, or rename the file")
        }
        "Volume"
            if &*entry.section == "Pod" && value.split(':').next().is_some_and(is_relative_volume_source) =>
        {
            Some("a pod takes no relative path; move the line to the .container files, or use a named volume")
        }
        "ContainerName"
            if unit.instance().is_some() && !["%i", "%n", "%N"].iter().any(|it| value.contains(it)) =>
        {
            Some("instances on one machine would replace each other; add %i to the name")
        }
        "AuthFile" | "CertDir" | "Rootfs" if is_relative(value) => Some(RELATIVE_PATH_ERROR),
        "SeccompProfile" if value != "unconfined" && is_relative(value) => Some(RELATIVE_PATH_ERROR),
        _ if leaves_cgroup && stops_on_partition => Some(
            "not allowed with OnPartition=stop (the default with Schedule=), because systemd can kill a container only \
             in the service's cgroup",
        ),
        _ => None,
    }
}

/// Returns an error message if a `.volume`, `.network` or `.image` file has an unsupported setting. These files run as
/// part of the container's service, so most of their `[Unit]` and `[Service]` settings cannot apply.
fn companion_setting_error(file: &str, entry: &UnitFileEntry) -> Option<String> {
    let key = entry.key.as_str();
    let is_supported = match &*entry.section {
        "Install" | "Quadlet" => true,
        "Unit" => matches!(key, "Description" | "Documentation") || DEPENDENCY_KEYS.contains(&key),
        "Service" => ENVIRONMENT_KEYS.contains(&key),
        section => {
            main_section(file) == Some(section)
                || section.starts_with("X-") && !CLUSTER_SECTIONS.contains(&section)
        }
    };
    (!is_supported).then(|| {
        format!(
            "not supported in [{}] of this file, which runs as part of the container's service; move the line \
             to the .container or .pod file",
            entry.section
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_lines(lines: &str) -> Result<(), String> {
        check(&"web@.service".parse().unwrap(), &format!("[Container]\nImage=localhost/a\n{lines}"))
    }

    #[test]
    fn usual_files_are_accepted() {
        for lines in [
            "ContainerName=web-%i\nNetwork=host\nVolume=/srv/a:/a\nVolume=named:/b\nVolume=/c\nCgroupsMode=enabled",
            "CgroupsMode=enabled\n[X-Muster]\nSchedule=daily\nOnPartition=keep",
            "Pod=a.pod\nServiceName=web@\n[a.pod/Pod]\nPodName=a",
            "Network=n.network\n[n.network/Network]\nNetworkDeleteOnStop=true\n[n.network/Unit]\nPartOf=a.target",
            "EnvironmentFile=/etc/a %d/b\nEnvironmentFile=\"/etc/a b\"\nSeccompProfile=unconfined",
            "Volume=d.volume:/d\n[d.volume/Volume]\n[d.volume/Unit]\nDescription=d\nAfter=srv.mount",
            "Image=a.image\n[a.image/Image]\nImage=a\nAuthFile=%d/a\n[a.image/Service]\nLoadCredential=a:/a",
        ] {
            assert_eq!(check_lines(lines), Ok(()), "{lines}");
        }
    }

    #[test]
    fn refusal_gives_place_and_reason() {
        for (lines, expected) in [
            ("ServiceName=x", "line 3: ServiceName=x: the service is always named after the file"),
            ("ContainerName=web", "add %i"),
            ("Mount=type=bind,source=../a,dst=/a", "relative path"),
            ("Volume=d.volume:/d", "d.volume was not found"),
            ("Volume=d@.volume:/d", "only letters"),
            ("Network=db.container", "add a section [db.container/Container] with its ContainerName="),
            ("Image=a.build", "push the image to a registry"),
            ("Pod=a.pod", "a.pod was not found"),
            ("Pod=a", "the name of a .pod file"),
            ("[Pod]\nPodName=a", "only in a .pod file"),
            ("[Unit]\nWants=../d.volume\n[a.pod/Pod]\nPodName=a", "does not use a.pod"),
            ("Rootfs=/a", "either Image= or Rootfs="),
            ("Exec=a \\ ", "backslash"),
            ("[d.volume/Volume]", "does not use d.volume"),
            ("Volume=d.volume:/d\n[d.volume/Service]\nExecStop=/a", "d.volume: ExecStop=/a: not supported"),
            ("CgroupsMode=enabled\n[X-Muster]\nOnPartition=stop", "OnPartition=stop"),
            ("PodmanArgs=--cgroups=enabled\n[X-Muster]\nSchedule=daily", "OnPartition=stop"),
        ] {
            let error = check_lines(lines).unwrap_err();
            assert!(error.contains(expected), "{lines}: {error}");
        }
        assert!(check(&"a.timer".parse().unwrap(), "[Container]\nImage=a").is_err());
    }

    #[test]
    fn pod_is_refused_if_it_cannot_work() {
        let check_pod =
            |unit: &str, lines| check(&unit.parse().unwrap(), &format!("[Pod]\nPodName=a\n{lines}"));
        assert_eq!(check_pod("a-pod.service", "Network=n.network\n[n.network/Network]"), Ok(()));
        for (unit, lines, expected) in [
            ("a.service", "", "only in a .pod file"),
            ("a@-pod.service", "", "cannot be a template"),
            ("a-pod.service", "Volume=./a:/a", "no relative path"),
            ("a-pod.service", "Volume=d.volume:/a", "d.volume was not found"),
            ("a-pod.service", "[X-Muster]\nOnPartition=stop", "set them in its .container files"),
        ] {
            assert!(check_pod(unit, lines).unwrap_err().contains(expected), "{unit} {lines}");
        }
    }

    #[test]
    fn registry_password_is_refused_and_not_quoted() {
        for lines in [
            "PodmanArgs=--creds=me:hunter2",
            "Image=a.image\n[a.image/Image]\nImage=a\nCreds=me:hunter2",
            "[Service]\nSetCredential=auth:{\"auths\":{\"a\":\"hunter2\"}}",
        ] {
            let error = check_lines(lines).unwrap_err();
            assert!(error.contains("registry password") && !error.contains("hunter2"), "{error}");
        }
    }
}
