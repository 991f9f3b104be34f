//! `muster unit update`, `pause` and `resume`.

use std::path::Path;

use crate::cli::arguments::unit_name;
use crate::cli::commands::unit::change::apply_change;
use crate::cli::commands::unit::source;
use crate::cli::commands::unit::update_watch::{conclude_update, print_update_status, watch_update};
use crate::cli::commands::unit::verify::verify_unit_texts;
use crate::cli::{Failure, Format};
use crate::client::Client;
use crate::ids::UnitName;
use crate::model::records::unit::{DesiredUnitState, UnitRecord};
use crate::ops::{self, ChangeRequest, ParsedUnit, UpdateChange};

/// Submits the local file of a template if it has changed, and shows the template's latest update.
pub(super) async fn update(
    client: &Client,
    argument: &str,
    watch: bool,
    format: Format,
) -> Result<(), Failure> {
    let template = unit_name(argument)?;
    let record = ops::require_template(client, &template).await?;
    if let Some(text) = changed_local_file(client, argument, &template, &record).await? {
        if text.record.options.update.is_none() {
            return Err(Failure::new(format!(
                "{template}: the new unit file has no Update= in [X-Muster]; add Update=rolling, or run `muster unit \
                 start --replace {argument}` to restart all replicas at once"
            )));
        }
        if record.desired != DesiredUnitState::Launched || record.options.replicas.is_none() {
            return Err(Failure::new(format!(
                "{template} has no started replicas; run `muster unit start --replace {argument}`"
            )));
        }
        verify_unit_texts(&[(template.clone(), text.text.clone())]).await?;
        let change = ChangeRequest::replacement(template.clone(), text, &record.hash);
        let id = apply_change(client, change, false).await?.generation();
        if format != Format::Json {
            outln!("{template}: submitted the changed unit file");
        }
        if watch {
            return watch_update(client, &template, id, None, format).await;
        }
    }
    show_latest_update(client, &template, watch, format).await
}

/// Returns the template's local unit file if it differs from the stored one. A local file that equals an earlier
/// revision is probably outdated, and submitting it would roll the template back. Such a file is ignored unless
/// `argument` is its exact path.
async fn changed_local_file(
    client: &Client,
    argument: &str,
    template: &UnitName,
    record: &UnitRecord,
) -> Result<Option<ParsedUnit>, Failure> {
    let local =
        source::read_local_unit(argument, template)?.filter(|text| !ops::is_stored_file(text, record));
    let Some(text) = local else { return Ok(None) };
    if Path::new(argument).is_file() {
        return Ok(Some(text));
    }
    match ops::find_revision(client, template, record, &text).await? {
        None => Ok(Some(text)),
        Some(number) => {
            errln!(
                "muster: {template}: the local file holds the earlier revision {number}; give its full name to submit it"
            );
            Ok(None)
        }
    }
}

pub(super) async fn pause(client: &Client, argument: &str, format: Format) -> Result<(), Failure> {
    let template = unit_name(argument)?;
    UpdateChange::pause(client, &template).await?.apply(client).await?;
    show_latest_update(client, &template, false, format).await
}

pub(super) async fn resume(
    client: &Client,
    argument: &str,
    watch: bool,
    format: Format,
) -> Result<(), Failure> {
    let template = unit_name(argument)?;
    UpdateChange::resume(client, &template).await?.apply(client).await?;
    show_latest_update(client, &template, watch, format).await
}

async fn show_latest_update(
    client: &Client,
    template: &UnitName,
    watch: bool,
    format: Format,
) -> Result<(), Failure> {
    match ops::read_update_status(client, template).await? {
        Some(status) if watch => watch_update(client, template, status.id, None, format).await,
        Some(status) => {
            print_update_status(&status, format)?;
            conclude_update(client, &status).await
        }
        None if format == Format::Json => {
            jsonln!(serde_json::json!({"unit": template, "state": "none"}).to_string());
            Ok(())
        }
        None => {
            outln!("{template}: no update has been requested");
            Ok(())
        }
    }
}
