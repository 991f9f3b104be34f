//! The rules about units that depend on the rest of the cluster. Every front end passes them, and each rule reads only
//! what the change at hand needs.

use std::collections::BTreeMap;

use muster_base::ids::UnitName;
use muster_client::{Client, EarlyExpiryRisk};
use muster_cluster::view::placement_notes::describe_tied_replicas;
use muster_cluster::{
    ClusterView, MachineLookup, Scope, Snapshot, expand_units, machine_infos, read_machine_infos,
};
use muster_model::options::credentials::{credential_warnings, podman_secret_names};
use muster_model::options::heartbeat;
use muster_model::records::secret;
use muster_model::records::unit::{DesiredUnitState, PartitionPolicy, PlacementRecord, UnitRecord};
use muster_model::unitfile::passwords::password_warnings;
use muster_model::unitfile::reserved_units::reserved_name_reason;
use muster_model::unitfile::{self, image, lint};
use muster_model::{self as model, replicas};
use muster_schedule::{PlacementAction, forecast};

use super::change::{UnitCommand, UnitEffect};
use super::files::check_replica_options;
use super::pinning::{find_revision, text_with_stored_versions};
use super::records::UnitRecords;
use crate::conditions::check_conditions;
use crate::placement::readers::{read_volumes, stray_reader_warning};
use crate::{OpsError, ParsedUnit, read_record, read_stored_unit_file};

pub(crate) const FORMER_JOB_NOTE: &str = "no longer has Schedule=, so it starts now";

/// The user behind a change, and the rules that the user may override.
#[derive(Clone, Debug, Default)]
pub struct ChangeOrigin {
    /// Author of new revisions; `None` for the user of this process.
    pub name: Option<String>,
    pub ignores_budgets: bool,
    /// The user has answered the plan's questions with yes.
    pub has_confirmed: bool,
    /// Keeps two promises of fleet's API: `MachineID=` may name a machine that has not joined, and a unit may be removed
    /// before those that follow it with `MachineOf=`.
    pub is_fleet_client: bool,
    /// Units whose files have gone from the caller's folder, and that a new unit may be meant to replace.
    pub retired: Vec<UnitName>,
}

/// Fails if a cluster unit may not have one of these names.
pub fn require_allowed_names(units: &[UnitName]) -> Result<(), OpsError> {
    for unit in units {
        if unit.as_str().starts_with('_') {
            return Err(OpsError::HiddenName(unit.clone()));
        }
        if let Some(reason) = reserved_name_reason(unit) {
            return Err(OpsError::ReservedName { unit: unit.clone(), reason: reason.to_string() });
        }
    }
    Ok(())
}

/// Checks the changes of one plan together. Returns warnings and adds to `questions`; a refusal stops them all.
pub(super) async fn admit(
    client: &Client,
    records: &UnitRecords,
    effects: &[UnitEffect],
    questions: &mut Vec<String>,
) -> Result<Vec<String>, OpsError> {
    let offered: Vec<&UnitEffect> =
        effects.iter().filter(|it| it.change.file.is_some() || it.change.request.places_unit()).collect();
    let names: Vec<UnitName> = offered.iter().map(|it| it.change.unit.clone()).collect();
    require_allowed_names(&names)?;
    for effect in effects {
        require_valid_replicas(client, effect).await?;
    }
    // Only a unit that has been placed can have been refused by a machine.
    if offered.iter().filter_map(|it| it.before.as_ref()).any(|it| it.desired > DesiredUnitState::Inactive) {
        require_no_name_conflict(client, &names).await?;
    }
    let submitted: Vec<_> = offered.iter().filter_map(|it| it.new_record()).collect();
    let mut warnings = check_conditions(client, &submitted).await?;
    warnings.extend(group_warnings(client, &offered, questions).await?);
    for effect in offered {
        let passwords = effect.new_file().into_iter().flat_map(|file| password_warnings(&file.text));
        warnings.extend(passwords.map(|warning| format!("{}: {warning}", effect.change.unit)));
        if let Some(file) = effect.new_file() {
            let mut found = undelivered_credential_warnings(client, file).await;
            found.extend(unitfile::warnings::setting_warnings(&effect.change.unit, &file.text));
            found.extend(image::unrecorded_image_warning(&file.text));
            found.extend(surge_warning(client, effect).await);
            found.extend(connection_data_warning(client, effect, effects).await);
            found.extend(effect.starts_former_job().then(|| FORMER_JOB_NOTE.into()));
            warnings.extend(found.iter().map(|warning| format!("{}: {warning}", effect.change.unit)));
            let unit = &effect.change.unit;
            questions.extend(effect.starts_former_job().then(|| format!("Run {unit} now?")));
            let is_rootless = effect.before.is_none() && unitfile::warnings::suggests_rootless(&file.text);
            questions.extend(is_rootless.then(|| format!("Run {unit} as root?")));
        }
        require_unscheduled_timer_service(client, effect, effects).await?;
        require_replicated_sidecar_target(records, effect, effects)?;
        if effect.change.request == UnitCommand::Submit && effect.change.unit.is_template() {
            warnings.extend(outdated_instances_warning(records, effect, &names));
        }
    }
    Ok(warnings)
}

