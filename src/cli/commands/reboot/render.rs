//! Formats a reboot group's status as text.

use jiff::Timestamp;
use unicode_width::UnicodeWidthStr;

use muster_base::clock::wall_time;
use muster_base::ids::MachineId;
use muster_cluster::MachineLookup;
use muster_model::RecordTime;
use muster_reboot::overview::{MachineRebootStatus, RebootGroupStatus};
use muster_status::problems::reboot_request_command_line;

use crate::terminal::{screen, table};

pub(super) fn format_group_status(overview: &RebootGroupStatus, lookup: &MachineLookup) -> String {
    let percentage = overview
        .max_percentage
        .as_ref()
        .map(|percentage| format!(" ({percentage} of the group)"))
        .unwrap_or_default();
    let mut text = format!("Available: {}\nMax: {}{percentage}\n", overview.free_slots, overview.max);
    text.push_str(&format_reboot_notices(overview, lookup));
    if !overview.machines.is_empty() {
        text.push('\n');
        text.push_str(&format_machine_table(overview, lookup, wall_time()));
    }
    text.push_str(&format_machine_pauses(overview, lookup));
    for (id, notes) in &overview.notes {
        text.extend(notes.iter().map(|note| format!("{} {note}\n", lookup.display_name(id))));
    }
    for (id, other_managers) in &overview.other_reboot_managers {
        let (name, other_managers) = (lookup.display_name(id), other_managers.join(", "));
        text.push_str(&format!(
            "\n{name} is also rebooted by {other_managers}; keep only one reboot manager enabled\n"
        ));
    }
    text
}

/// Formats one line if the group's reboots are paused, and one line for each machine that needs a manual reboot.
pub(crate) fn format_reboot_notices(overview: &RebootGroupStatus, known: &MachineLookup) -> String {
    let paused = overview
        .pause_reason
        .iter()
        .map(|why| format!("Paused: {why}{}\n", format_pause_end(overview.paused_until)));
    let required = overview.required_reboots.iter().map(|(id, required)| {
        let name = known.display_name(id);
        format!(
            "{name} needs a reboot: {}; run: {}\n",
            required.reason,
            reboot_request_command_line(&overview.group, &name)
        )
    });
    let patch = overview.patch.iter().map(|patch| format!("{}\n", patch.text));
    paused.chain(patch).chain(required).collect()
}

/// Returns ", until TIME" for a pause that has an end time, or an empty string otherwise.
pub(super) fn format_pause_end(until: Option<RecordTime>) -> String {
    until.map(|until| format!(", until {}", format_local_time(until.into()))).unwrap_or_default()
}

pub(super) fn format_local_time(time: Timestamp) -> String {
    time.to_zoned_datetime(jiff::tz::TimeZone::system()).strftime("%a %Y-%m-%d %H:%M %Z").to_string()
}

/// Returns one line per paused machine.
pub(super) fn format_machine_pauses(overview: &RebootGroupStatus, lookup: &MachineLookup) -> String {
    let line = |(id, reason): (&MachineId, &String)| {
        let name = lookup.display_name(id);
        let end = format_pause_end(overview.machine_pause_ends.get(id).copied());
        format!("Reboots of {name} are paused: {reason}{end} (muster reboot resume --machine {name})\n")
    };
    overview.machine_pause_reasons.iter().map(line).collect()
}

/// Formats the table of lock holders and pending reboots.
pub(crate) fn format_machine_table(
    overview: &RebootGroupStatus,
    known: &MachineLookup,
    now: Timestamp,
) -> String {
    let rows: Vec<Vec<String>> = overview
        .machines
        .iter()
        .map(|line| {
            vec![
                known.display_name(&line.machine),
                if line.holds_lock { "held".into() } else { String::new() },
                line.phase.clone(),
                line.since.map(|since| table::format_duration(since.age_seconds(now))).unwrap_or_default(),
                line.reason.clone().unwrap_or_default(),
                line.wait_reason.as_deref().map(|why| known.replace_ids_with_names(why)).unwrap_or_default(),
                note_cell(line, overview.external_holders.contains(&line.machine)).into(),
            ]
        })
        .collect();
    fit_machine_table(&rows, screen::usable_width())
}

