//! Prints a run's output and progress until it ends.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal;

use serde_json::json;

use muster_base::ids::MachineId;
use muster_client::{AgentClient, Client, Mirror};
use muster_cluster::{ClusterView, Scope};
use muster_config::ClientSettings;
use muster_model::records::run::{ExecutionOutcome, ExecutionRecord, RunId, RunProgress};
use muster_model::tree::DirectoryTree;
use muster_ops as ops;
use muster_status::logs::{FollowEvent, JournalEntry, JournalFollowers, LogQuery};

use super::list;
use crate::terminal::status_lines::StatusLines;
use crate::terminal::{signals, table, this_machine};
use crate::{Failure, Format};

/// Maximum number of output lines that an agent saves in the store.
const MAX_TAIL_LINES: usize = 10;

/// Maximum size of one machine's command output in the JSON result.
const MAX_OUTPUT_BYTES: usize = 1 << 20;

pub(super) async fn follow_run(
    client: &Client,
    settings: &ClientSettings,
    id: &RunId,
    format: Format,
) -> Result<(), Failure> {
    // Handle signals on a separate thread, because this one can block on stdout.
    signals::exit_on_signal(format!(
        "muster: the run continues; follow it with `muster run attach {id}` or stop it with `muster run stop {id}`"
    ))?;
    let first = ops::run::read_progress(client, id).await?;
    let view = ClusterView::load_scope(client, Scope::MACHINES).await?;
    let local_id = this_machine::machine_id_or_local(None).ok();
    let agents = AgentClient::new(settings, view.machine_infos(), local_id)?;
    let query = LogQuery { units: vec![id.unit_name()], ..LogQuery::default() };
    let mut printer = RunPrinter {
        journal_followers: JournalFollowers::new(agents.clone(), query, BTreeMap::new(), false),
        agents,
        line_prefixes: view.log_prefixes(),
        view,
        fully_printed_machines: BTreeSet::new(),
        output: BTreeMap::new(),
        status_lines: StatusLines::new(),
        printed_blocker: None,
        format,
    };
    let mut mirror = Mirror::open(client, &id.dir());
    let mut progress = first;
    loop {
        printer.update_output_streams(&progress).await?;
        if progress.is_finished() {
            break;
        }
        progress = loop {
            tokio::select! {
                event = printer.journal_followers.next() => printer.handle_event(event, &progress)?,
                () = mirror.changed() => {
                    let read = |tree: &DirectoryTree| {
                        let files = tree.files.iter().map(|(key, file)| (key.as_str(), file.value.as_str()));
                        (tree.exists, RunProgress::parse_all(files).remove(id))
                    };
                    match mirror.read(read) {
                        Some((_, Some(progress))) => break progress,
                        Some((false, None)) => return Err(Failure::new(format!("run {id} was removed"))),
                        _ => {}
                    }
                }
            }
        };
    }
    printer.status_lines.clear();
    printer.print_summary(id, &progress)
}

struct RunPrinter {
    journal_followers: JournalFollowers,
    agents: AgentClient,
    view: ClusterView,
    /// Machine names used as line prefixes.
    line_prefixes: BTreeMap<MachineId, String>,
    /// Machines whose output has been printed completely.
    fully_printed_machines: BTreeSet<MachineId>,
    /// Command output of each machine. It is collected only for `--output json`.
    output: BTreeMap<MachineId, String>,
    status_lines: StatusLines,
    /// Reason for waiting that was last printed without a terminal.
    printed_blocker: Option<String>,
    format: Format,
}

impl RunPrinter {
    /// Starts streaming output from machines on which the command has started. Prints the remaining output of machines
    /// on which it has finished.
    async fn update_output_streams(&mut self, progress: &RunProgress) -> Result<(), Failure> {
        let started = progress.executions.keys().filter(|machine| {
            !self.fully_printed_machines.contains(*machine) && self.agents.has_address(machine)
        });
        let started: BTreeSet<MachineId> = started.cloned().collect();
        self.journal_followers.set_machines(&started);
        for (machine, execution) in
            progress.executions.iter().filter(|(_, execution)| execution.is_finished())
        {
            if !self.fully_printed_machines.insert(machine.clone()) {
                continue;
            }
            if started.contains(machine) && !execution.boot_id.is_empty() {
                for event in self.journal_followers.stop_and_drain_events(machine).await {
                    self.handle_event(event, progress)?;
                }
            } else if !execution.output_tail.is_empty() {
                self.print_tail(machine, execution)?;
            }
        }
        self.show_progress(progress);
        Ok(())
    }

    fn handle_event(&mut self, event: FollowEvent, progress: &RunProgress) -> Result<(), Failure> {
        match event {
            FollowEvent::Entry(entry) => self.print_entry(&entry, progress),
            FollowEvent::Disconnected(machine, reason) => {
                self.status_lines.clear();
                errln!("muster: cannot read the output from {}: {reason}", self.view.machine_name(&machine));
                Ok(())
            }
            FollowEvent::Refused(reason) => Err(Failure::new(reason)),
        }
    }

