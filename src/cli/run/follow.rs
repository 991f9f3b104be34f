//! Prints a run's output and progress until it ends.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;

use super::{control, list};
use crate::cli::journal::{FollowEvent, JournalEntry, JournalFollowers, LogQuery};
use crate::cli::terminal::status_lines::StatusLines;
use crate::cli::terminal::{signals, table, this_machine};
use crate::cli::unit::ClusterView;
use crate::cli::{Failure, Format};
use crate::client::{AgentClient, Client, Mirror};
use crate::config::ClientSettings;
use crate::ids::MachineId;
use crate::model::run::{ExecutionOutcome, ExecutionRecord, RunId, RunProgress};
use crate::model::tree::DirectoryTree;

/// Maximum number of output lines that an agent saves in the store.
const MAX_TAIL_LINES: usize = 10;

/// Limit per machine on the output collected for JSON.
const MAX_OUTPUT_BYTES: usize = 1 << 20;

pub(super) async fn follow(
    client: &Client,
    settings: &ClientSettings,
    id: &RunId,
    format: Format,
) -> Result<(), Failure> {
    // Handle signals on a separate thread, because this one can block on stdout.
    signals::exit_on_signal(format!(
        "muster: it goes on: muster run attach {id} shows the rest, muster run stop {id} ends it"
    ))?;
    let first = control::read_progress(client, id).await?;
    let view = ClusterView::load(client).await?;
    let here = this_machine::or_local_id(None).ok();
    let agents = AgentClient::new(settings, &view.machines, here).map_err(Failure::new)?;
    let question = LogQuery { units: vec![id.unit()], ..LogQuery::default() };
    let mut screen = RunPrinter {
        followers: JournalFollowers::new(agents.clone(), question, BTreeMap::new(), false),
        agents,
        names: view.names(),
        view,
        printed: BTreeSet::new(),
        output: BTreeMap::new(),
        lines: StatusLines::new(),
        format,
    };
    let mut copy = Mirror::open(client, &id.dir());
    let mut progress = first;
    loop {
        screen.update(&progress).await?;
        if progress.is_finished() {
            break;
        }
        progress = loop {
            tokio::select! {
                heard = screen.followers.next() => screen.handle_event(heard, &progress)?,
                () = copy.changed() => {
                    let read = |tree: &DirectoryTree| {
                        let files = tree.files.iter().map(|(key, file)| (key.as_str(), file.value.as_str()));
                        (tree.exists, RunProgress::read(files).remove(id))
                    };
                    match copy.read(read) {
                        Some((_, Some(progress))) => break progress,
                        Some((false, None)) => return Err(Failure::new(format!("{id} was removed"))),
                        _ => {}
                    }
                }
            }
        };
    }
    screen.lines.clear();
    screen.print_summary(id, &progress)
}

struct RunPrinter {
    followers: JournalFollowers,
    agents: AgentClient,
    view: ClusterView,
    /// Machine names used as line prefixes.
    names: BTreeMap<MachineId, String>,
    /// Machines whose output has been printed completely.
    printed: BTreeSet<MachineId>,
    /// Output per machine, collected for JSON.
    output: BTreeMap<MachineId, String>,
    lines: StatusLines,
    format: Format,
}

impl RunPrinter {
    /// Follows machines that have started and prints the remaining output of those that have finished.
    async fn update(&mut self, progress: &RunProgress) -> Result<(), Failure> {
        let begun = progress
            .executions
            .keys()
            .filter(|machine| !self.printed.contains(*machine) && self.agents.has_address(machine));
        let begun: BTreeSet<MachineId> = begun.cloned().collect();
        self.followers.set_machines(&begun);
        for (machine, turn) in progress.executions.iter().filter(|(_, turn)| turn.is_finished()) {
            if !self.printed.insert(machine.clone()) {
                continue;
            }
            if begun.contains(machine) && !turn.boot_id.is_empty() {
                for heard in self.followers.stop_and_drain(machine).await {
                    self.handle_event(heard, progress)?;
                }
            } else if !turn.last_words.is_empty() {
                self.print_tail(machine, turn)?;
            }
        }
        self.show_progress(progress);
        Ok(())
    }

