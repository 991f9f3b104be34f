//! Local reboot triggers: sentinel files, the trigger command and the calendar schedule.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::sync::{Mutex, OnceCell};
use tokio::time::Instant;

use muster_base::clock::wall_time;
use muster_config::RebootStrategy;
use muster_model::records::reboot::{HandledTriggers, RebootRecord, RebootSchedule, TriggerFingerprint};
use muster_model::{RecordTime, unitfile};
use muster_systemd::transient::{EXEC_FAILED_EXIT_STATUS, TransientUnitOutcome};

use super::context::RebootdContext;
use crate::RebootError;
use crate::host::RebootHost;
use crate::host::kernel::newer_installed_kernel;
use crate::policy::method::{self, RebootScope};
use crate::policy::trigger_policy::{TriggerDecision, decide_on_trigger};

/// Maximum number of bytes that are read from a sentinel file such as `/run/reboot-required`.
const MAX_SENTINEL_FILE_BYTES: u64 = 64 * 1024;
/// Maximum number of characters from a sentinel file that are quoted in the reason for a reboot.
const MAX_REASON_CHARS: usize = 120;
const BOOTC: &str = "/usr/bin/bootc";
const BOOTC_CHECK_INTERVAL: Duration = Duration::from_secs(30);
const SECONDS_PER_DAY: u64 = 24 * 60 * 60;
/// Suffix of Debian's `/run/reboot-required.pkgs`, the file that lists the packages that need a reboot.
const PACKAGE_LIST_FILE_SUFFIX: &str = ".pkgs";

/// Fallback if the path of the current executable is unknown.
const DEFAULT_EXECUTABLE: &str = "/usr/bin/muster";
/// Interval between checks for processes that still run executables or libraries that an update has replaced.
const OUTDATED_PROCESS_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// A local condition that calls for a reboot.
pub(crate) struct RebootTrigger {
    pub fingerprint: TriggerFingerprint,
    /// Description, used as the reboot reason.
    pub description: String,
    /// The part of the system that must restart.
    pub scope: RebootScope,
}

pub(crate) struct TriggerDetector<H> {
    context: Arc<RebootdContext<H>>,
    /// Cached results of the commands that check whether a reboot is needed. Maps a command's label, such as `trigger`,
    /// to the time of its last run and its exit status.
    check_results: Mutex<BTreeMap<&'static str, (Instant, Option<i32>)>>,
    /// Calendar schedule for periodic reboots.
    schedule: Mutex<Option<RebootSchedule>>,
    /// Set by [`Self::preexisting_kernel`], which rebootd calls before it waits for triggers.
    preexisting_kernel: OnceCell<Option<String>>,
}