/// Checks a unit file that is new for its unit. A refusal stops only this unit.
pub(super) async fn admit_file(
    client: &Client,
    unit: &UnitName,
    file: &ParsedUnit,
    caller: &ChangeOrigin,
) -> Result<(), OpsError> {
    lint_new_unit_file(client, unit, file).await?;
    if !caller.is_fleet_client {
        require_known_machine(client, unit, &file.record).await?;
    }
    require_safe_lease_expiry(client, unit, &file.record).await?;
    require_heartbeat_support(client, unit, &file.text).await
}

/// Fails while an agent of release 0.4 is registered that would send no heartbeat for this file.
async fn require_heartbeat_support(client: &Client, unit: &UnitName, text: &str) -> Result<(), OpsError> {
    let Some(line) = heartbeat::line_for_last_release(&unitfile::parse(text).unwrap_or_default()) else {
        return Ok(());
    };
    let machines = match read_machine_infos(client).await {
        // The user's rights cover only some units.
        Err(error) if error.is_denied() => return Ok(()),
        tree => machine_infos(&tree?.files),
    };
    let Some((_, old)) = machines.all_valid().find(|(_, info)| info.version.starts_with("0.4.")) else {
        return Ok(());
    };
    let reason = format!(
        "{} runs Muster {}, which needs {line} in this file; add that, or run `muster upgrade`",
        old.hostname, old.version
    );
    Err(OpsError::refused(unit, reason))
}

/// Fails if a new file or more replicas give a replica an invalid option.
async fn require_valid_replicas(client: &Client, effect: &UnitEffect) -> Result<(), OpsError> {
    let template = &effect.change.unit;
    let [before, after] = [&effect.before, &effect.after].map(|record| {
        let record = record.as_ref().filter(|record| record.options.has_heartbeat)?;
        replicas::count(template, record).or(replicas::sidecar_target(template, record).map(|_| 1))
    });
    let (Some(count), Some(record)) = (after, &effect.after) else { return Ok(()) };
    let count = count + record.options.update.as_ref().map_or(0, |policy| policy.max_surge(count));
    match effect.new_file() {
        Some(file) => check_replica_options(template, &file.text, count),
        None if after > before => {
            let text = read_stored_unit_file(client, template, &record.hash).await?;
            check_replica_options(template, &text, count)
        }
        None => Ok(()),
    }
}

/// Returns a warning if the change gives a socket with `Accept=yes` a template that keeps data.
async fn connection_data_warning(client: &Client, effect: &UnitEffect, all: &[UnitEffect]) -> Option<String> {
    let (unit, record) = effect.new_record()?;
    let planned = |name: &UnitName| all.iter().find(|other| other.change.unit == *name);
    // A failed read only loses the warning.
    let location = match &record.service_template {
        Some(template) if planned(template).is_some_and(|other| other.new_file().is_some()) => return None,
        Some(template) => read_record(client, template).await.ok()??.record.options.data.pop_first()?,
        None => {
            let location = record
                .options
                .data
                .first()
                .filter(|_| unit.is_template() && record.options.replicas.is_none())?;
            let socket = format!("{}.socket", unit.prefix()).parse().ok()?;
            let socket = match planned(&socket) {
                Some(other) => other.after.clone()?,
                None => read_record(client, &socket).await.ok()??.record,
            };
            socket.service_template.map(|_| location.clone())?
        }
    };
    Some(format!("with Accept=yes, Muster can neither copy {location} nor notice if it vanishes"))
}

