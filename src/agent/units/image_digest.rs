//! Finds the digest that a container must run. The first machine that needs it asks podman, and records the answer.

use tokio_util::sync::CancellationToken;

use muster_base::ids::UnitName;
use muster_client::{Client, RecordError};
use muster_model as model;
use muster_model::images::{self, ALL_ARCHITECTURES, ImageDigest, ImageDigests};
use muster_model::unitfile::command_line::expand_specifiers;
use muster_model::unitfile::image::TaggedImage;
use muster_model::unitfile::quadlet::ContainerService;
use muster_systemd::Systemd;

use super::containers::pull_images;
use super::files::AgentFiles;
use crate::images::PulledImages;

const DIGEST_LINE_PREFIX: &str = "muster-digest ";

/// Prints a digest by which the registry serves the image `$0`, or nothing if the image exists only on this machine. It
/// prefers that of a manifest list, which holds for all architectures, and then appends `list`.
///
/// podman also lists digests that no registry has, for images that were built or loaded here, so each one is tried. An
/// image that was pushed from here gets the registry's digest by a pull of its tag; if that brings another image, the tag
/// returns to the local one.
const RESOLVE_SCRIPT: &str = r#"
inspect() { PODMAN image inspect --format "$1" "$0" 2>/dev/null; };
digests() { for name in $(inspect "{{range .RepoDigests}}{{println .}}{{end}}"); do
case $name in localhost/*) ;; *) echo "${name#*@}";; esac; done | sort -u; };
is_list() { name=$1 flags= previous=; for word; do case $previous/$word in
--authfile/*) flags="$flags --authfile=$word";; */--authfile=* | */--tls-verify*) flags="$flags $word";; esac;
previous=$word; done; timeout 20 PODMAN manifest inspect $flags "$name" 2>/dev/null | grep -q architecture; };
report() { for digest in $(digests); do is_list "REPOSITORY@$digest" "$@" &&
timeout 20 "$@" "REPOSITORY@$digest" && echo "muster-digest $digest list" && exit 0; done; for digest in $(digests); do
timeout 20 "$@" "REPOSITORY@$digest" && echo "muster-digest $digest" && exit 0; done; };
local_id=$(inspect "{{.Id}}");
if [ -z "$local_id" ] || MUST_PULL; then "$@" "$0" || exit 1; report "$@"; exit 1; fi;
[ -n "$(digests)" ] || exit 0;
report "$@";
timeout 60 "$@" "$0" || exit 0;
if [ "$(inspect "{{.Id}}")" = "$local_id" ]; then report "$@"; else PODMAN tag "$local_id" "$0"; fi;
exit 0"#;

pub(crate) enum DigestError {
    Store(String),
    Pull(String),
}

impl From<RecordError> for DigestError {
    fn from(error: RecordError) -> Self {
        Self::Store(format!("cannot read or record the digest of the image: {error}"))
    }
}

pub(crate) struct DigestResolver<'a> {
    pub client: &'a Client,
    pub systemd: &'a Systemd,
    pub files: &'a AgentFiles,
    pub images: &'a PulledImages,
    pub unit: &'a UnitName,
    pub cancel: &'a CancellationToken,
}

impl DigestResolver<'_> {
    /// Calls [`pull_images`], and takes note of the images that it brings.
    pub(crate) async fn pull(&self, service: &ContainerService) -> Result<String, String> {
        let pull = pull_images(self.systemd, self.files, self.unit, service, self.cancel);
        self.images.track_pull(&service.images, pull).await
    }

    /// Returns the digest to run, or `None` if the image is in no registry. `service` names the image by its tag.
    pub(crate) async fn resolve(
        &self,
        image: &TaggedImage,
        service: &ContainerService,
    ) -> Result<Option<ImageDigest>, DigestError> {
        let (name, pull) = (image.name.as_str(), image.pull_revision);
        let [variant, shared] = [std::env::consts::ARCH, ALL_ARCHITECTURES].map(|architecture| {
            match expand_specifiers(self.unit, name) {
                expanded if expanded == name => architecture.into(),
                expanded => format!("{architecture} {expanded}"),
            }
        });
        let key = images::key(&self.record_owner().await?);
        let stored = self.client.read_record(&key).await?.map(|it| it.record).unwrap_or_default();
        let (mut digest, is_list) = match stored.get(name, pull, &variant).or(stored.get(name, pull, &shared))
        {
            Some(digest) => (digest, false),
            None => self.ask_podman(image, service).await.map_err(DigestError::Pull)?,
        };
        // The output of a cancelled pull says nothing about the image.
        if self.cancel.is_cancelled() {
            return Ok(None);
        }
        let found = digest.clone();
        let record = |stored: Option<ImageDigests>| {
            let mut digests = stored.clone().unwrap_or_default();
            let chosen =
                if is_list { digests.record(name, pull, &shared, found.clone()) } else { found.clone() };
            digest = digests.record(name, pull, &variant, chosen);
            Ok::<_, DigestError>(Some(digests).filter(|it| Some(it) != stored.as_ref()))
        };
        self.client.update_record(&key, record).await?;
        Ok(digest)
    }

    /// Returns the unit itself, or its template if it is a replica.
    async fn record_owner(&self) -> Result<UnitName, RecordError> {
        let Some(template) = self.unit.template() else { return Ok(self.unit.clone()) };
        let own = self.client.read_value(&model::unit_record_key(self.unit)).await?;
        Ok(if own.is_some() { self.unit.clone() } else { template })
    }

    /// Also returns whether the digest is that of a manifest list.
    async fn ask_podman(
        &self,
        image: &TaggedImage,
        service: &ContainerService,
    ) -> Result<(Option<ImageDigest>, bool), String> {
        let script = RESOLVE_SCRIPT
            .replace("MUST_PULL", if image.pull_revision > 0 { "true" } else { "false" })
            .replace("REPOSITORY", image.repository());
        let service = service
            .with_pull_script(&image.name, &script)
            .ok_or_else(|| format!("podman's generator wrote no command that pulls {}", image.name))?;
        let output = self.pull(&service).await?;
        let line = output.lines().find_map(|line| line.strip_prefix(DIGEST_LINE_PREFIX));
        let Some(line) = line else { return Ok((None, false)) };
        let text = line.trim_end_matches(" list");
        let digest = text
            .to_string()
            .try_into()
            .map_err(|error| format!("podman printed the digest {text}: {error}"))?;
        Ok((Some(digest), text != line))
    }
}
