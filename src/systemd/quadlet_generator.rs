//! Runs podman's systemd generator on a private directory, to convert Quadlet files to services.
//!
//! The files never go into podman's own directories. There, one invalid file disables all of the host's Quadlets, and
//! each change needs a daemon-reload.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;
use tokio::sync::Semaphore;

/// Directories in which systemd looks for generators, by descending priority (systemd.generator(7)).
pub const GENERATOR_DIRECTORIES: [&str; 4] = [
    "/run/systemd/system-generators",
    "/etc/systemd/system-generators",
    "/usr/local/lib/systemd/system-generators",
    "/usr/lib/systemd/system-generators",
];
pub const QUADLET_GENERATOR_NAME: &str = "podman-system-generator";

const GENERATOR_TIMEOUT: Duration = Duration::from_secs(30);

const MAX_CONCURRENT_GENERATORS: usize = 4;

#[derive(Debug, thiserror::Error)]
pub enum GeneratorError {
    #[error("podman's Quadlet generator is not installed")]
    NotInstalled,
    /// The generator found an error in the files. Holds its messages.
    #[error("podman rejects the file: {0}")]
    Rejected(String),
    #[error("cannot run podman's Quadlet generator: {0}")]
    Io(io::Error),
}

/// Returns the path of podman's Quadlet generator, or `None` if it is missing or masked.
pub fn installed_path() -> Option<PathBuf> {
    find_quadlet_generator(&GENERATOR_DIRECTORIES).map(|generator| generator.path)
}

/// Identifies one version of the Quadlet generator's executable, so that an upgrade of podman can be detected.
#[derive(Debug, PartialEq, Eq)]
pub struct GeneratorFileIdentity {
    pub path: PathBuf,
    inode: u64,
    /// Time of the inode's last change, in seconds.
    changed_at: i64,
}

pub fn find_quadlet_generator(directories: &[impl AsRef<Path>]) -> Option<GeneratorFileIdentity> {
    let mut paths = directories.iter().map(|directory| directory.as_ref().join(QUADLET_GENERATOR_NAME));
    let (file, path) = paths.find_map(|path| Some((path.metadata().ok()?, path)))?;
    // An empty file or a link to /dev/null masks the generators of lower priority.
    let is_program = file.is_file() && file.len() > 0 && file.mode() & 0o111 != 0;
    is_program.then(|| GeneratorFileIdentity { path, inode: file.ino(), changed_at: file.ctime() })
}

/// Converts Quadlet files to systemd services by running the program `generator`. `files` and the result both map file
/// names to file contents.
pub async fn generate(
    generator: &Path,
    files: &BTreeMap<String, String>,
) -> Result<BTreeMap<String, String>, GeneratorError> {
    static GENERATOR_PERMITS: Semaphore = Semaphore::const_new(MAX_CONCURRENT_GENERATORS);
    let _permit = GENERATOR_PERMITS.acquire().await;
    let directory = WorkDirectory::create(files).map_err(GeneratorError::Io)?;
    let mut command = Command::new(generator);
    command.arg("-no-kmsg-log").arg(directory.output_dir()).env("QUADLET_UNIT_DIRS", directory.input_dir());
    let run = command.stdin(Stdio::null()).kill_on_drop(true).output();
    let result = tokio::time::timeout(GENERATOR_TIMEOUT, run).await;
    let output = result.unwrap_or_else(|elapsed| Err(elapsed.into())).map_err(GeneratorError::Io)?;
    let services = directory.read_services().map_err(GeneratorError::Io)?;
    // Some versions of the generator skip an invalid file and still exit with status 0.
    if output.status.success() && services.len() >= files.len() {
        return Ok(services);
    }
    let log =
        String::from_utf8_lossy(&output.stderr).replace(&format!("{}/", directory.input_dir().display()), "");
    let has_pod = files.keys().any(|name| name.ends_with(".pod"));
    Err(match error_messages(&log) {
        _ if has_pod
            && output.status.success()
            && !services.keys().any(|it| it.ends_with("-pod.service"))
            && !log.contains("in group 'Pod'") =>
        {
            GeneratorError::Rejected("pods need podman 5.0 or later; upgrade podman".into())
        }
        messages if messages.is_empty() => GeneratorError::Io(io::Error::other(output.status.to_string())),
        messages => GeneratorError::Rejected(messages),
    })
}

/// Joins the generator's log lines, without their `quadlet-generator[PID]: ` prefix and without warnings.
fn error_messages(log: &str) -> String {
    let messages = log.lines().map(|line| line.split_once("]: ").map_or(line, |(_, message)| message));
    messages.filter(|message| !message.starts_with("Warning: ")).collect::<Vec<_>>().join("; ")
}

/// A temporary directory with the generator's input and output, removed on drop.
struct WorkDirectory(PathBuf);

impl WorkDirectory {
    fn create(files: &BTreeMap<String, String>) -> io::Result<Self> {
        let directory = Self(nix::unistd::mkdtemp(&std::env::temp_dir().join("muster-quadlet-XXXXXX"))?);
        std::fs::create_dir(directory.input_dir())?;
        std::fs::create_dir(directory.output_dir())?;
        for (name, text) in files {
            std::fs::write(directory.input_dir().join(name), text)?;
        }
        Ok(directory)
    }

    fn input_dir(&self) -> PathBuf {
        self.0.join("in")
    }

    fn output_dir(&self) -> PathBuf {
        self.0.join("out")
    }

    /// Reads the generated services. Skips the links that the generator makes for `[Install]`.
    fn read_services(&self) -> io::Result<BTreeMap<String, String>> {
        let mut services = BTreeMap::new();
        for entry in std::fs::read_dir(self.output_dir())? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                let name = entry.file_name().to_string_lossy().into_owned();
                services.insert(name, std::fs::read_to_string(entry.path())?);
            }
        }
        Ok(services)
    }
}

impl Drop for WorkDirectory {
    fn drop(&mut self) {
        // Ignore errors: the system cleans up temporary files eventually.
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_omit_prefixes_and_warnings() {
        let log = "quadlet-generator[579]: Warning: a.container specifies the image \"x\" which not a fully\n\
            quadlet-generator[579]: converting \"a.container\": unsupported key 'Imag'\n";
        assert_eq!(error_messages(log), "converting \"a.container\": unsupported key 'Imag'");
    }
}
