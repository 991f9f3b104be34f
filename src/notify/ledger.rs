//! The incidents, and what each channel has been told of them. Decides when a message is due and what it covers.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use muster_base::ids::UnitName;
use muster_base::util::collect::CollectMap;
use muster_base::util::text::to_hex;
use muster_model::RecordTime;
use muster_model::options::UnitPatterns;
use muster_model::records::notify::{Channel, ChannelFormat, ChannelName, Mute, MuteScope};
use muster_status::problems::{Problem, ProblemKind, ProblemSeverity, ProblemSubject};

use super::pacing::{Timing, has_elapsed};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Topic {
    Problem(Problem),
    /// The sentences for the start and the end of a rollout.
    Rollout {
        start: String,
        end: String,
    },
}

impl Topic {
    pub(crate) fn problem(&self) -> Option<&Problem> {
        if let Self::Problem(problem) = self { Some(problem) } else { None }
    }

    /// Returns whether this is reported only once it has lasted for a while.
    pub(crate) fn is_delayed(&self) -> bool {
        use ProblemKind::*;
        self.problem().is_some_and(|problem| {
            !matches!(
                problem.kind,
                JobFailed
                    | UpdateFailed
                    | RebootStuck
                    | PatchStopped
                    | CertificateOverdue
                    | HeartbeatOverdue
                    | HeartbeatFailed
                    | ChannelFailing
                    | Flapping
            )
        })
    }

    fn is_for(&self, name: &ChannelName, channel: &Channel) -> bool {
        let Some(problem) = self.problem() else { return channel.content.reboots };
        problem.subject != ProblemSubject::Channel(name.to_string())
            && (hides_other_problems(problem) || matches_units(&problem.subject, &channel.content.units))
    }

    fn is_within(&self, mute: &Mute) -> bool {
        let scope = &mute.scope;
        let Some(problem) = self.problem() else { return *scope == MuteScope::default() };
        scope.machine.as_ref().is_none_or(|id| {
            problem.machine.as_ref() == Some(id)
                || *problem.first_cause() == ProblemSubject::Machine(id.clone())
        }) && scope
            .heartbeat
            .as_ref()
            .is_none_or(|name| problem.subject == ProblemSubject::Heartbeat(name.to_string()))
            && matches_units(&problem.subject, &scope.units)
    }
}

/// Returns whether the problems of units are unknown while this one lasts.
pub(crate) fn hides_other_problems(problem: &Problem) -> bool {
    matches!(problem.kind, ProblemKind::NoQuorum | ProblemKind::ReadFailed)
}

/// A template stands for its instances, with or without its `@`. A timer stands for the service of its name, and so does an
/// expected heartbeat.
pub fn matches_units(subject: &ProblemSubject, patterns: &[String]) -> bool {
    if patterns.is_empty() {
        return true;
    }
    let names: [Option<UnitName>; 2] = match subject {
        ProblemSubject::Unit(unit) => {
            // These are compared exactly, so that `*.timer` selects no service.
            let aliases = [format!("{}.{}", unit.prefix(), unit.suffix()), format!("{}.timer", unit.stem())];
            if aliases.iter().any(|alias| patterns.contains(alias)) {
                return true;
            }
            [Some(unit.clone()), unit.template()]
        }
        ProblemSubject::Heartbeat(name) => {
            [".service", "@.service"].map(|suffix| format!("{name}{suffix}").parse().ok())
        }
        _ => return false,
    };
    let patterns = UnitPatterns::new(patterns);
    names.iter().flatten().any(|name| patterns.matches(name))
}

/// A problem that has lasted long enough, or a rollout. The ledger keeps it until all its channels know of its end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Incident {
    #[serde(flatten)]
    pub topic: Topic,
    pub since: RecordTime,
    pub ended: Option<RecordTime>,
    /// This sender takes the problem to last. Otherwise no further channel is told of it.
    #[serde(skip)]
    pub is_current: bool,
    /// The channels that the incident concerns, each with the time at which it was last reported there.
    pub reported: BTreeMap<ChannelName, Option<RecordTime>>,
    /// The highest [`Problem::escalation`] so far. `None` for a rollout, and in the ledgers of earlier releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub escalation: Option<u64>,
}

