//! Makes a revision that pulls a container's image again, and reads the digests that revisions run.

use muster_base::ids::UnitName;
use muster_client::Client;
use muster_model::images::{self, ImageDigests};
use muster_model::records::unit::UnitRecord;
use muster_model::unitfile::image::{self, TaggedImage};

use super::files::{ParsedUnit, parse_unit, read_stored_unit_file};
use super::history::current_revision;
use crate::{ChangeRequest, OpsError};

/// Returns the change that gives `unit` the image that its tag names now. `file` also replaces the unit's file.
pub async fn pull_change(
    client: &Client,
    unit: &UnitName,
    record: &UnitRecord,
    file: Option<ParsedUnit>,
) -> Result<ChangeRequest, OpsError> {
    let file = match file {
        Some(file) => file,
        None => parse_unit(unit, read_stored_unit_file(client, unit, &record.hash).await?)?,
    };
    let Some(tagged) = TaggedImage::find(&file.text) else {
        return Err(OpsError::refused(
            unit,
            "--pull needs a container whose Image= names a tag, not a digest or a file",
        ));
    };
    let text = image::with_pull_request(&file.text, &tagged.new_pull_request(current_revision(record) + 1));
    Ok(ChangeRequest::replacement(unit.clone(), parse_unit(unit, text)?, &record.hash))
}

pub async fn read_image_digests(client: &Client, unit: &UnitName) -> Result<ImageDigests, OpsError> {
    Ok(client.read_record(&images::key(unit)).await?.map(|it| it.record).unwrap_or_default())
}
