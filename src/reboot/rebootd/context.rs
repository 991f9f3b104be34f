//! The context that all parts of rebootd share: the store, the machine and the settings.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use muster_base::clock::wall_time;
use muster_base::ids::MachineId;
use muster_base::util::backoff::jitter;
use muster_base::util::collect::CollectMap;
use muster_client::{Client, ClientError, GetOptions, KeyWatch, prometheus};
use muster_cluster::id_claim;
use muster_config::{RebootdFragment, RebootdSettings};
use muster_model::duplicate_id::MachineIdOwner;
use muster_model::records::budget::{BudgetSlot, DisruptionCause};
use muster_model::records::host::IgnoredUnits;
use muster_model::records::reboot::RebootRecord;
use muster_model::time::window;
use muster_model::{self as model, RecordTime};
use muster_systemd::transient::TransientUnitOutcome;

use super::live_settings::{EffectiveSettings, LiveSettings};
use crate::RebootError;
use crate::host::RebootHost;
use crate::lock::RebootLock;
use crate::member_probe::probe_members;
use crate::policy::health::StoreMemberHealth;
use crate::records::RebootRecords;

/// Delay before the reboot windows are checked again, if the next opening time is unknown.
const WINDOW_RECHECK_DELAY: Duration = Duration::from_secs(60 * 60);
/// Maximum delay before the reboot coordinator retries after an error.
pub(crate) const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
const POLICY_RETRY_DELAY: Duration = Duration::from_secs(2);

pub(crate) struct RebootdContext<H> {
    pub client: Client,
    pub lock: RebootLock,
    pub records: RebootRecords,
    pub host: H,
    pub id: MachineId,
    pub live_settings: LiveSettings,
    /// Time at which rebootd started. The machine has been up at least since then.
    pub started_at: Instant,
}

impl<H: RebootHost> RebootdContext<H> {
    pub(crate) fn new(
        client: Client,
        host: H,
        id: MachineId,
        settings: RebootdSettings,
        local: Option<RebootdFragment>,
    ) -> Self {
        let lock = RebootLock::new(client.clone(), &settings.group);
        let records = RebootRecords::new(client.clone(), settings.group.clone());
        Self {
            client,
            lock,
            records,
            host,
            id,
            live_settings: LiveSettings::new(settings, local),
            started_at: Instant::now(),
        }
    }

    pub(crate) fn settings(&self) -> Arc<RebootdSettings> {
        self.live_settings.get().settings
    }

    pub(crate) async fn ignored_units(&self) -> Result<IgnoredUnits, RebootError> {
        muster_cluster::read_ignored_units(&self.client)
            .await
            .map_err(RebootError::store("read the ignored units"))
    }

    /// Applies each change of the group's reboot policy.
    pub(crate) async fn follow_policy(&self) -> ! {
        let key = self.records.group().policy_key();
        loop {
            match self.live_settings.refresh(&self.client).await {
                Ok(Some(index)) => self.wait_for_change(self.client.watch(&key, false, Some(index))).await,
                Ok(None) => std::future::pending().await,
                Err(error) => {
                    tracing::debug!(%error, "cannot refresh the reboot policy; retrying");
                    tokio::time::sleep(jitter(POLICY_RETRY_DELAY)).await;
                }
            }
        }
    }

    /// Checks that reboots are not paused and that a reboot window is open. Otherwise returns `Ok(Err(_))` with the
    /// reason and the delay until the next check.
    pub(crate) async fn check_pause_and_window(
        &self,
        record: &RebootRecord,
    ) -> Result<Result<(), (String, Duration)>, RebootError> {
        if let Some(pause) = self.records.effective_pause(&self.id).await? {
            return Ok(Err((format!("reboots are paused: {}", pause.reason), WINDOW_RECHECK_DELAY)));
        }
        if record.ignore_windows {
            return Ok(Ok(()));
        }
        Ok(self.check_window())
    }

    /// Checks that a reboot window is open and that today is not a blackout date. The error holds the reason and the
    /// delay until the next check.
    pub(crate) fn check_window(&self) -> Result<(), (String, Duration)> {
        let now = wall_time();
        let EffectiveSettings { settings, policy, .. } = self.live_settings.get();
        if let Some(error) = policy.and_then(|policy| policy.error) {
            return Err((error, WINDOW_RECHECK_DELAY));
        }
        let blackouts = &settings.blackout_dates;
        let today = blackouts.iter().find(|dates| dates.end_of_matching_day(now).is_some());
        let blackout = today.map(|dates| format!("today is a blackout date ({dates}); ")).unwrap_or_default();
        match window::next_allowed_time(&settings.windows, blackouts, now) {
            Some(opens) if opens == now => Ok(()),
            Some(opens) => {
                let delay = Duration::try_from(opens.duration_since(now)).unwrap_or_default();
                Err((format!("{blackout}the reboot window opens at {opens:.0}"), delay))
            }
            None => Err((format!("{blackout}no upcoming reboot window"), WINDOW_RECHECK_DELAY)),
        }
    }

