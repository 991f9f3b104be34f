//! Keeps the part of rebootd's record that says which of the host's services a reboot would lose, and which it has lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use muster_base::clock::wall_time;
use muster_base::ids::UnitName;
use muster_base::util::log_throttle::LogThrottle;
use muster_model::RecordTime;
use muster_model::records::host::{BootRemedy, HostFindings, LossCause, LostUnit, MAX_HOST_FAULTS};
use muster_model::records::reboot::RebootRecord;
use muster_systemd::{HostUnit, Startup};

use super::context::RebootdContext;
use super::info::InfoPublisher;
use crate::RebootError;
use crate::host::RebootHost;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) struct HostObserver<H> {
    context: Arc<RebootdContext<H>>,
    info: Arc<InfoPublisher<H>>,
}

impl<H: RebootHost> HostObserver<H> {
    pub(crate) fn new(context: Arc<RebootdContext<H>>, info: Arc<InfoPublisher<H>>) -> Self {
        Self { context, info }
    }

    pub(crate) async fn keep_current(&self) -> ! {
        let (mut seen, error_log) = (None, LogThrottle::log_once_until_reset());
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let Some(published) = self.info.host_findings().await else { continue };
            let refresh = async {
                let current = Some((self.context.host.host_units_fingerprint().await?, published.clone()));
                // A shutdown stops every service, which is no recovery.
                if current != seen && self.context.host.system_state().await? != "stopping" {
                    self.refresh(&published).await?;
                    seen = current;
                }
                Ok::<_, RebootError>(())
            };
            match refresh.await {
                Ok(()) => drop(error_log.reset()),
                Err(error) if error_log.should_log_now() => {
                    tracing::warn!(%error, "cannot publish the state of the host's services; retrying");
                }
                Err(_) => {}
            }
        }
    }

    async fn refresh(&self, published: &HostFindings) -> Result<(), RebootError> {
        let units = self.context.host.host_units(&names(published.lost_units.keys())).await?;
        let (dependencies, unenabled) = classify_unenabled(&units, published);
        let has_recovered = |(name, lost): &(&UnitName, &LostUnit)| {
            !units.iter().any(|unit| unit.name() == *name && is_down(unit, lost.cause))
        };
        let recovered =
            Vec::from_iter(published.lost_units.iter().filter(has_recovered).map(|(name, _)| name));
        let programs = units.iter().flat_map(|unit| unit.detached_programs.iter().cloned());
        let programs = BTreeSet::from_iter(BTreeSet::from_iter(programs).into_iter().take(MAX_HOST_FAULTS));
        let remedies = choose_remedies(&units, &unenabled, published);
        if recovered.is_empty()
            && remedies == published.remedies
            && programs == published.detached_programs
            && unenabled == published.unenabled_services
            && dependencies == published.cluster_dependencies
        {
            return Ok(());
        }
        self.info
            .change_host_findings(|findings| {
                (findings.cluster_dependencies, findings.unenabled_services) = (dependencies, unenabled);
                (findings.detached_programs, findings.remedies) = (programs, remedies);
                findings.lost_units.retain(|name, _| !recovered.contains(&name));
            })
            .await
    }

    /// Notes in `record` which services run now. Losing one that nothing starts at boot is a problem only with monitoring.
    pub(crate) async fn note_running_services(&self, record: &mut RebootRecord) -> Result<(), RebootError> {
        let monitor = muster_cluster::read_host_monitor(&self.context.client).await;
        let monitor = monitor.map_err(RebootError::store("read the settings of monitoring"))?;
        let known = self.info.host_findings().await.unwrap_or_default();
        let units = self.context.host.host_units(&BTreeSet::new()).await?;
        record.unenabled_services = classify_unenabled(&units, &known).1;
        record.unenabled_services.retain(|_| monitor.enabled);
        let ignored = monitor.ignored_units();
        let lasting = units.iter().filter(|unit| {
            unit.startup == Startup::Automatic
                && unit.has_processes()
                && !unit.is_timer_run
                && !ignored.contains(unit.name())
        });
        record.host_services = lasting.map(|unit| unit.name().clone()).collect();
        Ok(())
    }

    /// Says what a reboot would lose now, apart from the services `accepted`.
    pub(crate) async fn describe_loss(
        &self,
        accepted: &BTreeSet<UnitName>,
    ) -> Result<Option<String>, RebootError> {
        let known = self.info.host_findings().await.unwrap_or_default();
        let units = self.context.host.host_units(&BTreeSet::new()).await?;
        let unenabled_services = &classify_unenabled(&units, &known).1 - accepted;
        if unenabled_services.is_empty() {
            return Ok(None);
        }
        let remedies = choose_remedies(&units, &unenabled_services, &known);
        let mut findings = HostFindings { unenabled_services, remedies, ..HostFindings::default() };
        findings.leave_out(&self.context.ignored_units().await?);
        Ok(findings.describe_loss())
    }

    /// Records those of the units `suspects` as lost that are down.
    pub(crate) async fn note_losses(
        &self,
        suspects: &BTreeSet<String>,
        cause: LossCause,
    ) -> Result<(), RebootError> {
        if suspects.is_empty() {
            return Ok(());
        }
        let mut units = self.context.host.host_units(suspects).await?;
        units.retain(|unit| suspects.contains(unit.name().as_str()) && is_down(unit, cause));
        let lost = LostUnit { cause, since: RecordTime::new(wall_time()) };
        let add = |findings: &mut HostFindings| {
            for unit in units.iter().take(MAX_HOST_FAULTS.saturating_sub(findings.lost_units.len())) {
                findings.lost_units.entry(unit.name().clone()).or_insert(lost);
            }
        };
        self.info.change_host_findings(add).await
    }

    pub(crate) async fn set_failed_sources(
        &self,
        sources: &BTreeMap<String, String>,
    ) -> Result<(), RebootError> {
        self.info.change_host_findings(|findings| findings.failed_sources.clone_from(sources)).await
    }
}

