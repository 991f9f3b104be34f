//! Shows how a run goes on, until it is over.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;

use super::{begin, list};
use crate::cli::journal::{Entry, Followers, Heard, Question};
use crate::cli::terminal::lines::Lines;
use crate::cli::terminal::{signals, table, this_machine};
use crate::cli::unit::View;
use crate::cli::{Failure, Format};
use crate::client::{Agents, Client, Mirror};
use crate::config::ClientSettings;
use crate::ids::MachineId;
use crate::model::run::{Outcome, Progress, RunId, Turn};
use crate::model::tree::Tree;

/// Lines that a machine writes down itself, at most.
const LAST_WORDS: usize = 10;

/// Bytes of output that are kept of a machine for a document.
const KEPT: usize = 1 << 20;

pub(super) async fn follow(
    client: &Client,
    settings: &ClientSettings,
    id: &RunId,
    format: Format,
) -> Result<(), Failure> {
    // This thread may wait for whoever reads its output.
    signals::end_with(format!(
        "muster: it goes on: muster run attach {id} shows the rest, muster run stop {id} ends it"
    ))?;
    let first = begin::progress(client, id).await?;
    let view = View::load(client).await?;
    let here = this_machine::or_this(None).ok();
    let agents = Agents::new(settings, &view.machines, here).map_err(Failure::new)?;
    let question = Question { units: vec![id.unit()], ..Question::default() };
    let mut screen = Screen {
        followers: Followers::new(agents.clone(), question, BTreeMap::new(), false),
        agents,
        names: view.names(),
        view,
        told: BTreeSet::new(),
        output: BTreeMap::new(),
        lines: Lines::new(),
        format,
    };
    let mut copy = Mirror::open(client, &id.folder());
    let mut progress = first;
    loop {
        screen.update(&progress).await?;
        if progress.is_over() {
            break;
        }
        progress = loop {
            tokio::select! {
                heard = screen.followers.next() => screen.hear(heard, &progress)?,
                () = copy.changed() => {
                    let read = |tree: &Tree| {
                        let files = tree.files.iter().map(|(key, file)| (key.as_str(), file.value.as_str()));
                        (tree.exists, Progress::read(files).remove(id))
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
    screen.sum_up(id, &progress)
}

/// What is shown.
struct Screen {
    followers: Followers,
    agents: Agents,
    view: View,
    /// What machines are called in front of lines.
    names: BTreeMap<MachineId, String>,
    /// Machines of which all is told.
    told: BTreeSet<MachineId>,
    /// What machines have printed, for a document.
    output: BTreeMap<MachineId, String>,
    lines: Lines,
    format: Format,
}

impl Screen {
    /// Listens to those that have begun, and tells the rest of those that have done.
    async fn update(&mut self, progress: &Progress) -> Result<(), Failure> {
        let begun = progress
            .turns
            .keys()
            .filter(|machine| !self.told.contains(*machine) && self.agents.can_ask(machine));
        let begun: BTreeSet<MachineId> = begun.cloned().collect();
        self.followers.listen_to(&begun);
        for (machine, turn) in progress.turns.iter().filter(|(_, turn)| turn.is_over()) {
            if !self.told.insert(machine.clone()) {
                continue;
            }
            if begun.contains(machine) && !turn.boot_id.is_empty() {
                for heard in self.followers.finish(machine).await {
                    self.hear(heard, progress)?;
                }
            } else if !turn.last_words.is_empty() {
                self.tell_last_words(machine, turn)?;
            }
        }
        self.show(progress);
        Ok(())
    }

    fn hear(&mut self, heard: Heard, progress: &Progress) -> Result<(), Failure> {
        match heard {
            Heard::Entry(entry) => self.tell(&entry, progress),
            Heard::Lost(machine, why) => {
                self.lines.clear();
                errln!("muster: what {} says cannot be read: {why}", self.view.name(&machine));
                Ok(())
            }
            Heard::Refused(why) => Err(Failure::new(why)),
        }
    }

    fn tell(&mut self, entry: &Entry, progress: &Progress) -> Result<(), Failure> {
        // What systemd says of it is in the end of this.
        if entry.identifier == "systemd" && entry.pid == "1" {
            return Ok(());
        }
        self.print(&entry.machine, &entry.message)?;
        self.show(progress);
        Ok(())
    }

    fn print(&mut self, machine: &MachineId, text: &str) -> Result<(), Failure> {
        if self.format == Format::Json {
            let output = self.output.entry(machine.clone()).or_default();
            if output.len() + text.len() < KEPT {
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

    /// What a machine has written down itself, for those who cannot read its journal.
    fn tell_last_words(&mut self, machine: &MachineId, turn: &Turn) -> Result<(), Failure> {
        turn.last_words.iter().try_for_each(|line| self.print(machine, line))?;
        if turn.last_words.len() >= LAST_WORDS {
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

    /// How far it is, on a terminal.
    fn show(&mut self, progress: &Progress) {
        let over = progress.turns.values().filter(|turn| turn.is_over()).count();
        let running = progress.turns.len() - over;
        let text = format!("{over} of {} done, {running} running", progress.run.machines.len());
        let waits = progress.obstacle.as_ref().map(|obstacle| {
            let names = self.names.iter();
            let named = names.fold(obstacle.clone(), |text, (id, name)| text.replace(id.as_str(), name));
            format!("the next waits: {named}")
        });
        self.lines.show([text].into_iter().chain(waits));
    }

    /// The table in the end, or the document.
    ///
    /// # Errors
    /// It has not done everywhere: with the status of the worst.
    fn sum_up(&self, id: &RunId, progress: &Progress) -> Result<(), Failure> {
        if self.format == Format::Json {
            let mut document = list::document(id, progress);
            document["output"] = json!(self.output);
            jsonln!(serde_json::to_string_pretty(&document).map_err(Failure::new)?);
        } else {
            let row = |machine: &MachineId| {
                let turn = progress.turns.get(machine);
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
            let outcome = progress.turns.get(machine).and_then(|turn| turn.outcome.as_ref());
            // Whoever did not begin has not done it either.
            outcome.map_or(1, |outcome| outcome.code())
        });
        let absent = progress.run.absent.iter().map(|_| Outcome::Refused(String::new()).code());
        match codes.chain(absent).max().unwrap_or_default() {
            0 => Ok(()),
            worst => Err(Failure::with_code(worst, "")),
        }
    }
}
