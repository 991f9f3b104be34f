//! Finds a unit's text in a local file or a template.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use crate::cli::Failure;
use crate::client::Client;
use crate::ids::UnitName;
use crate::model::options::credentials::{MAX_CREDENTIAL_BYTES, attach_files};
use crate::model::records::unit::UnitRecord;
use crate::model::unitfile;
use crate::model::unitfile::quadlet::{self, CONTAINER_SUFFIX, QuadletFiles};
use crate::ops::{
    ChangeRequest, OpsError, ParsedUnit, Replaces, UnitCommand, parse_unit, read_record,
    read_stored_unit_file, require_allowed_names, text_with_stored_versions,
};

/// Reads and validates the file that `argument` names, if it exists.
pub(super) fn read_local_unit(argument: &str, unit: &UnitName) -> Result<Option<ParsedUnit>, Failure> {
    let text = match read_unit_file(Path::new(argument))? {
        None => read_sibling_unit_file(argument, unit)?,
        found => found,
    };
    Ok(text.map(|text| parse_unit(unit, text)).transpose()?)
}

/// Reads the file for the unit `name` from the directory of the path `argument`. A service may have a `.container` file
/// instead of a `.service` file.
fn read_sibling_unit_file(argument: &str, name: &UnitName) -> Result<Option<String>, Failure> {
    let read = |file: &str| read_unit_file(&PathBuf::from(argument).with_file_name(file));
    if !argument.ends_with(CONTAINER_SUFFIX)
        && let Some(text) = read(name.as_str())?
    {
        return Ok(Some(text));
    }
    if name.suffix() == "service" { read(&quadlet::file_name(name)) } else { Ok(None) }
}

/// Returns the local file of a unit, or else its template's: the stored one, or the one next to the path `argument`.
pub(super) async fn find_unit_file(
    client: &Client,
    argument: &str,
    unit: &UnitName,
) -> Result<Option<ParsedUnit>, Failure> {
    let local = read_local_unit(argument, unit)?;
    let Some(template) = unit.template().filter(|_| local.is_none()) else { return Ok(local) };
    let Some(stored) = read_record(client, &template).await? else {
        return read_local_template(argument, &template, unit);
    };
    Ok(Some(parse_unit(unit, read_stored_unit_file(client, &template, &stored.record.hash).await?)?))
}

/// Returns whether a local file differs from the stored one in more than whitespace, which fleetctl reformats.
pub(super) async fn differs_from_stored(
    client: &Client,
    argument: &str,
    unit: &UnitName,
    stored: &UnitRecord,
) -> Result<bool, Failure> {
    let Some(local) = read_local_unit(argument, unit)?.filter(|it| it.record.hash != stored.hash) else {
        return Ok(false);
    };
    Ok(!unitfile::is_equivalent(
        &text_with_stored_versions(&local, stored),
        &read_stored_unit_file(client, unit, &stored.hash).await?,
    ))
}

/// Returns the change that submits the service of a timer, or of a socket with `Accept=yes`, if it is not stored yet.
/// Looks next to the path `argument`.
pub(super) async fn find_companion(
    client: &Client,
    argument: &str,
    change: &ChangeRequest,
) -> Result<Option<ChangeRequest>, Failure> {
    let ChangeRequest { unit, request, file, .. } = change;
    let record = match file {
        None if unit.suffix() == "timer" && *request == UnitCommand::Start => {
            read_record(client, unit).await?.map(|it| it.record)
        }
        file => file.as_ref().map(|it| it.record.clone()),
    };
    let Some(service) = record.and_then(|it| it.service_template.or(it.options.job.service.clone())) else {
        return Ok(None);
    };
    if require_allowed_names(std::slice::from_ref(&service)).is_err()
        || read_record(client, &service).await?.is_some()
    {
        return Ok(None);
    }
    let path = Path::new(argument).with_file_name(service.as_str());
    match find_unit_file(client, &path.to_string_lossy(), &service).await? {
        None if unit.suffix() == "socket" => Err(Failure::new(format!(
            "{unit} has Accept=yes and needs {service}, which was not found in the store or next to the socket file"
        ))),
        None => Ok(None),
        file => Ok(Some(ChangeRequest {
            unit: service,
            request: UnitCommand::Submit,
            file,
            replaces: Replaces::Nothing,
        })),
    }
}

/// Reads the local unit file `template` and parses it for the instance `unit`. Looks for the file next to the path that
/// the user gave in `argument`.
pub(super) fn read_local_template(
    argument: &str,
    template: &UnitName,
    unit: &UnitName,
) -> Result<Option<ParsedUnit>, Failure> {
    Ok(read_sibling_unit_file(argument, template)?.map(|text| parse_unit(unit, text)).transpose()?)
}

