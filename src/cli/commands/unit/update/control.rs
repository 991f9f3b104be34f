//! `muster unit update`, `pause` and `resume`.

use std::path::Path;

use muster_base::ids::UnitName;
use muster_client::Client;
use muster_config::ClientSettings;
use muster_loader::{read_local_unit, require_local_file, unit_name, verify_unit_texts};
use muster_model::records::unit::UnitRecord;
use muster_ops::{self as ops, ChangeRequest, ParsedUnit, Plan, UpdateChange};

use super::UpdateArgs;
use crate::commands::unit::WaitArgs;
use crate::commands::unit::change::{Replacement, caller};
use crate::commands::unit::update_watch::{conclude_update, print_update_status, watch_update};
use crate::terminal::say;
use crate::terminal::say::print_warning;
use crate::{Failure, Format};

/// Submits the local file of a unit if it has changed, and waits for the result. Otherwise it shows the latest update.
/// `pull` makes a new revision in any case.
pub(super) async fn update(
    (client, settings): (&Client, &ClientSettings),
    args: &UpdateArgs,
    format: Format,
) -> Result<(), Failure> {
    let UpdateArgs { unit: ref argument, pull, watch, no_block, safeguards } = *args;
    let unit = unit_name(argument)?;
    require_local_file(argument, &unit)?;
    let record = ops::require_updatable(client, &unit).await?;
    let file = changed_local_file(client, argument, &unit, &record).await?;
    if let Some(file) = &file {
        verify_unit_texts(&[(unit.clone(), file.text.clone())], print_warning).await?;
    }
    let (change, done) = match file {
        _ if pull => {
            (ops::pull_change(client, &unit, &record, file).await?, "a revision that pulls the image again")
        }
        Some(file) => (ChangeRequest::replacement(unit.clone(), file, &record.hash), "the changed unit file"),
        None => return show_latest_update(client, &unit, watch, format).await,
    };
    let plan = Plan::all_or_nothing(client, vec![change], caller(false)).await?;
    if !pull && !plan.effects[0].starts_rolling_update() {
        return Err(Failure::new(format!(
            "{unit} is no started service that could get this file in steps; run `muster unit start --replace {argument}`"
        )));
    }
    let replacement = Replacement::apply(client, plan, safeguards).await?;
    let effect = &replacement.effect;
    match format {
        Format::Json if effect.starts_rolling_update() => {}
        Format::Json => {
            let revision = effect.after.as_ref().map(ops::current_revision);
            jsonln!(serde_json::json!({"unit": unit, "state": "none", "revision": revision}).to_string());
            say::send_text_to_stderr();
        }
        _ => outln!("{unit}: submitted {done}"),
    }
    let how = WaitArgs { no_block, wait: None, force: false };
    match (effect.starts_rolling_update(), no_block) {
        (false, _) => replacement.wait(client, settings, how).await,
        (true, true) => show_latest_update(client, &unit, false, format).await,
        (true, false) => {
            watch_update(client, &unit, effect.generation(), None, format).await?;
            if format == Format::Json {
                say::send_text_to_stderr();
            }
            replacement.wait_for_copies(client, settings, how).await
        }
    }
}

/// Returns the unit's local unit file if it differs from the stored one. A local file that equals an earlier
/// revision is probably outdated, and submitting it would roll the unit back. Such a file is refused unless
/// `argument` is its exact path.
async fn changed_local_file(
    client: &Client,
    argument: &str,
    unit: &UnitName,
    record: &UnitRecord,
) -> Result<Option<ParsedUnit>, Failure> {
    let local = read_local_unit(argument, unit)?.filter(|text| !ops::is_stored_file(text, record));
    let Some(text) = local else { return Ok(None) };
    if Path::new(argument).is_file() {
        return Ok(Some(text));
    }
    match ops::find_revision(client, unit, record, &text).await? {
        None => Ok(Some(text)),
        Some(number) => Err(Failure::new(format!(
            "{unit}: the local file holds the earlier revision {number}; give its full name to submit it, or run \
             `muster unit status {unit}` to see the latest update"
        ))),
    }
}

pub(super) async fn pause(client: &Client, argument: &str, format: Format) -> Result<(), Failure> {
    let unit = unit_name(argument)?;
    UpdateChange::pause(client, &unit).await?.apply(client).await?;
    show_latest_update(client, &unit, false, format).await
}

pub(super) async fn resume(
    client: &Client,
    argument: &str,
    watch: bool,
    format: Format,
) -> Result<(), Failure> {
    let unit = unit_name(argument)?;
    UpdateChange::resume(client, &unit).await?.apply(client).await?;
    show_latest_update(client, &unit, watch, format).await
}

async fn show_latest_update(
    client: &Client,
    unit: &UnitName,
    watch: bool,
    format: Format,
) -> Result<(), Failure> {
    match ops::read_update_status(client, unit).await? {
        Some(status) if watch => watch_update(client, unit, status.id, None, format).await,
        Some(status) => {
            print_update_status(&status, format)?;
            conclude_update(client, &status).await
        }
        None if format == Format::Json => {
            jsonln!(serde_json::json!({"unit": unit, "state": "none"}).to_string());
            Ok(())
        }
        None => {
            outln!("{unit}: no update has been requested");
            Ok(())
        }
    }
}