impl Incident {
    pub(crate) fn is_escalated_by(&self, topic: &Topic) -> bool {
        let flaps =
            |topic: &Topic| topic.problem().is_some_and(|problem| problem.kind == ProblemKind::Flapping);
        flaps(&self.topic) && !flaps(topic)
            || self.escalation.zip(topic.problem()).is_some_and(|(known, problem)| problem.escalation > known)
    }

    /// Replaces the topic. An escalation makes the incident news for all its channels again.
    pub(crate) fn set_topic(&mut self, topic: Topic) {
        if self.is_escalated_by(&topic) {
            self.reported.values_mut().for_each(|reported_at| *reported_at = None);
        }
        self.escalation = self.escalation.max(topic.problem().map(|problem| problem.escalation));
        self.topic = topic;
    }

    fn is_muted(&self, mutes: &[Mute], now: RecordTime) -> bool {
        mutes.iter().any(|mute| now < mute.until && self.topic.is_within(mute))
    }

    fn is_news_for(&self, name: &ChannelName) -> bool {
        self.reported.get(name).is_some_and(|at| at.is_none() || self.ended.is_some())
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ChannelProgress {
    revision: u32,
    last_message: Option<RecordTime>,
    /// Time since which the channel has had news.
    news_since: Option<RecordTime>,
}

/// `/muster/notify/sent`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ledger {
    pub incidents: BTreeMap<String, Incident>,
    channels: BTreeMap<ChannelName, ChannelProgress>,
    /// The ids of the failed runs that have had their incident.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub failed_runs: BTreeSet<String>,
    /// Ids of the problems that are waiting out their delay, each with its start, so that the next sender continues it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub delayed: BTreeMap<String, RecordTime>,
    /// This sender has read the cluster. A message before that would have only the ends of problems, and would make the
    /// open ones wait for a whole [`Timing::interval`].
    #[serde(skip)]
    pub is_observed: bool,
}

/// The content of one message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Batch {
    /// Depends only on the ledger, so that the next sender repeats an unrecorded message with the same id.
    pub id: String,
    pub channel: ChannelName,
    pub incidents: BTreeMap<String, Incident>,
    /// Number of open problems that the channel knows of, and that the message leaves out.
    pub other_open: usize,
}

impl Ledger {
    /// Assigns the open incidents to their channels, and drops those that no channel waits for.
    pub(crate) fn route(
        &mut self,
        channels: &BTreeMap<ChannelName, Channel>,
        mutes: &[Mute],
        now: RecordTime,
    ) {
        self.channels
            .retain(|name, progress| channels.get(name).is_some_and(|it| it.revision == progress.revision));
        let receivers = || channels.iter().filter(|(_, channel)| channel.format != ChannelFormat::Ping);
        let mut with_news = BTreeSet::new();
        for incident in self.incidents.values_mut() {
            let is_muted = incident.is_muted(mutes, now);
            incident
                .reported
                .retain(|name, at| self.channels.contains_key(name) && (at.is_some() || !is_muted));
            for (name, channel) in receivers().filter(|_| !is_muted) {
                if incident.ended.is_none() && incident.is_current && incident.topic.is_for(name, channel) {
                    incident.reported.entry(name.clone()).or_default();
                }
                with_news.extend(incident.is_news_for(name).then_some(name));
            }
        }
        self.incidents.retain(|_, incident| incident.ended.is_none() || !incident.reported.is_empty());
        for (name, channel) in receivers() {
            let progress = self.channels.entry(name.clone()).or_default();
            progress.revision = channel.revision;
            progress.news_since = with_news.contains(name).then_some(progress.news_since.unwrap_or(now));
        }
    }

