//! Finds processes that still use executables or libraries that were replaced or deleted. Only needrestart, where it is installed,
//! also finds interpreters whose scripts or modules were.

use std::io;
use std::path::Path;
use std::process::{Command, Stdio};

use serde::Serialize;

/// Path prefixes of executables and libraries.
const PROGRAM_DIRS: [&str; 6] = ["/usr/", "/lib", "/bin/", "/sbin/", "/opt/", "/nix/"];

const NEEDRESTART_PATH: &str = "/usr/sbin/needrestart";

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct OutdatedProcess {
    /// 0 for a finding of needrestart.
    pub pid: u32,
    /// Process name from `/proc/PID/comm`, or the service that needrestart names.
    pub name: String,
    /// Path of an executable or library that the process still uses, although it was replaced on disk.
    pub file: String,
}

/// Scans `/proc` for processes that still use a replaced executable or library. Skips other PID namespaces, because
/// containers have their own files.
pub fn find_outdated_processes() -> io::Result<Vec<OutdatedProcess>> {
    let own_namespace = std::fs::read_link("/proc/self/ns/pid")?;
    let mut found = Vec::new();
    for entry in std::fs::read_dir("/proc")? {
        let directory = entry?.path();
        let pid = directory.file_name().and_then(|name| name.to_str()).and_then(|name| name.parse().ok());
        let Some(pid) = pid else { continue };
        // Ignore read errors: the process may have exited.
        if std::fs::read_link(directory.join("ns/pid")).is_ok_and(|namespace| namespace == own_namespace)
            && let Ok(maps) = std::fs::read_to_string(directory.join("maps"))
            && let Some(file) = first_deleted_executable(&maps)
        {
            found.push(OutdatedProcess { pid, name: process_name(&directory), file: file.into() });
        }
    }
    found.sort_by_key(|outdated| outdated.pid);
    found.extend(ask_needrestart()?);
    Ok(found)
}

fn ask_needrestart() -> io::Result<Vec<OutdatedProcess>> {
    // Batch mode, list only, and no check of the kernel or the microcode.
    let output =
        match Command::new(NEEDRESTART_PATH).args(["-b", "-r", "l", "-l"]).stdin(Stdio::null()).output() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            output => output?,
        };
    if !output.status.success() {
        return Err(io::Error::other(format!(
            "needrestart failed: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        )));
    }
    let finding = |line: &str| {
        // needrestart names a session for any program that its user has replaced. The scan above covers the system's.
        let name = line.strip_prefix("NEEDRESTART-SVC: ")?;
        Some(OutdatedProcess { pid: 0, name: name.into(), file: "(found by needrestart)".into() })
    };
    Ok(String::from_utf8_lossy(&output.stdout).lines().filter_map(finding).collect())
}

fn process_name(process: &Path) -> String {
    std::fs::read_to_string(process.join("comm")).unwrap_or_default().trim().into()
}

/// Returns the first deleted executable or library in a process's `maps` (proc(5)).
fn first_deleted_executable(maps: &str) -> Option<&str> {
    maps.lines().find_map(|line| {
        let permissions = line.split_whitespace().nth(1)?;
        let file = line.get(line.find('/')?..)?.strip_suffix(" (deleted)")?;
        (permissions.contains('x') && PROGRAM_DIRS.iter().any(|directory| file.starts_with(directory)))
            .then_some(file)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_replaced_executables_and_libraries_count() {
        let line = |permissions: &str, file: &str| {
            format!(
                "7f0000-7f1000 rw-p 0 fd:01 1 /etc/x\n7f2000-7f3000 {permissions} 00000000 fd:01 917 {file}"
            )
        };
        assert_eq!(
            first_deleted_executable(&line("r-xp", "/usr/lib/libc.so.6 (deleted)")),
            Some("/usr/lib/libc.so.6")
        );
        for (permissions, file) in [
            ("r-xp", "/usr/lib/libc.so.6"),
            ("rw-p", "/usr/share/locale-archive (deleted)"),
            ("r-xp", "/memfd:jit (deleted)"),
            ("r-xp", "/tmp/x (deleted)"),
            ("r-xp", "[vdso]"),
        ] {
            assert_eq!(first_deleted_executable(&line(permissions, file)), None, "{permissions} {file}");
        }
    }
}
