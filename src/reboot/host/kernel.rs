//! Notices an installed kernel that is newer than the running one. Debian creates `/run/reboot-required` for a kernel
//! only if unattended-upgrades is installed.

/// Returns the release of the newest kernel in `/boot`, if it is newer than the running kernel.
pub(crate) fn newer_installed_kernel() -> Option<String> {
    let running = nix::sys::utsname::uname().ok()?;
    let names =
        std::fs::read_dir("/boot").ok()?.flatten().filter_map(|entry| entry.file_name().into_string().ok());
    newer_release(running.release().to_str()?, &names.collect::<Vec<_>>()).map(Into::into)
}

fn newer_release<'a>(running: &str, files: &'a [String]) -> Option<&'a str> {
    let releases =
        files.iter().filter_map(|name| name.strip_prefix("vmlinuz-").or(name.strip_prefix("vmlinux-")));
    let releases =
        releases.filter(|it| it.starts_with(|c: char| c.is_ascii_digit()) && !it.contains(".dpkg-"));
    // Another flavour counts only if the running one is no longer installed.
    let newest = releases.max_by_key(|release| (flavour(release) == flavour(running), numbers(release)))?;
    (numbers(newest) > numbers(running)).then_some(newest)
}

/// Returns the parts of a release that name a variant, such as `cloud` and `amd64` in `6.1.0-18-cloud-amd64`.
fn flavour(release: &str) -> Vec<&str> {
    release.split('-').filter(|part| part.starts_with(char::is_alphabetic)).collect()
}

/// Returns the numbers before the first letter, and the later ones outside the flavour. Comparing them apart puts
/// `427.13.1.el9` after `427.el9`.
fn numbers(release: &str) -> [Vec<u64>; 2] {
    let version = release
        .split('-')
        .filter(|part| !part.starts_with(char::is_alphabetic))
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
        ] {
            let files = [running, other].map(|release| format!("vmlinuz-{release}"));
            assert_eq!(newer_release(running, &files), is_newer.then_some(other), "{other}");
        }
    }
}