pub(crate) fn names<'a>(units: impl IntoIterator<Item = &'a UnitName>) -> BTreeSet<String> {
    units.into_iter().map(UnitName::to_string).collect()
}

/// Divides the active units that nothing starts at boot into those that a cluster unit has pulled in, now or before, and the
/// others. A unit that is between two processes stays as it is `known`, so that a crash loop causes no writes.
fn classify_unenabled(units: &[HostUnit], known: &HostFindings) -> (BTreeSet<UnitName>, BTreeSet<UnitName>) {
    let (mut dependencies, mut others) = (BTreeSet::new(), BTreeSet::new());
    for unit in units {
        let (name, active) = (unit.name(), &unit.status.active);
        let is_in_transition = !(active.is_running() || active.is_inactive() || active.is_failed());
        let is_manual = unit.startup == Startup::Manual;
        if unit.startup == Startup::Cluster
            || (is_manual || is_in_transition) && known.cluster_dependencies.contains(name)
        {
            dependencies.insert(name.clone());
        } else if is_manual || is_in_transition && known.unenabled_services.contains(name) {
            others.insert(name.clone());
        }
    }
    (dependencies, others)
}

/// A unit that is between two processes keeps the remedy that is `known`.
fn choose_remedies(
    units: &[HostUnit],
    unenabled: &BTreeSet<UnitName>,
    known: &HostFindings,
) -> BTreeMap<UnitName, BootRemedy> {
    let remedies = units.iter().filter(|unit| unenabled.contains(unit.name())).filter_map(|unit| {
        let is_current = unit.startup == Startup::Manual;
        let remedy = if is_current { unit.remedy } else { *known.remedies.get(unit.name())? };
        (remedy != BootRemedy::default()).then(|| (unit.name().clone(), remedy))
    });
    remedies.collect()
}

/// A unit that is starting or stopping has not shown yet that it has recovered.
fn is_down(unit: &HostUnit, cause: LossCause) -> bool {
    let active = &unit.status.active;
    match cause {
        _ if unit.is_removed() => false,
        LossCause::NotEnabled => !active.is_running(),
        LossCause::Update => unit.is_missing || !active.is_running() && !active.is_inactive(),
    }
}

#[cfg(test)]
mod tests {
    use muster_systemd::UnitStatus;

    use super::*;

    #[test]
    fn a_unit_keeps_its_class_until_it_comes_to_rest() {
        for startup in [Startup::Manual, Startup::Cluster] {
            let mut known = HostFindings::default();
            let states =
                ["activating", "active", "deactivating", "activating", "active", "failed", "activating"];
            let counts = states.map(|state| {
                let name = "a.service".parse().unwrap();
                let mut unit =
                    HostUnit::new(UnitStatus { active: state.into(), ..UnitStatus::not_found(name) });
                if state == "active" {
                    unit.startup = startup;
                }
                (known.cluster_dependencies, known.unenabled_services) = classify_unenabled(&[unit], &known);
                (known.cluster_dependencies.len(), known.unenabled_services.len())
            });
            let (none, one) = ((0, 0), if startup == Startup::Cluster { (1, 0) } else { (0, 1) });
            assert_eq!(counts, [none, one, one, one, one, none, none]);
        }
    }
}
