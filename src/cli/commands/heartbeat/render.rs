//! `muster heartbeat render`.

use std::fs;
use std::io::Write;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::process::Command;
use tokio::time::{Instant, timeout};

use muster_base::util::atomic_file::{self, DEFAULT_MODE};
use muster_base::util::limited_read;
use muster_client::Client;
use muster_daemon::logging;
use muster_daemon::signals::ShutdownSignals;
use muster_heartbeat::discovery::{Discovery, DiscoveryMirror};
use muster_heartbeat::render::{check_template, render_template};
use muster_systemd::{notify, watchdog};

use crate::terminal::say;
use crate::{Context, Failure, block_on};

/// How long `--once` waits for the store.
const STORE_TIMEOUT: Duration = Duration::from_secs(30);
/// Limits debouncing. The output file is normally updated once no heartbeat has changed for the `--quiet` duration. If
/// changes keep arriving, the file is updated anyway after this many such durations. With the default, that is well
/// within `UpdateDrain=`.
const MAX_DEBOUNCE_PERIODS: u32 = 2;
/// Delay before retrying a failed update of the output file.
const RETRY_DELAY: Duration = Duration::from_secs(30);
/// Suffixes stripped from the template's name to get the default output file.
const TEMPLATE_SUFFIXES: [&str; 4] = [".j2", ".tmpl", ".template", ".in"];

/// Render a file from a template whenever service instances change
#[derive(clap::Args, Debug)]
#[command(
    after_help = "In the template, services.web lists the instances of the service web, and instances lists those of all services. \
     Each instance has name, service, machine, id, address, port, tags and status:\n\n  backend web\n  {% for it in \
     services.web if it.port %}\n    server {{ it.machine }} {{ it.address }}:{{ it.port }} check\n  {% endfor %}\n\n\
     Templates use Jinja syntax (https://docs.rs/minijinja/latest/minijinja/syntax/)."
)]
pub(super) struct Args {
    /// Template file
    template: PathBuf,

    /// Output file, - for standard output [default: the template without .j2, .tmpl, .template or .in]
    #[arg(long, value_name = "FILE")]
    to: Option<PathBuf>,

    /// Shell command to run at startup and after each change; on failure the old file is restored and the update retried, until WatchdogSec= ends the unit
    #[arg(long, value_name = "COMMAND")]
    exec: Option<String>,

    /// Time without changes before the file is updated
    #[arg(long, value_parser = humantime::parse_duration, value_name = "TIME", default_value = "1s")]
    quiet: Duration,

    /// Render once and exit; status 1 if rendering or the command fails
    #[arg(long)]
    once: bool,
}

pub(super) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    let target = match &args.to {
        Some(path) => path.clone(),
        None => default_output_path(&args.template)?,
    };
    let client = Client::new(&context.discovery_client_settings()?)?;
    // Report template errors before waiting for the store.
    check_template(&read_template(&args.template)?)
        .map_err(|reason| Failure::usage(format!("{}: {reason}", args.template.display())))?;
    logging::init()?;
    block_on(async {
        let mut shutdown = ShutdownSignals::listen()?;
        let mut mirror = DiscoveryMirror::open(&client);
        if args.once {
            let loaded = async {
                loop {
                    match mirror.read() {
                        Some(discovery) => return discovery,
                        None => mirror.changed().await,
                    }
                }
            };
            let discovery = tokio::select! {
                loaded = timeout(STORE_TIMEOUT, loaded) => {
                    loaded.map_err(|_| Failure::new("timed out waiting for the store"))?
                }
                name = shutdown.recv() => return Err(Failure::new(format!("interrupted by {name}"))),
            };
            return args.update_file(&mirror, Some(discovery), &target, false).await.map(drop);
        }
        if std::env::var_os("WATCHDOG_USEC").is_some() && notify::watchdog_period().is_none() {
            tracing::warn!(
                "cannot feed the watchdog of another process; start this command directly, or with exec"
            );
        }
        args.keep_file_updated(&mut mirror, &target, &mut shutdown).await;
        Ok(())
    })
}

impl Args {
    /// Renders the output file again whenever heartbeats change, until a termination signal arrives. The signal does not
    /// interrupt a running `--exec` command.
    async fn keep_file_updated(
        &self,
        mirror: &mut DiscoveryMirror,
        target: &Path,
        shutdown: &mut ShutdownSignals,
    ) {
        // Run the `--exec` command at startup even if the file is current: a previous process may have died between
        // writing the file and running the command.
        let mut is_first = true;
        loop {
            let discovery = mirror.read();
            let is_loaded = discovery.is_some();
            let delay = match self.update_file(mirror, discovery, target, is_first).await {
                Ok(changed) => {
                    is_first &= !is_loaded;
                    if changed {
                        tracing::info!(file = %target.display(), "wrote the template's output file");
                    }
                    Duration::MAX
                }
                Err(failure) => {
                    tracing::error!(error = %failure.message, "cannot update the template's output file; retrying, and failing only with WatchdogSec=");
                    RETRY_DELAY
                }
            };
            // Wait for a change or the retry delay, then debounce.
            let quiet = async {
                let _ = timeout(delay, mirror.changed()).await;
                let until = Instant::now() + self.quiet * MAX_DEBOUNCE_PERIODS;
                while Instant::now() < until && timeout(self.quiet, mirror.changed()).await.is_ok() {}
            };
            tokio::select! {
                () = quiet => {}
                () = watchdog::keep_alive(Vec::new()), if is_loaded && delay == Duration::MAX => {}
                _ = shutdown.recv() => return,
            }
        }
    }

