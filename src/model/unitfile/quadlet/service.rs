//! Builds the input of podman's generator, and one self-contained service from its output.
//!
//! The generator makes a service of each companion file. Their commands become `ExecStartPre=` lines of the container's
//! service instead. Containers that share a volume or network thus share no unit, and can be updated one at a time.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_base::ids::UnitName;
use muster_base::util::collect::CollectMap;

use super::adapt::is_ignored_companion_setting;
use super::bundle::{QuadletFiles, companion_service_name, main_section};
use super::last_value;
use crate::options::conditions::ConditionOptions;
use crate::options::expand_specifiers;
use crate::unitfile::{self, UnitFileEntry};

/// Number of stop commands that the generator adds to a container's service: `ExecStop=` and `ExecStopPost=`.
pub(crate) const GENERATED_STOP_COMMAND_COUNT: usize = 2;

/// Timeout of the image pull that runs before a container is updated.
pub const PULL_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// Suffix of the error message that is reported if a running container's new version cannot be converted or pulled.
pub const UPDATE_FAILED_MESSAGE_SUFFIX: &str = "; the previous version keeps running";

/// `[Unit]` keys that are copied from a container's `.volume`, `.network` and `.image` files to its service.
pub(super) const DEPENDENCY_KEYS: [&str; 4] = ["After", "Requires", "RequiresMountsFor", "Wants"];

/// `[Service]` keys that set podman's environment and credentials. A container's service inherits them from its
/// `.volume`, `.network` and `.image` files. The service that pulls the images gets them too.
pub(super) const ENVIRONMENT_KEYS: [&str; 6] = [
    "Environment",
    "EnvironmentFile",
    "ImportCredential",
    "LoadCredential",
    "LoadCredentialEncrypted",
    "SetCredentialEncrypted",
];

/// `podman run` flags that must also be passed to `podman pull`. Each takes a value.
const PULL_FLAGS: [&str; 7] =
    ["--arch", "--authfile", "--cert-dir", "--decryption-key", "--os", "--platform", "--variant"];

/// Quadlet lines that forward the environment variables set by the agent into the container.
const ENV_FORWARDING_LINES: &str =
    "[Container]\nPodmanArgs=--env MUSTER_GENERATION --env MUSTER_MACHINE --env MUSTER_ENDPOINTS\n";

/// Unit file lines that make systemd treat a container's exit on SIGTERM as a success, as it does for ordinary
/// services. Podman reports that signal as exit status 143.
const SIGTERM_AS_SUCCESS_LINES: &str = "[Service]\nSuccessExitStatus=143\n";

/// The systemd service that is generated from a Quadlet `.container` file.
#[derive(Clone, Debug)]
pub struct ContainerService {
    /// Unit file to install.
    pub text: String,
    /// Names of the images that the service needs. A container with `Rootfs=` may need none.
    pub images: Vec<String>,
    /// `[Service]` lines that pull these images.
    pull_directives: String,
    /// For each of `images`, podman with its global flags, and the command that pulls the image unconditionally.
    pull_commands: Vec<(String, String)>,
}

impl ContainerService {
    /// Returns this service with a shell script in place of its pulls, or `None` if it does not need the image `name`. The
    /// script gets `name` as `$0`, and a pull command that lacks the image as `$@`. It calls podman as `PODMAN`.
    pub fn with_pull_script(&self, name: &str, script: &str) -> Option<Self> {
        let without_name =
            |(podman, pull): &(String, String)| Some((podman.clone(), pull.strip_suffix(name)?.to_string()));
        let (podman, pull) =
            self.pull_commands.iter().filter_map(without_name).rfind(|it| it.1.ends_with(' '))?;
        let script = script.replace('$', "$$").replace('\n', " ").replace("PODMAN", &podman);
        let environment =
            self.pull_directives.split_inclusive('\n').filter(|it| !it.starts_with("ExecStart="));
        let pull_directives =
            format!("{}ExecStart=/bin/sh -c '{script}' {name} {pull}\n", String::from_iter(environment));
        Some(Self { images: vec![name.into()], pull_directives, ..self.clone() })
    }

    /// Returns a oneshot service that pulls the images with the container's credentials. It writes podman's output to
    /// the file `output_path`.
    pub fn render_image_pull_service(&self, unit: &UnitName, output_path: &str) -> String {
        format!(
            "[Unit]\nDescription=Muster image pull for {unit}\nCollectMode=inactive-or-failed\n\
             [Service]\nType=oneshot\nTimeoutStartSec={}\nTimeoutStopSec=5\nStandardOutput=truncate:{output_path}\n{}",
            PULL_TIMEOUT.as_secs(),
            expand_specifiers(unit, &self.pull_directives)
        )
    }
}