    /// Returns the message that is due on a channel. Call [`Self::route`] first.
    pub(crate) fn due_batch(
        &self,
        name: &ChannelName,
        mutes: &[Mute],
        now: RecordTime,
        timing: &Timing,
    ) -> Option<Batch> {
        let progress = self.channels.get(name).filter(|_| self.is_observed)?;
        // A problem that seems to be over waits until that is certain.
        let concerned = self.incidents.iter().filter(|(_, it)| {
            it.reported.contains_key(name)
                && !it.is_muted(mutes, now)
                && (it.is_current || it.ended.is_some())
        });
        let (mut listed, mut known): (Vec<_>, Vec<_>) = concerned.partition(|(_, it)| it.is_news_for(name));
        known.retain(|(_, incident)| incident.topic.problem().is_some());
        let is_urgent = listed.iter().any(|(_, it)| {
            it.ended.is_none()
                && it.topic.problem().is_some_and(|it| it.severity == ProblemSeverity::Critical)
        });
        if !is_urgent && progress.last_message.is_some_and(|last| !has_elapsed(last, timing.interval, now)) {
            return None;
        }
        if known.iter().any(|(_, it)| it.reported[name].is_some_and(|at| has_elapsed(at, timing.repeat, now)))
        {
            listed.append(&mut known);
        } else if listed.is_empty() || !is_urgent && !has_elapsed(progress.news_since?, timing.collect, now) {
            return None;
        }
        let states: Vec<_> =
            listed.iter().map(|(id, incident)| (id, incident.since, incident.ended)).collect();
        let identity =
            serde_json::json!([name, progress.revision, progress.last_message, states]).to_string();
        Some(Batch {
            id: to_hex(&Sha256::digest(identity)[..8]),
            channel: name.clone(),
            incidents: listed.into_iter().map(|(id, incident)| (id.clone(), incident.clone())).collect_map(),
            other_open: known.len(),
        })
    }

    /// Records that `batch` has arrived. An incident that has changed since then remains news.
    pub(crate) fn record_delivery(&mut self, batch: &Batch, now: RecordTime) {
        let Some(progress) = self.channels.get_mut(&batch.channel) else { return };
        (progress.last_message, progress.news_since) = (Some(now), None);
        for (id, sent) in &batch.incidents {
            let Some(incident) = self.incidents.get_mut(id) else { continue };
            if sent.escalation.is_some() && sent.escalation < incident.escalation {
                continue;
            }
            match sent.ended {
                Some(_) => incident.reported.remove(&batch.channel),
                None => incident.reported.insert(batch.channel.clone(), Some(now)),
            };
        }
    }

    /// Records a delivery from before a store outage, unless the channel has had a message since.
    pub(crate) fn record_late_delivery(&mut self, batch: &Batch, at: RecordTime) {
        if self.channels.get(&batch.channel).is_some_and(|progress| progress.last_message < Some(at)) {
            self.record_delivery(batch, at);
        }
    }

    /// Returns the ledger with which a member reports a lost quorum by itself. The channels keep their pace.
    pub(crate) fn without_incidents(&self) -> Self {
        let paced = |progress: &ChannelProgress| ChannelProgress { news_since: None, ..progress.clone() };
        let channels =
            self.channels.iter().map(|(name, progress)| (name.clone(), paced(progress))).collect_map();
        Self { channels, ..Self::default() }
    }

    /// Takes over what a member has reported without a quorum, so that only one sender reports the end.
    pub(crate) fn merge(&mut self, other: &Self) {
        for (name, theirs) in &other.channels {
            let progress = self.channels.entry(name.clone()).or_insert_with(|| theirs.clone());
            progress.last_message = progress.last_message.max(theirs.last_message);
        }
        for (id, theirs) in &other.incidents {
            let incident = self.incidents.entry(id.clone()).or_insert_with(|| theirs.clone());
            incident.ended = None;
            for (name, at) in &theirs.reported {
                let ours = incident.reported.entry(name.clone()).or_default();
                *ours = (*ours).max(*at);
            }
        }
    }

    /// Returns whether the ledgers differ in more than wording. A text with a growing count is not worth a write.
    pub(crate) fn differs_from(&self, other: &Self) -> bool {
        let [ours, theirs] = [self, other].map(|ledger| {
            ledger.incidents.iter().map(|(id, incident)| {
                (id, incident.since, incident.ended, incident.escalation, &incident.reported)
            })
        });
        self.channels != other.channels
            || self.failed_runs != other.failed_runs
            || self.delayed != other.delayed
            || ours.ne(theirs)
    }
}
