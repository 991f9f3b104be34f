//! `muster unit history` and `rollback`.

use std::collections::BTreeMap;

use serde::Serialize;

use muster_base::ids::{SecretName, UnitName};
use muster_client::Client;
use muster_cluster::view::update_status::{UpdateState, UpdateStatus};
use muster_cluster::{ClusterView, Scope};
use muster_config::ClientSettings;
use muster_loader::unit_name;
use muster_model::records::unit::UnitRevision;
use muster_model::unitfile::image::TaggedImage;
use muster_ops as ops;

use crate::commands::unit::WaitArgs;
use crate::commands::unit::change::{Replacement, Safeguards, caller};
use crate::terminal::{say, table};
use crate::{Failure, Format};

#[derive(Serialize)]
struct HistoryRow {
    #[serde(flatten)]
    revision: UnitRevision,
    current: bool,
    /// Number of active units that run this revision's unit file. If several revisions have identical files, the units
    /// are counted only for the latest of those revisions.
    active: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    update: Option<UpdateState>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    secrets: BTreeMap<SecretName, Option<u64>>,
    /// The digest of the container's image on each processor architecture that has run it.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    images: BTreeMap<String, String>,
}

impl HistoryRow {
    fn cells(&self) -> Vec<String> {
        let UnitRevision { revision, hash, since, by, unverified } = &self.revision;
        let note = match (self.current, self.update) {
            (_, Some(state)) => Some(format!("current; update {state}")),
            (true, None) => Some("current".into()),
            (false, None) => unverified.then(|| "update did not succeed".into()),
        };
        let secrets = self.secrets.iter().filter_map(|(name, it)| it.map(|it| format!("secret {name}:{it}")));
        let images = self.images.values().map(|digest| format!("image {digest:.19}"));
        let parts: Vec<String> = note.into_iter().chain(secrets).chain(images).collect();
        let since = since.map(|since| since.to_string()).unwrap_or_default();
        let hash = hash.chars().take(7).collect();
        vec![revision.to_string(), hash, since, by.clone(), self.active.to_string(), parts.join("; ")]
    }
}

pub(super) async fn print_history(
    client: &Client,
    argument: &str,
    revision: Option<u64>,
    format: Format,
) -> Result<(), Failure> {
    let unit = &unit_name(argument)?;
    let record = ops::require_record(client, unit).await?;
    if let Some(number) = revision {
        return say::print_data(&ops::read_revision(client, unit, &record, number).await?);
    }
    let (view, revisions) =
        (ClusterView::load_scope(client, Scope::units([unit])).await?, ops::revisions(&record));
    let is_own = |it: &UnitName| it == unit || it.template().as_ref() == Some(unit);
    let states =
        || view.snapshot.states.all_valid().filter(|((unit, _), _)| is_own(unit)).map(|(_, state)| state);
    let row = |revision: &UnitRevision| {
        let UnitRevision { revision: number, hash, .. } = revision;
        let is_latest = !revisions.iter().any(|it| it.hash == *hash && it.revision > *number);
        let active = states().filter(|state| is_latest && state.active.is_running() && state.hash == *hash);
        let current = *number == ops::current_revision(&record);
        let update = UpdateStatus::latest(&view, unit).filter(|_| current).map(|status| status.state);
        HistoryRow {
            revision: revision.clone(),
            current,
            active: active.count(),
            update,
            secrets: BTreeMap::new(),
            images: BTreeMap::new(),
        }
    };
    let mut rows: Vec<HistoryRow> = revisions.iter().map(row).collect();
    let digests = ops::read_image_digests(client, unit).await?;
    for row in rows.iter_mut().filter(|_| !record.options.secrets.is_empty() || record.options.quadlet) {
        // A revision whose file is lost is still listed.
        let text = ops::read_revision(client, unit, &record, row.revision.revision).await;
        if let Ok(file) = text.and_then(|text| ops::parse_unit(unit, text)) {
            let image = TaggedImage::find(&file.text).filter(TaggedImage::is_recorded);
            row.images =
                image.map(|it| digests.by_architecture(&it.name, it.pull_revision)).unwrap_or_default();
            row.secrets = file.record.options.secrets;
        }
    }
    if format == Format::Json {
        jsonln!(serde_json::to_string_pretty(&rows)?);
        return Ok(());
    }
    let header = ["REVISION", "HASH", "SINCE", "BY", "ACTIVE", "NOTE"];
    out!("{}", table::render(&header, &rows.iter().map(HistoryRow::cells).collect::<Vec<_>>()));
    Ok(())
}

/// Submits the unit file of an earlier revision as a new revision.
pub(super) async fn roll_back(
    (client, settings): (&Client, &ClientSettings),
    argument: &str,
    to: Option<u64>,
    wait_args: WaitArgs,
    safeguards: Safeguards,
) -> Result<(), Failure> {
    let unit = unit_name(argument)?;
    let (change, number) = ops::rollback_change(client, &unit, to).await?;
    let plan = ops::Plan::all_or_nothing(client, vec![change], caller(wait_args.force)).await?;
    let replacement = Replacement::apply(client, plan, safeguards).await?;
    let effect = &replacement.effect;
    if effect.after.as_ref().is_some_and(|it| !it.options.secrets.is_empty()) {
        errln!(
            "muster: a rollback keeps the newest secrets; run `muster secret set` to return to an old value"
        );
    }
    if !effect.replaces_file() {
        outln!("{unit}: the current unit file is already that of revision {number}");
        return Ok(());
    }
    outln!("{unit}: submitted the unit file of revision {number}");
    replacement.wait(client, settings, wait_args).await
}
