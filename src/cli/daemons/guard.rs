//! `muster guard`.

use muster_agent::fencing::start_permission::{StartPermissionError, wait_for_start_permission};
use muster_agent::fencing::{lease_guard, stop_deadline};
use muster_agent::presence::facts;
use muster_agent::units::files::AgentFiles;
use muster_base::ids::UnitName;
use muster_base::util::error_chain::format_error_chain;
use muster_client::Client;
use muster_config::{AgentFragment, AgentSettings};
use muster_daemon::signals::ShutdownSignals;
use muster_daemon::{instance, logging};

use crate::{Context, Failure, block_on};

/// Run the lease guard for units that must not run twice.
///
/// Started by muster-guard.service, which systemd runs alongside units that set OnPartition=stop in [X-Muster]. If the
/// store does not confirm this machine's lease for 10 seconds, the guard exits with status 1 and systemd stops those
/// units.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// Only check whether this unit may start here (exit status 0 or 1), waiting out a short store outage; systemd
    /// runs this before each start of a guarded unit
    #[arg(long, value_name = "UNIT")]
    check: Option<UnitName>,

    /// Only kill guarded units that outlast their stop deadline; muster-guard-end.service runs this when the guard exits
    #[arg(long, conflicts_with = "check")]
    end: bool,
}

/// Environment variable that holds a unit's placement generation, a number that increases each time the scheduler places
/// the unit.
const PLACEMENT_GENERATION_ENV_VAR: &str = "MUSTER_GENERATION";

pub(crate) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    if args.end {
        return kill_units_past_stop_deadline(context);
    }
    let store = context.machine_client_settings()?;
    let client = Client::new(&store)?;
    client.choose_preferred_endpoint();
    let to_failure = |error: facts::FactsError| Failure::new(format_error_chain(&error));
    let machine_id = facts::machine_id().map_err(to_failure)?;
    if let Some(unit) = args.check {
        let generation = std::env::var(PLACEMENT_GENERATION_ENV_VAR).ok().and_then(|text| text.parse().ok());
        let generation =
            generation.ok_or_else(|| Failure::usage(format!("{PLACEMENT_GENERATION_ENV_VAR} is not set")))?;
        let on_outage = |error: &StartPermissionError| errln!("muster: waiting to start {unit}: {error}");
        let check = async {
            let permission =
                wait_for_start_permission(&client, &machine_id, &unit, generation, on_outage).await;
            permission.map_err(|reason| Failure::new(format!("refusing to start {unit}: {reason}")))
        };
        return block_on(check);
    }
    logging::init()?;
    instance::ensure_single_instance("muster-guard", &machine_id, &store)?;
    let boot_id = facts::boot_id().map_err(to_failure)?;
    block_on(async {
        let stop = ShutdownSignals::cancellation_token()?;
        lease_guard::run(&client, &machine_id, &boot_id, stop).await.map_err(Failure::new)
    })
}

fn kill_units_past_stop_deadline(context: &Context) -> Result<(), Failure> {
    logging::init()?;
    let settings: AgentSettings = context.section::<AgentFragment>()?.try_into()?;
    let files = AgentFiles::open(&settings.run_directory, &settings.systemd_directory);
    let files = files.map_err(|error| Failure::new(format_error_chain(&error)))?;
    block_on(async {
        stop_deadline::run(&files).await.map_err(|error| Failure::new(format_error_chain(&error)))
    })
}