impl<H: RebootHost> TriggerDetector<H> {
    pub(crate) fn new(context: Arc<RebootdContext<H>>) -> Self {
        Self {
            context,
            check_results: Mutex::default(),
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
        self.check_results.lock().await.clear();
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

    /// Returns the sentinel files, the new kernel and the trigger command that currently ask for a reboot.
    pub(crate) async fn file_and_command_triggers(&self) -> Vec<RebootTrigger> {
        let (mut triggers, mut seen) = (Vec::new(), BTreeSet::new());
        for path in &self.context.settings().sentinel_files {
            // Sentinel paths often resolve to the same file. This polls, so it does not wake another thread for one call.
            if std::fs::canonicalize(path).is_ok_and(|canonical| seen.insert(canonical))
                && let Some(trigger) = sentinel_file_trigger(path).await
                && !self.is_download_only_sentinel(path).await
            {
                triggers.push(trigger);
            }
        }
        if self.context.settings().detects_new_kernel() {
            triggers.extend(newer_installed_kernel().as_deref().map(kernel_trigger));
        }
        triggers.extend(self.command_trigger().await);
        // A userspace update needs no reboot if no process uses the old files.
        let is_userspace_only = |trigger: &RebootTrigger| {
            self.context.settings().method.is_none() && trigger.scope == RebootScope::Userspace
        };
        if triggers.iter().any(is_userspace_only) && !self.has_outdated_processes().await {
            triggers.retain(|trigger| !is_userspace_only(trigger));
        }
        triggers
    }

    /// Returns whether `bootc upgrade --download-only` has written the sentinel. A reboot would discard that update.
    async fn is_download_only_sentinel(&self, path: &Path) -> bool {
        let script = format!("{BOOTC} status --format=json | grep -Eq '\"downloadOnly\": *true'");
        path.ends_with("run/reboot-required")
            && Path::new(BOOTC).exists()
            && self
                .cached_exit_status("bootc", &["/bin/sh".into(), "-c".into(), script], BOOTC_CHECK_INTERVAL)
                .await
                == Some(0)
    }

    /// Returns whether any process still uses an executable or library that an update has replaced.
    async fn has_outdated_processes(&self) -> bool {
        let program = std::env::current_exe().map(|path| path.to_string_lossy().into_owned());
        let program = program.unwrap_or_else(|_| DEFAULT_EXECUTABLE.into());
        // If Muster's own executable was replaced, the kernel appends " (deleted)" to its path.
        let argv = [program.trim_end_matches(" (deleted)").into(), "reboot".into(), "outdated".into()];
        // If the check fails, assume that a reboot is needed.
        self.cached_exit_status("outdated", &argv, OUTDATED_PROCESS_CHECK_INTERVAL).await != Some(0)
    }

    /// Returns the exit status of a check command, cached for `interval`. Returns `None` if it did not exit normally.
    async fn cached_exit_status(
        &self,
        purpose: &'static str,
        argv: &[String],
        interval: Duration,
    ) -> Option<i32> {
        let mut cache = self.check_results.lock().await;
        if let Some((_, status)) = cache.get(purpose).filter(|(at, _)| at.elapsed() < interval) {
            return *status;
        }
        let status = match self.context.host.run(purpose, argv, Default::default()).await {
            Ok(TransientUnitOutcome::Exited(status)) => {
                if status == EXEC_FAILED_EXIT_STATUS {
                    tracing::warn!(command = %argv.join(" "), "the program of a reboot check command is missing or not executable");
                }
                Some(status)
            }
            Ok(other) => {
                tracing::warn!(command = %argv.join(" "), outcome = ?other, "reboot check command did not exit normally");
                None
            }
            Err(error) => {
                tracing::warn!(command = %argv.join(" "), %error, "cannot run the reboot check command");
                None
            }
        };
        cache.insert(purpose, (Instant::now(), status));
        status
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

    /// Returns a trigger if the trigger command exits with the configured status.
    async fn command_trigger(&self) -> Option<RebootTrigger> {
        let settings = self.context.settings();
        let (argv, status, interval) = settings.trigger.as_ref()?;
        let is_triggered = self.cached_exit_status("trigger", argv, *interval).await == Some(*status);
        let name = format!("triggered by {}", argv.join(" "));
        // Stored fingerprints contain the hash of this text, so the text must not change.
        let hashed_text = format!("{} says so", argv.join(" "));
        let fingerprint = TriggerFingerprint { content_hash: unitfile::hash(&hashed_text), mtime_nanos: 0 };
        is_triggered.then_some(RebootTrigger { fingerprint, description: name, scope: RebootScope::All })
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

/// Reads up to `MAX_SENTINEL_FILE_BYTES` of a file.
async fn read_start_of_file(path: &Path) -> String {
    let mut content = Vec::new();
    // Ignore read errors: the file's existence is enough to trigger a reboot.
    if let Ok(file) = tokio::fs::File::open(path).await {
        let _ = file.take(MAX_SENTINEL_FILE_BYTES).read_to_end(&mut content).await;
    }
    String::from_utf8_lossy(&content).into_owned()
}

/// Returns the trigger for a sentinel file, if it exists.
async fn sentinel_file_trigger(path: &Path) -> Option<RebootTrigger> {
    let metadata = tokio::fs::metadata(path).await.ok()?;
    let (mut content, mut packages) = (String::new(), String::new());
    if metadata.is_file() {
        content = read_start_of_file(path).await;
        let mut packages_path = path.as_os_str().to_os_string();
        packages_path.push(PACKAGE_LIST_FILE_SUFFIX);
        packages = read_start_of_file(&PathBuf::from(packages_path)).await;
    }
    let path = path.display();
    let description = if packages.trim().is_empty() { &content } else { &packages };
    // Remove duplicates: Debian appends a package to the list each time the package is upgraded.
    let mut listed = BTreeSet::new();
    let words =
        description.split_whitespace().filter(|word| packages.trim().is_empty() || listed.insert(*word));
    let mut excerpt = words.collect::<Vec<_>>().join(" ");
    if let Some((end, _)) = excerpt.char_indices().nth(MAX_REASON_CHARS) {
        excerpt.truncate(end);
        excerpt.push('…');
    }
    let name =
        if excerpt.is_empty() { format!("{path} exists") } else { format!("{path} exists ({excerpt})") };
    let fingerprint = TriggerFingerprint {
        content_hash: unitfile::hash(&format!("{path}\n{content}")),
        mtime_nanos: metadata.mtime().saturating_mul(1_000_000_000).saturating_add(metadata.mtime_nsec()),
    };
    Some(RebootTrigger {
        fingerprint,
        description: name,
        scope: method::parse_reboot_scope(&content, &packages),
    })
}

fn kernel_trigger(release: &str) -> RebootTrigger {
    RebootTrigger {
        fingerprint: TriggerFingerprint { content_hash: unitfile::hash(release), mtime_nanos: 0 },
        description: format!("the newer kernel {release} is installed"),
        scope: RebootScope::Kernel,
    }
}
