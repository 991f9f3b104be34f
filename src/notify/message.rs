//! Words a message, with one paragraph per cause, and fits it to each receiver's format.

use std::collections::BTreeMap;

use jiff::{Timestamp, ZonedDateTime};
use serde::Serialize;
use serde_json::{Value, json};

use muster_base::util::duration::format_duration;
use muster_base::util::text::strip_controls_per_line;
use muster_client::mail::Mail;
use muster_client::webhook::WebhookRequest;
use muster_model::RecordTime;
use muster_model::records::notify::ChannelFormat;
use muster_status::problems::{Problem, ProblemKind, ProblemSubject};

use super::ledger::{Batch, Incident, Topic};

/// Discord counts 2,000 characters, which are at least as many bytes.
const MAX_DISCORD_BYTES: usize = 2000;
/// Slack splits a longer message, and ntfy turns one of 4,096 bytes into an attachment.
const MAX_CHAT_BYTES: usize = 4000;
/// Limit on the text in JSON and in mail.
const MAX_TEXT_BYTES: usize = 64 << 10;
/// Space for the line that counts the omitted problems.
const OMISSION_LINE_BYTES: usize = 80;
/// Limit on the problems that are spelled out for one cause, so that it cannot crowd out the others.
const MAX_LINES_PER_CAUSE: usize = 8;

/// Facts that a problem does not have itself.
#[derive(Clone, Debug, Default)]
pub(crate) struct Details {
    /// A sentence about each cause, such as where a machine's units have moved.
    pub notes: BTreeMap<ProblemSubject, String>,
    /// Last log lines, by the id of the problem.
    pub logs: BTreeMap<String, Vec<String>>,
    /// The machines whose problems have ended because they have left the cluster.
    pub removed: Vec<ProblemSubject>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum MessageState {
    Open,
    Resolved,
    /// The message is only about rollouts.
    Info,
    Test,
}

/// A message in the form that its receiver takes.
pub(super) enum ChannelRequest {
    Webhook(WebhookRequest),
    Mail(Mail),
}

#[derive(Clone, Debug)]
pub struct Message {
    id: String,
    cluster: String,
    state: MessageState,
    /// Lines of the text, each with the number of problems that it stands for.
    lines: Vec<(String, usize)>,
    problems: Vec<Value>,
}

impl Message {
    pub(super) fn test(id: u32, cluster: &str, hostname: &str) -> Self {
        let lines = vec![(format!("This is a test message from Muster on {hostname}."), 0)];
        Self {
            id: format!("test-{id}"),
            cluster: cluster.into(),
            state: MessageState::Test,
            lines,
            problems: Vec::new(),
        }
    }

    pub(super) fn compose(batch: &Batch, details: &Details, cluster: &str, now: &ZonedDateTime) -> Self {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        let mut rollouts = Vec::new();
        for incident in batch.incidents.values() {
            let is_known = incident.reported.get(&batch.channel).is_some_and(Option::is_some);
            match &incident.topic {
                Topic::Problem(problem) => groups
                    .entry((incident.ended.is_some(), is_known, problem.first_cause()))
                    .or_default()
                    .push((problem, incident)),
                Topic::Rollout { start, end } => {
                    let steps = (!is_known)
                        .then_some((start, incident.since))
                        .into_iter()
                        .chain(incident.ended.map(|at| (end, at)));
                    rollouts
                        .extend(steps.map(|(text, at)| (format!("{text} ({}).", format_time(at, now)), 0)));
                }
            }
        }
        let mut groups = Vec::from_iter(groups);
        for (_, group) in &mut groups {
            group.sort_by_key(|(problem, _)| (problem.cause.is_some(), problem.kind));
        }
        groups.sort_by_key(|((has_ended, is_known, _), group)| {
            (*has_ended, *is_known, group[0].0.severity, group[0].0.kind)
        });
        let state = match groups.first() {
            Some(((false, ..), _)) => MessageState::Open,
            Some(_) => MessageState::Resolved,
            None => MessageState::Info,
        };
        let mut paragraphs: Vec<_> = groups
            .iter()
            .map(|((_, is_known, _), group)| paragraph(group, *is_known, details, now))
            .collect();
        paragraphs.extend((!rollouts.is_empty()).then_some(rollouts));
        paragraphs.extend(
            (batch.other_open > 0).then(|| vec![(format!("Other open problems: {}.", batch.other_open), 0)]),
        );
        let problems = groups
            .iter()
            .flat_map(|(_, group)| group)
            .map(|(problem, incident)| problem_json(problem, incident, details));
        let lines = paragraphs.join(&(String::new(), 0));
        Self { id: batch.id.clone(), cluster: cluster.into(), state, lines, problems: problems.collect() }
    }

    pub fn text(&self) -> String {
        self.fit("", MAX_TEXT_BYTES, str::to_string)
    }

    pub fn to_json(&self) -> String {
        json!({"id": self.id, "cluster": self.cluster, "state": self.state, "text": self.text(), "problems": self.problems}).to_string()
    }

