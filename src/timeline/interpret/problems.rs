//! The beginnings and ends of those problems that have no kind of event of their own.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;

use muster_cluster::Snapshot;
use muster_model::journal::{ObservedProblem, TimelineKey};
use muster_model::records::host::{HostFindings, HostUnitReport};
use muster_model::withdrawal::LastCopyWait;

use super::change::{RecordChange, str_or_empty};
use super::compared_states::systemd_state;
use crate::event::{EventKind, Severity, State, TimelineEvent};

/// The problems that one value of a record shows. The key is the text for a problem's end, and identifies the problem.
/// The value is the text for its beginning, and its reason.
type ShownProblems = BTreeMap<String, (String, String)>;

pub(super) fn observed_problem_event(
    blank: TimelineEvent,
    text: &str,
    problem: ObservedProblem,
) -> TimelineEvent {
    match problem {
        ObservedProblem::Warning => blank.with_kind(EventKind::ProblemBegan, text).into_warning(),
        ObservedProblem::Error => blank.with_kind(EventKind::ProblemBegan, text).into_error(),
        ObservedProblem::Ended => blank.with_kind(EventKind::ProblemEnded, text),
    }
}

pub(super) fn problem_events(change: &RecordChange, key: TimelineKey<'_>) -> Vec<TimelineEvent> {
    let raw = change.raw;
    if key == TimelineKey::SenderAlive {
        return Vec::from_iter(sender_event(change));
    }
    let [old, new] = [(&change.old, &raw.prev_value), (&change.new, &raw.value)].map(|(record, text)| {
        let mut problems = shown_problems(change, key, record);
        problems.extend(shown_host_problems(change, key, record));
        problems.extend(text.as_ref().and_then(|text| parse_problem(&raw.key, text)));
        problems
    });
    let (unit, machine) = match key {
        TimelineKey::UnitState { machine, unit } => (Some(unit), Some(machine)),
        TimelineKey::Unit(unit)
        | TimelineKey::Placement(unit)
        | TimelineKey::StepWait(unit)
        | TimelineKey::Home(unit) => (Some(unit), None),
        TimelineKey::MachineInfo(id)
        | TimelineKey::RefusedMachine(id)
        | TimelineKey::Reboot(id)
        | TimelineKey::RebootdInfo(id) => (None, Some(id)),
        _ => (None, None),
    };
    let event = |kind, text: &String| TimelineEvent {
        unit: unit.map(Into::into),
        machine: machine.map(Into::into),
        ..change.event(kind, text.clone())
    };
    // Of a machine's info, only a disk shortage has no reason.
    let is_warning = |reason: &str| matches!(key, TimelineKey::MachineInfo(_)) && reason.is_empty();
    let began = new.iter().filter(|(end_text, _)| !old.contains_key(*end_text)).map(|(_, (text, reason))| {
        let severity = if is_warning(reason) { Severity::Warning } else { Severity::Error };
        TimelineEvent { severity, ..event(EventKind::ProblemBegan, text).with_reason(reason) }
    });
    let ended = old.keys().filter(|end_text| !new.contains_key(*end_text));
    ended.map(|end_text| event(EventKind::ProblemEnded, end_text)).chain(began).collect()
}

fn parse_problem(key: &str, value: &str) -> Option<(String, (String, String))> {
    let invalid = Snapshot::from_values([(key, value)]).invalid.into_values().next()?;
    Some((format!("the record {key} is no longer invalid"), (invalid.to_string(), String::new())))
}