/// Moves the last two columns below their row if the table is wider than `width`, so that they are never shortened.
fn fit_machine_table(rows: &[Vec<String>], width: Option<usize>) -> String {
    const COLUMNS: [&str; 7] = ["MACHINE", "LOCK", "PHASE", "AGE", "REASON", "BLOCKED BY", "NOTE"];
    const KEPT_COLUMNS: usize = 5;
    let wide = table::render_untruncated(&COLUMNS, rows);
    let Some(width) = width.filter(|width| wide.lines().any(|line| line.width() > *width)) else {
        return wide;
    };
    let mut lines = table::render_lines(&COLUMNS[..KEPT_COLUMNS], rows, Some(width));
    for (line, row) in lines.iter_mut().skip(1).zip(rows) {
        for (title, cell) in COLUMNS.iter().zip(row).skip(KEPT_COLUMNS).filter(|(_, cell)| !cell.is_empty()) {
            let text = format!("{}: {}", title.to_lowercase(), cell.replace(char::is_control, " "));
            line.extend(
                table::wrap_text(&text, width.saturating_sub(2)).iter().map(|part| format!("  {part}\n")),
            );
        }
    }
    lines.concat()
}

fn note_cell(status: &MachineRebootStatus, is_external: bool) -> &'static str {
    match (status.stuck, status.holds_lock && !status.present) {
        (true, _) => "blocks the rollout",
        (false, true) if is_external => "FleetLock or locksmith client; releases its slot after its reboot",
        (false, true) => "unreachable; if it will not return, run `muster reboot unlock` to free its slot",
        (false, false) => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(text: &str) -> Timestamp {
        text.parse().unwrap()
    }

    #[test]
    fn a_narrow_terminal_shows_the_whole_blocker() {
        let blocker =
            "the store would lose its quorum: 1 of 3 members would remain, 2 are needed (m3 unreachable)";
        let row = ["m1/8cd4acaf", "", "waiting-for-lock", "1m30s", "new kernel", blocker, ""];
        let text = fit_machine_table(&[row.map(String::from).into()], Some(78));
        assert!(
            text.lines().all(|line| line.len() <= 78) && text.replace("\n  ", " ").contains(blocker),
            "{text}"
        );
    }

    #[test]
    fn a_free_lock_is_two_lines() {
        let free = RebootGroupStatus {
            group: "default".into(),
            free_slots: 1,
            max: 1,
            machines: vec![],
            ..RebootGroupStatus::default()
        };
        assert_eq!(format_group_status(&free, &MachineLookup::default()), "Available: 1\nMax: 1\n");
    }

    #[test]
    fn waiting_machine_shows_its_reason() {
        let id: MachineId = "8cd4acaff41c4de68c0a81e5d0070daa".parse().unwrap();
        let line = MachineRebootStatus {
            stored_phase: Default::default(),
            is_obstructed: false,
            is_cancellable: false,
            machine: id.clone(),
            hostname: None,
            holds_lock: true,
            phase: "checking".into(),
            since: Some(RecordTime::new(at("2026-01-31T12:00:00Z"))),
            reason: Some("kernel".into()),
            wait_reason: Some("the system state is degraded".into()),
            present: true,
            stuck: true,
        };
        let held = RebootGroupStatus {
            group: "default".into(),
            free_slots: 0,
            max: 1,
            machines: vec![line],
            ..RebootGroupStatus::default()
        };
        let info =
            serde_json::from_str(&format!(r#"{{"id":"{id}","hostname":"m1","boot_id":"b"}}"#)).unwrap();
        assert_eq!(
            format_machine_table(
                &held,
                &MachineLookup::from_present_machines([(&id, &info)]),
                at("2026-01-31T12:01:30Z")
            ),
            "MACHINE      LOCK  PHASE     AGE    REASON  BLOCKED BY                    NOTE\n\
             m1/8cd4acaf  held  checking  1m30s  kernel  the system state is degraded  blocks the rollout\n"
        );
    }
}
