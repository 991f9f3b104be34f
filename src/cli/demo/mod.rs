//! `muster demo`: a cluster for those who only look, on one computer and without root.

mod machines;
mod nodes;

use std::ffi::OsString;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::failure::as_ended;
use super::terminal::screen::Screen;
use super::terminal::signals::Ending;
use super::unit::Folder;
use super::{Failure, block_on, status};
use crate::client::{Client, GetOptions};
use crate::config::{ClientFragment, ClientSettings};
use machines::Machines;
use nodes::Nodes;

/// How long the cluster may take until all is well.
const PATIENCE: Duration = Duration::from_secs(60);
/// Between two looks at it.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// What a shell says of a program that SIGTERM has ended.
const TERMINATED: u8 = 143;

/// What runs in it: a template with replicas that beat, and a service.
const UNITS: [(&str, &str); 2] = [
    ("web@.service", "[Service]\nExecStart=/usr/bin/web\n\n[X-Muster]\nReplicas=4\nHeartbeat=yes\nPort=80\n"),
    ("database.service", "[Service]\nExecStart=/usr/bin/database\n\n[X-Muster]\nHeartbeat=yes\nPort=5432\n"),
];

/// Show a small cluster on this computer, without root and without systemd: for those who only look.
///
/// Three nodes of the store run on loopback. Three machines are only played: their units run nowhere. Now and then one of them
/// loses its power, and what it ran goes elsewhere. Nothing of this computer's own configuration is read or changed, and everything is gone
/// at the end. contrib/demo shows the same with real systemd machines.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "On a terminal it shows the cluster until Ctrl-C, elsewhere once. With a COMMAND it runs that instead, which \
    finds the cluster by MUSTER_ENDPOINTS, and ends with its status: muster demo -- bash"
)]
pub struct Args {
    /// Run this in the cluster
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,

    /// This is the process of a node, which ends with the one that has started it
    #[arg(long, hide = true)]
    node: bool,
}

pub(super) fn run(args: Args) -> Result<(), Failure> {
    if args.node {
        return nodes::become_one(&args.command);
    }
    let folder = Folder::new()?;
    block_on(async {
        let began = Instant::now();
        let mut ending = Ending::listen_to_terminal()?;
        let nodes = Nodes::start(folder.path())?;
        let endpoints = nodes.endpoints();
        let shown = async {
            let fragment = ClientFragment { endpoints: Some(endpoints.clone()), ..ClientFragment::default() };
            let client = Client::new(&ClientSettings::try_from(fragment)?).map_err(Failure::new)?;
            wait_until_served(&client, &nodes, began).await?;
            let machines = Machines::boot(folder.path(), &endpoints);
            nodes
                .muster(folder.path(), &["unit", "start", "--wait", "1m"], &write_units(folder.path())?)
                .await?;
            let text = wait_until_well(&client, began).await?;
            if let Some((program, arguments)) = args.command.split_first() {
                let mut command = nodes.command(program, folder.path());
                let status = command.args(arguments).status().await;
                return as_ended(
                    status.map_err(|error| {
                        Failure::with_code(127, format!("{}: {error}", program.display()))
                    })?,
                );
            }
            if !std::io::stdout().is_terminal() {
                out!("{text}");
                return Ok(());
            }
            watch(&client, machines, &endpoints.join(",")).await
        };
        let ended = async {
            loop {
                match ending.recv().await {
                    // Ctrl-C at the command's prompt is for the command.
                    "SIGINT" if !args.command.is_empty() => {}
                    "SIGINT" => return Ok(()),
                    _ => return Err(Failure::with_code(TERMINATED, "")),
                }
            }
        };
        tokio::select! {
            outcome = shown => outcome,
            outcome = ended => outcome,
        }
    })
}

fn write_units(folder: &Path) -> Result<Vec<PathBuf>, Failure> {
    let write = |(name, text): (&str, &str)| {
        let path = folder.join(name);
        std::fs::write(&path, text).map(|()| path).map_err(Failure::new)
    };
    UNITS.into_iter().map(write).collect()
}

/// Waits until the store has a leader.
async fn wait_until_served(client: &Client, nodes: &Nodes, began: Instant) -> Result<(), Failure> {
    while let Err(error) = client.get("/", &GetOptions::linearizable()).await {
        nodes.expect_running()?;
        if began.elapsed() > PATIENCE {
            return Err(Failure::new(format!("the store does not serve: {error}")));
        }
        sleep(LOOK_EVERY / 5).await;
    }
    Ok(())
}

/// Gives the screen of the cluster once all is well in it.
async fn wait_until_well(client: &Client, began: Instant) -> Result<String, Failure> {
    loop {
        let (is_well, text) = status::board(client).await;
        if is_well {
            errln!("demo: a cluster of three is up after {:.1} s", began.elapsed().as_secs_f32());
            return Ok(text);
        }
        if began.elapsed() > PATIENCE {
            return Err(Failure::new(format!(
                "the cluster is not well after {} s:\n{text}",
                PATIENCE.as_secs()
            )));
        }
        sleep(LOOK_EVERY / 5).await;
    }
}

/// Shows the cluster, and what happens to its machines, until somebody ends it.
async fn watch(client: &Client, mut machines: Machines, endpoints: &str) -> Result<(), Failure> {
    let mut screen = Screen::default();
    loop {
        let (_, text) = status::board(client).await;
        let news = machines.live();
        screen.show(format!(
            "{text}\n{news}\nIn another terminal:  export MUSTER_ENDPOINTS={endpoints}\n\
             and then, for example:  muster unit ls     muster kv set /hello world     muster help\n\
             (muster demo -- bash begins with such a shell.) Ctrl-C ends it, and nothing of it stays.\n"
        ))?;
        sleep(LOOK_EVERY).await;
    }
}
