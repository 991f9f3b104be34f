//! `muster unit scale`.

use std::collections::BTreeMap;

use super::preview::DryRunArgs;
use super::progress::UnitGoal;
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
    caution: &DryRunArgs,
    how: WaitArgs,
) -> Result<(), Failure> {
    let template = unit_name(argument)?;
    if !template.is_template() {
        let name = format!("{}@.{}", template.prefix(), template.suffix());
        return Err(Failure::usage(format!(
            "{template} is no template: only those have replicas, such as {name}"
        )));
    }
    let stored = registry::read_record(client, &template)
        .await?
        .ok_or_else(|| source::unknown_unit_error(&template))?;
    let Some(before) = replicas::count(&template, &stored.record) else {
        let why = "its text has no Replicas= below [X-Muster]: muster unit edit puts it in";
        return Err(Failure::new(format!("{template}: {why}")));
    };
    // Explicitly started instances stay.
    let own = ClusterView::load_units(client).await?.indices;
    let leaving =
        replicas::names(&template, before).skip(count as usize).filter(|unit| !own.contains_key(unit));
    let leaving: Vec<UnitName> = leaving.collect();
    let changed = |cluster: &mut ClusterState| {
        for unit in &leaving {
            cluster.units.remove(unit);
        }
        if let Some(record) = cluster.units.get_mut(&template) {
            record.scale = Some(count);
        }
        replicas::expand_templates(&mut cluster.units);
    };
    if !caution.confirm(client, changed).await? {
        return Ok(());
    }
    let runs = stored.record.desired == DesiredUnitState::Launched;
    if runs {
        budget::reserve_slots(client, &leaving, "scaled by hand", how.force).await?;
    }
    let generation = registry::scale(client, &template, count).await?;
    outln!("{template}: {count} replicas, {before} before");
    if !runs || how.no_block {
        return Ok(());
    }
    let mut goals: BTreeMap<UnitName, UnitGoal> =
        leaving.into_iter().map(|unit| (unit, UnitGoal::Removed("gone"))).collect();
    goals.insert(template, UnitGoal::Started(generation));
    wait::wait(client, goals, how).await
}