    /// Renders the template. If the result differs from the output file, writes the file and runs the `--exec` command.
    /// With `force_command`, the command also runs if nothing changed. Returns whether the file was written.
    async fn update_file(
        &self,
        mirror: &DiscoveryMirror,
        discovery: Option<Discovery>,
        target: &Path,
        force_command: bool,
    ) -> Result<bool, Failure> {
        if mirror.is_denied() {
            return Err(Failure::new("the store denies reading the heartbeats"));
        }
        let Some(discovery) = discovery else { return Ok(false) };
        let text = render_template(&read_template(&self.template)?, &discovery);
        let text = text.map_err(|reason| Failure::new(format!("{}: {reason}", self.template.display())))?;
        if target == Path::new("-") {
            say::print_data(&text)?;
            return self.run_command().await.map(|()| true);
        }
        let before = fs::read(target).ok();
        if before.as_deref() == Some(text.as_bytes()) {
            if force_command {
                self.run_command().await?;
            }
            return Ok(false);
        }
        replace_file(target, text.as_bytes())?;
        if let Err(failure) = self.run_command().await {
            match &before {
                Some(before) => replace_file(target, before)?,
                None => fs::remove_file(target).map_err(|error| file_write_failure(target, &error))?,
            }
            return Err(failure);
        }
        Ok(true)
    }

    async fn run_command(&self) -> Result<(), Failure> {
        let Some(command) = &self.exec else { return Ok(()) };
        let status = Command::new("/bin/sh").args(["-c", command]).status().await;
        match status {
            Ok(status) if status.success() => Ok(()),
            Ok(status) => {
                Err(Failure::new(format!("`{command}` failed ({status}); the output file is unchanged")))
            }
            Err(error) => Err(Failure::new(format!("cannot run {command}: {error}"))),
        }
    }
}

fn default_output_path(template: &Path) -> Result<PathBuf, Failure> {
    let text = template.to_string_lossy();
    let stem = TEMPLATE_SUFFIXES
        .iter()
        .find_map(|suffix| text.strip_suffix(suffix))
        .filter(|stem| !stem.ends_with('/'));
    stem.map(Into::into)
        .ok_or_else(|| Failure::usage("cannot derive the output file from the template's name; use --to FILE, or --to - for standard output"))
}

fn read_template(path: &Path) -> Result<String, Failure> {
    const MAX_TEMPLATE_BYTES: usize = 16 << 20;
    limited_read::text_file(path, MAX_TEMPLATE_BYTES)
        .map_err(|error| Failure::usage(format!("cannot read {}: {error}", path.display())))
}

fn file_write_failure(path: &Path, error: &std::io::Error) -> Failure {
    Failure::new(format!("cannot write {}: {error}", path.display()))
}

/// Replaces a file atomically, keeping its owner and mode.
fn replace_file(path: &Path, text: &[u8]) -> Result<(), Failure> {
    // Replace a symlink's target, not the link.
    let resolved = fs::canonicalize(path).unwrap_or_else(|_| path.into());
    let path = resolved.as_path();
    let temp_path =
        path.with_file_name(format!(".{}.muster", path.file_name().unwrap_or_default().to_string_lossy()));
    let write = |file: &mut fs::File| {
        if let Ok(metadata) = fs::metadata(path) {
            file.set_permissions(metadata.permissions())?;
            fchown(&*file, Some(metadata.uid()), Some(metadata.gid()))?;
        }
        file.write_all(text)?;
        file.sync_all()
    };
    atomic_file::replace_with(path, &temp_path, DEFAULT_MODE, write)
        .map_err(|error| file_write_failure(path, &error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_output_path_drops_the_template_extension() {
        assert_eq!(
            default_output_path(Path::new("/etc/haproxy.cfg.j2")).unwrap(),
            Path::new("/etc/haproxy.cfg")
        );
        for bare in ["/etc/haproxy.cfg", "/etc/.j2"] {
            assert!(default_output_path(Path::new(bare)).is_err(), "{bare}");
        }
    }

    #[test]
    fn replacing_a_file_keeps_its_mode_and_symlink() {
        use std::os::unix::fs::PermissionsExt;
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.cfg");
        fs::write(&path, "old").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        replace_file(&path, b"new").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        let link = directory.path().join("link");
        std::os::unix::fs::symlink("a.cfg", &link).unwrap();
        replace_file(&link, b"newer").unwrap();
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
        assert_eq!(fs::read(&path).unwrap(), b"newer");
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 2);
    }
}
