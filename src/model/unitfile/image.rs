//! The image that a container's text names by tag, and the section by which `muster unit update --pull` makes a revision.
//!
//! ```ini
//! [X-Muster-Image]
//! Pull=4 registry.example.com/web:stable
//! ```
//!
//! The number is the revision that asked for the pull. Later revisions keep the section, and thus the image.

use muster_base::util::collect::CollectMap;

use super::sections::{append_section, remove_sections, replace_entries};
use super::{UnitFileEntry, quadlet, secret_versions};
use crate::images::ImageDigest;

const SECTION: &str = "X-Muster-Image";

/// Prefixes of the images that are in no registry (containers-transports(5)).
const FILE_TRANSPORTS: [&str; 7] =
    ["containers-storage:", "dir:", "docker-archive:", "docker-daemon:", "oci-archive:", "oci:", "sif:"];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaggedImage {
    /// The value of `Image=`, in `[Container]` or in the `.image` file that it names.
    pub name: String,
    /// The revision that last asked to pull this name, or 0.
    pub pull_revision: u64,
    line: usize,
    /// The setting by which podman itself follows the tag.
    followed_by: Option<String>,
    /// The name stands for whatever image each machine has.
    is_per_machine: bool,
}

fn last<'a>(entries: &'a [UnitFileEntry], section: &str, key: &str) -> Option<&'a UnitFileEntry> {
    entries.iter().rfind(|it| &*it.section == section && it.key == key).filter(|it| !it.value.is_empty())
}

impl TaggedImage {
    /// Returns `None` unless `text` is a container that names its image by a tag.
    pub fn find(text: &str) -> Option<Self> {
        let entries = super::parse(text).ok()?;
        let own = last(&entries, "Container", "Image")?;
        let file_section = format!("{}/Image", own.value.trim_matches('"'));
        let in_file = last(&entries, &file_section, "Image");
        let entry = in_file.unwrap_or(own);
        let name = entry.value.trim_matches('"');
        if name.contains('@') || FILE_TRANSPORTS.iter().any(|it| name.starts_with(it)) {
            return None;
        }
        let setting =
            |it: &UnitFileEntry| (it.value.to_ascii_lowercase(), format!("{}={}", it.key, it.value));
        let own_policy = quadlet::pull_policy(&entries).map(|it| (it.to_string(), format!("Pull={it}")));
        let policies = [own_policy, last(&entries, &file_section, "Policy").map(setting)];
        let policy = |names: &[&str]| policies.iter().flatten().find(|it| names.contains(&it.0.as_str()));
        let auto_update = last(&entries, "Container", "AutoUpdate").or_else(|| {
            entries.iter().find(|it| it.key != "Exec" && it.value.contains("io.containers.autoupdate="))
        });
        let request = pull_request(&entries).unwrap_or_default();
        let pull_revision =
            request.split_once(' ').filter(|it| it.1 == name).and_then(|it| it.0.parse().ok());
        let has_host_specifier = name.split('%').skip(1).any(|it| !it.starts_with(['i', 'n', 'N', 'p']));
        Some(Self {
            name: name.into(),
            pull_revision: pull_revision.unwrap_or(0),
            line: entry.line,
            followed_by: policy(&["always", "newer"]).cloned().or(auto_update.map(setting)).map(|it| it.1),
            is_per_machine: name.starts_with("localhost/")
                || name.contains(['$', ' ', '\'', '\\'])
                || has_host_specifier
                || policy(&["never"]).is_some() && in_file.is_none()
                || last(&entries, &file_section, "ImageTag").is_some(),
        })
    }

    /// Returns whether the image's digest is recorded, so that all copies run the same image.
    pub fn is_recorded(&self) -> bool {
        self.followed_by.is_none() && !self.is_per_machine
    }

    /// Returns the name without its tag.
    pub fn repository(&self) -> &str {
        self.name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(&self.name, |it| it.0)
    }

    /// Returns `text`, in which this image was found, with `digest` in place of the tag.
    pub fn pin(&self, text: &str, digest: &ImageDigest) -> String {
        let entry = format!("Image={}@{}", self.repository(), digest.as_str());
        replace_entries(text, &[(self.line, entry)].collect_map())
    }

    /// Returns the argument of [`with_pull_request`] for a new revision.
    pub fn new_pull_request(&self, revision: u64) -> String {
        format!("{revision} {}", self.name)
    }
}

