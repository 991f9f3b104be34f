//! Local reboot triggers: sentinel files, the trigger command and the calendar schedule.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::time::Instant;

use super::{ActiveReboot, RebootCoordinator};
use crate::clock::wall_time;
use crate::config::RebootStrategy;
use crate::model::reboot::{HandledTriggers, TriggerFingerprint};
use crate::model::{RecordTime, unitfile};
use crate::reboot::RebootError;
use crate::reboot::host::RebootHost;
use crate::reboot::method::{self, RebootScope};
use crate::reboot::trigger_policy::{TriggerDecision, evaluate};
use crate::systemd::transient::TransientOutcome;

/// Bytes read from a sentinel file.
const MAX_CONTENT_BYTES: u64 = 64 * 1024;
/// Characters of a sentinel file quoted in the reboot reason.
const MAX_REASON_CHARS: usize = 120;
const SECONDS_PER_DAY: u64 = 24 * 60 * 60;
/// Suffix of the file next to the sentinel in which Debian lists the packages that need the reboot.
const PACKAGES_SUFFIX: &str = ".pkgs";

/// Fallback if the path of the current executable is unknown.
const DEFAULT_EXECUTABLE: &str = "/usr/bin/muster";
/// Interval between checks for processes that use replaced files.
const OUTDATED_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// A local condition that calls for a reboot.
pub(super) struct RebootTrigger {
    pub fingerprint: TriggerFingerprint,
    /// Description, used as the reboot reason.
    pub name: String,
    /// The part of the system that must restart.
    pub scope: RebootScope,
}

impl<H: RebootHost> RebootCoordinator<H> {
    /// Returns all current triggers, including those that the policy ignores.
    pub(super) async fn triggers(&self) -> Vec<RebootTrigger> {
        if self.settings.strategy == RebootStrategy::Off {
            return Vec::new();
        }
        let mut signs = self.update_triggers().await;
        signs.extend(self.calendar_trigger().await);
        signs
    }

    /// Returns why the machine needs a reboot that `strategy = "off"` leaves to an operator.
    pub(super) async fn manual_reboot_reason(&self) -> Option<String> {
        if self.settings.strategy != RebootStrategy::Off {
            return None;
        }
        self.update_triggers().await.into_iter().next().map(|trigger| trigger.name)
    }

    /// Returns the sentinel files and the trigger command that currently ask for a reboot.
    async fn update_triggers(&self) -> Vec<RebootTrigger> {
        let (mut signs, mut seen) = (Vec::new(), BTreeSet::new());
        for path in &self.settings.sentinels {
            // Sentinel paths often resolve to the same file.
            let place = tokio::fs::canonicalize(path).await.unwrap_or_else(|_| path.clone());
            if seen.insert(place)
                && let Some(sign) = file_trigger(path).await
            {
                signs.push(sign);
            }
        }
        signs.extend(self.command_trigger().await);
        // A userspace update needs no reboot if no process uses the old files.
        let renews =
            |sign: &RebootTrigger| self.settings.method.is_none() && sign.scope == RebootScope::Userspace;
        if signs.iter().any(renews) && !self.has_outdated_processes().await {
            signs.retain(|sign| !renews(sign));
        }
        signs
    }

    /// Whether any process uses a replaced file.
    async fn has_outdated_processes(&self) -> bool {
        let program = std::env::current_exe().map(|path| path.to_string_lossy().into_owned());
        let program = program.unwrap_or_else(|_| DEFAULT_EXECUTABLE.into());
        // Muster's own executable may have been replaced.
        let words = [program.trim_end_matches(" (deleted)").into(), "reboot".into(), "outdated".into()];
        // If the check fails, assume that a reboot is needed.
        self.cached_exit_status("outdated", &words, OUTDATED_CHECK_INTERVAL).await != Some(0)
    }

