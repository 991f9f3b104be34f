//! `muster doctor`.

mod cluster;
mod disk;
mod files;
mod reboots;
mod records;
mod services;
mod setup;

use serde::Serialize;

use super::journal::printable;
use super::terminal::screen::{Colour, Paint};
use super::{Context, Failure, Format, block_on};
use crate::clock::wall_time;
use crate::config::{
    AgentFragment, AgentSettings, ClientFragment, DnsFragment, DnsSettings, HeartbeatFragment,
    HeartbeatSettings, RebootdFragment, RebootdSettings, Section, StoreFragment, StoreSettings,
};

/// Look at this machine and its cluster, and say what is wrong and the command that mends it.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Run it as root: some files are nobody else's to read. It changes nothing but one small file beside the \
    store's data, by which it measures the disk.\n\nExit status: 0 nothing is wrong, 1 something is."
)]
pub struct Args {}

/// What came of one look.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum State {
    /// It is as it should be.
    Ok,
    /// Somebody should mend it.
    Wrong,
    /// It could not be looked at.
    Unknown,
}

/// One line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct Finding {
    /// What was looked at.
    check: &'static str,
    state: State,
    /// How it is.
    says: String,
    /// The command that mends it.
    #[serde(skip_serializing_if = "Option::is_none")]
    mend: Option<String>,
}

impl Finding {
    fn ok(check: &'static str, says: impl Into<String>) -> Self {
        Self { check, state: State::Ok, says: says.into(), mend: None }
    }

    fn wrong(check: &'static str, says: impl Into<String>, mend: impl Into<String>) -> Self {
        Self { check, state: State::Wrong, says: says.into(), mend: Some(mend.into()) }
    }

    fn unknown(check: &'static str, says: impl Into<String>) -> Self {
        Self { check, state: State::Unknown, says: says.into(), mend: None }
    }
}

pub(super) fn run(_: Args, context: &Context) -> Result<(), Failure> {
    let findings = block_on(async {
        let mut all = configuration(context);
        let setup_fault = setup::check(context).await;
        all.extend(setup_fault.clone());
        all.extend(services::look().await);
        all.extend(files::look(wall_time()));
        all.extend(disk::look(context));
        match setup_fault {
            Some(fault) => all
                .push(Finding::unknown("cluster", format!("not checked until the {} is fixed", fault.check))),
            None => all.extend(cluster::look(context).await),
        }
        Ok(all)
    })?;
    match context.output {
        Format::Json => jsonln!(serde_json::to_string_pretty(&findings).map_err(Failure::new)?),
        Format::Simple | Format::Extended => {
            let paint = Paint::for_output();
            paint.print(context.output, &shown(&findings, paint))?;
        }
    }
    match findings.iter().any(|finding| finding.state == State::Wrong) {
        true => Err(Failure::new("")),
        false => Ok(()),
    }
}

/// A line for each finding, and how many are wrong.
fn shown(findings: &[Finding], paint: Paint) -> String {
    let line = |finding: &Finding| {
        let (word, colour) = match finding.state {
            State::Ok => ("ok", Colour::Green),
            State::Wrong => ("WRONG", Colour::Red),
            State::Unknown => ("?", Colour::Yellow),
        };
        let mend = finding.mend.as_ref().map(|mend| format!(": {}", printable(mend))).unwrap_or_default();
        format!(
            "{}  {:<15}{}{mend}\n",
            paint.paint(&format!("{word:<5}"), colour),
            finding.check,
            printable(&finding.says)
        )
    };
    let wrong = findings.iter().filter(|finding| finding.state == State::Wrong).count();
    let sum = match wrong {
        0 => "Nothing is wrong.\n".into(),
        1 => "1 thing is wrong.\n".into(),
        several => format!("{several} things are wrong.\n"),
    };
    findings.iter().map(line).collect::<String>() + &sum
}

/// Whether every table of the configuration can be used.
fn configuration(context: &Context) -> Vec<Finding> {
    fn fault<F: Section, S: TryFrom<F>>(context: &Context) -> Option<String>
    where
        S::Error: std::fmt::Display,
    {
        let fragment = context.section::<F>().map_err(|failure| failure.message);
        fragment.and_then(|fragment| S::try_from(fragment).map_err(|error| error.to_string())).err()
    }
    let faults = [
        context.client_settings().err().map(|failure| failure.message),
        fault::<StoreFragment, StoreSettings>(context),
        fault::<AgentFragment, AgentSettings>(context),
        fault::<RebootdFragment, RebootdSettings>(context),
        fault::<HeartbeatFragment, HeartbeatSettings>(context),
        fault::<DnsFragment, DnsSettings>(context),
    ];
    let wrong: Vec<Finding> = faults
        .into_iter()
        .flatten()
        .map(|fault| {
            Finding::wrong(
                "configuration",
                context.with_source(fault),
                "change that file, then restart what reads it (muster help settings)",
            )
        })
        .collect();
    match wrong.is_empty() {
        true => vec![Finding::ok("configuration", format!("every key is understood{}", of_client(context)))],
        false => wrong,
    }
}

fn of_client(context: &Context) -> String {
    let endpoints = context.section::<ClientFragment>().ok().and_then(|client| client.endpoints);
    endpoints.map(|urls| format!(", the store is at {}", urls.join(", "))).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_finding_is_a_line_and_what_is_wrong_says_what_mends_it() {
        let findings = [
            Finding::ok("systemd", "version 252"),
            Finding::wrong("muster-agent", "has failed", "systemctl restart muster-agent"),
            Finding::unknown("disk", "only root may measure it"),
        ];
        assert_eq!(
            shown(&findings, Paint::fixed(false)),
            "ok     systemd        version 252\n\
             WRONG  muster-agent   has failed: systemctl restart muster-agent\n\
             ?      disk           only root may measure it\n\
             1 thing is wrong.\n"
        );
    }
}
