//! Formats patch plans and rollouts.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;

use muster_base::clock::wall_time;
use muster_model::RecordTime;
use muster_model::records::patch::{PatchSchedule, REMOVED_VERSION, RolloutOptions, RolloutProgress};
use muster_model::records::reboot::group_flag;
use muster_status::patch::{PatchMachineRow, PatchStatus};

use crate::terminal::table;
use crate::{Failure, Format};

pub(super) const NO_SCHEDULER_NOTE: &str = "no scheduler has taken up the rollout yet; it needs a muster-agent of this version that holds the scheduler lease";
/// A working scheduler takes up a rollout within this time.
const USUAL_TAKE_UP_SECONDS: u64 = 5;
/// Number of failed machines whose output is printed. A broken repository fails all machines alike.
const MAX_DETAILED_FAILURES: usize = 3;

pub(super) fn print_status(status: &PatchStatus, output: Format) -> Result<(), Failure> {
    if output == Format::Json {
        jsonln!(json!(status));
        return Ok(());
    }
    let schedule = format_schedules(status);
    let Some(rollout) = &status.rollout else {
        out!("group {} has had no patch rollout\n{schedule}", status.group);
        return Ok(());
    };
    let seconds = rollout.stage_since.age_seconds(wall_time());
    let age = table::format_duration(seconds);
    outln!(
        "{}\n{}; in this stage for {age}\n{schedule}",
        rollout.describe(),
        format_options(&rollout.order.options)
    );
    if status.awaits_scheduler && seconds >= USUAL_TAKE_UP_SECONDS {
        outln!("{NO_SCHEDULER_NOTE}\n");
    }
    if !status.packages.is_empty() && (rollout.is_plan() || output == Format::Extended) {
        let rows = status.packages.iter().map(|it| {
            let notes =
                [it.is_security.then_some("security"), (!it.has_canary).then_some("no canary has it")];
            vec![
                it.name.clone(),
                it.version.clone(),
                it.platform.clone(),
                it.machines.len().to_string(),
                Vec::from_iter(notes.into_iter().flatten()).join("; "),
            ]
        });
        outln!(
            "{}",
            table::render(&["PACKAGE", "VERSION", "PLATFORM", "MACHINES", "NOTE"], &Vec::from_iter(rows))
        );
    }
    let rows = status.machines.iter().map(|row| {
        let wave = row.wave.map(|wave| wave.to_string()).unwrap_or_default();
        vec![machine_name(row), wave, row.state.clone(), note_with_names(status, row)]
    });
    out!("{}", table::render(&["MACHINE", "WAVE", "STATE", "NOTE"], &Vec::from_iter(rows)));
    if !status.packages.is_empty() {
        // A package has a row for each platform.
        let (security, other): (Vec<_>, Vec<_>) =
            status.packages.iter().filter(|it| it.version != REMOVED_VERSION).partition(|it| it.is_security);
        let [security, other] =
            [security, other].map(|rows| BTreeSet::from_iter(rows.iter().map(|package| &package.name)).len());
        outln!("Updates: {security} security, {other} other");
    }
    print_remarks(status, rollout)?;
    out!("{}{}", format_failures(status, rollout), format_unresolved_stop(rollout).unwrap_or_default());
    if rollout.is_plan() && !rollout.waves.is_empty() {
        outln!("\nNext: {} --if-plan {}", command_line(&status.group, "start"), rollout.order.number);
    }
    Ok(())
}

fn print_remarks(status: &PatchStatus, rollout: &RolloutProgress) -> Result<(), Failure> {
    if !rollout.order.options.allow_removals && status.machines.iter().any(|row| !row.kept_back.is_empty()) {
        outln!("An update that must remove a package needs --allow-removals");
    }
    let mut remarks: BTreeMap<&String, Vec<&str>> = BTreeMap::new();
    for row in &status.machines {
        row.remarks.iter().for_each(|remark| remarks.entry(remark).or_default().push(&row.hostname));
    }
    for (remark, hostnames) in remarks {
        outln!("{}: {remark}", hostnames.join(", "));
    }
    for row in status.machines.iter().filter(|row| !row.other_installers.is_empty()) {
        outln!(
            "{} also gets updates from {}, which bypasses the waves",
            machine_name(row),
            row.other_installers.join(", ")
        );
    }
    Ok(())
}

