//! Reads the images that the cluster's units and their kept revisions name.

use std::collections::{BTreeMap, BTreeSet};

use muster_client::Client;
use muster_model::images::{self, IMAGES_DIR, ImageDigests};
use muster_model::records::unit::{UnitRecord, UnitRevision};
use muster_model::unitfile::{self, image::TaggedImage};
use muster_model::{UNITS_DIR, parse_unit_key};
use muster_ops::{self as ops, OpsError};

use super::ledger::ImageName;

/// The images of one unit text.
#[derive(Default)]
struct NamedImages {
    names: Vec<ImageName>,
    /// The image whose digests are recorded apart from the text.
    tagged: Option<TaggedImage>,
}

impl NamedImages {
    fn parse(text: &str) -> Self {
        let entries = unitfile::parse(text).unwrap_or_default();
        let named = entries.iter().filter(|entry| matches!(entry.key.as_str(), "Image" | "ImageTag"));
        let names = named.map(|entry| ImageName::parse(entry.value.trim_matches('"'))).collect();
        Self { names, tagged: TaggedImage::find(text) }
    }
}

pub(super) struct ReferenceReader {
    client: Client,
    /// The texts of the last reading, by hash.
    texts: BTreeMap<String, NamedImages>,
    unit_count: u32,
}

impl ReferenceReader {
    pub(super) fn new(client: Client) -> Self {
        Self { client, texts: BTreeMap::new(), unit_count: 0 }
    }

    pub(super) fn unit_count(&self) -> u32 {
        self.unit_count
    }

    /// Fails if any record is unreadable, because it might name any image.
    pub(super) async fn read(&mut self) -> Result<BTreeSet<ImageName>, String> {
        let unreadable = |key: &str, error: &dyn std::fmt::Display| format!("cannot read {key}: {error}");
        let units = self.client.read_tree(UNITS_DIR).await.map_err(|error| unreadable(UNITS_DIR, &error))?;
        let digests =
            self.client.read_tree(IMAGES_DIR).await.map_err(|error| unreadable(IMAGES_DIR, &error))?;
        self.unit_count = units.files.len().try_into().unwrap_or(u32::MAX);
        let (mut needed, mut hashes) = (BTreeSet::new(), BTreeSet::new());
        for (key, file) in &units.files {
            let Some(unit) = parse_unit_key(key) else { continue };
            let record: UnitRecord =
                serde_json::from_str(&file.value).map_err(|error| unreadable(key, &error))?;
            let digests_key = images::key(&unit);
            let recorded = digests.files.get(digests_key.path());
            if !record.options.quadlet && recorded.is_none() {
                continue;
            }
            let recorded: ImageDigests = recorded
                .map_or(Ok(ImageDigests::default()), |file| serde_json::from_str(&file.value))
                .map_err(|error| unreadable(digests_key.path(), &error))?;
            for UnitRevision { revision, hash, .. } in &ops::revisions(&record) {
                if !self.texts.contains_key(hash) {
                    match ops::read_revision(&self.client, &unit, &record, *revision).await {
                        Ok(text) => self.texts.insert(hash.clone(), NamedImages::parse(&text)),
                        // No rollback can return to a revision whose text was erased.
                        Err(OpsError::Corrupt(_)) if *hash != record.hash => continue,
                        Err(error) => return Err(unreadable(key, &error)),
                    };
                }
                let NamedImages { names, tagged } = &self.texts[hash];
                let pinned = tagged
                    .iter()
                    .flat_map(|image| recorded.by_architecture(&image.name, image.pull_revision));
                needed
                    .extend(pinned.map(|(_, digest)| ImageName::Digest(digest)).chain(names.iter().cloned()));
                hashes.insert(hash.clone());
            }
        }
        self.texts.retain(|hash, _| hashes.contains(hash));
        Ok(needed)
    }
}
