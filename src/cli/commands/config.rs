//! `muster config`.

use clap::Subcommand;
use serde_json::json;

use muster_client::{AgentClient, Client};
use muster_cluster::MachineLookup;
use muster_config::{SettingsListing, format_setting_value};
use muster_model as model;
use muster_model::records::machine::MachineInfo;
use muster_ops::reboot_policy::list_settings;

use crate::terminal::{table, this_machine};
use crate::{Context, Failure, Format, block_on};

/// Show a machine's settings.
#[derive(clap::Args, Debug)]
#[command(arg_required_else_help = false)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: ConfigSubcommand,
}

#[derive(Subcommand, Debug)]
enum ConfigSubcommand {
    /// Show the effective settings, each with its source
    ///
    /// Reads the files as they are now; a running service has read them at its start. Passwords are hidden. Exits
    /// with 64 if a section that is asked for is invalid.
    Show {
        /// Only this section or key, such as rebootd or rebootd.strategy
        #[arg(value_name = "KEY")]
        key: Option<String>,
        /// Ask this machine's agent: id, host name, or a prefix of either [default: this machine]
        #[arg(long, value_name = "MACHINE")]
        machine: Option<String>,
    },
}

pub(crate) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    let ConfigSubcommand::Show { key, machine } = args.command;
    let mut listing = block_on(async {
        let client = context.client_settings().and_then(|settings| Ok(Client::new(&settings)?));
        match machine {
            Some(name) => fetch_listing(&client?, context, &name).await,
            None => {
                Ok(list_settings(context.config(), client.as_ref().map_err(|it| it.message.clone())).await)
            }
        }
    })?;
    for warning in &listing.warnings {
        errln!("muster: {warning}");
    }
    if let Some(key) = key {
        listing.select(&key);
        if listing.settings.is_empty() && listing.invalid_sections.is_empty() {
            return Err(Failure::new(format!("{key} is unset or unknown; see `muster help settings`")));
        }
    }
    if context.output == Format::Json {
        jsonln!(json!(listing));
    } else if !listing.settings.is_empty() {
        let rows = listing
            .settings
            .into_iter()
            .map(|(key, it)| vec![key, it.source, format_setting_value(&it.value)]);
        out!("{}", table::render_untruncated(&["SETTING", "SOURCE", "VALUE"], &Vec::from_iter(rows)));
    }
    if listing.invalid_sections.is_empty() {
        return Ok(());
    }
    let sections = listing.invalid_sections.join("], [");
    Err(Failure::usage(format!("invalid settings in [{sections}]")))
}

async fn fetch_listing(client: &Client, context: &Context, name: &str) -> Result<SettingsListing, Failure> {
    let failed = |reason: String| Failure::new(format!("cannot read the settings of {name}: {reason}"));
    let id = MachineLookup::load(client, []).await?.find(name)?;
    let info = client
        .read_value(&model::machine_info_key(&id))
        .await?
        .ok_or_else(|| failed("it is unreachable".into()))?;
    let info: MachineInfo = serde_json::from_str(&info.value)?;
    let agents = AgentClient::new(
        &context.client_settings()?,
        [(&id, &info)],
        this_machine::machine_id_or_local(None).ok(),
    )?;
    let response = agents.get(&id, "config", &[]).await.map_err(failed)?;
    Ok(serde_json::from_str(&response.read_to_end().await.map_err(failed)?)?)
}
