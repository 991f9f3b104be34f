//! `muster reboot policy`.

use std::path::{Path, PathBuf};

use clap::Subcommand;
use serde_json::json;

use muster_base::util::limited_read::{self, MAX_SMALL_FILE_BYTES};
use muster_client::Client;
use muster_config::{RebootPolicy, RebootStrategy, RebootdFragment, format_setting_value};
use muster_model::records::reboot::RebootGroup;
use muster_ops::reboot_policy::{read_policy, remove_policy, set_policy};

use crate::{Failure, Format};

#[derive(Subcommand, Debug)]
pub(super) enum PolicySubcommand {
    /// Validate a policy and apply it to the group, including machines that join later
    Set {
        /// TOML file with strategy, schedule, windows, blackout dates and timeouts as in [rebootd]; - for standard input
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
    /// Print the group's policy, in the format that `set` reads
    Show,
    /// Remove the group's policy, so that only local settings apply
    Rm,
}

pub(super) async fn run(
    command: PolicySubcommand,
    client: &Client,
    group: &RebootGroup,
    output: Format,
) -> Result<(), Failure> {
    let missing = || Failure::new(format!("group {group} has no reboot policy"));
    match command {
        PolicySubcommand::Set { file } => {
            let text = if file == Path::new("-") {
                limited_read::text(std::io::stdin(), MAX_SMALL_FILE_BYTES)
            } else {
                limited_read::text_file(&file, MAX_SMALL_FILE_BYTES)
            };
            let text =
                text.map_err(|error| Failure::usage(format!("cannot read {}: {error}", file.display())))?;
            let policy = RebootPolicy::from_toml(&text)?;
            if policy.values().is_empty() {
                return Err(Failure::usage(
                    "the policy is empty; use `muster reboot policy rm` to remove one",
                ));
            }
            set_policy(client, group, &policy).await?;
            outln!("set the reboot policy of group {group}");
            if policy
                .apply(&RebootdFragment::default())
                .is_ok_and(|it| it.schedule.is_some() && it.strategy == RebootStrategy::Off)
            {
                errln!(
                    "muster: the schedule applies only to machines with strategy = \"lock\", which the policy does not set"
                );
            }
        }
        PolicySubcommand::Show => {
            let policy = read_policy(client, group).await?.ok_or_else(missing)?;
            if output == Format::Json {
                jsonln!(json!(policy.values()));
                return Ok(());
            }
            for (key, value) in policy.values() {
                let value = format_setting_value(&json!(value));
                outln!("{key} = {value}");
            }
        }
        PolicySubcommand::Rm if remove_policy(client, group).await? => {
            outln!("removed the reboot policy of group {group}")
        }
        PolicySubcommand::Rm => return Err(missing()),
    }
    Ok(())
}
