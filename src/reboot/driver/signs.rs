//! What of the machine itself asks for a reboot: files, and a command.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::time::Instant;

use super::{Driver, Way};
use crate::clock::wall_time;
use crate::config::Strategy;
use crate::model::reboot::{Answered, Fingerprint};
use crate::model::{Moment, unitfile};
use crate::reboot::RebootError;
use crate::reboot::host::Host;
use crate::reboot::method::{self, Need};
use crate::reboot::sentinel::{Verdict, verdict};
use crate::systemd::transient::Outcome;

/// How much of a file's content counts, in bytes: it is meant for people.
const CONTENT_BYTES: u64 = 64 * 1024;
/// How much of it is told, in characters.
const TOLD_CHARS: usize = 120;
/// In a day, in seconds.
const DAY: u64 = 24 * 60 * 60;
/// Beside a file of this end Debian lists the packages that ask for the reboot.
const PACKAGES: &str = ".pkgs";

/// Where this program is, unless the system says otherwise.
const PROGRAM: &str = "/usr/bin/muster";
/// How often it is looked whether programs run that use what has been replaced.
const OUTDATED_EVERY: Duration = Duration::from_secs(60);

/// Something that asks for a reboot by being so.
pub(super) struct Sign {
    pub state: Fingerprint,
    /// What it is, for people.
    pub name: String,
    /// What has changed, as far as it says that.
    pub need: Need,
}

impl<H: Host> Driver<H> {
    /// All signs, obeyed or not.
    pub(super) async fn signs(&self) -> Vec<Sign> {
        if self.settings.strategy == Strategy::Off {
            return Vec::new();
        }
        let mut signs = self.update_triggers().await;
        signs.extend(self.of_calendar().await);
        signs
    }

    /// Returns why the machine needs a reboot that `strategy = "off"` leaves to an operator.
    pub(super) async fn manual_reboot_reason(&self) -> Option<String> {
        if self.settings.strategy != Strategy::Off {
            return None;
        }
        self.update_triggers().await.into_iter().next().map(|trigger| trigger.name)
    }

    /// Returns the sentinel files and the trigger command that currently ask for a reboot.
    async fn update_triggers(&self) -> Vec<Sign> {
        let (mut signs, mut seen) = (Vec::new(), BTreeSet::new());
        for path in &self.settings.sentinels {
            // One of them is a link to another, as a rule.
            let place = tokio::fs::canonicalize(path).await.unwrap_or_else(|_| path.clone());
            if seen.insert(place)
                && let Some(sign) = of_file(path).await
            {
                signs.push(sign);
            }
        }
        signs.extend(self.of_command().await);
        // The cheapest way is none: what is new is in use already.
        let renews = |sign: &Sign| self.settings.method.is_none() && sign.need == Need::Userspace;
        if signs.iter().any(renews) && !self.anything_outdated().await {
            signs.retain(|sign| !renews(sign));
        }
        signs
    }

    /// Whether a program runs that uses what has been replaced.
    async fn anything_outdated(&self) -> bool {
        let program = std::env::current_exe().map(|path| path.to_string_lossy().into_owned());
        let program = program.unwrap_or_else(|_| PROGRAM.into());
        // It may have been replaced itself.
        let words = [program.trim_end_matches(" (deleted)").into(), "reboot".into(), "outdated".into()];
        // Who cannot say reboots.
        self.ask("outdated", &words, OUTDATED_EVERY).await != Some(0)
    }

    /// The status with which a command ends that says whether a reboot is due; it is asked again when its time has come.
    async fn ask(&self, purpose: &'static str, words: &[String], every: Duration) -> Option<i32> {
        let mut asked = self.asked.lock().await;
        if let Some((_, status)) = asked.get(purpose).filter(|(at, _)| at.elapsed() < every) {
            return *status;
        }
        let status = match self.host.run(purpose, words, Default::default()).await {
            Ok(Outcome::Exited(status)) => Some(status),
            Ok(other) => {
                tracing::warn!("{} does not say whether a reboot is due: {other:?}", words.join(" "));
                None
            }
            Err(error) => {
                tracing::warn!("{} cannot be run: {error}", words.join(" "));
                None
            }
        };
        asked.insert(purpose, (Instant::now(), status));
        status
    }

    /// Whether the machine was to reboot at a time since it was started.
    async fn of_calendar(&self) -> Option<Sign> {
        let schedule = self.schedule.lock().await.clone()?;
        let up_since = self.host.up_since().await.ok()?;
        let due = schedule.next(up_since).filter(|due| *due <= wall_time())?;
        let state = Fingerprint {
            content: unitfile::hash(&schedule.calendar),
            modified: i64::try_from(due.as_nanosecond()).unwrap_or(i64::MAX),
        };
        Some(Sign {
            state,
            name: format!("it is time by the schedule ({})", schedule.calendar),
            need: Need::All,
        })
    }

    /// Whether the command says that a reboot is due.
    async fn of_command(&self) -> Option<Sign> {
        let (words, status, every) = self.settings.trigger.as_ref()?;
        let says = self.ask("trigger", words, *every).await == Some(*status);
        let name = format!("{} says so", words.join(" "));
        let state = Fingerprint { content: unitfile::hash(&name), modified: 0 };
        says.then_some(Sign { state, name, need: Need::All })
    }

