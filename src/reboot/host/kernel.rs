//! Notices an installed kernel that is newer than the running one. Debian creates `/run/reboot-required` for a kernel
//! only if unattended-upgrades is installed.

/// The directories of unified kernel images, for each place where the EFI system partition may be mounted.
const UNIFIED_IMAGE_DIRS: [&str; 3] = ["/boot/EFI/Linux", "/boot/efi/EFI/Linux", "/efi/EFI/Linux"];

/// Returns the release of the newest installed kernel, if it is newer than the running kernel.
pub(crate) fn newer_installed_kernel() -> Option<String> {
    let running = nix::sys::utsname::uname().ok()?;
    let (running, files, modules) =
        (running.release().to_str()?, file_names("/boot"), file_names("/usr/lib/modules"));
    let mut releases: Vec<&str> = files.iter().filter_map(|name| release_of_image(name)).collect();
    // List the EFI system partition only if there are modules of a newer kernel: each access keeps it automounted.
    if modules.iter().any(|it| numbers(it) > numbers(running) && !releases.contains(&it.as_str())) {
        let images: Vec<String> = UNIFIED_IMAGE_DIRS.into_iter().flat_map(file_names).collect();
        let has_image = |release: &&str| images.iter().any(|name| is_unified_image_of(name, release));
        releases.extend(modules.iter().map(String::as_str).filter(has_image));
    }
    newer_release(running, releases).map(Into::into)
}

fn file_names(directory: &str) -> Vec<String> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

fn release_of_image(name: &str) -> Option<&str> {
    let release = name.strip_prefix("vmlinuz-").or(name.strip_prefix("vmlinux-"))?;
    (release.starts_with(|first: char| first.is_ascii_digit()) && !release.contains(".dpkg-"))
        .then_some(release)
}

/// kernel-install(8) names an image `TOKEN-RELEASE.efi`, with `+TRIES` or `+LEFT-DONE` if boots are counted.
fn is_unified_image_of(name: &str, release: &str) -> bool {
    let counter = name.strip_suffix(".efi").and_then(|name| name.rsplit_once(release)).map(|(_, rest)| rest);
    counter.is_some_and(|it| {
        it.is_empty()
            || it.strip_prefix('+').is_some_and(|it| it.split('-').all(|count| count.parse::<u32>().is_ok()))
    })
}

fn newer_release<'a>(running: &str, releases: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    // Another flavour counts only if the running one is no longer installed.
    let newest = releases
        .into_iter()
        .max_by_key(|release| (flavour(release) == flavour(running), numbers(release)))?;
    (numbers(newest) > numbers(running)).then_some(newest)
}

/// Returns the parts of a release that name a variant: `arm64` and `16k` in `6.1.0-18-arm64-16k`, `64k` in
/// `5.14.0-427.el9.aarch64+64k`, and `uek` in `5.15.0-200.el9uek.x86_64`.
fn flavour(release: &str) -> Vec<&str> {
    let named = release.split('-').skip_while(|part| !part.starts_with(char::is_alphabetic));
    let suffix = release.rsplit('-').next().and_then(|last| Some(last.split_once('+')?.1));
    named.chain(suffix).chain(release.contains("uek").then_some("uek")).collect()
}

/// Returns the numbers before the first letter, and the later ones outside the flavour. Comparing them apart puts
/// `427.13.1.el9` after `427.el9`.
fn numbers(release: &str) -> [Vec<u64>; 2] {
    let version = release
        .split('-')
        .take_while(|part| !part.starts_with(char::is_alphabetic))
        .collect::<Vec<_>>()
        .join("-");
    let parts: [&str; 2] =
        version.split_at(version.find(char::is_alphabetic).unwrap_or(version.len())).into();
    parts.map(|part| {
        part.split(|c: char| !c.is_ascii_digit()).filter_map(|digits| digits.parse().ok()).collect()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_higher_release_of_the_running_flavour_is_newer() {
        for (running, other, is_newer) in [
            ("6.1.0-9-amd64", "6.1.0-10-amd64", true),
            ("6.1.0-10-amd64", "6.1.0-9-amd64", false),
            ("6.1.0-9-amd64", "6.1.0-10-rt-amd64", false),
            ("6.1.0-9-amd64", "6.1.0-10-amd64.dpkg-new", false),
            ("6.12.43+deb13-amd64", "6.12.43+deb13+1-amd64", true),
            ("5.14.0-427.el9.x86_64", "5.14.0-427.3.1.el9_4.x86_64", true),
            ("5.14.0-427.el9.x86_64", "0-rescue-99ab", false),
            ("6.9.1-arch1-1", "linux", false),
            ("5.14.0-427.el9.aarch64", "5.14.0-427.el9.aarch64+64k", false),
            ("5.14.0-427.el9.aarch64+64k", "5.14.0-503.el9.aarch64+64k", true),
            ("5.14.0-427.el9.x86_64", "5.14.0-503.el9.x86_64+debug", false),
            ("5.14.0-427.el9.x86_64", "5.15.0-200.el9uek.x86_64", false),
            ("6.8.0-40-generic", "6.8.0-40-generic-64k", false),
            ("6.12.43+deb13-arm64", "6.12.48+deb13-arm64-16k", false),
            ("6.6.51+rpt-rpi-2712", "6.6.62+rpt-rpi-2712", true),
        ] {
            let files = [running, other].map(|release| format!("vmlinuz-{release}"));
            assert_eq!(
                newer_release(running, files.iter().filter_map(|it| release_of_image(it))),
                is_newer.then_some(other),
                "{other}"
            );
        }
    }

    #[test]
    fn a_unified_image_belongs_to_exactly_one_release() {
        let is_image = |end: &str| {
            is_unified_image_of(&format!("9f3c-6.11.4-301.fc41.aarch64{end}"), "6.11.4-301.fc41.aarch64")
        };
        assert_eq!(
            [".efi", "+3.efi", "+2-1.efi", "+64k.efi", ".conf"].map(is_image),
            [true, true, true, false, false]
        );
    }
}
