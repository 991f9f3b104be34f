//! `muster reboot pause` and `resume`.

use std::time::Duration;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;

use muster_base::clock::wall_time;
use muster_client::Client;
use muster_model::RecordTime;
use muster_model::records::reboot::RebootGroup;
use muster_model::records::reboot::RebootPause;
use muster_ops::reboot;
use muster_reboot::records::RebootRecords;

use super::SelectedMachines;
use super::render::format_local_time;
use crate::Failure;
use crate::terminal::consent::Consent;

/// Longest allowed duration of a reboot pause that has an end time. The duration becomes a key's TTL, and very long TTLs
/// overflow in etcd.
const MAX_PAUSE_DURATION: Duration = Duration::from_secs(3653 * 86_400);

/// Pause reboots of the group or of individual machines.
#[derive(clap::Args, Debug)]
pub(super) struct Args {
    /// Reason to show in status output
    #[arg(long, value_name = "TEXT")]
    reason: String,

    /// End the pause at a local time (2027-01-04, "2027-01-04 08:00") or after a duration (3days) [default: no end]
    #[arg(long, visible_alias = "for", value_name = "TIME")]
    until: Option<String>,

    #[command(flatten)]
    whom: PauseTargetArgs,

    #[command(flatten)]
    consent: Consent,
}

/// Machines to pause or resume.
#[derive(clap::Args, Debug)]
pub(super) struct PauseTargetArgs {
    /// Only these machines: id, host name, or a prefix of either [default: the whole group]
    #[arg(long = "machine", value_name = "MACHINE", value_delimiter = ',')]
    machines: Vec<String>,
}

pub(super) async fn pause_reboots(args: Args, client: Client, group: RebootGroup) -> Result<(), Failure> {
    let now = wall_time();
    let until = args
        .until
        .map(|text| {
            parse_pause_end(&text, now, &TimeZone::system())
                .map_err(|reason| Failure::usage(format!("invalid end of the pause \"{text}\": {reason}")))
        })
        .transpose()?;
    let reason = &args.reason;
    let pause = |machine| reboot::pause(&client, &group, machine, reason.clone(), until.map(RecordTime::new));
    let end = until.map(|until| format!("{} or ", format_local_time(until))).unwrap_or_default();
    let records = RebootRecords::new(client.clone(), group.clone());
    let shortening = |old: &RebootPause| {
        let ends_earlier =
            until.is_some_and(|until| old.until.is_none_or(|old| RecordTime::new(until) < old));
        ends_earlier.then(|| format!("Shorten the present pause ({})?", old.reason))
    };
    if args.whom.machines.is_empty() {
        args.consent.confirm(records.group_pause().await?.as_ref().and_then(shortening))?;
        pause(None).await?;
        outln!("paused reboots of group {group} until {end}`muster reboot resume`: {reason}");
        return Ok(());
    }
    let selected = SelectedMachines::from_names(&client, &group, &args.whom.machines).await?;
    let pauses = records.machine_pauses().await?;
    args.consent.confirm(selected.machines.iter().filter_map(|id| shortening(&pauses.get(id)?.0)))?;
    for id in &selected.machines {
        pause(Some(id)).await?;
        let name = selected.lookup.display_name(id);
        outln!("paused reboots of {name} until {end}`muster reboot resume --machine {name}`: {reason}");
    }
    Ok(())
}

pub(super) async fn resume_reboots(
    targets: PauseTargetArgs,
    client: Client,
    group: RebootGroup,
) -> Result<(), Failure> {
    if targets.machines.is_empty() {
        if !reboot::resume(&client, &group, None).await? {
            let paused = !RebootRecords::new(client, group.clone()).machine_pauses().await?.is_empty();
            let hint = if paused { "; use --machine to resume the individually paused machines" } else { "" };
            return Err(Failure::new(format!("the reboots of group {group} are not paused{hint}")));
        }
        outln!("resumed reboots of group {group}");
        return Ok(());
    }
    let selected = SelectedMachines::from_names(&client, &group, &targets.machines).await?;
    let mut not_paused = Vec::new();
    for id in &selected.machines {
        match reboot::resume(&client, &group, Some(id)).await? {
            true => outln!("resumed reboots of {}", selected.lookup.display_name(id)),
            false => not_paused.push(selected.lookup.display_name(id)),
        }
    }
    if not_paused.is_empty() {
        Ok(())
    } else {
        Err(Failure::new(format!("not paused: {}", not_paused.join(", "))))
    }
}

/// Parses a duration from `now`, an RFC 3339 timestamp, or a date with an optional time in `zone`.
fn parse_pause_end(text: &str, now: Timestamp, zone: &TimeZone) -> Result<Timestamp, &'static str> {
    let end = match humantime::parse_duration(text) {
        Ok(duration) => Ok(now.checked_add(duration).unwrap_or(Timestamp::MAX)),
        Err(_) => text.parse::<Timestamp>().or_else(|_| zone.to_timestamp(text.parse::<DateTime>()?)),
    };
    match end {
        Err(_) => Err("expected a time such as \"2027-01-04 08:00\" or a duration such as 3days"),
        Ok(end) if end <= now => Err("that time has passed"),
        Ok(end) if end.duration_since(now).unsigned_abs() > MAX_PAUSE_DURATION => {
            Err("more than 10 years ahead")
        }
        Ok(end) => Ok(end),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_ends_at_a_future_time_or_after_a_duration() {
        let zone = TimeZone::fixed(jiff::tz::offset(1));
        let end = |text| parse_pause_end(text, "2026-12-20T12:00:00Z".parse().unwrap(), &zone);
        for (text, expected) in [
            ("3days", "2026-12-23T12:00:00Z"),
            ("2027-01-04", "2027-01-03T23:00:00Z"),
            ("2027-01-04 08:00", "2027-01-04T07:00:00Z"),
            ("2027-01-04T08:00:00Z", "2027-01-04T08:00:00Z"),
        ] {
            assert_eq!(end(text), Ok(expected.parse().unwrap()), "{text}");
        }
        for bad in ["", "0s", "soon", "2026-12-20", "2027-02-30", "11years", "99999years"] {
            assert!(end(bad).is_err(), "{bad}");
        }
    }
}