fn shown_problems(change: &RecordChange, key: TimelineKey<'_>, record: &Value) -> ShownProblems {
    let mut problems = ShownProblems::new();
    let mut add = |subject: String, [state, end]: [&str; 2], reason: &str| {
        problems.insert(format!("{subject} {end}"), (format!("{subject} {state}"), reason.into()));
    };
    let list = |value: &'_ Value| value.as_array().cloned().unwrap_or_default();
    if let (TimelineKey::UnitState { machine, unit }, Some(address)) =
        (key, record["refusing_address"].as_str())
    {
        let subject = format!("the address {address} of {unit} on {}", change.hostname(machine));
        add(subject, ["refuses clients", "no longer refuses clients"], "");
    }
    match key {
        TimelineKey::UnitState { machine, unit }
            if record["problem"].is_string() && systemd_state(record) == Some(State::Running) =>
        {
            let subject = format!("the last change of {unit} on {}", change.hostname(machine));
            add(subject, ["cannot be applied", "is no longer held up"], str_or_empty(&record["problem"]));
        }
        TimelineKey::MachineInfo(id) => {
            for shortage in list(&record["disk_shortages"]) {
                let [path, resource] =
                    ["mount_point", "resource"].map(|field| str_or_empty(&shortage[field]));
                let texts = [format!("is running out of {resource}"), format!("has enough {resource} again")];
                add(format!("the file system {path} of {}", change.hostname(id)), [&texts[0], &texts[1]], "");
            }
        }
        TimelineKey::RefusedMachine(id) if record.is_object() => {
            let reason = format!("it has the same machine-id as {}", change.hostname(id));
            add(
                str_or_empty(&record["hostname"]).into(),
                ["was refused", "no longer counts as refused"],
                &reason,
            );
        }
        TimelineKey::StepWait(unit) if record["is_broken"] == true => {
            if let Ok(wait) = LastCopyWait::deserialize(record) {
                let reason = format!("waiting for {}", wait.reason());
                add(format!("the {} of {unit}", wait.step), ["is blocked", "is no longer blocked"], &reason);
            }
        }
        TimelineKey::Home(unit) if record["not_copied_from"].is_string() => {
            add(unit.into(), ["has moved without its data", "no longer misses its data"], "");
        }
        TimelineKey::Reboot(id)
            if matches!(record["blocker_kind"].as_str(), Some("last-copy" | "lasting")) =>
        {
            let subject = format!("the reboot of {}", change.hostname(id));
            add(subject, ["is blocked", "is no longer blocked"], str_or_empty(&record["waits_for"]));
        }
        TimelineKey::Reboot(id) if record["pre_hook_failure"].is_string() => {
            let subject = format!("the reboot of {}", change.hostname(id));
            add(subject, ["is blocked", "is no longer blocked"], str_or_empty(&record["pre_hook_failure"]));
        }
        TimelineKey::PatchProgress(_) => {
            for missed in list(&record["missed"]) {
                for id in list(&missed["machines"]) {
                    let texts = ["lacks scheduled updates", "no longer lacks scheduled updates"];
                    add(change.hostname(str_or_empty(&id)), texts, str_or_empty(&missed["reason"]));
                }
            }
        }
        TimelineKey::Delivery(channel) if record["retry"]["is_problem"] == true => {
            let reason = str_or_empty(&record["last_error"]["text"]);
            add(format!("notification channel {channel}"), ["is failing", "no longer fails"], reason);
        }
        _ => {}
    }
    problems
}

fn shown_host_problems(change: &RecordChange, key: TimelineKey<'_>, record: &Value) -> ShownProblems {
    let mut problems = ShownProblems::new();
    match key {
        TimelineKey::MachineInfo(id) => {
            let host = change.hostname(id);
            for (unit, fault) in HostUnitReport::deserialize(&record["host_units"]).unwrap_or_default().faults
            {
                let text = format!("{unit} {} on {host}", fault.predicate());
                problems.insert(format!("{unit} no longer counts as failed on {host}"), (text, fault.detail));
            }
        }
        TimelineKey::RebootdInfo(_) => {
            let host = str_or_empty(&record["hostname"]);
            let findings = HostFindings::deserialize(&record["host"]).unwrap_or_default();
            for (unit, lost) in findings.lost_units {
                let began = (format!("{unit} is down on {host}"), lost.cause.describe().into());
                problems.insert(format!("{unit} no longer counts as down on {host}"), began);
            }
            for (source, reason) in findings.failed_sources {
                let began = (format!("{host} gets no updates from {source}"), reason);
                problems.insert(format!("{source} no longer fails on {host}"), began);
            }
        }
        _ => {}
    }
    problems
}

/// The sender's key also expires after the last channel has been removed, which the journal cannot tell here.
fn sender_event(change: &RecordChange) -> Option<TimelineEvent> {
    if change.raw.is_removal() {
        let text = "no muster-notify.service sends notifications any more";
        return Some(change.event(EventKind::ProblemBegan, text.into()).into_warning());
    }
    change
        .is_new()
        .then(|| change.event(EventKind::ProblemEnded, "muster-notify.service sends notifications".into()))
}