impl QuadletFiles {
    /// Returns the input files for podman's Quadlet generator, by file name. They are rendered from the parsed entries,
    /// so the generator reads exactly what Muster has validated.
    pub fn generator_input(&self, unit: &UnitName) -> BTreeMap<String, String> {
        let companion = |(name, entries): (&String, &Vec<UnitFileEntry>)| {
            let used: Vec<_> =
                entries.iter().filter(|it| !is_ignored_companion_setting(it)).cloned().collect();
            (name.clone(), format!("[{}]\n{}", main_section(name).unwrap_or_default(), render(&used)))
        };
        let mut input: BTreeMap<_, _> = self.companions.iter().map(companion).collect_map();
        let mut main = if self.is_pod() { String::new() } else { self.container_preamble(unit) };
        main.push_str(&render(&self.adapted_entries(unit)));
        input.insert(self.main_file_name(unit), main);
        // The generator needs the pod's file to learn its name. The service that it makes of that file is not used.
        for (file, name) in self.joined_units.iter().filter(|(file, _)| file.ends_with(super::POD_SUFFIX)) {
            input.insert(file.clone(), format!("[Pod]\nPodName={name}\n"));
        }
        input
    }

    fn main_file_name(&self, unit: &UnitName) -> String {
        super::pod_file_name(unit).filter(|_| self.is_pod()).unwrap_or_else(|| super::file_name(unit))
    }

    fn container_preamble(&self, unit: &UnitName) -> String {
        let is_oneshot = last_value(&self.container, "Service", "Type") == Some("oneshot");
        let sigterm = if is_oneshot { "" } else { SIGTERM_AS_SUCCESS_LINES };
        let variables =
            ConditionOptions::parse(unit, &self.container).ok().flatten().unwrap_or_default().environment;
        let variables: String = variables.keys().map(|name| format!("PodmanArgs=--env {name}\n")).collect();
        format!("{ENV_FORWARDING_LINES}{variables}{sigterm}")
    }

    /// Merges the services that podman's generator wrote into one service for `unit`.
    ///
    /// # Errors
    /// A service is missing or does not have the expected form.
    pub fn assemble_service(
        &self,
        unit: &UnitName,
        generated: &BTreeMap<String, String>,
    ) -> Result<ContainerService, String> {
        let read = |name: &str| {
            let text =
                generated.get(name).ok_or_else(|| format!("podman's generator did not write {name}"))?;
            unitfile::parse(text).map_err(|error| format!("cannot parse the generated {name}: {error}"))
        };
        let policy = super::pull_policy(&self.container).unwrap_or("missing");
        let (mut entries, mut pulls, mut pull_commands) = (Vec::new(), Vec::new(), Vec::new());
        let mut companions: Vec<_> = self.companions.iter().collect();
        // Process `.image` files first, because a volume may be created from an image.
        companions.sort_by_key(|(name, _)| !name.ends_with(".image"));
        for (name, source) in companions {
            let service = read(&companion_service_name(name))?;
            let mut command = last_value(&service, "Service", "ExecStart").unwrap_or_default().to_string();
            let image = last_value(source, "Image", "ImageTag").or(last_value(source, "Image", "Image"));
            if let Some(image) = image {
                let podman = text_before_subcommand(&command, " image pull ")?;
                // If the `.image` file sets `Policy=`, always run the pull command and let podman apply that policy.
                // The container's `Pull=never` does not apply to `.image` files.
                let policy = match last_value(source, "Image", "Policy") {
                    Some(_) => "always",
                    None if policy == "never" => "missing",
                    None => policy,
                };
                pull_commands.push((podman.to_string(), command.clone()));
                command = apply_pull_policy(policy, podman, image, &command);
                pulls.push((image, command.clone()));
            }
            entries
                .extend(service.into_iter().filter(|it| is_dependency_entry(it) || is_environment_entry(it)));
            let (section, key) = ("Service".into(), "ExecStartPre".into());
            entries.push(UnitFileEntry { section, key, value: command, line: 0 });
        }
        let service = read(unit.as_str())?;
        if let Some(image) = unquoted_value(&self.container, "Container", "Image")
            && !self.companions.contains_key(image)
        {
            let run = last_value(&service, "Service", "ExecStart").unwrap_or_default();
            let podman = text_before_subcommand(run, " run --name")?;
            let pull = format!("{podman} image pull {}{image}", self.pull_flags());
            pulls.push((image, apply_pull_policy(policy, podman, image, &pull)));
            pull_commands.push((podman.to_string(), pull));
        }
        entries.extend(service);
        entries.retain_mut(|entry| self.remove_generator_references(entry));
        let environment = entries.iter().filter(|entry| is_environment_entry(entry));
        let environment = environment.map(|entry| format!("{}={}\n", entry.key, entry.value));
        let commands = pulls.iter().map(|(_, command)| format!("ExecStart={command}\n"));
        Ok(ContainerService {
            text: format!("# Generated by Muster from {}\n{}", self.main_file_name(unit), render(&entries)),
            images: pulls.iter().map(|(image, _)| expand_specifiers(unit, image)).collect(),
            pull_directives: environment.chain(commands).collect(),
            pull_commands,
        })
    }