    /// Returns the exit status of a check command, cached for `every`. Returns `None` if it did not exit normally.
    async fn cached_exit_status(
        &self,
        purpose: &'static str,
        words: &[String],
        every: Duration,
    ) -> Option<i32> {
        let mut asked = self.check_results.lock().await;
        if let Some((_, status)) = asked.get(purpose).filter(|(at, _)| at.elapsed() < every) {
            return *status;
        }
        let status = match self.host.run(purpose, words, Default::default()).await {
            Ok(TransientOutcome::Exited(status)) => Some(status),
            Ok(other) => {
                tracing::warn!(command = %words.join(" "), outcome = ?other, "reboot check command did not exit normally");
                None
            }
            Err(error) => {
                tracing::warn!(command = %words.join(" "), %error, "cannot run the reboot check command");
                None
            }
        };
        asked.insert(purpose, (Instant::now(), status));
        status
    }

    /// Returns a trigger if a scheduled reboot time has passed since boot.
    async fn calendar_trigger(&self) -> Option<RebootTrigger> {
        let schedule = self.schedule.lock().await.clone()?;
        let up_since = self.host.up_since().await.ok()?;
        let due = schedule.next(up_since).filter(|due| *due <= wall_time())?;
        let state = TriggerFingerprint {
            content: unitfile::hash(&schedule.calendar),
            modified: i64::try_from(due.as_nanosecond()).unwrap_or(i64::MAX),
        };
        Some(RebootTrigger {
            fingerprint: state,
            name: format!("it is time by the schedule ({})", schedule.calendar),
            scope: RebootScope::All,
        })
    }

    /// Returns a trigger if the trigger command exits with the configured status.
    async fn command_trigger(&self) -> Option<RebootTrigger> {
        let (words, status, every) = self.settings.trigger.as_ref()?;
        let says = self.cached_exit_status("trigger", words, *every).await == Some(*status);
        let name = format!("{} says so", words.join(" "));
        let state = TriggerFingerprint { content: unitfile::hash(&name), modified: 0 };
        says.then_some(RebootTrigger { fingerprint: state, name, scope: RebootScope::All })
    }

    /// Returns the first trigger that the policy accepts.
    pub(super) async fn active_trigger(&self) -> Result<Option<RebootTrigger>, RebootError> {
        let signs = self.triggers().await;
        if signs.is_empty() {
            return Ok(None);
        }
        let last = self.records.handled_triggers(&self.id).await?;
        for sign in signs {
            if self.evaluate_trigger(last.as_ref(), &sign)? == TriggerDecision::Reboot {
                return Ok(Some(sign));
            }
        }
        Ok(None)
    }

    fn evaluate_trigger(
        &self,
        last: Option<&HandledTriggers>,
        sign: &RebootTrigger,
    ) -> Result<TriggerDecision, RebootError> {
        let recent = last.map_or(0, |last| recent_reboots(last).count());
        Ok(evaluate(last, &sign.fingerprint, &self.host.boot_id()?, self.started_at.elapsed(), recent))
    }

    /// Waits for a trigger that the policy accepts. Meanwhile records why other triggers are ignored.
    pub(super) async fn wait_for_trigger(&self) -> Result<(), RebootError> {
        if self.settings.strategy == RebootStrategy::Off {
            return std::future::pending().await;
        }
        let mut last = self.records.handled_triggers(&self.id).await?;
        loop {
            let (signs, mut says) = (self.triggers().await, None);
            for sign in &signs {
                let name = &sign.name;
                let why = match self.evaluate_trigger(last.as_ref(), sign)? {
                    TriggerDecision::Reboot => return Ok(()),
                    TriggerDecision::AlreadyHandled => {
                        format!(
                            "{name}, and did before the reboot for it: take the cause away, or ask by hand"
                        )
                    }
                    TriggerDecision::TooSoon(_) => {
                        format!("{name}, less than an hour after a reboot for such")
                    }
                    TriggerDecision::DailyLimit => {
                        format!("{name}, and there were enough reboots for such today")
                    }
                };
                says.get_or_insert(why);
            }
            if let Some(known) = &mut last {
                // Forget handled triggers that have disappeared or changed; they count as new next time.
                let is_there =
                    |left: &&TriggerFingerprint| signs.iter().any(|sign| sign.fingerprint == **left);
                let left: Vec<TriggerFingerprint> = known.left.iter().filter(is_there).cloned().collect();
                if (&known.left, &known.says) != (&left, &says) {
                    if let Some(says) = &says {
                        tracing::warn!(reason = %says, "ignoring a reboot trigger");
                    }
                    (known.left, known.says) = (left, says);
                    self.verify_id_claim().await?;
                    self.records.put_handled_triggers(&self.id, known).await?;
                }
            }
            tokio::time::sleep(self.settings.check_interval).await;
        }
    }

