//! `muster status`.

mod render;

use std::time::Duration;

use serde_json::json;

use muster_base::clock::wall_time;
use muster_client::Client;
use muster_config::{RebootdFragment, RebootdSettings};
use muster_model::records::reboot::RebootGroup;
use muster_setup::address::{UPDATE_ADDRESS_COMMAND, describe_lost_address};
use muster_status::problems::summarize;
use muster_status::report::health::{OverallHealth, assess_health};
use muster_status::report::{StatusReport, fetch, live};

use crate::terminal::screen::{ColourMode, RefreshingScreen};
use crate::{Context, Failure, Format, block_on};
use render::RenderOptions;

/// Show the whole cluster's status on one screen.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Shows each problem with its cause and the next command, then the store members, machines, units, reboot \
     lock and heartbeats. Long lists show only the entries that need attention. If a section cannot be read, the error appears \
     in its place.\n\n\
     Exit status: 0 healthy, 1 degraded, 2 the store is unreachable or has no quorum, 3 access is denied or the \
     client certificates cannot be read."
)]
pub(crate) struct Args {
    /// Group whose reboot lock is shown [default: this machine's group]
    #[arg(long, value_name = "NAME")]
    group: Option<String>,

    /// Show long lists in full
    #[arg(short, long)]
    all: bool,

    /// Refresh every TIME until interrupted [default: 2s]
    #[arg(short, long, value_name = "TIME", num_args = 0..=1, require_equals = true, default_missing_value = "2s")]
    #[arg(value_parser = humantime::parse_duration, hide_default_value = true)]
    watch: Option<Duration>,
}

pub(crate) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    let mut fragment: RebootdFragment = context.section()?;
    fragment.group = args.group.or(fragment.group);
    let group = RebootdSettings::try_from(fragment)?.group;
    // Unreadable certificates count as denied access, not as a cluster failure.
    let client = Client::new(&context.client_settings()?)
        .map_err(|error| Failure::with_code(OverallHealth::Refused.exit_status(), error))?;
    let options = RenderOptions { colours: ColourMode::detect_for_stdout(), show_all: args.all };
    block_on(async {
        let Some(interval) = args.watch else {
            let report = fetch::fetch_report(&client, &group).await;
            if let Some(error) = report.store_unreachable_error() {
                let health =
                    if report.is_access_denied { OverallHealth::Refused } else { OverallHealth::NoQuorum };
                if context.output == Format::Json {
                    jsonln!(
                        json!({ "health": health, "problems": [error], "problem_details": report.problems(wall_time()) })
                    );
                }
                let advice =
                    describe_lost_address().map(|loss| format!("\n{loss}; run `{UPDATE_ADDRESS_COMMAND}`"));
                let error = format!("{error}{}", advice.unwrap_or_default());
                return Err(Failure {
                    fault: report.fault,
                    ..Failure::with_code(health.exit_status(), error)
                });
            }
            let (health, text) = format_report(&report, context.output, options);
            // Freeing the records of a large cluster takes longer than ending the process.
            std::mem::forget(report);
            options.colours.print(context.output, &text)?;
            return match health.exit_status() {
                0 => Ok(()),
                code => Err(Failure::with_code(code, "")),
            };
        };
        let mut screen = RefreshingScreen::new(context.output);
        let mut live = live::StatusWatcher::open(&client, &group, context.output == Format::Json).await;
        loop {
            let report = live.report().await;
            screen.show(match report.store_unreachable_error() {
                Some(error) => format!("{error}\n"),
                None => format_report(&report, context.output, options).1,
            })?;
            tokio::time::sleep(interval).await;
        }
    })
}

/// Returns whether the cluster is healthy, and the rendered status screen.
pub(crate) async fn fetch_health_and_status_text(client: &Client) -> (bool, String) {
    let report = fetch::fetch_report(client, &RebootGroup::default()).await;
    let options = RenderOptions { colours: ColourMode::detect_for_stdout(), show_all: false };
    let (health, text) = render::render_screen(&report, wall_time(), options);
    (health == OverallHealth::Well, text)
}

fn format_report(report: &StatusReport, format: Format, options: RenderOptions) -> (OverallHealth, String) {
    let now = wall_time();
    if format != Format::Json {
        return render::render_screen(report, now, options);
    }
    let (health, problems) = assess_health(report, now);
    let mut document = json!(report);
    document["health"] = json!(health);
    document["problems"] = json!(summarize(&problems));
    document["problem_details"] = json!(problems);
    (health, format!("{document}\n"))
}
