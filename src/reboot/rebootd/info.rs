//! Publishes this machine's `RebootdInfo` record.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

use muster_base::clock::wall_time;
use muster_base::util::backoff::jitter;
use muster_config::RebootStrategy;
use muster_model::RecordTime;
use muster_model::records::host::HostFindings;
use muster_model::records::reboot::{PendingManualReboot, RebootSchedule, RebootdInfo};
use muster_model::time::calendar::CalendarSpec;

use super::context::{MAX_RETRY_DELAY, RebootdContext};
use super::triggers::TriggerDetector;
use crate::RebootError;
use crate::host::{RebootHost, hooks};
use crate::patch::driver::PatchHost;
use crate::policy::method::{RebootScope, choose_reboot_method};

/// Interval for refreshing this machine's `RebootdInfo` record, including its list of other reboot managers.
const INFO_REFRESH_INTERVAL: Duration = Duration::from_secs(10 * 60);
/// Time after startup during which rebootd polls for the local agent's registration. The polling lets
/// `RebootdInfo::has_agent` become true before the next periodic refresh.
const AGENT_DETECTION_PERIOD: Duration = Duration::from_secs(120);

pub(crate) struct InfoPublisher<H> {
    context: Arc<RebootdContext<H>>,
    triggers: Arc<TriggerDetector<H>>,
    patch_host: Option<Arc<dyn PatchHost>>,
    /// The record as last written; `None` before the first write.
    published_info: Mutex<Option<RebootdInfo>>,
}

impl<H: RebootHost> InfoPublisher<H> {
    pub(crate) fn new(
        context: Arc<RebootdContext<H>>,
        triggers: Arc<TriggerDetector<H>>,
        patch_host: Option<Arc<dyn PatchHost>>,
    ) -> Self {
        Self { context, triggers, patch_host, published_info: Mutex::default() }
    }

    /// Keeps this machine's `RebootdInfo` record current, so that the reboot status is accurate.
    ///
    /// The record is rewritten every [`INFO_REFRESH_INTERVAL`]. It is rewritten sooner if the need for a manual reboot
    /// or the policy changes. It is also rewritten if the agent registers shortly after rebootd starts.
    pub(crate) async fn keep_current(&self) -> ! {
        let (mut refreshed, mut settings) = (Instant::now(), self.context.live_settings.subscribe());
        loop {
            tokio::time::sleep(self.context.settings().check_interval).await;
            let Some(published) = self.published_info.lock().await.clone() else { continue };
            let has_new_settings = settings.borrow_and_update().has_changed();
            let is_current = !has_new_settings
                && published.ignored_hooks == hooks::list_ignored(&self.context.settings().hooks_dir)
                && published.required_reboot.map(|required| required.reason)
                    == self.triggers.manual_reboot_reason().await;
            let has_agent_started = !published.has_agent
                && self.context.started_at.elapsed() < AGENT_DETECTION_PERIOD
                && self
                    .context
                    .is_machine_registered(&self.context.id)
                    .await
                    .is_ok_and(|is_present| is_present);
            if is_current && !has_agent_started && refreshed.elapsed() < INFO_REFRESH_INTERVAL {
                continue;
            }
            refreshed = Instant::now();
            let refresh = async {
                self.context.wait_until_machine_id_available().await?;
                self.publish(None).await
            };
            if let Err(error) = refresh.await {
                settings.mark_changed();
                tracing::warn!(%error, "cannot publish rebootd's settings and state; reboot status may be stale");
                tokio::time::sleep(jitter(MAX_RETRY_DELAY)).await;
            }
        }
    }

    /// Returns `None` before the record has been published.
    pub(crate) async fn host_findings(&self) -> Option<HostFindings> {
        Some(self.published_info.lock().await.as_ref()?.host.clone())
    }

    /// Changes the part of the stored record that [`Self::publish`] leaves as it is.
    pub(crate) async fn change_host_findings(
        &self,
        change: impl FnOnce(&mut HostFindings),
    ) -> Result<(), RebootError> {
        self.context.wait_until_machine_id_available().await?;
        let mut published = self.published_info.lock().await;
        let stored = self.context.records.read_rebootd_info(&self.context.id).await?;
        // A machine without a record is in no rollout, and has no reboot.
        let Some(info) = stored.or(published.clone()) else { return Ok(()) };
        let mut host = info.host.clone();
        change(&mut host);
        if host != info.host {
            let info = RebootdInfo { host: host.clone(), ..info };
            self.context.records.replace_rebootd_info(&self.context.id, &info).await?;
        }
        if let Some(published) = published.as_mut() {
            published.host = host;
        }
        Ok(())
    }

    /// Writes this machine's `RebootdInfo` record to the store. `reboot_seconds` is the duration of the last reboot;
    /// `None` keeps the stored duration.
    pub(crate) async fn publish(&self, reboot_seconds: Option<u64>) -> Result<RebootdInfo, RebootError> {
        let mut published = self.published_info.lock().await;
        let strategy = match self.context.settings().strategy {
            RebootStrategy::Off => "off",
            RebootStrategy::Lock => "lock",
            RebootStrategy::Reboot => "reboot",
        };
        let now = RecordTime::new(wall_time());
        let ignored_hooks = hooks::list_ignored(&self.context.settings().hooks_dir);
        if !ignored_hooks.is_empty() && published.as_ref().is_none_or(|it| it.ignored_hooks != ignored_hooks)
        {
            tracing::warn!(
                hooks = ignored_hooks.join(", "),
                "reboot hooks are not executable and will not run"
            );
        }
        let other_installers = match &self.patch_host {
            Some(host) => host.other_installers().await,
            None => Vec::new(),
        };
        let (method, capabilities) = (self.context.settings().method, self.context.host.capabilities().await);
        let info = RebootdInfo {
            method_error: choose_reboot_method(method, RebootScope::All, capabilities).err().map(Into::into),
            preexisting_kernel: self.triggers.preexisting_kernel().await?,
            ignored_hooks,
            host: published.as_ref().map(|info| info.host.clone()).unwrap_or_default(),
            other_installers,
            policy: self.context.live_settings.get().policy,
            can_patch: self.patch_host.is_some(),
            knows_security_updates: self.patch_host.is_some(),
            can_notify: self.context.settings().notify_command.is_some(),
            hostname: self.context.host.hostname(),
            strategy: strategy.into(),
            windows: self.context.settings().windows.iter().map(Into::into).collect(),
            schedule: self
                .context
                .settings()
                .schedule
                .as_ref()
                .map(|calendar| RebootSchedule::new(calendar, now)),
            other_reboot_managers: self.context.host.other_reboot_managers().await,
            last_reboot_seconds: reboot_seconds,
            blackout_dates: self
                .context
                .settings()
                .blackout_dates
                .iter()
                .map(CalendarSpec::to_zoned_string)
                .collect(),
            keep_quorum: self.context.settings().keep_quorum,
            has_agent: self.context.is_machine_registered(&self.context.id).await?,
            required_reboot: self
                .triggers
                .manual_reboot_reason()
                .await
                .map(|reason| PendingManualReboot { since: now, reason }),
        };
        let info = published.insert(self.context.records.put_rebootd_info(&self.context.id, &info).await?);
        self.triggers.set_schedule(info.schedule.clone()).await;
        Ok(info.clone())
    }
}