    fn handle_event(&mut self, heard: FollowEvent, progress: &RunProgress) -> Result<(), Failure> {
        match heard {
            FollowEvent::Entry(entry) => self.print_entry(&entry, progress),
            FollowEvent::Disconnected(machine, why) => {
                self.lines.clear();
                errln!("muster: what {} says cannot be read: {why}", self.view.name(&machine));
                Ok(())
            }
            FollowEvent::Refused(why) => Err(Failure::new(why)),
        }
    }

    fn print_entry(&mut self, entry: &JournalEntry, progress: &RunProgress) -> Result<(), Failure> {
        // Skip systemd's messages; the summary shows the result.
        if entry.identifier == "systemd" && entry.pid == "1" {
            return Ok(());
        }
        self.print(&entry.machine, &entry.message)?;
        self.show_progress(progress);
        Ok(())
    }

    fn print(&mut self, machine: &MachineId, text: &str) -> Result<(), Failure> {
        if self.format == Format::Json {
            let output = self.output.entry(machine.clone()).or_default();
            if output.len() + text.len() < MAX_OUTPUT_BYTES {
                output.push_str(text);
                output.push('\n');
            }
            return Ok(());
        }
        self.lines.clear();
        let name = self.name(machine);
        for line in text.lines().chain(text.is_empty().then_some("")) {
            outln!("{name}: {line}");
        }
        Ok(())
    }

    /// Prints the last lines saved in the store, for a machine whose journal cannot be read.
    fn print_tail(&mut self, machine: &MachineId, turn: &ExecutionRecord) -> Result<(), Failure> {
        turn.last_words.iter().try_for_each(|line| self.print(machine, line))?;
        if turn.last_words.len() >= MAX_TAIL_LINES {
            self.lines.clear();
            let name = self.view.name(machine);
            errln!(
                "muster: these are the last lines of {name}, whose agent does not answer over the network"
            );
        }
        Ok(())
    }

    fn name(&self, machine: &MachineId) -> String {
        self.names.get(machine).cloned().unwrap_or_else(|| self.view.name(machine))
    }

    /// Updates the progress line on a terminal.
    fn show_progress(&mut self, progress: &RunProgress) {
        let over = progress.executions.values().filter(|turn| turn.is_finished()).count();
        let running = progress.executions.len() - over;
        let text = format!("{over} of {} done, {running} running", progress.run.machines.len());
        let waits = progress.blocked_reason.as_ref().map(|obstacle| {
            let names = self.names.iter();
            let named = names.fold(obstacle.clone(), |text, (id, name)| text.replace(id.as_str(), name));
            format!("the next waits: {named}")
        });
        self.lines.show([text].into_iter().chain(waits));
    }

    /// Prints the final table or JSON document.
    ///
    /// # Errors
    /// The command did not succeed on every machine. The error carries the highest exit status.
    fn print_summary(&self, id: &RunId, progress: &RunProgress) -> Result<(), Failure> {
        if self.format == Format::Json {
            let mut document = list::json_document(id, progress);
            document["output"] = json!(self.output);
            jsonln!(serde_json::to_string_pretty(&document).map_err(Failure::new)?);
        } else {
            let row = |machine: &MachineId| {
                let turn = progress.executions.get(machine);
                let outcome = turn.and_then(|turn| turn.outcome.as_ref());
                let result = outcome.map_or_else(|| "did not begin".into(), ToString::to_string);
                let took = turn
                    .and_then(|turn| turn.took)
                    .map(|took| format!("{}.{} s", took / 1000, took % 1000 / 100));
                vec![self.view.name(machine), result, took.unwrap_or_default()]
            };
            let absent = |machine: &MachineId| {
                vec![self.view.name(machine), "did not begin: the machine was absent".into(), String::new()]
            };
            let mut rows: Vec<_> = progress.run.machines.iter().map(row).collect();
            rows.extend(progress.run.absent.iter().map(absent));
            rows.sort();
            out!("\n{}", table::render(&["MACHINE", "RESULT", "TOOK"], &rows));
        }
        let codes = progress.run.machines.iter().map(|machine| {
            let outcome = progress.executions.get(machine).and_then(|turn| turn.outcome.as_ref());
            // A machine that never started counts as failed.
            outcome.map_or(1, |outcome| outcome.code())
        });
        let absent = progress.run.absent.iter().map(|_| ExecutionOutcome::Refused(String::new()).code());
        match codes.chain(absent).max().unwrap_or_default() {
            0 => Ok(()),
            worst => Err(Failure::with_code(worst, "")),
        }
    }
}