/// Returns a warning if the change begins an update that relies on `MaxSurge=`, and no extra replica could be placed.
async fn surge_warning(client: &Client, effect: &UnitEffect) -> Option<String> {
    let (template, record) = effect.new_record().filter(|_| effect.starts_rolling_update())?;
    let (policy, count) = (record.options.update.as_deref()?, replicas::count(template, record)?);
    if count == 0 || policy.max_unavailable(count) > 0 {
        return None;
    }
    // A failed read only loses the warning.
    let mut cluster = ClusterView::load_for_planning(client).await.ok()?;
    let extra = replicas::instance_names(template, count + 1).last()?;
    cluster.units.entry(extra.clone()).or_insert_with(|| UnitRecord { update: None, ..record.clone() });
    // The update has no progress yet. A pending replica is kept from its siblings' ports as an extra one is.
    let sibling =
        replicas::instance_names(template, count).find_map(|unit| cluster.placements.get(&unit).cloned());
    if let Some(sibling) = sibling {
        cluster.placements.entry(extra.clone()).or_insert(PlacementRecord { machine: None, ..sibling });
    }
    let reason = forecast(&cluster).into_iter().find_map(|action| match action {
        PlacementAction::Wait { unit, reason, .. } if unit == extra => Some(reason),
        _ => None,
    })?;
    let outcome = match policy.forbids_unavailable() {
        true => "the update will fail; add a machine or set MaxUnavailable=1",
        false => "the replicas are updated in place, one at a time",
    };
    Some(format!("the extra replica of MaxSurge= cannot be placed ({reason}), so {outcome}"))
}

/// Warns about new files that read the volume of a sticky unit without following it, or that tie all replicas to one machine.
async fn group_warnings(
    client: &Client,
    effects: &[&UnitEffect],
    questions: &mut Vec<String>,
) -> Result<Vec<String>, OpsError> {
    let has_ties =
        |file: &ParsedUnit| !file.record.options.ties.is_none() || !file.record.options.machine_of.is_empty();
    let tied = effects.iter().filter(|effect| effect.new_file().is_some_and(has_ties));
    let tied = Vec::from_iter(tied.map(|effect| &effect.change.unit).filter(|unit| unit.is_template()));
    let readers = effects.iter().filter_map(|effect| Some((&effect.change.unit, &effect.new_file()?.text)));
    let read = Vec::from_iter(
        readers.flat_map(|(unit, text)| read_volumes(unit, text).map(move |volume| (unit, volume))),
    );
    if read.is_empty() && tied.is_empty() {
        return Ok(Vec::new());
    }
    let mut units = match Snapshot::load(client, &[model::UNITS_DIR]).await {
        Err(error) if error.is_denied() => BTreeMap::new(),
        snapshot => snapshot?.units.to_map(),
    };
    for (unit, record) in effects.iter().filter_map(|effect| effect.new_record()) {
        units.insert(
            unit.clone(),
            UnitRecord { desired: DesiredUnitState::Loaded, update: None, ..record.clone() },
        );
    }
    expand_units(&mut units, &BTreeMap::new(), &BTreeMap::new());
    let of_readers = read.iter().filter_map(|(unit, volume)| {
        let warning = stray_reader_warning(&units, unit, volume)?;
        questions.push(format!("Let {unit} read an old or empty {volume}?"));
        Some(warning)
    });
    let of_replicas =
        tied.iter().filter_map(|unit| Some(format!("{unit}: {}", describe_tied_replicas(&units, unit)?)));
    Ok(of_readers.chain(of_replicas).collect())
}

/// Fails if a sidecar template is started, but the template that it follows has no replicas, even after the changes `all`.
fn require_replicated_sidecar_target(
    records: &UnitRecords,
    sidecar: &UnitEffect,
    all: &[UnitEffect],
) -> Result<(), OpsError> {
    let placed = sidecar.new_record().filter(|_| sidecar.change.request.places_unit());
    let Some(target) = placed.and_then(|(unit, it)| replicas::sidecar_target(unit, it)) else {
        return Ok(());
    };
    let record = match all.iter().find(|it| it.change.unit == *target) {
        Some(effect) => effect.after.clone(),
        None => records.get(target)?,
    };
    let has_replicas = record.is_some_and(|it| it.options.replicas.is_some());
    if has_replicas { Ok(()) } else { Err(OpsError::TemplateWithoutReplicas(sidecar.change.unit.clone())) }
}

/// Fails if the machines have refused one of `units`, because a unit of theirs has that name.
async fn require_no_name_conflict(client: &Client, units: &[UnitName]) -> Result<(), OpsError> {
    let view = match ClusterView::load_units(client, Scope::units(units)).await {
        // The user's rights cover only some units. Agents still refuse the name.
        Err(error) if error.is_denied() => return Ok(()),
        view => view?,
    };
    units.iter().find_map(|unit| view.name_conflict(unit)).map(OpsError::Refused).map_or(Ok(()), Err)
}

/// Fails if `timer` starts a service that has `Schedule=`, in the store or after the changes `all`.
async fn require_unscheduled_timer_service(
    client: &Client,
    timer: &UnitEffect,
    all: &[UnitEffect],
) -> Result<(), OpsError> {
    let Some(service) = timer.after.as_ref().and_then(|it| it.options.job.service.as_ref()) else {
        return Ok(());
    };
    let record = match all.iter().find(|it| it.change.unit == *service) {
        Some(effect) => effect.after.clone(),
        None => read_record(client, service).await?.map(|it| it.record),
    };
    require_one_schedule(timer.change.unit.as_str(), service, record.as_ref())
}