    /// Waits until all triggers are gone. Never returns if no trigger is active when called.
    pub(super) async fn wait_until_triggers_gone(&self) {
        match self.active_trigger().await {
            Ok(Some(_)) => {}
            _ => return std::future::pending().await,
        }
        while !self.triggers().await.is_empty() {
            tokio::time::sleep(self.settings.check_interval).await;
        }
    }

    /// Records this reboot and the triggers that survived it. A trigger that appeared or changed after the shutdown
    /// causes another reboot.
    pub(super) async fn record_handled_triggers(&self, way: &ActiveReboot) -> Result<(), RebootError> {
        if way.record.signs.is_empty() {
            return Ok(());
        }
        let before = self.records.handled_triggers(&self.id).await?;
        let now = RecordTime::new(wall_time());
        let states = self.triggers().await.into_iter().map(|sign| sign.fingerprint);
        let answered = HandledTriggers {
            boot_id: self.host.boot_id()?,
            since: now,
            left: states.filter(|state| way.record.signs.contains(state)).collect(),
            says: None,
            times: before.iter().flat_map(recent_reboots).chain([now]).collect(),
        };
        self.records.put_handled_triggers(&self.id, &answered).await
    }
}

/// Returns the times of triggered reboots in the last 24 hours.
fn recent_reboots(last: &HandledTriggers) -> impl Iterator<Item = RecordTime> {
    let now = wall_time();
    last.times.iter().copied().filter(move |time| time.seconds_until(now) < SECONDS_PER_DAY)
}

/// Reads up to `MAX_CONTENT_BYTES` of a file.
async fn read_prefix(path: &Path) -> String {
    let mut content = Vec::new();
    // Ignore read errors: the file's existence is enough to trigger a reboot.
    if let Ok(file) = tokio::fs::File::open(path).await {
        let _ = file.take(MAX_CONTENT_BYTES).read_to_end(&mut content).await;
    }
    String::from_utf8_lossy(&content).into_owned()
}

/// Returns the trigger for a sentinel file, if it exists.
async fn file_trigger(path: &Path) -> Option<RebootTrigger> {
    let about = tokio::fs::metadata(path).await.ok()?;
    let (mut content, mut packages) = (String::new(), String::new());
    if about.is_file() {
        content = read_prefix(path).await;
        let mut beside = path.as_os_str().to_os_string();
        beside.push(PACKAGES_SUFFIX);
        packages = read_prefix(&PathBuf::from(beside)).await;
    }
    let path = path.display();
    let says = if packages.trim().is_empty() { &content } else { &packages };
    // Debian appends a package to the list each time it is upgraded.
    let mut listed = BTreeSet::new();
    let words = says.split_whitespace().filter(|word| packages.trim().is_empty() || listed.insert(*word));
    let mut told = words.collect::<Vec<_>>().join(" ");
    if let Some((end, _)) = told.char_indices().nth(MAX_REASON_CHARS) {
        told.truncate(end);
        told.push('…');
    }
    let name = if told.is_empty() { format!("{path} exists") } else { format!("{path} exists ({told})") };
    let state = TriggerFingerprint {
        content: unitfile::hash(&format!("{path}\n{content}")),
        modified: about.mtime().saturating_mul(1_000_000_000).saturating_add(about.mtime_nsec()),
    };
    Some(RebootTrigger { fingerprint: state, name, scope: method::parse_scope(says) })
}