    /// The sign that is obeyed, if there is one.
    pub(super) async fn sign_asks(&self) -> Result<Option<Sign>, RebootError> {
        let signs = self.signs().await;
        if signs.is_empty() {
            return Ok(None);
        }
        let last = self.records.answered(&self.id).await?;
        for sign in signs {
            if self.judge(last.as_ref(), &sign)? == Verdict::Obey {
                return Ok(Some(sign));
            }
        }
        Ok(None)
    }

    fn judge(&self, last: Option<&Answered>, sign: &Sign) -> Result<Verdict, RebootError> {
        let recent = last.map_or(0, |last| recent(last).count());
        Ok(verdict(last, &sign.state, &self.host.boot_id()?, self.since.elapsed(), recent))
    }

    /// Returns once a sign asks for a reboot. Until then says of one that does not why it is not obeyed.
    pub(super) async fn sign_begins_to_ask(&self) -> Result<(), RebootError> {
        if self.settings.strategy == Strategy::Off {
            return std::future::pending().await;
        }
        let mut last = self.records.answered(&self.id).await?;
        loop {
            let (signs, mut says) = (self.signs().await, None);
            for sign in &signs {
                let name = &sign.name;
                let why = match self.judge(last.as_ref(), sign)? {
                    Verdict::Obey => return Ok(()),
                    Verdict::Stays => {
                        format!(
                            "{name}, and did before the reboot for it: take the cause away, or ask by hand"
                        )
                    }
                    Verdict::Early(_) => format!("{name}, less than an hour after a reboot for such"),
                    Verdict::Often => format!("{name}, and there were enough reboots for such today"),
                };
                says.get_or_insert(why);
            }
            if let Some(known) = &mut last {
                // What has gone or changed since is another sign.
                let is_there = |left: &&Fingerprint| signs.iter().any(|sign| sign.state == **left);
                let left: Vec<Fingerprint> = known.left.iter().filter(is_there).cloned().collect();
                if (&known.left, &known.says) != (&left, &says) {
                    if let Some(says) = &says {
                        tracing::warn!("no reboot: {says}");
                    }
                    (known.left, known.says) = (left, says);
                    self.assert_ours().await?;
                    self.records.put_answered(&self.id, known).await?;
                }
            }
            tokio::time::sleep(self.settings.check_interval).await;
        }
    }

    /// Returns when no sign asks for the reboot any longer; never if none does.
    pub(super) async fn signs_cease_to_ask(&self) {
        match self.sign_asks().await {
            Ok(Some(_)) => {}
            _ => return std::future::pending().await,
        }
        while !self.signs().await.is_empty() {
            tokio::time::sleep(self.settings.check_interval).await;
        }
    }

    /// Writes down that this reboot was the answer to the signs, and which are still there. One that has come or changed since the
    /// machine left asks for another reboot.
    pub(super) async fn note_answered(&self, way: &Way) -> Result<(), RebootError> {
        if way.holder.signs.is_empty() {
            return Ok(());
        }
        let before = self.records.answered(&self.id).await?;
        let now = Moment::new(wall_time());
        let states = self.signs().await.into_iter().map(|sign| sign.state);
        let answered = Answered {
            boot_id: self.host.boot_id()?,
            since: now,
            left: states.filter(|state| way.holder.signs.contains(state)).collect(),
            says: None,
            times: before.iter().flat_map(recent).chain([now]).collect(),
        };
        self.records.put_answered(&self.id, &answered).await
    }
}

/// When there were reboots for signs in the last day.
fn recent(last: &Answered) -> impl Iterator<Item = Moment> {
    let now = wall_time();
    last.times.iter().copied().filter(move |time| time.seconds_until(now) < DAY)
}

/// The beginning of a file's content.
async fn beginning(path: &Path) -> String {
    let mut content = Vec::new();
    // It may be anything, such as a file that only its owner reads: being there is what counts.
    if let Ok(file) = tokio::fs::File::open(path).await {
        let _ = file.take(CONTENT_BYTES).read_to_end(&mut content).await;
    }
    String::from_utf8_lossy(&content).into_owned()
}

/// A file as a sign; `None` if it is not there.
async fn of_file(path: &Path) -> Option<Sign> {
    let about = tokio::fs::metadata(path).await.ok()?;
    let (mut content, mut packages) = (String::new(), String::new());
    if about.is_file() {
        content = beginning(path).await;
        let mut beside = path.as_os_str().to_os_string();
        beside.push(PACKAGES);
        packages = beginning(&PathBuf::from(beside)).await;
    }
    let path = path.display();
    let says = if packages.trim().is_empty() { &content } else { &packages };
    // Debian appends a package to the list each time it is upgraded.
    let mut listed = BTreeSet::new();
    let words = says.split_whitespace().filter(|word| packages.trim().is_empty() || listed.insert(*word));
    let mut told = words.collect::<Vec<_>>().join(" ");
    if let Some((end, _)) = told.char_indices().nth(TOLD_CHARS) {
        told.truncate(end);
        told.push('…');
    }
    let name = if told.is_empty() { format!("{path} exists") } else { format!("{path} exists ({told})") };
    let state = Fingerprint {
        content: unitfile::hash(&format!("{path}\n{content}")),
        modified: about.mtime().saturating_mul(1_000_000_000).saturating_add(about.mtime_nsec()),
    };
    Some(Sign { state, name, need: method::need(says) })
}
