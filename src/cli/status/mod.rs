//! `muster status`.

mod fetch;
mod health;
mod render;
mod report;

use std::time::Duration;

use serde_json::json;

use super::terminal::screen::{Paint, Screen};
use super::{Context, Failure, Format, block_on};
use crate::client::Client;
use crate::clock::wall_time;
use crate::config::{RebootdFragment, RebootdSettings};
use crate::model::reboot::Group;
use health::{Health, judge};
use render::Look;
use report::Report;

/// The whole cluster on one screen.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Shows the store's members, the machines, the units with the reason of each that does not run, the \
        reboot lock and the heartbeats. Of a long list only what is not well is shown. What cannot be read is named, the \
        rest is shown.\n\n\
        Exit status: 0 all is well, 1 something is not, 2 the store has no quorum or does not answer, 3 it refuses who \
        asks, or the certificates for that cannot be read."
)]
pub struct Args {
    /// Group whose reboot lock is shown [default: default]
    #[arg(long, value_name = "NAME")]
    group: Option<String>,

    /// Every line of every list, however long
    #[arg(short, long)]
    all: bool,

    /// Show it again every TIME until it is interrupted [default: 2s]
    #[arg(short, long, value_name = "TIME", num_args = 0..=1, require_equals = true, default_missing_value = "2s")]
    #[arg(value_parser = humantime::parse_duration, hide_default_value = true)]
    watch: Option<Duration>,
}

pub(super) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    let mut fragment: RebootdFragment = context.section()?;
    fragment.group = args.group.or(fragment.group);
    let group = RebootdSettings::try_from(fragment)?.group;
    // Whoever may not read the certificates knows nothing of the cluster.
    let client = Client::new(&context.client_settings()?)
        .map_err(|error| Failure::with_code(Health::Refused.status(), error))?;
    let look = Look { paint: Paint::for_output(), all: args.all };
    block_on(async {
        let Some(pause) = args.watch else {
            let report = fetch::report(&client, &group).await;
            if let Some(error) = report.unreachable() {
                let health = if report.denied { Health::Refused } else { Health::NoQuorum };
                if context.output == Format::Json {
                    jsonln!(json!({ "health": health, "problems": [error] }));
                }
                return Err(Failure::with_code(health.status(), error));
            }
            look.paint.print(context.output, &shown(&report, context.output, look)?)?;
            return match judge(&report, wall_time()).0.status() {
                0 => Ok(()),
                code => Err(Failure::with_code(code, "")),
            };
        };
        let mut screen = Screen::new(context.output);
        loop {
            let report = fetch::report(&client, &group).await;
            screen.show(match report.unreachable() {
                Some(error) => format!("{error}\n"),
                None => shown(&report, context.output, look)?,
            })?;
            tokio::time::sleep(pause).await;
        }
    })
}

/// What is not well in a cluster, a sentence each; `None` for somebody who may not see that.
pub(super) async fn problems(client: &Client) -> Option<Vec<String>> {
    let report = fetch::report(client, &Group::default()).await;
    let (health, problems) = judge(&report, wall_time());
    (health != Health::Refused && !report.denied).then_some(problems)
}

/// Whether all is well in a cluster, and its screen.
pub(super) async fn board(client: &Client) -> (bool, String) {
    let report = fetch::report(client, &Group::default()).await;
    let now = wall_time();
    let look = Look { paint: Paint::for_output(), all: false };
    (judge(&report, now).0 == Health::Well, render::screen(&report, now, look))
}

fn shown(report: &Report, format: Format, look: Look) -> Result<String, Failure> {
    let now = wall_time();
    if format != Format::Json {
        return Ok(render::screen(report, now, look));
    }
    let (health, problems) = judge(report, now);
    let mut document = json!(report);
    document["health"] = json!(health);
    document["problems"] = json!(problems);
    Ok(format!("{document}\n"))
}
