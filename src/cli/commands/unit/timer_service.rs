//! Submits the service that a timer starts.

use std::path::Path;

use super::source;
use super::verify::verify_unit_texts;
use crate::cli::Failure;
use crate::client::Client;
use crate::ids::UnitName;
use crate::model::records::unit::UnitRecord;
use crate::model::unitfile::reserved_units::reserved_name_reason;
use crate::ops::{self, ParsedUnit};

/// Returns the name and unit file of the service that `timer` starts, so that both can be submitted together. Looks
/// next to the timer's path `argument`, then for a template. Returns `None` if the service is already stored or no file
/// is found.
pub(super) async fn find_unsubmitted_timer_service(
    client: &Client,
    argument: &str,
    timer: &UnitRecord,
) -> Result<Option<(UnitName, ParsedUnit)>, Failure> {
    let Some(service) = &timer.options.job.service else { return Ok(None) };
    if reserved_name_reason(service).is_some() || service.as_str().starts_with('_') {
        return Ok(None);
    }
    let stored = ops::read_record(client, service).await?;
    let path = Path::new(argument).with_file_name(service.as_str()).to_string_lossy().into_owned();
    let mut found = None;
    if stored.is_none() {
        found = source::read_local_unit(&path, service)?;
        if found.is_none() {
            found = source::unit_file_from_template(client, &path, service).await?;
        }
    }
    let record = stored.as_ref().map(|stored| &stored.record).or(found.as_ref().map(|found| &found.record));
    if record.is_some_and(|record| record.options.job.is_scheduled()) {
        return Err(Failure::new(format!(
            "a timer cannot start {service}, which has Schedule=; use one or the other"
        )));
    }
    let Some(found) = found else { return Ok(None) };
    verify_unit_texts(&[(service.clone(), found.text.clone())]).await?;
    Ok(Some((service.clone(), found)))
}