    /// Runs the configured Prometheus query and `block_command`. The error says why the reboot is blocked.
    pub(crate) async fn check_configured_blockers(&self, reason: &str) -> Result<(), String> {
        if let Some((server, query)) = &self.settings().prometheus {
            // Fail closed: an unreachable Prometheus blocks the reboot.
            match prometheus::count_matching_series(server, query).await {
                Ok(0) => {}
                Ok(count) => return Err(format!("{query} returns {count} series")),
                Err(error) => return Err(format!("cannot query {server}: {error}")),
            }
        }
        match &self.settings().block_command {
            Some(argv) => self.run_configured_command("block", argv, reason).await,
            None => Ok(()),
        }
    }

    /// Returns true if systemd confirms that no shutdown is in progress. rebootd's own state cannot tell, because
    /// rebootd may have restarted since it requested a shutdown.
    pub(crate) async fn no_shutdown_pending(&self) -> bool {
        self.host.system_state().await.is_ok_and(|state| state != "stopping")
    }

    /// Runs a configured command with `reason` in its environment. Fails unless it exits with 0.
    pub(crate) async fn run_configured_command(
        &self,
        purpose: &'static str,
        argv: &[String],
        reason: &str,
    ) -> Result<(), String> {
        self.run_command(purpose, argv, self.command_environment(reason)).await
    }

    pub(crate) fn command_environment(&self, reason: &str) -> BTreeMap<String, String> {
        [
            ("MUSTER_REASON".to_string(), reason.to_string()),
            ("MUSTER_GROUP".to_string(), self.records.group().to_string()),
            ("MUSTER_MACHINE".to_string(), self.id.to_string()),
        ]
        .collect_map()
    }

    /// Like [`Self::run_configured_command`], with an explicit environment.
    pub(crate) async fn run_command(
        &self,
        purpose: &'static str,
        argv: &[String],
        environment: BTreeMap<String, String>,
    ) -> Result<(), String> {
        let command = argv.join(" ");
        match self.host.run(purpose, argv, environment).await {
            Ok(TransientUnitOutcome::Exited(0)) => Ok(()),
            Ok(outcome) => Err(format!("{command} {outcome}")),
            Err(error) => Err(format!("cannot run {command}: {error}")),
        }
    }

    /// Checks that no other machine has claimed this machine's id. Call before any write under that id.
    pub(crate) async fn wait_until_machine_id_available(&self) -> Result<(), RebootError> {
        let boot_id = self.host.boot_id()?;
        let found = id_claim::read_registration(&self.client, &self.id, &boot_id).await;
        let found = found.map_err(RebootError::store("read the owner of this machine id"))?;
        if found.is_some_and(|found| matches!(found.owner, MachineIdOwner::OtherBoot(_))) {
            id_claim::wait_until_id_available(&self.client, &self.id, &boot_id).await?;
        }
        Ok(())
    }

    /// Probes the store's members from this machine.
    pub(crate) async fn probe_members(&self) -> Result<Vec<StoreMemberHealth>, RebootError> {
        let addresses = self.host.addresses()?;
        probe_members(&self.client, &addresses).await.map_err(RebootError::store("probe the store members"))
    }

    /// Waits for a watch event or error. The caller must reread the key.
    pub(crate) async fn wait_for_change(&self, watch: KeyWatch) {
        self.wait_for_matching_value(watch, |_| true).await;
    }

    /// Waits for a watch error, or for an event whose new value satisfies `is_relevant`.
    pub(crate) async fn wait_for_matching_value(
        &self,
        mut watch: KeyWatch,
        is_relevant: impl Fn(&str) -> bool,
    ) {
        let mut outcome = watch.next().await;
        while outcome
            .as_ref()
            .is_ok_and(|event| !is_relevant(event.node.value.as_deref().unwrap_or_default()))
        {
            outcome = watch.next().await;
        }
        match outcome {
            Ok(_) => {}
            // Sleep to avoid a busy loop if the store's event history is so short that every watch fails.
            Err(ClientError::HistoryCleared { .. }) => {
                tokio::time::sleep(self.settings().check_interval).await
            }
            Err(error) => {
                tracing::warn!(%error, "cannot watch the reboot keys; polling instead");
                tokio::time::sleep(self.settings().check_interval).await;
            }
        }
    }

    pub(crate) async fn is_machine_registered(&self, id: &MachineId) -> Result<bool, RebootError> {
        self.key_exists(&model::machine_info_key(id)).await
    }

    pub(crate) async fn key_exists(&self, key: &str) -> Result<bool, RebootError> {
        match self.client.get(key, &GetOptions::linearizable()).await {
            Ok(_) => Ok(true),
            Err(error) if error.is_not_found() => Ok(false),
            Err(cause) => Err(RebootError::store("check whether a lock holder is present")(cause)),
        }
    }

    /// Builds the disruption budget entry for a unit or machine that this reboot makes unavailable.
    pub(crate) fn budget_slot(&self, subject: String, reason: &str) -> BudgetSlot {
        let (since, machine) = (RecordTime::new(wall_time()), Some(self.id.clone()));
        BudgetSlot {
            unit_or_machine: subject,
            cause: DisruptionCause::Reboot,
            machine,
            since,
            reason: reason.into(),
        }
    }
}
