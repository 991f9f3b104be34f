//! Commands for units that the store knows already: restart, reload, load, unload.

use super::change::{both, create_if_new, finish, sorted};
use super::failures::aborted;
use super::progress::Goal;
use super::verify::verify_new_files;
use super::view::View;
use super::{Wait, names, source};
use crate::cli::{Failure, budget};
use crate::client::Client;
use crate::ids::UnitName;
use crate::model::unit::{Desired, UnitRecord, Verb};
use crate::registry::{self, change, change_all};

/// Restarts units, or starts them if they do not run.
pub(super) async fn restart(client: &Client, arguments: &[String], how: Wait) -> Result<(), Failure> {
    let abort = aborted("restarted", arguments);
    let (units, records) = names::known_with_records(client, arguments).await.map_err(abort)?;
    let view = View::of_units(client).await.map_err(abort)?;
    for unit in &units {
        source::runnable(unit.as_str(), &view)?;
    }
    budget::ask(
        client,
        &names::instances(client, &units).await.map_err(abort)?,
        "restarted by hand",
        how.force,
    )
    .await
    .map_err(abort)?;
    let again = |record: &mut UnitRecord| (record.desired, record.verb) = (Desired::Launched, Verb::Restart);
    let asked = change_all(client, &units, &records, again).await;
    let (goals, failures) = sorted(asked, Goal::Started);
    finish(client, goals, failures, how).await
}

/// Has units read their configuration again.
pub(super) async fn reload(client: &Client, arguments: &[String], how: Wait) -> Result<(), Failure> {
    let abort = aborted("reloaded", arguments);
    let units = names::known(client, arguments).await.map_err(abort)?;
    let ask = async |unit: &UnitName| {
        let stored = registry::stored(client, unit).await?;
        if stored.is_some_and(|stored| stored.record.desired != Desired::Launched) {
            return Err(Failure::new(format!("{unit} is not started, so it cannot reload anything")));
        }
        let reload = |record: &mut UnitRecord| record.verb = Verb::Reload;
        Ok((unit.clone(), Goal::Started(change(client, unit, reload).await?)))
    };
    let (goals, failures) = both(&units, ask).await;
    finish(client, goals, failures, how).await
}

/// Has units placed, and their files known to systemd there, without starting them. One that is started stays so.
pub(super) async fn load(client: &Client, arguments: &[String], how: Wait) -> Result<(), Failure> {
    let abort = aborted("loaded", arguments);
    let arguments = &names::with_patterns(client, arguments).await.map_err(abort)?;
    let view = View::of_units(client).await.map_err(abort)?;
    for argument in arguments {
        source::runnable(argument, &view)?;
    }
    verify_new_files(arguments, &view, false).await.map_err(abort)?;
    let ask = async |argument: &String| {
        let unit = create_if_new(client, argument).await?;
        if registry::stored(client, &unit).await?.is_some_and(|s| s.record.desired == Desired::Launched) {
            return Ok((unit, Goal::Started(0)));
        }
        let load = |record: &mut UnitRecord| record.desired = record.desired.max(Desired::Loaded);
        let generation = change(client, &unit, load).await?;
        Ok((unit, Goal::Loaded(generation)))
    };
    let (goals, failures) = both(arguments, ask).await;
    finish(client, goals, failures, how).await
}

/// Stops units and takes them from their machines. The cluster still knows them.
pub(super) async fn unload(client: &Client, arguments: &[String], how: Wait) -> Result<(), Failure> {
    let abort = aborted("unloaded", arguments);
    let units = names::known(client, arguments).await.map_err(abort)?;
    budget::ask(
        client,
        &names::instances(client, &units).await.map_err(abort)?,
        "unloaded by hand",
        how.force,
    )
    .await
    .map_err(abort)?;
    let ask = async |unit: &UnitName| {
        let unload = |record: &mut UnitRecord| record.desired = Desired::Inactive;
        change(client, unit, unload).await?;
        Ok((unit.clone(), Goal::Gone("unloaded")))
    };
    let (goals, failures) = both(&units, ask).await;
    finish(client, goals, failures, how).await
}