    pub(super) fn to_request(&self, format: ChannelFormat) -> ChannelRequest {
        let json = |body: String| WebhookRequest {
            headers: vec![("content-type", "application/json".into())],
            body,
            parameter: None,
        };
        let label = format!("[{}] ", self.cluster);
        ChannelRequest::Webhook(match format {
            ChannelFormat::Json => json(self.to_json()),
            ChannelFormat::Slack => {
                json(json!({"text": self.fit(&label, MAX_CHAT_BYTES, escape_for_slack)}).to_string())
            }
            ChannelFormat::Discord => {
                let content = self.fit(&label, MAX_DISCORD_BYTES, escape_for_discord);
                let request =
                    json(json!({"content": content, "allowed_mentions": {"parse": []}}).to_string());
                // Otherwise Discord answers before it has saved the message, and reports no failure.
                WebhookRequest { parameter: Some(("wait", "true")), ..request }
            }
            ChannelFormat::Ntfy => {
                let (word, priority) = match self.state {
                    MessageState::Open => ("problem", 4),
                    MessageState::Resolved => ("resolved", 3),
                    MessageState::Test => ("test", 3),
                    MessageState::Info => ("rollout", 2),
                };
                let headers = vec![
                    ("content-type", "text/plain; charset=utf-8".into()),
                    ("x-title", format!("{}: {word}", self.cluster)),
                    ("x-priority", priority.to_string()),
                ];
                WebhookRequest {
                    headers,
                    body: self.fit("", MAX_CHAT_BYTES, str::to_string),
                    parameter: None,
                }
            }
            ChannelFormat::Mail => return ChannelRequest::Mail(self.to_mail(&label)),
            ChannelFormat::Ping => WebhookRequest::default(),
        })
    }

    /// The subject is the first line, after the number of problems if there are several.
    fn to_mail(&self, label: &str) -> Mail {
        let (text, count) = (self.text(), self.problems.len());
        let count = if count > 1 { format!("(1 of {count}) ") } else { String::new() };
        let subject = format!("{label}{count}{}", text.lines().next().unwrap_or_default());
        Mail { id: self.id.clone(), subject, text }
    }

    /// Returns as many whole lines as fit in `max_bytes` after escaping, and counts the problems of the others.
    fn fit(&self, label: &str, max_bytes: usize, escape: fn(&str) -> String) -> String {
        let mut text = escape(label);
        for (index, (line, _)) in self.lines.iter().enumerate() {
            let line = escape(&strip_controls_per_line(line));
            if text.len() + line.len() + OMISSION_LINE_BYTES > max_bytes {
                return text + &omission_line(self.lines[index..].iter().map(|(_, count)| count).sum());
            }
            text += &(line + "\n");
        }
        text.trim_end().into()
    }
}

fn omission_line(count: usize) -> String {
    if count == 0 { "…".into() } else { format!("… and {count} more; see muster status --all") }
}

/// Describes problems that have the same cause and state. The cause comes first.
fn paragraph(
    group: &[(&Problem, &Incident)],
    is_known: bool,
    details: &Details,
    now: &ZonedDateTime,
) -> Vec<(String, usize)> {
    let (first, incident) = group[0];
    let (text, since) = (&first.text, format_time(incident.since, now));
    let reminder = if is_known { "Still open: " } else { "" };
    let mut headline = match (incident.ended, first.kind) {
        (Some(ended), _) => {
            let duration = format_duration(incident.since.age_seconds(ended.into()));
            format!(
                "Resolved at {}, after {duration}: {}.",
                format_time(ended, now),
                ended_text(first, details)
            )
        }
        (None, ProblemKind::MachineUnreachable | ProblemKind::MemberUnreachable) => {
            format!("{reminder}{} since {since}.", text.replacen(" is ", " has been ", 1))
        }
        (None, _) => format!("{reminder}{text} (since {since})."),
    };
    let is_open = incident.ended.is_none();
    headline
        .extend(details.notes.get(first.first_cause()).filter(|_| is_open).map(|note| format!(" {note}")));
    let (mut headline, mut lines) = (Some(headline), Vec::new());
    let (listed, omitted) = group.split_at(group.len().min(MAX_LINES_PER_CAUSE));
    for (problem, _) in listed {
        let text = if is_open {
            problem.text.clone()
        } else {
            format!("Resolved: {}", ended_text(problem, details))
        };
        lines.push((headline.take().unwrap_or(text + "."), 1));
        lines.extend(
            details.logs.get(&problem.id).into_iter().flatten().map(|line| (format!("  | {line}"), 0)),
        );
    }
    lines.extend(
        (!omitted.is_empty())
            .then(|| (format!("… and {} more with this cause.", omitted.len()), omitted.len())),
    );
    lines.extend((is_open && !first.command.is_empty()).then(|| (format!("Next: {}", first.command), 0)));
    lines
}

/// The subject may have been removed instead of repaired, so the text does not call it healthy.
fn ended_text(problem: &Problem, details: &Details) -> String {
    match problem.kind {
        ProblemKind::MachineUnreachable | ProblemKind::MemberUnreachable
            if details.removed.contains(problem.first_cause()) =>
        {
            problem.text.replacen(" is unreachable", " was removed", 1)
        }
        ProblemKind::MachineUnreachable | ProblemKind::MemberUnreachable => {
            problem.text.replacen(" is ", " is no longer ", 1)
        }
        _ => problem.text.clone(),
    }
}

fn problem_json(problem: &Problem, incident: &Incident, details: &Details) -> Value {
    let mut value = json!(problem);
    value["state"] =
        json!(if incident.ended.is_some() { MessageState::Resolved } else { MessageState::Open });
    value["since"] = json!(incident.since);
    value["ended"] = json!(incident.ended);
    if let Some(lines) = details.logs.get(&problem.id) {
        value["logs"] = json!(lines);
    }
    value
}

fn format_time(time: RecordTime, now: &ZonedDateTime) -> String {
    let time = Timestamp::from(time).to_zoned_datetime(now.time_zone().clone());
    time.strftime(if time.date() == now.date() { "%H:%M %Z" } else { "%Y-%m-%d %H:%M %Z" }).to_string()
}

fn escape_for_slack(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

/// Escapes Markdown, so that a unit's name or output cannot form a link or hide text.
fn escape_for_discord(text: &str) -> String {
    text.chars().flat_map(|it| "\\*_~`|[<".contains(it).then_some('\\').into_iter().chain([it])).collect()
}
