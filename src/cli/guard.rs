//! `muster guard`.

use super::terminal::signals::Ending;
use super::{Context, Failure, block_on, instance, logging};
use crate::agent::files::Files;
use crate::agent::{facts, guard, leave, overdue};
use crate::chain::chain;
use crate::client::Client;
use crate::config::{AgentFragment, AgentSettings};
use crate::ids::UnitName;

/// Guard this machine's units that must not run twice.
///
/// Started by muster-guard.service, which systemd starts and stops with such units: those that have OnPartition=stop in [X-Muster].
/// When the store has not confirmed for 10 seconds that this machine is in touch, it ends with status 1, and systemd stops them.
#[derive(clap::Args, Debug)]
pub struct Args {
    /// Only say whether this unit may start here now: status 0 or 1. systemd asks so before each start of such a unit
    #[arg(long, value_name = "UNIT")]
    check: Option<UnitName>,

    /// Only kill those units that are still there when others may start them. systemd has that done at the guard's end, by
    /// muster-guard-end.service
    #[arg(long, conflicts_with = "check")]
    end: bool,
}

/// What the unit is told of its placement.
const GENERATION: &str = "MUSTER_GENERATION";

pub(super) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    if args.end {
        return end(context);
    }
    let store = context.machine_settings()?;
    let client = Client::new(&store).map_err(Failure::new)?;
    let unknown = |error: facts::FactsError| Failure::new(chain(&error));
    let me = facts::machine_id().map_err(unknown)?;
    if let Some(unit) = args.check {
        let generation = std::env::var(GENERATION).ok().and_then(|text| text.parse().ok());
        let generation = generation.ok_or_else(|| Failure::usage(format!("{GENERATION} is not set")))?;
        let asked = async {
            let leave = leave::obtain(&client, &me, &unit, generation).await;
            leave.map_err(|problem| Failure::new(format!("{unit} does not start: {problem}")))
        };
        return block_on(asked);
    }
    logging::init()?;
    instance::lock_identity("muster-guard", &me, &store)?;
    let boot_id = facts::boot_id().map_err(unknown)?;
    block_on(async {
        let stop = Ending::token()?;
        guard::run(&client, &me, &boot_id, stop).await.map_err(Failure::new)
    })
}

fn end(context: &Context) -> Result<(), Failure> {
    logging::init()?;
    let settings: AgentSettings = context.section::<AgentFragment>()?.try_into()?;
    let files = Files::open(&settings.run_directory, &settings.systemd_directory);
    let files = files.map_err(|error| Failure::new(chain(&error)))?;
    block_on(async { overdue::run(&files).await.map_err(|error| Failure::new(chain(&error))) })
}