    /// Edits `entry` so that it names no Quadlet source file and no generated volume, network or image service. Muster
    /// does not install those. Returns false if the whole entry must be dropped.
    fn remove_generator_references(&self, entry: &mut UnitFileEntry) -> bool {
        let is_companion =
            |word: &str| self.companions.keys().any(|name| companion_service_name(name) == word);
        if &*entry.section != "Unit" {
            return true;
        }
        if entry.key != "Description" && entry.value.split_whitespace().any(is_companion) {
            let others: Vec<&str> =
                entry.value.split_whitespace().filter(|word| !is_companion(word)).collect();
            entry.value = others.join(" ");
            return !entry.value.is_empty();
        }
        entry.key != "SourcePath"
    }

    /// Returns the flags in the container's `PodmanArgs=` that `podman pull` also needs. A non-empty result ends with a
    /// space.
    fn pull_flags(&self) -> String {
        let arguments =
            self.container.iter().filter(|it| &*it.section == "Container" && it.key == "PodmanArgs");
        let mut words = arguments.flat_map(|entry| entry.value.split_whitespace());
        let mut flags = String::new();
        while let Some(word) = words.next() {
            let flag = word.split('=').next().unwrap_or_default();
            if PULL_FLAGS.contains(&word) {
                flags.push_str(&format!("{word} {} ", words.next().unwrap_or_default()));
            } else if PULL_FLAGS.contains(&flag) || flag == "--tls-verify" {
                flags.push_str(&format!("{word} "));
            }
        }
        flags
    }
}

/// Returns the last value of a key as podman's generator reads it, without enclosing double quotes.
fn unquoted_value<'a>(entries: &'a [UnitFileEntry], section: &str, key: &str) -> Option<&'a str> {
    last_value(entries, section, key).map(|value| value.trim_matches('"'))
}

/// Returns the part of the podman command line `command` before `subcommand`: podman's path and its global flags.
fn text_before_subcommand<'a>(command: &'a str, subcommand: &str) -> Result<&'a str, String> {
    let prefix = command.split_once(subcommand).map(|(prefix, _)| prefix);
    prefix.ok_or_else(|| format!("podman's generator wrote a command without \"{}\"", subcommand.trim()))
}

/// Wraps the command line `pull` in a shell script that implements the `Pull=` value `policy`. The wrapper is needed
/// because `podman pull` has no policy flag in podman 5.4.
fn apply_pull_policy(policy: &str, podman: &str, image: &str, pull: &str) -> String {
    let exists = format!("{podman} image exists \"$$0\"");
    let script = match policy {
        "always" => return pull.into(),
        "newer" => format!("\"$$@\" || {exists}"),
        "never" => format!("{exists} || ! echo \"Error: the image is missing, and Pull=never is set\""),
        _ => format!("{exists} || exec \"$$@\""),
    };
    format!("/bin/sh -c '{script}' {image} {pull}")
}

fn is_dependency_entry(entry: &UnitFileEntry) -> bool {
    &*entry.section == "Unit" && DEPENDENCY_KEYS.contains(&entry.key.as_str())
}

fn is_environment_entry(entry: &UnitFileEntry) -> bool {
    &*entry.section == "Service" && ENVIRONMENT_KEYS.contains(&entry.key.as_str())
}

