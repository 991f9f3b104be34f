//! Decides which local triggers start a reboot: those of [`RebootChecks`], and the calendar schedule.

use std::sync::Arc;

use tokio::sync::{Mutex, OnceCell};

use muster_base::clock::wall_time;
use muster_config::RebootStrategy;
use muster_model::records::reboot::{HandledTriggers, RebootRecord, RebootSchedule, TriggerFingerprint};
use muster_model::{RecordTime, unitfile};

use super::context::RebootdContext;
use crate::RebootError;
use crate::host::RebootHost;
use crate::host::checks::{RebootChecks, RebootTrigger, kernel_trigger};
use crate::host::kernel::newer_installed_kernel;
use crate::policy::method::RebootScope;
use crate::policy::trigger_policy::{TriggerDecision, decide_on_trigger};

const SECONDS_PER_DAY: u64 = 24 * 60 * 60;

pub(crate) struct TriggerDetector<H> {
    context: Arc<RebootdContext<H>>,
    checks: RebootChecks,
    /// Calendar schedule for periodic reboots.
    schedule: Mutex<Option<RebootSchedule>>,
    /// Set by [`Self::preexisting_kernel`], which rebootd calls before it waits for triggers.
    preexisting_kernel: OnceCell<Option<String>>,
}

impl<H: RebootHost> TriggerDetector<H> {
    pub(crate) fn new(context: Arc<RebootdContext<H>>) -> Self {
        Self {
            context,
            checks: RebootChecks::default(),
            schedule: Mutex::default(),
            preexisting_kernel: OnceCell::new(),
        }
    }

    pub(crate) async fn set_schedule(&self, schedule: Option<RebootSchedule>) {
        *self.schedule.lock().await = schedule;
    }

    /// Returns the newer kernel that this machine had before any rebootd looked for one. Installing or upgrading Muster
    /// must not reboot the machine for it.
    pub(crate) async fn preexisting_kernel(&self) -> Result<Option<String>, RebootError> {
        let load = async || {
            let stored = self.context.records.read_rebootd_info(&self.context.id).await?;
            // A record without a policy was written by a release that did not look for new kernels.
            let known = stored.filter(|info| info.policy.is_some());
            Ok(known.map_or_else(newer_installed_kernel, |info| info.preexisting_kernel))
        };
        self.preexisting_kernel.get_or_try_init(load).await.cloned()
    }

    fn is_preexisting(&self, trigger: &RebootTrigger) -> bool {
        let kernel = self.preexisting_kernel.get().and_then(Option::as_deref);
        kernel.is_some_and(|release| kernel_trigger(release).fingerprint == trigger.fingerprint)
    }

    /// Makes the next check run its commands again.
    pub(crate) async fn forget_check_results(&self) {
        self.checks.forget_results().await;
    }

    /// Returns all local conditions that currently ask for a reboot, such as a sentinel file. The list is unfiltered: it
    /// includes conditions that already caused a reboot or that the rate limit postpones.
    pub(crate) async fn current_triggers(&self) -> Vec<RebootTrigger> {
        if self.context.settings().strategy == RebootStrategy::Off {
            return Vec::new();
        }
        let mut triggers = self.file_and_command_triggers().await;
        triggers.retain(|trigger| !self.is_preexisting(trigger));
        triggers.extend(self.calendar_trigger().await);
        triggers
    }

    /// Returns why this machine needs a reboot that no trigger will start.
    pub(crate) async fn manual_reboot_reason(&self) -> Option<String> {
        if self.context.settings().strategy != RebootStrategy::Off {
            let release = self.preexisting_kernel.get()?.as_ref()?;
            let is_due =
                self.context.settings().detects_new_kernel() && newer_installed_kernel()? == *release;
            return is_due
                .then(|| format!("the newer kernel {release} was installed before Muster looked for one"));
        }
        self.file_and_command_triggers().await.into_iter().next().map(|trigger| trigger.description)
    }

    /// See [`RebootChecks::triggers`].
    pub(crate) async fn file_and_command_triggers(&self) -> Vec<RebootTrigger> {
        self.checks.triggers(&self.context.host, &self.context.settings()).await
    }

    /// See [`RebootChecks::describe_pending_updates`]. Uses no earlier result.
    pub(crate) async fn describe_pending_updates(&self) -> Option<String> {
        self.forget_check_results().await;
        self.checks.describe_pending_updates(&self.context.host, &self.context.settings()).await
    }

    /// Returns a trigger if a scheduled reboot time has passed since boot.
    async fn calendar_trigger(&self) -> Option<RebootTrigger> {
        let schedule = self.schedule.lock().await.clone()?;
        let userspace_start_time = self.context.host.userspace_start_time().await.ok()?;
        let due = schedule.next(userspace_start_time).filter(|due| *due <= wall_time())?;
        let fingerprint = TriggerFingerprint {
            content_hash: unitfile::hash(&schedule.calendar),
            mtime_nanos: i64::try_from(due.as_nanosecond()).unwrap_or(i64::MAX),
        };
        Some(RebootTrigger {
            fingerprint,
            description: format!("scheduled reboot ({})", schedule.calendar),
            scope: RebootScope::All,
        })
    }

