//! Checks that a newly assigned unit does not share its name with a host unit, before the agent acts on it.

use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::UnitName;
use muster_base::util::error_chain::format_error_chain;
use muster_model::records::unit::UnitState;
use muster_systemd::Systemd;

use super::files::AgentFiles;
use super::host_units::describe_name_conflict;
use crate::report;
use crate::steps::{UnitAssignment, UnitRequest};

/// Detects name conflicts between newly assigned cluster units and this machine's local units, and caches the results.
#[derive(Default)]
pub(crate) struct UnitNameChecker {
    /// Cluster units whose names were checked and do not conflict with any local unit.
    conflict_free: BTreeSet<UnitName>,
    /// Cluster units that were refused because a local unit has the same name, each with the refused request and the
    /// error message.
    refused: BTreeMap<UnitName, (UnitRequest, String)>,
    /// The name conflict message that was last logged for each unit, used to avoid duplicate log lines.
    logged_conflicts: BTreeMap<UnitName, String>,
}

impl UnitNameChecker {
    /// Checks whether newly assigned units have the same name as a local unit. Skips units that the agent has already
    /// installed (`managed`), and checks each request only once.
    ///
    /// # Errors
    /// Returns the units that could not be checked, and the cause.
    pub(crate) async fn check_names(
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
        self.conflict_free.retain(|unit| pending_request(unit).is_some());
        self.logged_conflicts.retain(|unit, _| pending_request(unit).is_some());
        self.refused.retain(|unit, (unit_request, _)| pending_request(unit) == Some(*unit_request));
        let unchecked: Vec<(UnitName, UnitRequest)> = desired
            .keys()
            .filter(|unit| !self.conflict_free.contains(*unit) && !self.refused.contains_key(*unit))
            .filter_map(|unit| Some((unit.clone(), pending_request(unit)?)))
            .collect();
        if unchecked.is_empty() {
            return Ok(());
        }
        let names: Vec<UnitName> = unchecked.iter().map(|(unit, _)| unit.clone()).collect();
        let (directories, origins) =
            match tokio::try_join!(systemd.unit_search_path(), systemd.look_up_units(&names)) {
                Ok(reply) => reply,
                Err(error) => return Err((names, format_error_chain(&error))),
            };
        for ((unit, unit_request), origin) in unchecked.into_iter().zip(origins) {
            let host_files = files.find_local_unit_files(&unit, &directories);
            match describe_name_conflict(&unit, &origin, &host_files, &files.fragment_paths(&unit)) {
                Some(why) => {
                    if self.logged_conflicts.insert(unit.clone(), why.clone()).as_ref() != Some(&why) {
                        tracing::warn!(
                            %unit, reason = %why,
                            "this agent refused a cluster unit: its name conflicts with a local unit"
                        );
                    }
                    self.refused.insert(unit, (unit_request, why));
                }
                None => drop(self.conflict_free.insert(unit)),
            }
        }
        Ok(())
    }

    /// Returns whether the agent must not install `unit`, because a local unit has the same name or the name has not
    /// been checked yet.
    pub(crate) fn is_blocked(&self, unit: &UnitName) -> bool {
        !self.conflict_free.contains(unit)
    }

    /// Discards the cached results, because the host's units may have changed.
    pub(crate) fn invalidate(&mut self) {
        self.conflict_free.clear();
        self.refused.clear();
    }

    /// Returns the states to publish for cluster units that were refused because a local unit has the same name. Each
    /// unit is reported as not installed, even if the local unit is running.
    pub(crate) fn refused_unit_states(&self) -> impl Iterator<Item = (UnitName, UnitState)> {
        self.refused.iter().map(|(unit, (unit_request, reason))| {
            let (generation, request) = (unit_request.generation, unit_request.request);
            (
                unit.clone(),
                UnitState {
                    generation,
                    unit_generation: request,
                    refused: true,
                    ..report::not_installed_state(reason)
                },
            )
        })
    }
}
