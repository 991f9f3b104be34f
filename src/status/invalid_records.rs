//! Explains records that cannot be parsed: what follows from each, and how to repair it.

use std::collections::BTreeMap;

use muster_base::util::text::shell_word;
use muster_cluster::{Invalid, RecordKey, Snapshot};
use muster_config::ClientApi;
use muster_model::bounded;

const MAX_LISTED_RECORDS: usize = 20;

/// Returns the invalid records, the first of each author first, so that one machine's cannot hide all others.
pub(crate) fn invalid_records_in_turns(snapshot: &Snapshot) -> Vec<&Invalid> {
    let (mut counts, mut records) = (BTreeMap::new(), Vec::new());
    for invalid in snapshot.invalid.values() {
        let count = counts.entry(RecordKey::author(&invalid.key)).or_insert(0_usize);
        *count += 1;
        records.push((*count, invalid));
    }
    if records.len() > MAX_LISTED_RECORDS {
        records.sort_by_key(|(turn, _)| *turn);
    }
    records.into_iter().map(|(_, invalid)| invalid).collect()
}

/// Returns a sentence for each invalid record, with the record's kind. Beyond a limit, one sentence counts the rest.
pub fn invalid_record_problems(snapshot: &Snapshot) -> Vec<(Option<RecordKey>, String)> {
    let listed = invalid_records_in_turns(snapshot).into_iter().take(MAX_LISTED_RECORDS);
    let omitted = snapshot.invalid.len().saturating_sub(MAX_LISTED_RECORDS);
    let rest = (omitted > 0)
        .then(|| (None, format!("{omitted} more records cannot be parsed; repair the others to see them")));
    listed
        .map(|invalid| (RecordKey::parse(&invalid.key), describe_invalid_record(invalid, snapshot.api)))
        .chain(rest)
        .collect()
}

pub fn describe_invalid_record(invalid: &Invalid, api: ClientApi) -> String {
    format!("{invalid}; {}", repair_advice(&invalid.key, api))
}

/// Returns the effect of an invalid record at `key`, and the next command. Advises removal only if that stops no unit and
/// lifts no fence or revocation.
pub fn repair_advice(key: &str, api: ClientApi) -> String {
    use RecordKey::*;
    let word = shell_word(&bounded::line(key, bounded::MAX_TEXT_BYTES));
    let (delete, history, write) = match api {
        ClientApi::V2 => ("rm", "history", "set"),
        ClientApi::V3 => ("del", "get --rev REVISION", "put"),
    };
    let remove = format!("correct it, or run `muster kv {delete} {word}`");
    let restore = format!(
        "find its last valid value with `muster kv {history} {word}`, and write it with `muster kv {write}`"
    );
    let restart = |service| format!("run `systemctl restart {service}` on that machine");
    let (effect, repair) = match RecordKey::parse(key) {
        Some(Unit(_)) => ("the unit is left unchanged", restore),
        Some(Placement(_)) => ("the unit is left unchanged", remove),
        Some(Settings(_)) => ("the machine counts as cordoned", remove),
        Some(Secret(_)) => ("no machine can fetch the secret", restore),
        Some(Machine(_)) => ("the machine counts as unreachable", restart("muster-agent")),
        Some(State(_) | AdoptionReport(_)) => ("the unit does not count as running", restart("muster-agent")),
        Some(Assignment(_) | RunAssignment(_)) => ("the machine cannot follow it", restore),
        Some(ImageDigests) => ("the container cannot start", remove),
        Some(Budget(_)) => ("moves, updates and reboots are blocked", remove),
        Some(Reboot(_)) => ("the machine counts as rebooting", remove),
        Some(RebootPause) => ("reboots are blocked", remove),
        Some(RebootPolicy) => ("reboots are blocked", restore),
        Some(PatchOrder | PatchSchedule | PatchProgress) => ("the patch rollout cannot continue", restore),
        Some(PatchReport | PatchPackages) => ("the machine cannot be patched", restore),
        Some(RebootdInfo) => ("the record is ignored", restart("muster-rebootd")),
        Some(Run | RunExecution) => ("the run may not finish", restore),
        Some(Admission(_) | Revocation(_) | Authority | StoreNodes) => {
            ("certificates may not be issued or renewed", restore)
        }
        _ => ("the record cannot be used", remove),
    };
    format!("{effect}; {repair}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problems_are_limited_and_name_a_command_of_the_api_in_use() {
        let mut snapshot = Snapshot::from_values(
            (0..MAX_LISTED_RECORDS + 2).map(|number| (format!("/muster/settings/m{number}"), "{")),
        );
        for (api, command) in [(ClientApi::V2, "rm"), (ClientApi::V3, "del")] {
            snapshot.api = api;
            let problems = invalid_record_problems(&snapshot);
            assert!(problems[0].1.ends_with(&format!("`muster kv {command} /muster/settings/m0`")));
            assert!(problems[MAX_LISTED_RECORDS].1.starts_with("2 more records"));
        }
    }
}