/// Returns the digest that [`TaggedImage::pin`] put into the Quadlet from which `service` was generated.
pub fn pinned_digest(service: &str) -> Option<ImageDigest> {
    let entries = super::parse(service).ok()?;
    let own = last(&entries, "X-Container", "Image").filter(|it| !it.value.ends_with(".image"));
    // The name of an `.image` file is resolved only in the command line.
    let value = &own.or(last(&entries, "Service", "ExecStart"))?.value;
    value.get(value.find("@sha256:")? + 1..)?.get(..ImageDigest::LENGTH)?.to_string().try_into().ok()
}

pub(crate) fn pull_request(entries: &[UnitFileEntry]) -> Option<String> {
    last(entries, SECTION, "Pull").map(|it| it.value.clone())
}

/// Returns `text` with this request in place of any other. The versions of secrets must be pinned afterwards.
pub fn with_pull_request(text: &str, request: &str) -> String {
    let mut text = remove_sections(&secret_versions::unpin(text), |name| name == SECTION);
    append_section(&mut text, SECTION, &format!("Pull={request}\n"));
    text
}

/// Returns a stored text without the sections that Muster has added to it.
pub fn as_written(text: &str) -> String {
    remove_sections(&secret_versions::unpin(text), |name| {
        name == SECTION || name == quadlet::REPLICA_VOLUMES_SECTION
    })
}

pub fn unrecorded_image_warning(text: &str) -> Option<String> {
    let setting = TaggedImage::find(text)?.followed_by?;
    Some(format!(
        "with {setting}, podman changes the image by itself, which bypasses budgets and reverts, and copies can differ; \
         remove it and run `muster unit update --pull` instead"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn container(lines: &str) -> String {
        format!("[Container]\n{}\n", lines.replace("; ", "\n"))
    }

    #[test]
    fn the_digest_replaces_only_the_tag() {
        let digest: ImageDigest = format!("sha256:{}", "a".repeat(64)).try_into().unwrap();
        for (lines, pinned) in [
            ("Image=r:5000/a:1; Exec=a:1", "Image=r:5000/a@D; Exec=a:1"),
            ("Image=\"r:5000/a\"", "Image=r:5000/a@D"),
            (
                "Image=z.image; Pull=never; [z.image/Image]; Image=a:%i",
                "Image=z.image; Pull=never; [z.image/Image]; Image=a@D",
            ),
        ] {
            let image = TaggedImage::find(&container(lines)).filter(TaggedImage::is_recorded).unwrap();
            assert_eq!(
                image.pin(&container(lines), &digest),
                container(pinned).replace('D', digest.as_str())
            );
        }
        for service in [
            "[X-Container]\nImage=a@D",
            "[X-Container]\nImage=z.image\n[Service]\nExecStart=podman run a@D sh",
        ] {
            assert_eq!(pinned_digest(&service.replace('D', digest.as_str())).as_ref(), Some(&digest));
        }
    }

    #[test]
    fn images_that_podman_or_the_machine_chooses_are_not_recorded() {
        for (lines, warns) in [
            ("Image=a; Pull=Always", true),
            ("Image=a; Pull=newer", true),
            ("Image=a; PodmanArgs=--rm --pull newer", true),
            ("Image=a; AutoUpdate=registry", true),
            ("Image=a; Label=io.containers.autoupdate=registry", true),
            ("Image=z.image; [z.image/Image]; Image=a; Policy=always", true),
            ("Image=a; Pull=never", false),
            ("Image=localhost/a:1", false),
            ("Image=a:${TAG}", false),
            ("Image=a:%H", false),
            ("Image=a@sha256:00; Pull=always", false),
            ("Image=oci-archive:/a.tar", false),
            ("Rootfs=/a", false),
        ] {
            let text = container(lines);
            assert!(TaggedImage::find(&text).is_none_or(|it| !it.is_recorded()), "{lines}");
            assert_eq!(unrecorded_image_warning(&text).is_some(), warns, "{lines}");
        }
    }

    #[test]
    fn a_pull_request_applies_only_to_the_name_that_it_was_made_for() {
        let (old, new) = (container("Image=a:1"), container("Image=a:2"));
        let request = TaggedImage::find(&old).unwrap().new_pull_request(4);
        let revision =
            |text: &str| TaggedImage::find(&with_pull_request(text, &request)).unwrap().pull_revision;
        assert_eq!((revision(&old), revision(&new)), (4, 0));
        assert_eq!(as_written(&with_pull_request(&with_pull_request(&old, "3 a:1"), &request)), old);
    }
}