pub(crate) fn require_one_schedule(
    timer: &str,
    service: &UnitName,
    record: Option<&UnitRecord>,
) -> Result<(), OpsError> {
    if record.is_some_and(|it| it.options.job.is_scheduled()) {
        return Err(OpsError::Refused(format!(
            "{timer} cannot start {service}, which has Schedule=; use one or the other"
        )));
    }
    Ok(())
}

/// Names the instances that keep the old file of a replaced template, other than those in `changed`.
fn outdated_instances_warning(
    records: &UnitRecords,
    template: &UnitEffect,
    changed: &[UnitName],
) -> Option<String> {
    let hash = &template.new_file().filter(|_| template.replaces_file())?.record.hash;
    let mut outdated = records.instances(&template.change.unit);
    outdated.retain(|unit| {
        !changed.contains(unit) && matches!(records.get(unit), Ok(Some(it)) if it.hash != *hash)
    });
    let names = outdated.iter().map(UnitName::as_str).collect::<Vec<_>>().join(" ");
    let advice = format!("run `muster unit start --replace {names}` to update them");
    (!outdated.is_empty()).then(|| format!("existing instances keep the old unit file; {advice}"))
}

/// Checks that `MachineID=` names a machine in the cluster. A value of 8 or 32 hexadecimal digits is accepted without
/// this check, because it may be the ID of a machine that joins later.
async fn require_known_machine(
    client: &Client,
    unit: &UnitName,
    record: &UnitRecord,
) -> Result<(), OpsError> {
    let Some(machine) = &record.options.machine_id else { return Ok(()) };
    if matches!(machine.len(), 8 | 32) && machine.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Ok(());
    }
    let found = MachineLookup::load(client, []).await?.find(machine);
    found.map(drop).map_err(|error| OpsError::refused(unit, format!("MachineID={machine}: {error}")))
}

/// Rejects a unit with `OnPartition=stop` if the store could expire a machine's lease key early. The unit could then run
/// on two machines.
async fn require_safe_lease_expiry(
    client: &Client,
    unit: &UnitName,
    record: &UnitRecord,
) -> Result<(), OpsError> {
    if record.on_partition == PartitionPolicy::Keep {
        return Ok(());
    }
    let reason = match client.early_expiry_risk().await? {
        None => return Ok(()),
        Some(EarlyExpiryRisk::ClockJump) => {
            "OnPartition=stop requires a Muster store: with other stores, a clock jump could make the unit run twice".into()
        }
        Some(EarlyExpiryRisk::StalledLeader(member)) => format!(
            "OnPartition=stop requires etcd 3.4.31, 3.5.13 or later, but {member}: with older versions, a stalled \
             leader could make the unit run twice"
        ),
    };
    let hint = if record.options.job.is_scheduled() { "; set OnPartition=keep in this job" } else { "" };
    Err(OpsError::refused(unit, format!("{reason}{hint}")))
}

async fn undelivered_credential_warnings(client: &Client, file: &ParsedUnit) -> Vec<String> {
    let mut warnings = credential_warnings(&file.text);
    for name in podman_secret_names(&file.text) {
        // A failed read only loses the warning.
        if !file.record.options.secrets.contains_key(&name)
            && matches!(client.read_value(&secret::record_key(&name)).await, Ok(Some(_)))
        {
            warnings.push(format!("Secret={name} names podman's own secret; add Secret={name} to [X-Muster] to use the cluster's"));
        }
    }
    warnings
}

/// Lints a submitted unit file with [`lint::check_unit_file`]. A file that is already stored for this unit or its
/// template, also as an earlier revision or with other versions of its secrets, is accepted despite lint errors.
async fn lint_new_unit_file(client: &Client, unit: &UnitName, file: &ParsedUnit) -> Result<(), OpsError> {
    let Err(error) = lint::check_unit_file(&file.text) else { return Ok(()) };
    for name in std::iter::once(unit.clone()).chain(unit.template()) {
        if let Some(stored) = read_record(client, &name).await?
            && (find_revision(client, &name, &stored.record, file).await?.is_some()
                || unitfile::is_equivalent(
                    &text_with_stored_versions(file, &stored.record),
                    &read_stored_unit_file(client, &name, &stored.record.hash).await?,
                ))
        {
            return Ok(());
        }
    }
    Err(OpsError::InvalidFile { unit: unit.clone(), cause: Box::new(error) })
}
