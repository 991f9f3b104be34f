//! Refuses Quadlet files that cannot work as cluster units. Podman's generator checks the keys themselves, because they
//! depend on its version.

use super::bundle::{
    MAX_COMPANION_FILES, QuadletFiles, is_companion_file, is_safe_file_name, main_section,
    referenced_resource_name,
};
use super::service::{DEPENDENCY_KEYS, ENVIRONMENT_KEYS};
use crate::ids::UnitName;
use crate::model::options::MUSTER_SECTION;
use crate::model::records::job::schedule_entries;
use crate::model::unitfile::{self, UnitFileEntry};

const RELATIVE_PATH_ERROR: &str = "only Volume= and EnvironmentFile= take a relative path; use an absolute path on the machines, \
    or %d/NAME with File=NAME in [X-Muster]";

/// Validates a Podman Quadlet unit file. Any other unit file is accepted.
///
/// # Errors
/// Returns the first problem, with its file name or line number.
pub fn check(unit: &UnitName, text: &str) -> Result<(), String> {
    let Some(files) = QuadletFiles::parse(text).map_err(|error| error.to_string())? else { return Ok(()) };
    if unit.suffix() != "service" {
        return Err("[Container] is allowed only in a .container file".into());
    }
    if files.companions.len() > MAX_COMPANION_FILES {
        return Err(format!("names more than {MAX_COMPANION_FILES} .volume, .network and .image files"));
    }
    let is_set = |key| super::last_value(&files.container, "Container", key).is_some();
    if is_set("Image") == is_set("Rootfs") {
        return Err("[Container] needs either Image= or Rootfs=".into());
    }
    let stops_on_partition = match super::last_value(&files.container, MUSTER_SECTION, "OnPartition") {
        Some(policy) => policy == "stop",
        None => !schedule_entries(&files.container).is_empty(),
    };
    for (file, entry) in files.entries() {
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
    match files.companions.keys().find(|name| !files.references().any(|used| used == *name)) {
        Some(unused) => Err(format!("the container does not use {unused}; remove its sections")),
        None => Ok(()),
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
    let source = referenced_resource_name(entry)?;
    let kind = source.rsplit_once('.').map_or("", |(_, suffix)| suffix);
    if source.starts_with('.') {
        Some(RELATIVE_PATH_ERROR.into())
    } else if matches!(kind, "artifact" | "build" | "container") {
        Some(format!("a container can name .volume, .network and .image files, but not .{kind} files"))
    } else if !is_companion_file(source) {
        None
    } else if !is_safe_file_name(source) {
        Some("the file name may contain only letters, digits and -_.".into())
    } else if !files.companions.contains_key(source) {
        let section = main_section(source)?;
        Some(format!(
            "{source} was not found; put it next to the .container file, or add a section [{source}/{section}]"
        ))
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
        return Some("white space follows the backslash at the end of the line");
    }
    if value.is_empty() || !matches!(&*entry.section, "Container" | "Image" | "Network" | "Volume") {
        return None;
    }
    let is_relative = |path: &str| !path.trim_start_matches(['"', '\'']).starts_with(['/', '%']);
    let leaves_cgroup = match entry.key.as_str() {
        "CgroupsMode" => value != "split",
        "PodmanArgs" => ["--cgroups", "--cgroup-parent", "--pod"].iter().any(|flag| has_flag(entry, flag)),
        _ => false,
    };
    match entry.key.as_str() {
        "ServiceName" => Some("the service is always named after the file; rename the file instead"),
        "Pod" => Some("pods are not supported; use MachineOf= and a shared .network file"),
        "NetworkDeleteOnStop" if unitfile::parse_bool(value) == Some(true) => {
            Some("not supported, because other containers on the machine may use the network")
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
        section => main_section(file) == Some(section),
    };
    (!is_supported).then(|| {
        format!(
            "not supported in [{}] of this file, which runs as part of the container's service",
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
            ("Network=db.container", "not .container files"),
            ("Image=a.build", "not .build files"),
            ("Pod=a.pod", "pods are not supported"),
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
