//! Keeps the progress of replicas short, above all that of many on a terminal.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use muster_base::ids::UnitName;

/// On a terminal, the output about a template with more replicas than this is a summary.
pub(crate) const MAX_LISTED_REPLICAS: usize = 5;

/// Time after which a step that has not ended is shown after all.
const SLOW_STEP_THRESHOLD: Duration = Duration::from_secs(20);

/// The templates that have many instances among the units of a command.
pub(crate) struct ManyReplicas {
    /// For each template: how many of its instances take part, and how many are done.
    counts: BTreeMap<UnitName, (usize, usize)>,
}

impl ManyReplicas {
    pub(crate) fn for_units<'a>(units: impl Iterator<Item = &'a UnitName>, is_terminal: bool) -> Self {
        let mut counts: BTreeMap<UnitName, (usize, usize)> = BTreeMap::new();
        for template in units.filter(|_| is_terminal).filter_map(UnitName::template) {
            counts.entry(template).or_default().0 += 1;
        }
        counts.retain(|_, (total, _)| *total > MAX_LISTED_REPLICAS);
        Self { counts }
    }

    /// Lists `units`, with a count in place of many replicas.
    pub(crate) fn list<'a>(&self, units: impl Iterator<Item = &'a UnitName>) -> String {
        let others = units.filter(|unit| !self.covers(unit)).map(UnitName::to_string);
        let counts =
            self.counts.iter().map(|(template, (total, _))| format!("{total} replicas of {template}"));
        Vec::from_iter(others.chain(counts)).join(", ")
    }

    fn covers(&self, unit: &UnitName) -> bool {
        unit.template().is_some_and(|template| self.counts.contains_key(&template))
    }

    /// Returns the line for a unit that is done: its `own`, or for many replicas a count at each quarter.
    pub(crate) fn line_for_done(&mut self, unit: &UnitName, own: &str, verb: &str) -> Option<String> {
        let Some((template, (total, done))) =
            unit.template().and_then(|name| Some((name.clone(), self.counts.get_mut(&name)?)))
        else {
            return Some(format!("{unit}: {own}"));
        };
        *done += 1;
        (quarters(*done, *total) > quarters(*done - 1, *total))
            .then(|| format!("{template}: {done} of {total} {verb}"))
    }

    /// Keeps only the first few of the `statuses` about many replicas. Returns how many it has dropped.
    pub(crate) fn abridge<T>(&self, statuses: &mut Vec<(&UnitName, T)>) -> usize {
        let mut covered = 0;
        statuses.retain(|(unit, _)| {
            covered += usize::from(self.covers(unit));
            !self.covers(unit) || covered <= MAX_LISTED_REPLICAS
        });
        covered.saturating_sub(MAX_LISTED_REPLICAS)
    }
}

fn quarters(done: usize, total: usize) -> usize {
    done * 4 / total.max(1)
}

/// Chooses the lines of an update or restart to print. It shows each slow step, and one line for each replica, or on a
/// terminal for each quarter of many.
pub(crate) struct StepLines {
    is_terminal: bool,
    line: String,
    printed_progress: Option<usize>,
    /// When `line` is to be printed, if it has been held back.
    pub due: Option<Instant>,
}

impl StepLines {
    pub(crate) fn new(is_terminal: bool) -> Self {
        Self { is_terminal, line: String::new(), printed_progress: None, due: None }
    }

    /// Lets the progress count from nothing again, as it does when an update turns into a revert.
    pub(crate) fn start_over(&mut self) {
        self.printed_progress = None;
    }

    /// Returns whether to print `line` now. `progress` is `(done, total)`, or `None` for a line that must not wait.
    pub(crate) fn should_print(
        &mut self,
        line: String,
        progress: Option<(usize, usize)>,
        now: Instant,
    ) -> bool {
        if line == self.line {
            return self.due.take_if(|due| *due <= now).is_some();
        }
        self.line = line;
        let reached = progress.map(|(done, total)| match self.is_terminal && total > MAX_LISTED_REPLICAS {
            true => quarters(done, total),
            false => done,
        });
        let is_held = reached.is_some() && reached <= self.printed_progress;
        (self.due, self.printed_progress) =
            (is_held.then(|| now + SLOW_STEP_THRESHOLD), reached.max(self.printed_progress));
        !is_held
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hundred_replicas_take_four_lines_on_a_terminal() {
        let names = (1..=100).map(|number| format!("web@{number}.service")).chain(["db.service".into()]);
        let units: Vec<UnitName> = names.map(|name| name.parse().unwrap()).collect();
        let lines = |is_terminal| {
            let mut many = ManyReplicas::for_units(units.iter(), is_terminal);
            Vec::from_iter(units.iter().filter_map(|unit| many.line_for_done(unit, "moved to m2", "moved")))
        };
        assert_eq!(lines(true)[3..], ["web@.service: 100 of 100 moved", "db.service: moved to m2"]);
        assert_eq!(lines(false).len(), 101);
        let list = ManyReplicas::for_units(units.iter(), true).list(units.iter());
        assert_eq!(list, "db.service, 100 replicas of web@.service");
    }

    #[test]
    fn an_update_of_few_replicas_shows_one_line_for_each() {
        let (mut lines, now) = (StepLines::new(false), Instant::now());
        let printed = (0..21).filter(|step| lines.should_print(step.to_string(), Some((step / 7, 3)), now));
        assert_eq!(Vec::from_iter(printed), [0, 7, 14]);
    }

    #[test]
    fn an_update_shows_its_quarters_and_its_slow_steps() {
        let (mut lines, now) = (StepLines::new(true), Instant::now());
        let printed = (0..60).filter(|done| lines.should_print(done.to_string(), Some((*done, 100)), now));
        assert_eq!(Vec::from_iter(printed), [0, 25, 50]);
        let mut again = |now| lines.should_print("59".into(), Some((59, 100)), now);
        assert_eq!(
            [now, now + SLOW_STEP_THRESHOLD, now + SLOW_STEP_THRESHOLD * 2].map(&mut again),
            [false, true, false]
        );
        assert!(lines.should_print("reverting".into(), None, now));
    }
}
