//! `muster unit scale`.

use std::collections::BTreeMap;

use super::preview::DryRunArgs;
use super::progress::AwaitedUnitState;
use super::{WaitArgs, source, unit_name, wait};
use crate::cli::Failure;
use crate::cli::commands::budget;
use crate::client::Client;
use crate::ids::UnitName;
use crate::model::records::unit::DesiredUnitState;
use crate::model::replicas;
use crate::ops;
use crate::status::ClusterView;
use crate::status::preview::{apply_scale, surplus_replicas};

/// Sets a template's replica count. Adds or removes the highest-numbered replicas.
pub(super) async fn scale(
    client: &Client,
    argument: &str,
    count: u32,
    dry_run: &DryRunArgs,
    wait_args: WaitArgs,
) -> Result<(), Failure> {
    let template = unit_name(argument)?;
    if !template.is_template() {
        let name = format!("{}@.{}", template.prefix(), template.suffix());
        return Err(Failure::usage(format!("cannot scale {template}: expected a template, such as {name}")));
    }
    let stored =
        ops::read_record(client, &template).await?.ok_or_else(|| source::unknown_unit_error(&template))?;
    let Some(before) = replicas::count(&template, &stored.record) else {
        let reason = "the unit file has no Replicas= in [X-Muster]; run `muster unit edit` to add it";
        return Err(Failure::new(format!("{template}: {reason}")));
    };
    let surplus = surplus_replicas(&ClusterView::load_units(client).await?, &template, before, count);
    if !dry_run
        .should_apply_change(client, |cluster| apply_scale(cluster, &template, count, &surplus))
        .await?
    {
        return Ok(());
    }
    let is_started = stored.record.desired == DesiredUnitState::Launched;
    if is_started {
        budget::reserve_slots(client, &surplus, "scaled by hand", wait_args.force).await?;
    }
    let generation = ops::set_replica_count(client, &template, count).await?;
    outln!("{template}: scaled from {before} to {count} replica(s)");
    if !is_started || wait_args.no_block {
        return Ok(());
    }
    let mut goals: BTreeMap<UnitName, AwaitedUnitState> =
        surplus.into_iter().map(|unit| (unit, AwaitedUnitState::Removed("removed"))).collect();
    goals.insert(template, AwaitedUnitState::Started(generation));
    wait::wait_for_unit_states(client, goals, wait_args).await
}
