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

/// Cached name checks of units that are not installed yet.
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
    /// Checks the units in `desired` that are not `managed` yet, once per request.
    ///
    /// # Errors
    /// The units that could not be checked, and the cause.
    pub async fn check(
        &mut self,
        desired: &BTreeMap<UnitName, UnitAssignment>,
        managed: impl Fn(&UnitName) -> bool,
        systemd: &Systemd,
        files: &AgentFiles,
    ) -> Result<(), (Vec<UnitName>, String)> {
        let comes = |unit: &UnitName| match desired.get(unit) {
            Some(UnitAssignment::Assigned { ticket, .. }) if !managed(unit) => Some(*ticket),
            _ => None,
        };
        self.free.retain(|unit| comes(unit).is_some());
        self.logged.retain(|unit, _| comes(unit).is_some());
        self.refused.retain(|unit, (ticket, _)| comes(unit) == Some(*ticket));
        let news: Vec<(UnitName, UnitRequest)> = desired
            .keys()
            .filter(|unit| !self.free.contains(*unit) && !self.refused.contains_key(*unit))
            .filter_map(|unit| Some((unit.clone(), comes(unit)?)))
            .collect();
        if news.is_empty() {
            return Ok(());
        }
        let names: Vec<UnitName> = news.iter().map(|(unit, _)| unit.clone()).collect();
        let (folders, origins) = match tokio::try_join!(systemd.unit_path(), systemd.origins(&names)) {
            Ok(told) => told,
            Err(error) => return Err((names, format_error_chain(&error))),
        };
        for ((unit, ticket), origin) in news.into_iter().zip(origins) {
            let theirs = files.host_files(&unit, &folders);
            match host_conflict(&unit, &origin, &theirs, &files.fragment_paths(&unit)) {
                Some(why) => {
                    if self.logged.insert(unit.clone(), why.clone()).as_ref() != Some(&why) {
                        tracing::warn!(%unit, reason = %why, "unit refused because the host uses its name");
                    }
                    self.refused.insert(unit, (ticket, why));
                }
                None => drop(self.free.insert(unit)),
            }
        }
        Ok(())
    }

    /// Returns whether the name of an unmanaged unit is taken by the host or still unchecked.
    pub fn blocks(&self, unit: &UnitName) -> bool {
        !self.free.contains(unit)
    }

    /// Discards the cached results, because the host's units may have changed.
    pub fn invalidate(&mut self) {
        self.free.clear();
        self.refused.clear();
    }

    /// Returns the states to publish for refused units. They reveal nothing of the host unit's state.
    pub fn states(&self) -> impl Iterator<Item = (UnitName, UnitState)> {
        self.refused.iter().map(|(unit, (ticket, why))| {
            let (generation, request) = (ticket.generation, ticket.request);
            (unit.clone(), UnitState { generation, request, refused: true, ..report::not_installed(why) })
        })
    }
}
