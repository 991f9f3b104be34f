//! Explains records that cannot be parsed: what follows from each, and how to repair it.

use crate::cluster::{Invalid, RecordKey, Snapshot};

const MAX_LISTED_RECORDS: usize = 20;

/// Returns a sentence for each invalid record, with the record's kind. Beyond a limit, one sentence counts the rest.
pub fn invalid_record_problems(snapshot: &Snapshot) -> Vec<(Option<RecordKey>, String)> {
    let listed = snapshot.invalid.values().take(MAX_LISTED_RECORDS);
    let omitted = snapshot.invalid.len().saturating_sub(MAX_LISTED_RECORDS);
    let rest = (omitted > 0)
        .then(|| (None, format!("{omitted} more records cannot be parsed; repair the others to see them")));
    listed
        .map(|invalid| (RecordKey::parse(&invalid.key), describe_invalid_record(invalid)))
        .chain(rest)
        .collect()
}

pub fn describe_invalid_record(invalid: &Invalid) -> String {
    format!("{invalid}; {}", repair_advice(&invalid.key))
}

/// Returns the effect of an invalid record at `key`, and the next command. Advises removal only if that stops no unit and
/// lifts no fence or revocation.
pub fn repair_advice(key: &str) -> String {
    use RecordKey::*;
    let word = shell_word(key);
    let remove = format!("correct it, or run `muster kv rm {word}`");
    let restore = format!(
        "find its last valid value with `muster kv history {word}`, and write it with `muster kv set`"
    );
    let restart = |service| format!("run `systemctl restart {service}` on that machine");
    let (effect, repair) = match RecordKey::parse(key) {
        Some(Unit(_)) => ("the unit is left unchanged", restore),
        Some(Placement(_)) => ("the unit is left unchanged", remove),
        Some(Settings(_)) => ("the machine counts as cordoned", remove),
        Some(Machine(_)) => ("the machine counts as absent", restart("muster-agent")),
        Some(State(_) | AdoptionReport(_)) => ("the unit does not count as running", restart("muster-agent")),
        Some(Assignment(_) | RunAssignment(_)) => ("the machine cannot follow it", restore),
        Some(Budget(_)) => ("moves, updates and reboots are blocked", remove),
        Some(Reboot(_)) => ("the machine counts as rebooting", remove),
        Some(RebootPause) => ("reboots are blocked", remove),
        Some(RebootPolicy) => ("reboots are blocked", restore),
        Some(PatchOrder | PatchSchedule | PatchProgress | PatchReport | PatchPackages) => {
            ("the patch rollout cannot continue", restore)
        }
        Some(RebootdInfo) => ("the record is ignored", restart("muster-rebootd")),
        Some(Run | RunExecution) => ("the run may not finish", restore),
        Some(Admission(_) | Revocation(_) | Authority | StoreNodes) => {
            ("certificates may not be issued or renewed", restore)
        }
        _ => ("the record cannot be used", remove),
    };
    format!("{effect}; {repair}")
}

/// Quotes a key for a shell command. Key names are untrusted.
pub fn shell_word(key: &str) -> String {
    let is_plain =
        key.chars().all(|character| character.is_ascii_alphanumeric() || "/-_.@:".contains(character));
    if is_plain { key.into() } else { format!("'{}'", key.replace('\'', r"'\''")) }
}
