//! The digests that a unit's container images had when they first ran. Every later copy runs the same digest.
//!
//! The first machine that needs a digest adds it by compare-and-swap, before it starts the container. A record holds no
//! repository, so a machine that forges one can choose only among the images of the repository that the unit file names.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use muster_base::ids::UnitName;
use muster_base::util::collect::CollectMap;

use super::Key;

/// Inside the placements directory, which all machines may write.
pub const IMAGES_DIR: &str = "/muster/schedule/images";

/// Takes the place of an architecture for the digest of a manifest list.
pub const ALL_ARCHITECTURES: &str = "all";

/// Number of tags and pulls that a record keeps. It exceeds the number of revisions in a unit's history.
const MAX_TAGS: usize = 16;

pub fn key(unit: &UnitName) -> Key<ImageDigests> {
    Key::new(format!("{IMAGES_DIR}/{unit}"))
}

pub fn parse_key(key: &str) -> Option<UnitName> {
    key.strip_prefix(IMAGES_DIR)?.strip_prefix('/')?.parse().ok()
}

/// `/muster/schedule/images/UNIT`. The replicas of a template share its record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageDigests {
    /// The most recently used entry is last.
    tags: Vec<TagDigests>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct TagDigests {
    /// The value of `Image=`.
    image: String,
    /// The revision that `muster unit update --pull` made, or 0.
    pull: u64,
    /// By processor architecture, and by the name with expanded specifiers if it has any. `None` marks an image that no
    /// registry has.
    digests: BTreeMap<String, Option<ImageDigest>>,
}

/// `sha256:` and 64 hexadecimal digits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct ImageDigest(String);

impl ImageDigest {
    pub const LENGTH: usize = "sha256:".len() + 64;

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for ImageDigest {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let is_hex =
            text.strip_prefix("sha256:").is_some_and(|it| it.bytes().all(|it| it.is_ascii_hexdigit()));
        if is_hex && text.len() == Self::LENGTH {
            Ok(Self(text))
        } else {
            Err("expected sha256: and 64 digits")
        }
    }
}

impl ImageDigests {
    fn position(&self, image: &str, pull: u64) -> Option<usize> {
        self.tags.iter().position(|it| it.image == image && it.pull == pull)
    }

    /// Returns `None` if no machine has recorded this `variant` of the image yet.
    pub fn get(&self, image: &str, pull: u64, variant: &str) -> Option<Option<ImageDigest>> {
        self.tags[self.position(image, pull)?].digests.get(variant).cloned()
    }

    pub fn by_architecture(&self, image: &str, pull: u64) -> BTreeMap<String, String> {
        let digests = self.position(image, pull).into_iter().flat_map(|at| &self.tags[at].digests);
        digests
            .filter(|(name, _)| name.split(' ').next() != Some(ALL_ARCHITECTURES))
            .map(|(name, it)| (name.clone(), it.as_ref().map_or("local", ImageDigest::as_str).into()))
            .collect_map()
    }

    /// Records `digest` unless the `variant` has one, and marks the entry as used. Returns the digest to run.
    pub fn record(
        &mut self,
        image: &str,
        pull: u64,
        variant: &str,
        digest: Option<ImageDigest>,
    ) -> Option<ImageDigest> {
        let stored = self.position(image, pull).map(|at| self.tags.remove(at));
        let mut entry =
            stored.unwrap_or_else(|| TagDigests { image: image.into(), pull, ..TagDigests::default() });
        let digest = entry.digests.entry(variant.into()).or_insert(digest).clone();
        self.tags.push(entry);
        self.tags.drain(..self.tags.len().saturating_sub(MAX_TAGS));
        digest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(digit: &str) -> Option<ImageDigest> {
        format!("sha256:{}", digit.repeat(64)).try_into().ok()
    }

    #[test]
    fn the_first_digest_stays_while_it_is_used() {
        let mut digests = ImageDigests::default();
        for pull in 1..=2 * MAX_TAGS as u64 {
            assert_eq!(
                digests.record("r/a:1", 0, "x86_64", digest(if pull == 1 { "a" } else { "b" })),
                digest("a")
            );
            assert_eq!(digests.record("r/a:1", pull, "x86_64", digest("c")), digest("c"));
        }
        assert_eq!((digests.tags.len(), digests.get("r/a:1", 1, "x86_64")), (MAX_TAGS, None));
        assert_eq!(digests.get("r/a:1", 0, "aarch64"), None);
    }

    #[test]
    fn a_stored_digest_cannot_add_lines_to_a_unit_file() {
        let parse = |text: String| serde_json::from_value::<ImageDigest>(text.into()).is_ok();
        assert!(parse(format!("sha256:{}", "a".repeat(64))));
        assert!(!parse(format!("sha256:{}\nA=b", "a".repeat(60))) && !parse("sha256:a".into()));
    }
}