    fn print_entry(&mut self, entry: &JournalEntry, progress: &RunProgress) -> Result<(), Failure> {
        // Skip systemd's messages; the summary shows the result.
        if entry.identifier == "systemd" && entry.pid == "1" {
            return Ok(());
        }
        self.print_output(&entry.machine, &entry.message)?;
        self.show_progress(progress);
        Ok(())
    }

    fn print_output(&mut self, machine: &MachineId, text: &str) -> Result<(), Failure> {
        if self.format == Format::Json {
            let output = self.output.entry(machine.clone()).or_default();
            if output.len() + text.len() < MAX_OUTPUT_BYTES {
                output.push_str(text);
                output.push('\n');
            }
            return Ok(());
        }
        self.status_lines.clear();
        let name = self.machine_name(machine);
        for line in text.lines().chain(text.is_empty().then_some("")) {
            outln!("{name}: {line}");
        }
        Ok(())
    }

    /// Prints the last lines of the command's output, which the machine's agent saved in the store. Used if the
    /// machine's journal cannot be read.
    fn print_tail(&mut self, machine: &MachineId, execution: &ExecutionRecord) -> Result<(), Failure> {
        execution.output_tail.iter().try_for_each(|line| self.print_output(machine, line))?;
        if execution.output_tail.len() >= MAX_TAIL_LINES {
            self.status_lines.clear();
            let name = self.view.machine_name(machine);
            errln!(
                "muster: showing only the last lines from {name}: its agent is unreachable over the network"
            );
        }
        Ok(())
    }

    fn machine_name(&self, machine: &MachineId) -> String {
        self.line_prefixes.get(machine).cloned().unwrap_or_else(|| self.view.machine_name(machine))
    }

    /// Updates the progress line on a terminal. Without a terminal, prints only each new reason for waiting.
    fn show_progress(&mut self, progress: &RunProgress) {
        let finished = progress.executions.values().filter(|execution| execution.is_finished()).count();
        let running = progress.executions.len() - finished;
        let text = format!("{finished} of {} done, {running} running", progress.run.machines.len());
        let waits = progress.blocked_reason.as_ref().filter(|_| !progress.is_finished()).map(|reason| {
            let names = self.line_prefixes.iter();
            let named = names.fold(reason.clone(), |text, (id, name)| text.replace(id.as_str(), name));
            format!("next machine is blocked: {named}")
        });
        if let Some(blocker) = &waits
            && waits != self.printed_blocker
            && !std::io::stderr().is_terminal()
        {
            errln!("muster: {blocker}");
            self.printed_blocker.clone_from(&waits);
        }
        self.status_lines.show([text].into_iter().chain(waits));
    }

    /// Prints each machine's result as a table or as JSON.
    ///
    /// # Errors
    /// Fails unless the command succeeded on every machine. The error carries the highest exit status among the
    /// machines.
    fn print_summary(&self, id: &RunId, progress: &RunProgress) -> Result<(), Failure> {
        if self.format == Format::Json {
            let mut document = list::run_to_json(id, progress);
            document["output"] = json!(self.output);
            jsonln!(serde_json::to_string_pretty(&document)?);
        } else {
            let row = |machine: &MachineId| {
                let execution = progress.executions.get(machine);
                let outcome = execution.and_then(|execution| execution.outcome.as_ref());
                let result = outcome.map_or_else(|| "not started".into(), ToString::to_string);
                let took = execution
                    .and_then(|execution| execution.duration_ms)
                    .map(|took| format!("{}.{} s", took / 1000, took % 1000 / 100));
                vec![self.view.machine_name(machine), result, took.unwrap_or_default()]
            };
            let absent = |machine: &MachineId| {
                vec![
                    self.view.machine_name(machine),
                    "not started: the machine was unreachable".into(),
                    String::new(),
                ]
            };
            let mut rows: Vec<_> = progress.run.machines.iter().map(row).collect();
            rows.extend(progress.run.offline_machines.iter().map(absent));
            rows.sort();
            out!("\n{}", table::render(&["MACHINE", "RESULT", "DURATION"], &rows));
        }
        let codes = progress.run.machines.iter().map(|machine| {
            let outcome = progress.executions.get(machine).and_then(|execution| execution.outcome.as_ref());
            // A machine that never started counts as failed.
            outcome.map_or(1, |outcome| outcome.exit_code())
        });
        let absent = progress
            .run
            .offline_machines
            .iter()
            .map(|_| ExecutionOutcome::Refused(String::new()).exit_code());
        match codes.chain(absent).max().unwrap_or_default() {
            0 => Ok(()),
            worst => Err(Failure::with_code(worst, "")),
        }
    }
}
