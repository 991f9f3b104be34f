//! `muster notify serve` and `muster notify watch`, which run until they are stopped.

use std::cell::RefCell;
use std::io;
use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::io::AsyncWriteExt;

use muster_agent::presence::facts;
use muster_base::process;
use muster_config::{ClientSettings, KeyPairFiles};
use muster_daemon::logging;
use muster_daemon::signals::ShutdownSignals;
use muster_enrollment::{EnrollmentDir, EnrollmentFile};
use muster_model::records::notify::ChannelContent;
use muster_notify::{self as notify, Message, Timing};
use muster_systemd::{self as systemd, watchdog};

use crate::{Context, Failure, Format};

const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

fn timing() -> Timing {
    let divisor =
        if cfg!(feature = "test-hooks") { std::env::var("MUSTER_TEST_NOTIFY_SPEED").ok() } else { None };
    divisor.and_then(|text| text.parse().ok()).map(Timing::divided_by).unwrap_or_default()
}

pub(super) async fn serve(context: &Context) -> Result<(), Failure> {
    let settings = sender_settings(context)?;
    logging::init()?;
    let stop = ShutdownSignals::cancellation_token()?;
    let hostname = nix::unistd::gethostname()?.to_string_lossy().into_owned();
    process::spawn(watchdog::keep_alive(Vec::new()));
    systemd::notify::ready();
    Ok(Box::pin(notify::run_sender(&settings, hostname, facts::machine_id().ok(), timing(), stop)).await?)
}

/// Replaces the certificate of an enrolled machine with that of its store node, which may read the channels' URLs.
fn sender_settings(context: &Context) -> Result<ClientSettings, Failure> {
    let mut settings = context.machine_client_settings()?;
    if let Ok(directory) = EnrollmentDir::system()
        && let Some(identity) =
            settings.tls.identity.as_mut().filter(|it| it.cert == directory.path(EnrollmentFile::Machine))
        && directory.has_file(EnrollmentFile::Store)?
    {
        *identity = KeyPairFiles {
            cert: directory.path(EnrollmentFile::Store),
            key: directory.path(EnrollmentFile::StoreKey),
        };
    }
    Ok(settings)
}

pub(super) async fn watch(
    context: &Context,
    content: ChannelContent,
    command: Option<&str>,
) -> Result<(), Failure> {
    let settings = context.user_or_machine_client_settings()?;
    let feeder = RefCell::new(process::spawn(watchdog::keep_alive(Vec::new())));
    let deliver = async |message: &Message| -> Result<bool, Failure> {
        match context.output {
            Format::Json => jsonln!(message.to_json()),
            Format::Simple | Format::Extended => outln!("{}\n", message.text()),
        }
        let Some(command) = command else { return Ok(true) };
        let result = run_command(command, message).await;
        // The watchdog is fed only while the last command has succeeded.
        feeder.borrow().abort();
        if result.is_ok() {
            feeder.replace(process::spawn(watchdog::keep_alive(Vec::new())));
        }
        Ok(result
            .inspect_err(|error| errln!("muster: the command of --exec failed ({error}); retrying"))
            .is_ok())
    };
    Box::pin(notify::watch(&settings, content, timing(), deliver)).await?
}

async fn run_command(command: &str, message: &Message) -> io::Result<()> {
    let mut shell = tokio::process::Command::new("/bin/sh");
    shell.args(["-c", command]).env("MUSTER_NOTIFY_TEXT", message.text());
    let mut child = shell.stdin(Stdio::piped()).process_group(0).spawn()?;
    let group = child.id().and_then(|id| id.try_into().ok()).map(Pid::from_raw);
    let run = async {
        if let Some(mut input) = child.stdin.take() {
            // The command need not read its input.
            let _ = input.write_all((message.to_json() + "\n").as_bytes()).await;
        }
        child.wait().await
    };
    let Ok(status) = tokio::time::timeout(COMMAND_TIMEOUT, run).await else {
        group.map(|group| killpg(group, Signal::SIGKILL)).transpose()?;
        return Err(io::Error::other(format!("killed after {COMMAND_TIMEOUT:?}")));
    };
    status
        .and_then(|status| if status.success() { Ok(()) } else { Err(io::Error::other(status.to_string())) })
}