/// Formats the packages and last output of the failed machines, and what to do about a stopped rollout.
pub(super) fn format_failures(status: &PatchStatus, rollout: &RolloutProgress) -> String {
    let culprit = rollout.stop.as_ref().and_then(|stop| stop.machine.as_ref());
    let failed = status.machines.iter().filter(|row| Some(&row.machine) == culprit || !row.output.is_empty());
    let mut text = String::new();
    for row in failed.take(MAX_DETAILED_FAILURES) {
        let packages = status.packages.iter().filter(|it| it.machines.contains(&row.machine));
        let packages: Vec<String> = packages.map(|it| format!("{} {}", it.name, it.version)).collect();
        if !packages.is_empty() {
            text += &format!("\nPackages of {}: {}\n", machine_name(row), packages.join(", "));
        }
        if !row.output.is_empty() {
            text += &format!("\nLast output on {}:\n  {}\n", machine_name(row), row.output.join("\n  "));
        }
    }
    if rollout.stop.is_some() && !rollout.is_plan() {
        let [resume, cancel] = ["resume", "cancel"].map(|verb| command_line(&status.group, verb));
        text += &format!(
            "\nNext: `{resume}` retries, with `--skip MACHINE` without that machine; `{cancel}` gives up\n"
        );
    }
    text
}

pub(super) fn format_options(options: &RolloutOptions) -> String {
    let waves: Vec<String> = options.waves.iter().map(ToString::to_string).collect();
    let canary: String =
        options.canary.iter().map(|(key, value)| format!(", canary {key}={value}")).collect();
    let kernels = if options.remove_old_kernels { ", removing old kernels" } else { "" };
    let removals = if options.allow_removals { ", allowing removals" } else { "" };
    let kind = if options.updates.is_all() { "" } else { "security updates, " };
    format!(
        "{kind}waves {}, soak {}{canary}{kernels}{removals}",
        waves.join(","),
        humantime::format_duration(options.soak())
    )
}

/// Formats a line for each schedule.
pub(super) fn format_schedules(status: &PatchStatus) -> String {
    let line = |(schedule, next_time): (&Option<PatchSchedule>, Option<RecordTime>)| {
        let PatchSchedule { times, options } = schedule.as_ref()?;
        let next = match next_time {
            Some(time) => format!("next at {time}"),
            None if status.rollout.as_ref().is_some_and(RolloutProgress::is_active) => {
                "blocked by the current rollout".into()
            }
            None => "no further time".into(),
        };
        Some(format!(
            "Schedule: {} ({}), {}; {next}\n",
            times.calendar,
            times.time_zone,
            format_options(options)
        ))
    };
    [(&status.schedule, status.next_scheduled), (&status.security_schedule, status.next_security_scheduled)]
        .into_iter()
        .filter_map(line)
        .collect()
}

pub(super) fn machine_name(row: &PatchMachineRow) -> String {
    format!("{}/{}", row.hostname, row.machine.short())
}

pub(super) fn note_with_names(status: &PatchStatus, row: &PatchMachineRow) -> String {
    let named = status
        .machines
        .iter()
        .filter(|it| it.machine.as_str() != it.machine.short() && row.note.contains(it.machine.as_str()));
    named.fold(row.note.clone(), |note, other| note.replace(other.machine.as_str(), &machine_name(other)))
}

pub(super) fn command_line(group: &str, verb: &str) -> String {
    format!("muster patch {verb}{}", group_flag(group))
}

pub(super) fn format_unresolved_stop(rollout: &RolloutProgress) -> Option<String> {
    let stop = rollout.open_stop()?;
    Some(format!(
        "Warning: {stop}. A schedule installs none of that machine's versions. If a package was at fault, hold or replace \
         it, or the next `muster patch start` installs it on another machine\n"
    ))
}
