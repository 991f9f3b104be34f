//! The settings of `[Container]` that refer to a unit's files and secrets.

use crate::unitfile::UnitFileEntry;
use crate::unitfile::attached_files::normalize_path;
use crate::unitfile::quadlet::is_relative_volume_source;

/// Directory in which podman mounts secrets by default.
pub(super) const SECRETS_DIR: &str = "/run/secrets";

/// The value of `Volume=SOURCE:TARGET[:OPTIONS]`.
pub(super) struct VolumeSetting<'a> {
    pub source: &'a str,
    pub mount: MountTarget,
}

/// The place and permissions of one file in a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct MountTarget {
    pub path: String,
    pub options: Vec<String>,
    pub mode: Option<u32>,
    pub uid: u32,
    pub gid: u32,
}

/// The form in which podman's `Secret=` passes a value to the container.
pub(super) enum SecretTarget {
    Variable(String),
    Mount(MountTarget),
}

impl<'a> VolumeSetting<'a> {
    pub(crate) fn parse(value: &'a str) -> Option<Self> {
        let mut fields = value.trim_matches('"').splitn(3, ':');
        let (source, path) = (fields.next()?, fields.next()?.into());
        let options = fields.flat_map(|options| options.split(',')).map(String::from).collect();
        Some(Self { source, mount: MountTarget { path, options, ..MountTarget::default() } })
    }

    /// Returns the path in the unit's folder, or `None` if the source is a volume or lies on the machine.
    pub(crate) fn relative_path(&self) -> Result<Option<String>, String> {
        if !is_relative_volume_source(self.source) {
            return Ok(None);
        }
        if self.source.split('/').all(|part| matches!(part, "" | ".")) {
            return Err("the unit's own folder cannot be mounted; move the files into a subfolder".into());
        }
        normalize_path(self.source.trim_end_matches('/')).map(Some)
    }

    pub(crate) fn has_option(&self, option: &str) -> bool {
        self.mount.options.iter().any(|it| it == option)
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.has_option("ro") && !self.has_option("rw")
    }

    /// Returns whether the source is named like `a.json` or `Caddyfile`. If it is missing, it is then no data directory.
    pub(crate) fn has_file_name(&self) -> bool {
        let name = self.source.rsplit('/').next().unwrap_or_default();
        let has_extension = name.rsplit_once('.').is_some_and(|(stem, it)| !stem.is_empty() && it != "d");
        has_extension || name.ends_with("file") || name == ".env"
    }
}

/// Returns the paths in the unit's folder that a container's `Volume=` lines name.
pub fn relative_volume_paths(entries: &[UnitFileEntry]) -> Vec<String> {
    let volumes = entries.iter().filter(|it| &*it.section == "Container" && it.key == "Volume");
    volumes.filter_map(|entry| VolumeSetting::parse(&entry.value)?.relative_path().ok()?).collect()
}

/// Returns the secret's name in a value of podman's `Secret=`, such as `db,type=env`.
pub(super) fn podman_secret_name(value: &str) -> &str {
    let named = value.split(',').find_map(|field| field.strip_prefix("source="));
    named.or(value.split(',').next()).unwrap_or_default()
}

/// Parses the options of podman's `Secret=`; see `--secret` in podman-run(1).
pub(super) fn parse_podman_secret(value: &str) -> Result<SecretTarget, String> {
    let name = podman_secret_name(value);
    let (mut target, mut is_variable, mut mount) = (name, false, MountTarget::default());
    for field in value.split(',').filter(|field| *field != name) {
        let invalid =
            || format!("invalid option \"{field}\"; use type=mount, type=env, target=, uid=, gid= or mode=");
        match field.split_once('=').ok_or_else(invalid)? {
            ("source", _) => {}
            ("type", kind @ ("env" | "mount")) => is_variable = kind == "env",
            ("target", text) if !text.is_empty() && !text.contains([':', '\\']) => target = text,
            ("uid", number) => mount.uid = number.parse().map_err(|_| invalid())?,
            ("gid", number) => mount.gid = number.parse().map_err(|_| invalid())?,
            ("mode", octal) => {
                mount.mode =
                    Some(u32::from_str_radix(octal, 8).ok().filter(|it| *it <= 0o777).ok_or_else(invalid)?);
            }
            _ => return Err(invalid()),
        }
    }
    if !is_variable {
        mount.path = if target.starts_with('/') { target.into() } else { format!("{SECRETS_DIR}/{target}") };
        Ok(SecretTarget::Mount(mount))
    } else if mount != MountTarget::default() {
        Err("uid=, gid= and mode= do not apply to type=env".into())
    } else if !target.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c)) {
        Err(format!("\"{target}\" is not a valid name for a variable"))
    } else {
        Ok(SecretTarget::Variable(target.into()))
    }
}
