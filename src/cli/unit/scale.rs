//! `muster unit scale`.

use std::collections::BTreeMap;

use super::preview::DryRunArgs;
use super::progress::AwaitedUnitState;
use super::view::ClusterView;
use super::{WaitArgs, source, unit_name, wait};
use crate::cli::{Failure, budget};
use crate::client::Client;
use crate::ids::UnitName;
use crate::model::replicas;
use crate::model::unit::DesiredUnitState;
use crate::registry;
use crate::schedule::ClusterState;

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
    let stored = registry::read_record(client, &template)
        .await?
        .ok_or_else(|| source::unknown_unit_error(&template))?;
    let Some(before) = replicas::count(&template, &stored.record) else {
        let reason = "the unit file has no Replicas= in [X-Muster]; run `muster unit edit` to add it";
        return Err(Failure::new(format!("{template}: {reason}")));
    };
    // Scaling down keeps instances that were started explicitly, because they have their own records.
    let stored_units = ClusterView::load_units(client).await?.unit_modified_indexes;
    let surplus = replicas::instance_names(&template, before)
        .skip(count as usize)
        .filter(|unit| !stored_units.contains_key(unit));
    let surplus: Vec<UnitName> = surplus.collect();
    let apply_scale = |cluster: &mut ClusterState| {
        for unit in &surplus {
            cluster.units.remove(unit);
        }
        if let Some(record) = cluster.units.get_mut(&template) {
            record.replicas_override = Some(count);
        }
        replicas::expand_templates(&mut cluster.units);
    };
    if !dry_run.should_apply_change(client, apply_scale).await? {
        return Ok(());
    }
    let is_started = stored.record.desired == DesiredUnitState::Launched;
    if is_started {
        budget::reserve_slots(client, &surplus, "scaled by hand", wait_args.force).await?;
    }
    let generation = registry::set_replica_count(client, &template, count).await?;
    outln!("{template}: scaled from {before} to {count} replica(s)");
    if !is_started || wait_args.no_block {
        return Ok(());
    }
    let mut goals: BTreeMap<UnitName, AwaitedUnitState> =
        surplus.into_iter().map(|unit| (unit, AwaitedUnitState::Removed("removed"))).collect();
    goals.insert(template, AwaitedUnitState::Started(generation));
    wait::wait_for_unit_states(client, goals, wait_args).await
}
