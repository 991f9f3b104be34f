//! `muster doctor`.

mod address;
mod cluster;
mod disk;
mod files;
mod reboots;
mod records;
mod services;
mod setup;

use serde::Serialize;

use super::journal::strip_controls;
use crate::cli::terminal::screen::{Colour, ColourMode};
use crate::cli::{Context, Failure, Format, block_on};
use crate::clock::wall_time;
use crate::config::{
    AgentFragment, AgentSettings, ClientFragment, ConfigSection, DnsFragment, DnsSettings, HeartbeatFragment,
    HeartbeatSettings, RebootdFragment, RebootdSettings, StoreFragment, StoreSettings,
};

/// Check this machine and its cluster, and print each problem with its fix.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Run as root, because only root can read some of the files. The command changes nothing, except that it writes \
     one small test file in the data directory to measure disk latency.\n\n\
     Exit status: 0 no problems found, 1 problems found."
)]
pub struct Args {}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum FindingStatus {
    Ok,
    /// The check failed and an operator should act.
    Wrong,
    /// The check could not run.
    Unknown,
}

/// Result of one check, printed as one line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct Finding {
    /// Name of the check.
    #[serde(rename = "check")]
    check_name: &'static str,
    state: FindingStatus,
    /// Description of the result.
    #[serde(rename = "says")]
    message: String,
    /// Command or action that fixes the problem.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "mend")]
    suggested_fix: Option<String>,
}

impl Finding {
    fn ok(check: &'static str, message: impl Into<String>) -> Self {
        Self { check_name: check, state: FindingStatus::Ok, message: message.into(), suggested_fix: None }
    }

    fn failed(check: &'static str, message: impl Into<String>, fix: impl Into<String>) -> Self {
        Self {
            check_name: check,
            state: FindingStatus::Wrong,
            message: message.into(),
            suggested_fix: Some(fix.into()),
        }
    }

    fn unknown(check: &'static str, message: impl Into<String>) -> Self {
        Self {
            check_name: check,
            state: FindingStatus::Unknown,
            message: message.into(),
            suggested_fix: None,
        }
    }
}

pub(in crate::cli) fn run(_: Args, context: &Context) -> Result<(), Failure> {
    let findings = block_on(async {
        let mut all = check_configuration(context);
        all.extend(address::check_announced_address(context));
        let setup_fault = setup::check_machine_id_and_setup(context).await;
        all.extend(setup_fault.clone());
        all.extend(services::check_services().await);
        all.extend(files::check_certificates_and_keys(wall_time()));
        all.extend(disk::check_data_disk(context));
        match setup_fault {
            Some(fault) => all.push(Finding::unknown(
                "cluster",
                format!("not checked until the {} is fixed", fault.check_name),
            )),
            None => all.extend(cluster::check_cluster(context).await),
        }
        Ok(all)
    })?;
    match context.output {
        Format::Json => jsonln!(serde_json::to_string_pretty(&findings)?),
        Format::Simple | Format::Extended => {
            let colours = ColourMode::detect_for_stdout();
            colours.print(context.output, &render_findings(&findings, colours))?;
        }
    }
    match findings.iter().any(|finding| finding.state == FindingStatus::Wrong) {
        true => Err(Failure::new("")),
        false => Ok(()),
    }
}

/// Renders one line per finding, followed by the number of failed checks.
fn render_findings(findings: &[Finding], colours: ColourMode) -> String {
    let line = |finding: &Finding| {
        let (label, colour) = match finding.state {
            FindingStatus::Ok => ("ok", Colour::Green),
            FindingStatus::Wrong => ("FAIL", Colour::Red),
            FindingStatus::Unknown => ("?", Colour::Yellow),
        };
        let fix = finding
            .suggested_fix
            .as_ref()
            .map(|fix| format!(": {}", strip_controls(fix)))
            .unwrap_or_default();
        format!(
            "{}  {:<15}{}{fix}\n",
            colours.paint(&format!("{label:<5}"), colour),
            finding.check_name,
            strip_controls(&finding.message)
        )
    };
    let failures = findings.iter().filter(|finding| finding.state == FindingStatus::Wrong).count();
    let summary = match failures {
        0 => "No problems found.\n".into(),
        1 => "1 problem found.\n".into(),
        several => format!("{several} problems found.\n"),
    };
    findings.iter().map(line).collect::<String>() + &summary
}

/// Validates every section of the configuration.
fn check_configuration(context: &Context) -> Vec<Finding> {
    fn config_section_error<F: ConfigSection, S: TryFrom<F>>(context: &Context) -> Option<String>
    where
        S::Error: std::fmt::Display,
    {
        let fragment = context.section::<F>().map_err(|failure| failure.message);
        fragment.and_then(|fragment| S::try_from(fragment).map_err(|error| error.to_string())).err()
    }
    let faults = [
        context.client_settings().err().map(|failure| failure.message),
        config_section_error::<StoreFragment, StoreSettings>(context),
        config_section_error::<AgentFragment, AgentSettings>(context),
        config_section_error::<RebootdFragment, RebootdSettings>(context),
        config_section_error::<HeartbeatFragment, HeartbeatSettings>(context),
        config_section_error::<DnsFragment, DnsSettings>(context),
    ];
    let failures: Vec<Finding> = faults
        .into_iter()
        .flatten()
        .map(|fault| {
            Finding::failed(
                "configuration",
                context.append_setting_source(fault),
                "fix the file, then restart the services that read it (see `muster help settings`)",
            )
        })
        .collect();
    match failures.is_empty() {
        true => {
            vec![Finding::ok(
                "configuration",
                format!("all settings are valid{}", describe_configured_endpoints(context)),
            )]
        }
        false => failures,
    }
}

fn describe_configured_endpoints(context: &Context) -> String {
    let endpoints = context.section::<ClientFragment>().ok().and_then(|client| client.endpoints);
    endpoints.map(|urls| format!(", the store is at {}", urls.join(", "))).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn findings_render_one_per_line_with_their_fix() {
        let findings = [
            Finding::ok("systemd", "version 252"),
            Finding::failed("muster-agent", "has failed", "systemctl restart muster-agent"),
            Finding::unknown("disk", "only root may measure it"),
        ];
        assert_eq!(
            render_findings(&findings, ColourMode::from_enabled(false)),
            "ok     systemd        version 252\n\
             FAIL   muster-agent   has failed: systemctl restart muster-agent\n\
             ?      disk           only root may measure it\n\
             1 problem found.\n"
        );
    }
}
