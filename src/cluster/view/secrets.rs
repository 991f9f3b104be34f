//! Lists the secrets with their versions, machines and units.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use muster_base::ids::{MachineId, SecretName, UnitName};
use muster_base::util::collect::CollectMap;
use muster_model::RecordTime;
use muster_model::options::UnitOptions;
use muster_model::records::secret::{SecretRecord, SecretSelection, is_reserved, versions_in_use};

use super::ClusterView;

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SecretRow {
    pub name: SecretName,
    /// The newest version, which `since`, `by` and `is_lost` describe.
    pub version: u64,
    pub versions: Vec<u64>,
    pub since: RecordTime,
    pub by: String,
    /// The selection in words.
    pub machines: String,
    pub selection: SecretSelection,
    pub units: Vec<SecretUser>,
    pub is_lost: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SecretUser {
    pub unit: UnitName,
    /// The versions that the unit or its replicas should run.
    pub versions: Vec<u64>,
    pub is_outdated: bool,
}

pub fn secret_rows(view: &ClusterView) -> Vec<SecretRow> {
    let users = versions_by_user(view);
    let row = |(name, record): (&SecretName, &SecretRecord)| {
        let newest = record.newest()?;
        let units = users.get(name).into_iter().flatten().map(|(unit, versions)| SecretUser {
            unit: unit.clone(),
            versions: versions.iter().copied().collect(),
            is_outdated: versions.iter().any(|it| *it != record.version),
        });
        Some(SecretRow {
            name: name.clone(),
            version: record.version,
            versions: record.versions.keys().copied().collect(),
            since: newest.since,
            by: newest.by.clone(),
            machines: if is_reserved(name) {
                "none".into()
            } else {
                record.selection.describe(|id| view.machine_name(id))
            },
            selection: record.selection.clone(),
            units: units.collect(),
            is_lost: newest.is_lost,
        })
    };
    view.snapshot.secrets.all_valid().filter_map(row).collect()
}

/// A template counts with the versions of its replicas, which differ from its own during an update and after a revert.
fn versions_by_user(view: &ClusterView) -> BTreeMap<&SecretName, BTreeMap<UnitName, BTreeSet<u64>>> {
    let mut users: BTreeMap<_, BTreeMap<_, BTreeSet<u64>>> = BTreeMap::new();
    let units = view.units.iter().filter(|(_, record)| versions_in_use(record).next().is_some());
    let (stored, replicas): (Vec<_>, Vec<_>) = units.partition(|(unit, _)| view.is_stored(unit));
    for (template, record) in
        replicas.into_iter().filter_map(|(unit, record)| Some((unit.template()?, record)))
    {
        for (name, version) in &record.options.secrets {
            users.entry(name).or_default().entry(template.clone()).or_default().extend(*version);
        }
    }
    for (unit, record) in stored {
        for (name, version) in versions_in_use(record).collect_map() {
            users.entry(name).or_default().entry(unit.clone()).or_insert_with(|| [version].into());
        }
    }
    users
}

/// Returns the secrets that both options have, in different versions, each with the old and the new version.
pub fn changed_versions<'a>(
    old: &'a UnitOptions,
    new: &'a UnitOptions,
) -> impl Iterator<Item = (&'a SecretName, u64, u64)> {
    let both =
        old.secrets.iter().filter_map(|(name, from)| Some((name, (*from)?, (*new.secrets.get(name)?)?)));
    both.filter(|(_, from, to)| from != to)
}

/// Returns the command that restores the last healthy value, if an update to a new version of a secret has failed.
pub fn restore_command(view: &ClusterView, template: &UnitName) -> Option<String> {
    let record = view.units.get(template)?.latest();
    let request = record.update.as_ref()?;
    let progress =
        view.updates.get(template).filter(|it| it.target == request.id && it.phase.has_failed())?;
    let stable = request.previous.iter().find(|it| it.id == progress.stable)?;
    let (name, version, _) = changed_versions(&stable.options, &record.options).next()?;
    Some(format!("muster secret get {name} --version {version} | muster secret set {name}"))
}

pub fn is_selected(view: &ClusterView, selection: &SecretSelection, id: &MachineId) -> bool {
    selection.includes(id, view.settings.get(id).map_or(&BTreeMap::new(), |it| &it.metadata))
}

/// Returns the secrets that a machine may fetch or holds for its units. A store member can decrypt all.
pub fn secrets_exposed_to(view: &ClusterView, id: &MachineId, is_member: bool) -> Vec<SecretName> {
    let assigned = view.assignments.get(id).into_iter().flatten();
    let held: BTreeSet<_> = assigned
        .filter_map(|(unit, _)| view.units.get(unit))
        .flat_map(|it| it.options.secrets.keys())
        .collect();
    let exposed = secret_rows(view).into_iter().filter(|row| {
        is_member
            || held.contains(&row.name)
            || !is_reserved(&row.name) && is_selected(view, &row.selection, id)
    });
    exposed.map(|row| row.name).collect()
}
