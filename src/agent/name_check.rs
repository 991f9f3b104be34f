//! Checks that a newly assigned unit does not share its name with a host unit, before the agent acts on it.

use std::collections::{BTreeMap, BTreeSet};

use crate::chain::format_error_chain;
use crate::ids::UnitName;
use crate::model::unit::UnitState;
use crate::systemd::Systemd;

use super::files::AgentFiles;
use super::host_units::host_conflict;
use super::report;
use super::steps::{UnitAssignment, UnitRequest};

/// Checks whether units that are not installed yet share a name with a host unit, and caches the results.
#[derive(Default)]
pub(super) struct UnitNameChecker {
    /// Names that the host does not use.
    free: BTreeSet<UnitName>,
    /// Requests refused because of a name conflict, with the reason.
    refused: BTreeMap<UnitName, (UnitRequest, String)>,
    /// The last reason logged for each unit.
    logged: BTreeMap<UnitName, String>,
}

impl UnitNameChecker {
    /// Checks whether newly assigned units have the same name as a local unit. Skips units that the agent has already
    /// installed (`managed`), and checks each request only once.
    ///
    /// # Errors
    /// Returns the units that could not be checked, and the cause.
    pub async fn check_names(
        &mut self,
        desired: &BTreeMap<UnitName, UnitAssignment>,
        managed: impl Fn(&UnitName) -> bool,
        systemd: &Systemd,
        files: &AgentFiles,
    ) -> Result<(), (Vec<UnitName>, String)> {
        let pending_request = |unit: &UnitName| match desired.get(unit) {
            Some(UnitAssignment::Assigned { request: unit_request, .. }) if !managed(unit) => {
                Some(*unit_request)
            }
            _ => None,
        };
        self.free.retain(|unit| pending_request(unit).is_some());
        self.logged.retain(|unit, _| pending_request(unit).is_some());
        self.refused.retain(|unit, (unit_request, _)| pending_request(unit) == Some(*unit_request));
        let unchecked: Vec<(UnitName, UnitRequest)> = desired
            .keys()
            .filter(|unit| !self.free.contains(*unit) && !self.refused.contains_key(*unit))
            .filter_map(|unit| Some((unit.clone(), pending_request(unit)?)))
            .collect();
        if unchecked.is_empty() {
            return Ok(());
        }
        let names: Vec<UnitName> = unchecked.iter().map(|(unit, _)| unit.clone()).collect();
        let (directories, origins) = match tokio::try_join!(systemd.unit_path(), systemd.origins(&names)) {
            Ok(reply) => reply,
            Err(error) => return Err((names, format_error_chain(&error))),
        };
        for ((unit, unit_request), origin) in unchecked.into_iter().zip(origins) {
            let host_files = files.host_files(&unit, &directories);
            match host_conflict(&unit, &origin, &host_files, &files.fragment_paths(&unit)) {
                Some(why) => {
                    if self.logged.insert(unit.clone(), why.clone()).as_ref() != Some(&why) {
                        tracing::warn!(%unit, reason = %why, "cluster unit refused because its name conflicts with a local unit");
                    }
                    self.refused.insert(unit, (unit_request, why));
                }
                None => drop(self.free.insert(unit)),
            }
        }
        Ok(())
    }

    /// Returns whether the agent must not install `unit`, because a local unit has the same name or the name has not
    /// been checked yet.
    pub fn is_blocked(&self, unit: &UnitName) -> bool {
        !self.free.contains(unit)
    }

    /// Discards the cached results, because the host's units may have changed.
    pub fn invalidate(&mut self) {
        self.free.clear();
        self.refused.clear();
    }

    /// Returns the states to publish for cluster units that were refused because a local unit has the same name. The
    /// states contain no information about the local unit's own state.
    pub fn refused_states(&self) -> impl Iterator<Item = (UnitName, UnitState)> {
        self.refused.iter().map(|(unit, (unit_request, reason))| {
            let (generation, request) = (unit_request.generation, unit_request.request);
            (
                unit.clone(),
                UnitState { generation, request, refused: true, ..report::not_installed_state(reason) },
            )
        })
    }
}