    /// Returns the first local trigger that should cause a reboot now. Skips triggers that already caused the last
    /// reboot, and triggers that the reboot rate limit postpones.
    pub(crate) async fn due_trigger(&self) -> Result<Option<RebootTrigger>, RebootError> {
        let triggers = self.current_triggers().await;
        if triggers.is_empty() {
            return Ok(None);
        }
        let last = self.context.records.handled_triggers(&self.context.id).await?;
        for trigger in triggers {
            if self.evaluate_trigger(last.as_ref(), &trigger)? == TriggerDecision::Reboot {
                return Ok(Some(trigger));
            }
        }
        Ok(None)
    }

    fn evaluate_trigger(
        &self,
        last: Option<&HandledTriggers>,
        trigger: &RebootTrigger,
    ) -> Result<TriggerDecision, RebootError> {
        let recent = last.map_or(0, |last| recent_reboots(last).count());
        Ok(decide_on_trigger(
            last,
            &trigger.fingerprint,
            &self.context.host.boot_id()?,
            self.context.started_at.elapsed(),
            recent,
        ))
    }

    /// Waits until a local trigger, such as a sentinel file, should cause a reboot. If a trigger is present but ignored,
    /// writes the reason to the store.
    pub(crate) async fn wait_for_trigger(&self) -> Result<(), RebootError> {
        let mut changes = self.context.live_settings.subscribe();
        while self.context.settings().strategy == RebootStrategy::Off && changes.changed().await.is_ok() {}
        let mut last = self.context.records.handled_triggers(&self.context.id).await?;
        loop {
            let (triggers, mut ignore_reason) = (self.current_triggers().await, None);
            for trigger in &triggers {
                let name = &trigger.description;
                let why = match self.evaluate_trigger(last.as_ref(), trigger)? {
                    TriggerDecision::Reboot => return Ok(()),
                    TriggerDecision::AlreadyHandled => {
                        format!(
                            "{name}; ignored because the last reboot did not clear this trigger: clear it, or run \
                             `muster reboot request`"
                        )
                    }
                    TriggerDecision::TooSoon(_) => {
                        format!(
                            "{name}; postponed because the last automatic reboot was less than an hour ago"
                        )
                    }
                    TriggerDecision::DailyLimit => {
                        format!("{name}; postponed because the daily limit of automatic reboots is reached")
                    }
                };
                ignore_reason.get_or_insert(why);
            }
            // A policy that switches reboots off hides the triggers, but they have not disappeared.
            if let Some(handled) =
                last.as_mut().filter(|_| self.context.settings().strategy != RebootStrategy::Off)
            {
                // Forget handled triggers that have disappeared or changed; they count as new next time.
                let is_active = |surviving: &&TriggerFingerprint| {
                    triggers.iter().any(|trigger| trigger.fingerprint == **surviving)
                };
                let surviving: Vec<TriggerFingerprint> =
                    handled.still_active.iter().filter(is_active).cloned().collect();
                if (&handled.still_active, &handled.ignore_reason) != (&surviving, &ignore_reason) {
                    if let Some(ignore_reason) = &ignore_reason {
                        tracing::warn!(reason = %ignore_reason, "ignoring a reboot trigger");
                    }
                    (handled.still_active, handled.ignore_reason) = (surviving, ignore_reason);
                    self.context.wait_until_machine_id_available().await?;
                    self.context.records.put_handled_triggers(&self.context.id, handled).await?;
                }
            }
            tokio::time::sleep(self.context.settings().check_interval).await;
        }
    }

    /// Waits until all local reboot triggers, such as sentinel files, have disappeared. Waits forever if no trigger is
    /// active at the time of the call.
    pub(crate) async fn wait_until_triggers_gone(&self) {
        match self.due_trigger().await {
            Ok(Some(_)) => {}
            _ => return std::future::pending().await,
        }
        while !self.current_triggers().await.is_empty() {
            tokio::time::sleep(self.context.settings().check_interval).await;
        }
    }

    /// Stores the time of this reboot and the triggers that are still active after it, such as a sentinel file that
    /// still exists. Those triggers are ignored until they change, which prevents a reboot loop.
    pub(crate) async fn record_handled_triggers(&self, record: &RebootRecord) -> Result<(), RebootError> {
        if record.triggers.is_empty() {
            return Ok(());
        }
        let before = self.context.records.handled_triggers(&self.context.id).await?;
        let now = RecordTime::new(wall_time());
        let fingerprints = self.current_triggers().await.into_iter().map(|trigger| trigger.fingerprint);
        let handled = HandledTriggers {
            boot_id: self.context.host.boot_id()?,
            since: now,
            still_active: fingerprints.filter(|fingerprint| record.triggers.contains(fingerprint)).collect(),
            ignore_reason: None,
            recent_reboot_times: before.iter().flat_map(recent_reboots).chain([now]).collect(),
        };
        self.context.records.put_handled_triggers(&self.context.id, &handled).await
    }
}

/// Returns the times of this machine's automatic reboots in the last 24 hours.
fn recent_reboots(last: &HandledTriggers) -> impl Iterator<Item = RecordTime> {
    let now = wall_time();
    last.recent_reboot_times.iter().copied().filter(move |time| time.age_seconds(now) < SECONDS_PER_DAY)
}
