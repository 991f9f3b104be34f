//! Decides which of a machine's images the agent has pulled. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use serde::{Deserialize, Deserializer, Serialize};

use muster_model::RecordTime;

/// Time for which a starting service has to pull its image. One that arrives later counts as the machine's own.
const PULL_CLAIM_TTL_SECONDS: u64 = 2 * 60 * 60;

/// An entry of `podman images --format=json`.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct LocalImage {
    pub id: String,
    #[serde(default, deserialize_with = "list_or_null")]
    pub names: Vec<String>,
    #[serde(default, deserialize_with = "list_or_null")]
    repo_digests: Vec<String>,
    /// Number of containers, running or not, that use the image.
    containers: u64,
}

fn list_or_null<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

impl LocalImage {
    fn tags(&self) -> impl Iterator<Item = &String> {
        self.names.iter().filter(|name| !name.contains('@'))
    }
}

/// A value of `Image=`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ImageName {
    /// A name with its tag, which may lack the registry.
    Tag(String),
    Digest(String),
    /// The text before the first specifier or variable of a name.
    Prefix(String),
}

impl ImageName {
    pub(super) fn parse(text: &str) -> Self {
        let text = text.strip_prefix("docker://").unwrap_or(text);
        // podman inserts `library/` into the names of Docker Hub's official images.
        let text = text.strip_prefix("docker.io/").unwrap_or(text);
        match (text.find(['%', '$']), text.split_once('@')) {
            (Some(at), _) => Self::Prefix(text[..at].into()),
            (_, Some((_, digest))) => Self::Digest(digest.into()),
            _ if text.rsplit('/').next().is_some_and(|last| last.contains(':')) => Self::Tag(text.into()),
            _ => Self::Tag(format!("{text}:latest")),
        }
    }

    pub(super) fn is_local(&self) -> bool {
        matches!(self, Self::Tag(name) if name.starts_with("localhost/"))
    }

    pub(super) fn has_digest(&self) -> bool {
        matches!(self, Self::Digest(_))
    }

    pub(super) fn matches(&self, image: &LocalImage) -> bool {
        image.names.iter().chain(&image.repo_digests).any(|name| self.matches_name(name))
    }

    fn matches_name(&self, full: &str) -> bool {
        match self {
            Self::Tag(name) => {
                full.strip_suffix(name).is_some_and(|rest| rest.is_empty() || rest.ends_with('/'))
            }
            Self::Digest(digest) => full.split_once('@').is_some_and(|(_, own)| own == digest),
            Self::Prefix(prefix) => full.contains(prefix),
        }
    }
}

/// A pull that has begun, or that a service is about to make.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct PullClaim {
    name: ImageName,
    /// Ids of all images from before the pull.
    earlier: BTreeSet<String>,
    since: RecordTime,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ImageLedger {
    /// Ids of the pulled images, each with the tags that the pulls have given it.
    pulled: BTreeMap<String, BTreeSet<String>>,
    claims: Vec<PullClaim>,
}

impl ImageLedger {
    pub(super) fn is_empty(&self) -> bool {
        self.pulled.is_empty() && self.claims.is_empty()
    }

    pub(super) fn claim(&mut self, names: &[ImageName], listing: &[LocalImage], now: Timestamp) {
        self.release(names);
        let earlier: BTreeSet<String> = listing.iter().map(|image| image.id.clone()).collect();
        // A name with a variable could match what anyone pulls meanwhile.
        let exact = names.iter().filter(|name| !matches!(name, ImageName::Prefix(_)));
        let since = RecordTime::new(now);
        self.claims.extend(exact.map(|name| PullClaim {
            name: name.clone(),
            earlier: earlier.clone(),
            since,
        }));
    }

    pub(super) fn release(&mut self, names: &[ImageName]) {
        self.claims.retain(|claim| !names.contains(&claim.name));
    }

    /// Adds the images that have arrived for a claim, and drops those that are gone.
    pub(super) fn observe(&mut self, listing: &[LocalImage], now: Timestamp) {
        self.pulled.retain(|id, _| listing.iter().any(|image| image.id == *id));
        self.claims.retain(|PullClaim { name, earlier, since }| {
            let mut is_open = since.age_seconds(now) < PULL_CLAIM_TTL_SECONDS;
            for image in listing.iter().filter(|image| name.matches(image)) {
                let is_new = is_open && !earlier.contains(&image.id);
                if is_new || self.pulled.contains_key(&image.id) {
                    let tags = image.tags().filter(|tag| name.matches_name(tag)).cloned();
                    self.pulled.entry(image.id.clone()).or_default().extend(tags);
                }
                is_open &= !is_new;
            }
            is_open
        });
    }

    /// Returns the pulled images that no container uses, and that nobody else has tagged.
    pub(super) fn removable(&self, listing: &[LocalImage]) -> Vec<LocalImage> {
        let is_removable = |image: &&LocalImage| {
            image.containers == 0
                && self.pulled.get(&image.id).is_some_and(|tags| image.tags().all(|tag| tags.contains(tag)))
        };
        listing.iter().filter(is_removable).cloned().collect()
    }

    pub(super) fn forget(&mut self, image: &LocalImage) {
        self.pulled.remove(&image.id);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn image(id: &str, names: &[&str], containers: u64) -> LocalImage {
        let entry = json!({"Id": id, "Names": names, "RepoDigests": null, "Containers": containers});
        serde_json::from_value(entry).unwrap()
    }

    #[test]
    fn names_match_as_podman_completes_them() {
        let nginx = image("a", &["docker.io/library/nginx:latest", "docker.io/library/nginx@sha256:1"], 0);
        for (name, is_match) in [
            ("nginx", true),
            ("docker.io/nginx:latest", true),
            ("docker://docker.io/library/nginx", true),
            ("nginx:1@sha256:1", true),
            ("nginx:%i", true),
            ("${IMAGE}", true),
            ("nginx:1", false),
            ("ginx", false),
            ("r:5000/nginx", false),
        ] {
            assert_eq!(ImageName::parse(name).matches(&nginx), is_match, "{name}");
        }
    }

    #[test]
    fn only_an_unused_image_that_a_claimed_pull_has_brought_is_removable() {
        let (theirs, now) = (image("theirs", &["r/a:1"], 0), Timestamp::UNIX_EPOCH);
        let mut ledger = ImageLedger::default();
        ledger.claim(&["r/a:1", "r/a:2", "r/a:3"].map(ImageName::parse), std::slice::from_ref(&theirs), now);
        let listing = [theirs, image("ours", &["r/a:2"], 0), image("other", &["r/b:2"], 0)];
        ledger.observe(&listing, now);
        let ids = |ledger: &ImageLedger, listing: &[LocalImage]| {
            Vec::from_iter(ledger.removable(listing).into_iter().map(|image| image.id))
        };
        assert_eq!(ids(&ledger, &listing), ["ours"]);
        assert_eq!(ids(&ledger, &[image("ours", &["r/a@sha256:1"], 0)]), ["ours"]);
        assert!(ids(&ledger, &[image("ours", &["r/a:2"], 1)]).is_empty());
        assert!(ids(&ledger, &[image("ours", &["r/a:2", "r/a:keep"], 0)]).is_empty());
        let late = [image("late", &["r/a:3"], 0)];
        ledger.observe(&late, now + jiff::SignedDuration::from_hours(3));
        assert!(ledger.is_empty());
    }
}