fn render(entries: &[UnitFileEntry]) -> String {
    let mut text = String::new();
    for section in entries.chunk_by(|one, next| one.section == next.section) {
        text.extend(section.first().map(|entry| format!("[{}]\n", entry.section)));
        text.extend(section.iter().map(|entry| format!("{}={}\n", entry.key, entry.value)));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unit() -> UnitName {
        "web@1.service".parse().unwrap()
    }

    fn assemble(source: &str, generated: &[(&str, &str)]) -> Result<ContainerService, String> {
        let generated = generated.iter().map(|(name, text)| (name.to_string(), text.to_string())).collect();
        QuadletFiles::parse(source).unwrap().unwrap().assemble_service(&unit(), &generated)
    }

    #[test]
    fn generator_gets_one_clean_file_for_each_source_file() {
        let source = "\u{feff}[Container]\r\nImage=a\r\n[d.volume/Volume]\r\n";
        let input = QuadletFiles::parse(source).unwrap().unwrap().generator_input(&unit());
        assert_eq!(input["d.volume"], "[Volume]\n");
        assert_eq!(
            input["web@1.container"],
            format!(
                "{ENV_FORWARDING_LINES}{SIGTERM_AS_SUCCESS_LINES}[Container]\nImage=a\nContainerName=systemd-%p_%i\n"
            )
        );
        let job = QuadletFiles::parse("[Container]\nImage=a\n[Service]\nType=oneshot").unwrap().unwrap();
        assert!(!job.generator_input(&unit())["web@1.container"].contains("143"));
    }

    #[test]
    fn companions_become_commands_of_the_service() {
        let source =
            "[Container]\nImage=z.image\nPull=never\n[d.volume/Volume]\n[z.image/Image]\nImage=r/a:%i";
        // Shortened output of podman 5.4.
        let generated = [
            ("d-volume.service", "[Service]\nExecStart=podman volume create d\nType=oneshot"),
            ("z-image.service", "[Service]\nLoadCredential=a:/a\nExecStart=podman image pull r/a:%i"),
            (
                "web@1.service",
                "[Unit]\nSourcePath=/tmp/a\nRequires=z-image.service\nAfter=d-volume.service db.service\n\
                 [Service]\nExecStart=podman run --name a r/a:%i",
            ),
        ];
        let service = assemble(source, &generated).unwrap();
        let pull = r#"/bin/sh -c 'podman image exists "$$0" || exec "$$@"' r/a:%i podman image pull r/a:%i"#;
        let expected = format!(
            "# Generated by Muster from web@1.container\n[Service]\nLoadCredential=a:/a\nExecStartPre={pull}\n\
             ExecStartPre=podman volume create d\n[Unit]\nAfter=db.service\n\
             [Service]\nExecStart=podman run --name a r/a:%i\n"
        );
        assert_eq!(service.text, expected);
        assert_eq!(service.images, ["r/a:1"]);
        let directives = format!("LoadCredential=a:/a\nExecStart={}\n", pull.replace("%i", "1"));
        assert!(service.render_image_pull_service(&unit(), "/out").ends_with(&directives));
        assert!(assemble(source, &generated[1..]).unwrap_err().ends_with("did not write d-volume.service"));
    }

    #[test]
    fn quoted_image_file_is_not_pulled_as_an_image() {
        let source = "[Container]\nImage=\"z.image\"\nPull=\"always\"\n[z.image/Image]\nImage=a";
        let generated = [
            ("z-image.service", "[Service]\nExecStart=podman image pull a"),
            ("web@1.service", "[Service]\nExecStart=podman run --name a a"),
        ];
        assert_eq!(assemble(source, &generated).unwrap().pull_directives, "ExecStart=podman image pull a\n");
    }

    #[test]
    fn pod_and_member_get_separate_input() {
        let input = |unit: &str, text| {
            QuadletFiles::parse(text).unwrap().unwrap().generator_input(&unit.parse().unwrap())
        };
        let pod = input("a-pod.service", "[Pod]\nPodName=b");
        assert_eq!(
            Vec::from_iter(pod),
            [("a.pod".into(), "[Pod]\nPodName=b\nPodmanArgs=--exit-policy=continue\n".into())]
        );
        assert_eq!(
            input("w.service", "[Container]\nPod=a.pod\n[a.pod/Pod]\nPodName=b")["a.pod"],
            "[Pod]\nPodName=b\n"
        );
    }

    #[test]
    fn pull_policy_is_read_as_by_podman() {
        let generated = [("web@1.service", "[Service]\nExecStart=podman run --name a a")];
        for line in ["Pull=Never", "Pull=always\nPodmanArgs=--pull never"] {
            let service = assemble(&format!("[Container]\nImage=a\n{line}"), &generated).unwrap();
            assert!(service.pull_directives.contains("Pull=never is set"), "{line}");
        }
    }

    #[test]
    fn pull_uses_the_flags_of_the_container() {
        let source =
            "[Container]\nImage=a\nPull=always\nPodmanArgs=--authfile /a --rm --tls-verify=false --os=b";
        let generated = [("web@1.service", "[Service]\nExecStart=podman --root /r run --name a a")];
        assert_eq!(
            assemble(source, &generated).unwrap().pull_directives,
            "ExecStart=podman --root /r image pull --authfile /a --tls-verify=false --os=b a\n"
        );
        assert!(assemble("[Container]\nRootfs=/r", &generated).unwrap().images.is_empty());
    }
}
