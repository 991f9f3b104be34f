//! Finds out whether a transient unit can run a command as a child of this process would run.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::sys::resource::{RLIM_INFINITY, Resource, getrlimit};
use rustix::fs::OFlags;

use crate::transient_unit::SYSTEMD_RUNTIME_DIR;

const LIMITS: [(&str, Resource); 16] = [
    ("AS", Resource::RLIMIT_AS),
    ("CORE", Resource::RLIMIT_CORE),
    ("CPU", Resource::RLIMIT_CPU),
    ("DATA", Resource::RLIMIT_DATA),
    ("FSIZE", Resource::RLIMIT_FSIZE),
    ("LOCKS", Resource::RLIMIT_LOCKS),
    ("MEMLOCK", Resource::RLIMIT_MEMLOCK),
    ("MSGQUEUE", Resource::RLIMIT_MSGQUEUE),
    ("NICE", Resource::RLIMIT_NICE),
    ("NOFILE", Resource::RLIMIT_NOFILE),
    ("NPROC", Resource::RLIMIT_NPROC),
    ("RSS", Resource::RLIMIT_RSS),
    ("RTPRIO", Resource::RLIMIT_RTPRIO),
    ("RTTIME", Resource::RLIMIT_RTTIME),
    ("SIGPENDING", Resource::RLIMIT_SIGPENDING),
    ("STACK", Resource::RLIMIT_STACK),
];

/// Returns the settings that give a unit this process's umask, nice value and resource limits. Returns `None` if no unit
/// can have its surroundings: another user than root, other mounts, another network, or further open files.
pub fn same_surroundings() -> Option<Vec<String>> {
    let identity = |process: &str, link: &str| {
        std::fs::metadata(format!("/proc/{process}/{link}")).ok().map(|file| (file.dev(), file.ino()))
    };
    let is_shared = |link| identity("self", link).is_some_and(|own| identity("1", link) == Some(own));
    let is_possible = Path::new(SYSTEMD_RUNTIME_DIR).exists()
        && nix::unistd::geteuid().is_root()
        && ["root", "ns/mnt", "ns/net"].into_iter().all(is_shared)
        && !has_inherited_files()?;
    if !is_possible {
        return None;
    }
    let umask = read_field(Path::new("/proc/self/status"), "Umask:")?;
    let nice = rustix::process::getpriority_process(None).ok()?;
    let mut settings = vec![format!("UMask={umask}"), format!("Nice={nice}")];
    for (name, resource) in LIMITS {
        let (soft, hard) = getrlimit(resource).ok()?;
        let [soft, hard] = [soft, hard]
            .map(|limit| if limit == RLIM_INFINITY { "infinity".into() } else { limit.to_string() });
        settings.push(format!("Limit{name}={soft}:{hard}"));
    }
    Some(settings)
}

/// Returns whether a child would inherit a file besides the three standard streams, such as a shell's `<(command)`.
fn has_inherited_files() -> Option<bool> {
    let mut files = std::fs::read_dir("/proc/self/fdinfo").ok()?.flatten();
    Some(files.any(|file| {
        let flags = read_field(&file.path(), "flags:").and_then(|octal| u32::from_str_radix(&octal, 8).ok());
        !["0", "1", "2"].iter().any(|standard| file.file_name() == *standard)
            && flags.is_some_and(|flags| flags & OFlags::CLOEXEC.bits() == 0)
    }))
}

fn read_field(file: &Path, label: &str) -> Option<String> {
    Some(std::fs::read_to_string(file).ok()?.lines().find_map(|line| line.strip_prefix(label))?.trim().into())
}
