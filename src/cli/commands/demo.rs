//! `muster demo`: a simulated cluster on one computer, without root.

use std::ffi::OsString;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::Signal;
use tokio::time::{Instant, sleep};

use muster_base::util::private_temp_dir;
use muster_client::{Client, GetOptions};
use muster_config::{ClientFragment, ClientSettings};
use muster_daemon::signals::ShutdownSignals;
use muster_setup::demo::{machines, nodes};

use super::status;
use crate::failure::propagate_exit_status;
use crate::terminal::screen::RefreshingScreen;
use crate::{Failure, block_on};
use machines::SimulatedMachines;
use nodes::DemoNodes;

/// Time allowed for the cluster to become healthy.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
const REFRESH_INTERVAL: Duration = Duration::from_millis(500);

/// Exit status that shells report for a process killed by SIGTERM.
const SIGTERM_EXIT_STATUS: u8 = 143;

/// Names and contents of the demo's units: a replicated template and a single service. No process opens their ports.
const DEMO_UNITS: [(&str, &str); 2] = [
    ("web@.service", "[Service]\nExecStart=/usr/bin/web\n\n[X-Muster]\nReplicas=4\nPort=80\nProbePort=no\n"),
    ("database.service", "[Service]\nExecStart=/usr/bin/database\n\n[X-Muster]\nPort=5432\nProbePort=no\n"),
];

/// Run a simulated cluster on this computer, without root or systemd.
///
/// Three store nodes run on loopback. Three machines are simulated, so their units start no processes. The machines lose
/// power in turn, and their units move to the others. The demo neither reads nor changes this computer's configuration,
/// and leaves nothing behind. contrib/demo runs on real systemd machines instead.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "On a terminal, the demo shows the cluster's status until Ctrl-C; otherwise it prints the status once. With a \
     COMMAND, it runs the command with MUSTER_ENDPOINTS set and exits with its status. Example: muster demo -- bash"
)]
pub(crate) struct Args {
    /// Command to run against the demo cluster
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,

    /// Run as a store node that exits with its parent process
    #[arg(long, hide = true)]
    node: bool,
}

pub(crate) fn run(args: Args) -> Result<(), Failure> {
    if args.node {
        return Ok(nodes::exec_node(&args.command)?);
    }
    let directory = private_temp_dir()?;
    block_on(async {
        let started_at = Instant::now();
        let mut signals = ShutdownSignals::listen_with_hup_and_quit()?;
        let nodes = DemoNodes::start(directory.path())?;
        let endpoints = nodes.endpoints();
        let demo = async {
            let fragment = ClientFragment { endpoints: Some(endpoints.clone()), ..ClientFragment::default() };
            let client = Client::new(&ClientSettings::try_from(fragment)?)?;
            wait_for_leader(&client, &nodes, started_at).await?;
            let machines = SimulatedMachines::boot(directory.path(), &endpoints);
            nodes
                .run_muster(
                    directory.path(),
                    &["unit", "start", "--wait", "1m"],
                    &write_units(directory.path())?,
                )
                .await?;
            let text = wait_until_healthy(&client, started_at).await?;
            let endpoint = endpoints.first().map_or("", String::as_str);
            let dashboard = format!("{endpoint}/ui/");
            errln!("demo: the dashboard is at {dashboard} while the demo runs");
            if let Some((program, arguments)) = args.command.split_first() {
                let mut command = nodes.command(program, directory.path());
                let status = command.args(arguments).status().await;
                return propagate_exit_status(
                    status.map_err(|error| {
                        Failure::with_code(127, format!("{}: {error}", program.display()))
                    })?,
                );
            }
            if !std::io::stdout().is_terminal() {
                out!("{text}");
                return Ok(());
            }
            show_live_status(&client, machines, endpoint, &dashboard).await
        };
        let shutdown = async {
            loop {
                match signals.recv().await {
                    // Leave Ctrl-C to the user's command.
                    Signal::SIGINT if !args.command.is_empty() => {}
                    Signal::SIGINT => return Ok(()),
                    _ => return Err(Failure::with_code(SIGTERM_EXIT_STATUS, "")),
                }
            }
        };
        tokio::select! {
            outcome = demo => outcome,
            outcome = shutdown => outcome,
        }
    })
}

fn write_units(directory: &Path) -> Result<Vec<PathBuf>, Failure> {
    let write = |(name, text): (&str, &str)| {
        let path = directory.join(name);
        std::fs::write(&path, text).map(|()| path).map_err(Failure::new)
    };
    DEMO_UNITS.into_iter().map(write).collect()
}

async fn wait_for_leader(client: &Client, nodes: &DemoNodes, started_at: Instant) -> Result<(), Failure> {
    while let Err(error) = client.get("/", &GetOptions::linearizable()).await {
        nodes.require_running()?;
        if started_at.elapsed() > STARTUP_TIMEOUT {
            return Err(Failure::new(format!("timed out waiting for the store: {error}")));
        }
        sleep(REFRESH_INTERVAL / 5).await;
    }
    Ok(())
}

/// Returns the status screen once the cluster is healthy.
async fn wait_until_healthy(client: &Client, started_at: Instant) -> Result<String, Failure> {
    loop {
        let (is_healthy, text) = status::fetch_health_and_status_text(client).await;
        if is_healthy {
            errln!("demo: a cluster of three is up after {:.1} s", started_at.elapsed().as_secs_f32());
            return Ok(text);
        }
        if started_at.elapsed() > STARTUP_TIMEOUT {
            return Err(Failure::new(format!(
                "the cluster is not healthy after {} s:\n{text}",
                STARTUP_TIMEOUT.as_secs()
            )));
        }
        sleep(REFRESH_INTERVAL / 5).await;
    }
}

/// Redraws the cluster status and drives the simulated outages until cancelled.
async fn show_live_status(
    client: &Client,
    mut machines: SimulatedMachines,
    endpoint: &str,
    dashboard: &str,
) -> Result<(), Failure> {
    let mut screen = RefreshingScreen::default();
    loop {
        let (_, text) = status::fetch_health_and_status_text(client).await;
        let outage_status = machines.advance_outage_simulation();
        // The status comes last, because a small terminal cuts off the end.
        screen.show(format!(
            "Simulated cluster; Ctrl-C deletes it. Dashboard: {dashboard}\n\
             For `muster unit ls` and others: export MUSTER_ENDPOINTS={endpoint}\n\
             {outage_status}\n\n\
             {text}"
        ))?;
        sleep(REFRESH_INTERVAL).await;
    }
}
