//! Finds a unit's text in a local file or a template.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use muster_base::ids::UnitName;
use muster_client::Client;
use muster_model::records::unit::UnitRecord;
use muster_model::unitfile::quadlet::{self, CONTAINER_SUFFIX, POD_SUFFIX};
use muster_model::unitfile::{self, drop_ins};
use muster_ops::{
    ChangeRequest, OpsError, ParsedUnit, Replaces, UnitCommand, parse_unit, read_record,
    read_stored_unit_file, require_allowed_names, text_with_stored_versions,
};

use crate::names::unit_name;
use crate::reader::{self, UnitReader};

/// Reads and validates the file that `argument` names, if it exists.
pub fn read_local_unit(argument: &str, unit: &UnitName) -> Result<Option<ParsedUnit>, OpsError> {
    read_and_parse(&mut UnitReader::default(), local_unit_path(argument, unit)?, unit)
}

pub(super) fn read_and_parse(
    reader: &mut UnitReader,
    path: Option<PathBuf>,
    unit: &UnitName,
) -> Result<Option<ParsedUnit>, OpsError> {
    let Some(path) = path else { return Ok(None) };
    let Some(text) = reader.read(&path, unit).map_err(OpsError::Refused)? else { return Ok(None) };
    let note = drop_ins::line_number_note(&text);
    parse_unit(unit, text).map(Some).map_err(|error| match note {
        Some(note) if error.to_string().contains(": line ") => OpsError::Refused(format!("{error}{note}")),
        _ => error,
    })
}

/// Returns the file that `argument` names. An instance that has only drop-ins of its own takes its template's file.
pub fn local_unit_path(argument: &str, unit: &UnitName) -> Result<Option<PathBuf>, OpsError> {
    let own =
        Some(PathBuf::from(argument)).filter(|path| path.is_file()).or_else(|| sibling_path(argument, unit));
    let Some(template) = unit.template().filter(|_| own.is_none() && !unit.is_template()) else {
        return Ok(own);
    };
    let names = [unit.to_string(), quadlet::file_name(unit)].map(|file| format!("{file}.d"));
    let Some(drop_ins) = names.iter().find(|name| Path::new(argument).with_file_name(name).is_dir()) else {
        return Ok(None);
    };
    let missing = || OpsError::Refused(format!("{drop_ins} needs the file of {template} next to it"));
    sibling_path(argument, &template).ok_or_else(missing).map(Some)
}

/// Fails if `argument` is a path, and leads neither to the unit's file nor to its template's.
pub fn require_local_file(argument: &str, unit: &UnitName) -> Result<(), OpsError> {
    let has_template = || unit.template().is_some_and(|template| sibling_path(argument, &template).is_some());
    match !argument.contains('/') || local_unit_path(argument, unit)?.is_some() || has_template() {
        true => Ok(()),
        false => Err(OpsError::Refused(format!("{argument}: no such file"))),
    }
}

/// Returns the file for the unit `name` in the directory of the path `argument`. A service may have a `.container` or
/// `.pod` file instead of a `.service` file.
pub(super) fn sibling_path(argument: &str, name: &UnitName) -> Option<PathBuf> {
    let files = [
        quadlet::service_name(argument).is_none().then(|| name.to_string()),
        (name.suffix() == "service" && !argument.ends_with(POD_SUFFIX)).then(|| quadlet::file_name(name)),
        quadlet::pod_file_name(name).filter(|_| !argument.ends_with(CONTAINER_SUFFIX)),
    ];
    files
        .into_iter()
        .flatten()
        .map(|file| Path::new(argument).with_file_name(file))
        .find(|path| path.is_file())
}

/// Returns the local files that belong to a command with `arguments`: the pod of each container, and the containers
/// that start with each pod. Ignores invalid files, which the command reports later.
pub fn pod_arguments(arguments: &[String], request: UnitCommand) -> Vec<String> {
    let (mut reader, mut paths) = (UnitReader::default(), Vec::new());
    let mut units: BTreeSet<UnitName> = arguments.iter().filter_map(|it| unit_name(it).ok()).collect();
    for argument in arguments {
        let Ok(unit) = unit_name(argument) else { continue };
        let Ok(Some(path)) = local_unit_path(argument, &unit) else { continue };
        match quadlet::pod_file_name(&unit).filter(|file| path.ends_with(file)) {
            Some(pod) if request == UnitCommand::Start => paths.extend(containers_started_with(&path, &pod)),
            _ => drop(reader.read(&path, &unit)),
        }
    }
    let paths = reader.pods.into_iter().chain(paths).map(|path| path.display().to_string());
    paths.filter(|path| unit_name(path).is_ok_and(|unit| units.insert(unit))).collect()
}

fn containers_started_with(pod_path: &Path, pod: &str) -> Vec<PathBuf> {
    let is_started = |name: &String| {
        let (path, Ok(unit)) = (pod_path.with_file_name(name), unit_name(name)) else { return false };
        let text = UnitReader::default().read(&path, &unit).or_else(|_| reader::read_text(&path));
        let entries = unitfile::parse(&text.ok().flatten().unwrap_or_default()).unwrap_or_default();
        let last = |key: &str| entries.iter().rfind(|entry| entry.key == key);
        quadlet::pod_of(&entries) == Some(pod)
            && quadlet::starts_with_pod(&entries)
            && (!unit.is_template() || last("Replicas").is_some())
    };
    let names = reader::entry_names(&pod_path.with_file_name(".")).unwrap_or_default().into_iter();
    names
        .filter(|name| name.ends_with(CONTAINER_SUFFIX))
        .filter(is_started)
        .map(|it| pod_path.with_file_name(it))
        .collect()
}

/// Returns the local file of a unit, or else its template's: the stored one, or the one next to the path `argument`.
pub async fn find_unit_file(
    client: &Client,
    argument: &str,
    unit: &UnitName,
) -> Result<Option<ParsedUnit>, OpsError> {
    let local = read_local_unit(argument, unit)?;
    let Some(template) = unit.template().filter(|_| local.is_none()) else { return Ok(local) };
    let Some(stored) = read_record(client, &template).await? else {
        return read_and_parse(&mut UnitReader::default(), sibling_path(argument, &template), unit);
    };
    Ok(Some(parse_unit(unit, read_stored_unit_file(client, &template, &stored.record.hash).await?)?))
}

/// Returns whether a local file differs from the stored one in more than whitespace, which fleetctl reformats.
pub async fn differs_from_stored(
    client: &Client,
    argument: &str,
    unit: &UnitName,
    stored: &UnitRecord,
) -> Result<bool, OpsError> {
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
pub async fn find_companion(
    client: &Client,
    argument: &str,
    change: &ChangeRequest,
) -> Result<Option<ChangeRequest>, OpsError> {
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
        None if unit.suffix() == "socket" => Err(OpsError::Refused(format!(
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