/// Reads a unit file and returns the text to store, which includes the files that it refers to.
fn read_unit_file(path: &Path) -> Result<Option<String>, Failure> {
    let Some(text) = read_text(path).map_err(Failure::new)? else { return Ok(None) };
    let refuse = |problem: String| Failure::new(format!("{}: {problem}", path.display()));
    reject_unsupported_quadlet(path, &text).map_err(refuse)?;
    let text = quadlet::bundle(text, |name| read_text(&path.with_file_name(name))).map_err(refuse)?;
    attach_files(text, |name| read_attached_file(path, name)).map(Some).map_err(refuse)
}

/// Reads a file that travels with the unit file `unit_path`. Refuses a link that leaves the unit's folder, because a
/// folder from another author could otherwise publish any file of this computer.
pub(in crate::cli) fn read_attached_file(unit_path: &Path, name: &str) -> Result<Option<Vec<u8>>, String> {
    let read_error = |error: std::io::Error| format!("cannot read {name}: {error}");
    let folder = unit_path.with_file_name(".").canonicalize().map_err(read_error)?;
    let path = match folder.join(name).canonicalize() {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        path => path.map_err(read_error)?,
    };
    if !path.starts_with(&folder) {
        Err(format!("a link to {} leaves the unit's folder; copy the file instead", path.display()))
    } else if path.is_dir() {
        Err(format!("{name} is a directory; name each file on a line of its own"))
    } else if !path.is_file() {
        Err(format!("{name} is not a regular file"))
    } else if path.metadata().map_err(read_error)?.len() > MAX_CREDENTIAL_BYTES as u64 {
        Err(format!("{name} is larger than 1 MiB, systemd's limit for a unit's files and secrets"))
    } else {
        std::fs::read(&path).map(Some).map_err(read_error)
    }
}

/// Rejects Quadlet files that Muster cannot run: unsupported types, companion files such as `.volume`, and `.container`
/// files that have drop-ins or no image.
fn reject_unsupported_quadlet(path: &Path, text: &str) -> Result<(), String> {
    let name = path.to_string_lossy();
    // A file with `ExecStart=` is a plain service despite its extension. Older releases accepted `a.image` as a
    // service.
    let is_service = text.lines().any(|line| line.trim_start().starts_with("ExecStart="));
    if name.ends_with(CONTAINER_SUFFIX) {
        if matches!(QuadletFiles::parse(text), Ok(None)) {
            return Err("the file has no [Container] section with Image= or Rootfs=".into());
        }
        if path.with_extension("container.d").is_dir() {
            return Err(format!("drop-ins are not supported; merge {name}.d into the file"));
        }
    } else if quadlet::is_companion_file(&name) && !is_service {
        return Err("this file is not a unit; it is submitted with each .container file that names it".into());
    } else if [".build", ".kube", ".pod"].iter().any(|suffix| name.ends_with(suffix)) && !is_service {
        return Err("this kind of Quadlet file is not supported; see `muster help containers`".into());
    }
    Ok(())
}

fn read_text(path: &Path) -> Result<Option<String>, String> {
    if !path.is_file() {
        return Ok(None);
    }
    let read =
        std::fs::read(path).map_err(|error| error.to_string()).and_then(|bytes| unitfile::decode(&bytes));
    read.map(Some).map_err(|error| format!("cannot read {}: {error}", path.display()))
}

pub(super) fn unknown_unit_error(unit: &UnitName) -> Failure {
    OpsError::UnknownUnit(unit.clone()).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::arguments::unit_name;

    #[test]
    fn container_file_is_found_by_each_of_its_names() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| std::fs::write(directory.path().join(name), text).unwrap();
        let read = |name: &str| {
            let argument = directory.path().join(name).display().to_string();
            let found = read_local_unit(&argument, &unit_name(&argument).unwrap());
            found.map(|parsed| parsed.unwrap().text).map_err(|failure| failure.message)
        };
        write("web.container", "[Container]\nImage=a\nVolume=d.volume:/d\n");
        write("d.volume", "[Volume]\n");
        for name in ["web", "web.service", "web.container"] {
            assert!(read(name).unwrap().ends_with("\n[d.volume/Volume]\n"), "{name}");
        }
        assert!(read("d.volume").unwrap_err().contains("is not a unit"));
        write("web.service", "[Service]\nExecStart=/a\n");
        assert!(read("web").unwrap().starts_with("[Service]"));
        assert!(read("web.container").unwrap().starts_with("[Container]"));
    }

    #[test]
    fn container_examples_are_valid() {
        let argument = concat!(env!("CARGO_MANIFEST_DIR"), "/contrib/examples/container/cache@.container");
        let parsed = read_local_unit(argument, &unit_name(argument).unwrap()).unwrap().unwrap();
        assert!(parsed.record.options.quadlet && parsed.text.contains("[backend.network/Network]"));
    }
}
