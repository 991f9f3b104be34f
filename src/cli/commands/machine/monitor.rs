//! `muster machine monitor`.

use std::collections::BTreeMap;

use serde_json::json;

use muster_base::util::text::abridged_list;
use muster_client::Client;
use muster_ops::host_monitor::{MonitorChange, change_monitoring};
use muster_status::problems::{host_unit_problems, sort_problems};

use crate::terminal::host_problems::{unreported_machines, wait_for_reports};
use crate::{Failure, Format};

/// Choose which units and containers of the hosts count, and list those that have failed
///
/// By default, `muster status` and the notifications report each unit or container of a host that has failed or keeps restarting,
/// and each failed run of its timers. No reboot loses one that runs, or ends a run, unless it is ignored.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Without flags, the command switches monitoring on. --ignore and --unignore alone leave it on or off.\n\n\
    Examples:\n  muster machine monitor\n  muster machine monitor --ignore 'fwupd*,motd-news.timer'"
)]
pub(super) struct Args {
    /// Switch monitoring on; needed only together with --ignore or --unignore
    #[arg(long, conflicts_with = "off")]
    on: bool,
    /// Switch monitoring off; the ignored patterns stay
    #[arg(long)]
    off: bool,
    /// Add patterns of units and containers that are never a problem and hold up no reboot, such as 'fwupd*'; a timer stands for its service
    #[arg(long, value_name = "PATTERN", value_delimiter = ',')]
    ignore: Vec<String>,
    /// Remove patterns that --ignore has added
    #[arg(long, value_name = "PATTERN", value_delimiter = ',')]
    unignore: Vec<String>,
    /// Change nothing; only show the settings and the failed units
    #[arg(long, conflicts_with_all = ["on", "off", "ignore", "unignore"])]
    show: bool,
}

pub(super) async fn run(client: &Client, args: Args, output: Format) -> Result<(), Failure> {
    let Args { on, off, ignore, unignore, show } = args;
    if !show {
        let changes_only_patterns = !(on || off || ignore.is_empty() && unignore.is_empty());
        let enabled = (!changes_only_patterns).then_some(!off);
        change_monitoring(client, &MonitorChange { enabled, ignore, unignore }).await?;
    }
    let view = wait_for_reports(client).await?;
    if let Some(invalid) = view.snapshot.host_monitor.invalid(&()) {
        return Err(Failure::new(invalid));
    }
    let settings = view.snapshot.monitor_settings();
    let (mut problems, unreported) = (host_unit_problems(&view), unreported_machines(&view));
    sort_problems(&mut problems);
    if output == Format::Json {
        let (enabled, ignore) = (settings.enabled, settings.ignore);
        jsonln!(
            json!({ "enabled": enabled, "ignore": ignore, "problems": problems, "unreported": unreported })
        );
        return Ok(());
    }
    match settings.enabled {
        true => outln!("monitoring of host units is on, also for machines that join later"),
        false => outln!("monitoring of host units is off; `muster machine monitor` switches it on"),
    }
    if !settings.ignore.is_empty() {
        outln!("ignored: {}", Vec::from_iter(settings.ignore).join(", "));
    }
    for problem in &problems {
        outln!("  {problem}");
    }
    match (problems.is_empty(), settings.enabled) {
        (true, true) if unreported.is_empty() => outln!("no unit has failed"),
        (true, true) => outln!("no unit has failed on the machines that have reported"),
        (_, false) => {}
        (false, true) => errln!("Next: repair each unit, or run `muster machine monitor --ignore PATTERN`"),
    }
    let mut by_reason = BTreeMap::<_, Vec<_>>::new();
    unreported
        .iter()
        .for_each(|(id, reason)| by_reason.entry(reason).or_default().push(view.machine_name(id)));
    for (reason, names) in by_reason {
        errln!(
            "muster: warning: no report from {}: {reason}",
            abridged_list(names.iter().map(String::as_str))
        );
    }
    Ok(())
}
