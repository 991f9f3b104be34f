//! Finds out whether this machine needs a reboot: from sentinel files, its kernels, its processes and the trigger command.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::sync::Mutex;
use tokio::time::Instant;

use muster_config::RebootdSettings;
use muster_model::records::reboot::TriggerFingerprint;
use muster_model::unitfile;
use muster_systemd::transient::{EXEC_FAILED_EXIT_STATUS, TransientUnitOutcome};

use super::RebootHost;
use super::kernel::newer_installed_kernel;
use crate::policy::method::{self, RebootScope};

/// Maximum number of bytes that are read from a sentinel file such as `/run/reboot-required`.
const MAX_SENTINEL_FILE_BYTES: u64 = 64 * 1024;
/// Maximum number of characters from a sentinel file that are quoted in the reason for a reboot.
const MAX_REASON_CHARS: usize = 120;
const BOOTC: &str = "/usr/bin/bootc";
const BOOTC_CHECK_INTERVAL: Duration = Duration::from_secs(30);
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

#[derive(Default)]
pub struct RebootChecks {
    /// Cached results of the commands that check whether a reboot is needed. Maps a command's label, such as `trigger`,
    /// to the time of its last run and its exit status.
    check_results: Mutex<BTreeMap<&'static str, (Instant, Option<i32>)>>,
}

impl RebootChecks {
    /// Makes the next check run its commands again.
    pub(crate) async fn forget_results(&self) {
        self.check_results.lock().await.clear();
    }

    /// Says why installed updates are not in effect, whoever has installed them. Returns `None` if all are.
    pub async fn describe_pending_updates(
        &self,
        host: &impl RebootHost,
        settings: &RebootdSettings,
    ) -> Option<String> {
        if let Some(trigger) = self.triggers(host, settings).await.into_iter().next() {
            return Some(trigger.description);
        }
        match self.check_processes(host).await {
            Some(0) => None,
            Some(1) => Some("processes still use replaced files (see `muster reboot outdated`)".into()),
            _ => Some("`muster reboot outdated` fails, so processes may still use replaced files".into()),
        }
    }

    /// Returns the sentinel files, the new kernel and the trigger command that currently ask for a reboot.
    pub(crate) async fn triggers(
        &self,
        host: &impl RebootHost,
        settings: &RebootdSettings,
    ) -> Vec<RebootTrigger> {
        let (mut triggers, mut seen) = (Vec::new(), BTreeSet::new());
        for path in &settings.sentinel_files {
            // Sentinel paths often resolve to the same file. This polls, so it does not wake another thread for one call.
            if std::fs::canonicalize(path).is_ok_and(|canonical| seen.insert(canonical))
                && let Some(trigger) = sentinel_file_trigger(path).await
                && !self.is_download_only_sentinel(host, path).await
            {
                triggers.push(trigger);
            }
        }
        if settings.detects_new_kernel() {
            triggers.extend(newer_installed_kernel().as_deref().map(kernel_trigger));
        }
        triggers.extend(self.command_trigger(host, settings).await);
        // A userspace update needs no reboot if no process uses the old files.
        let is_userspace_only =
            |trigger: &RebootTrigger| settings.method.is_none() && trigger.scope == RebootScope::Userspace;
        // If the check fails, assume that a reboot is needed.
        if triggers.iter().any(is_userspace_only) && self.check_processes(host).await == Some(0) {
            triggers.retain(|trigger| !is_userspace_only(trigger));
        }
        triggers
    }

    /// Returns whether `bootc upgrade --download-only` has written the sentinel. A reboot would discard that update.
    async fn is_download_only_sentinel(&self, host: &impl RebootHost, path: &Path) -> bool {
        let script = format!("{BOOTC} status --format=json | grep -Eq '\"downloadOnly\": *true'");
        path.ends_with("run/reboot-required")
            && Path::new(BOOTC).exists()
            && self
                .cached_exit_status(
                    host,
                    "bootc",
                    &["/bin/sh".into(), "-c".into(), script],
                    BOOTC_CHECK_INTERVAL,
                )
                .await
                == Some(0)
    }

    /// Returns the exit status of `muster reboot outdated`, which needs more rights than the daemons have.
    async fn check_processes(&self, host: &impl RebootHost) -> Option<i32> {
        let program = std::env::current_exe().map(|path| path.to_string_lossy().into_owned());
        let program = program.unwrap_or_else(|_| DEFAULT_EXECUTABLE.into());
        // If Muster's own executable was replaced, the kernel appends " (deleted)" to its path.
        let argv = [program.trim_end_matches(" (deleted)").into(), "reboot".into(), "outdated".into()];
        self.cached_exit_status(host, "outdated", &argv, OUTDATED_PROCESS_CHECK_INTERVAL).await
    }

    /// Returns the exit status of a check command, cached for `interval`. Returns `None` if it did not exit normally.
    async fn cached_exit_status(
        &self,
        host: &impl RebootHost,
        purpose: &'static str,
        argv: &[String],
        interval: Duration,
    ) -> Option<i32> {
        let mut cache = self.check_results.lock().await;
        if let Some((_, status)) = cache.get(purpose).filter(|(at, _)| at.elapsed() < interval) {
            return *status;
        }
        let status = match host.run(purpose, argv, Default::default()).await {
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

    /// Returns a trigger if the trigger command exits with the configured status.
    async fn command_trigger(
        &self,
        host: &impl RebootHost,
        settings: &RebootdSettings,
    ) -> Option<RebootTrigger> {
        let (argv, status, interval) = settings.trigger.as_ref()?;
        let is_triggered = self.cached_exit_status(host, "trigger", argv, *interval).await == Some(*status);
        let name = format!("triggered by {}", argv.join(" "));
        // Stored fingerprints contain the hash of this text, so the text must not change.
        let hashed_text = format!("{} says so", argv.join(" "));
        let fingerprint = TriggerFingerprint { content_hash: unitfile::hash(&hashed_text), mtime_nanos: 0 };
        is_triggered.then_some(RebootTrigger { fingerprint, description: name, scope: RebootScope::All })
    }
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

pub(crate) fn kernel_trigger(release: &str) -> RebootTrigger {
    RebootTrigger {
        fingerprint: TriggerFingerprint { content_hash: unitfile::hash(release), mtime_nanos: 0 },
        description: format!("the newer kernel {release} is installed"),
        scope: RebootScope::Kernel,
    }
}
