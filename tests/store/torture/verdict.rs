//! The report of a torture run.

use std::collections::BTreeMap;
use std::fmt;

use super::history::{Operation, Outcome, Record};
use super::nemesis::Fault;
use super::ttl::TtlReport;

/// Operation counts and check results.
#[derive(Default)]
pub struct Verdict {
    pub seed: u64,
    pub operations: usize,
    pub reads: usize,
    pub acknowledged: usize,
    pub refused: usize,
    pub unanswered: usize,
    pub expired: usize,
    pub faults: BTreeMap<Fault, usize>,
    pub checks: Vec<(String, Result<(), String>)>,
}

impl Verdict {
    pub fn count_operations(&mut self, records: &[Record]) {
        self.operations += records.len();
        for record in records {
            match (record.act, record.told) {
                (_, None) => self.unanswered += 1,
                (Operation::Get, Some(_)) => self.reads += 1,
                (_, Some(Outcome::Done { .. })) => self.acknowledged += 1,
                (_, Some(_)) => self.refused += 1,
            }
        }
    }

    pub fn check(&mut self, description: impl Into<String>, result: Result<(), String>) {
        self.checks.push((description.into(), result));
    }

    pub fn check_ttls(&mut self, lifetimes: &TtlReport) {
        self.expired = lifetimes.expired;
        let ok_if_empty = |bad: &[String]| if bad.is_empty() { Ok(()) } else { Err(bad.join("\n")) };
        self.check("no lifetime ends early", ok_if_empty(&lifetimes.early));
        let late = format!("every lifetime ends (the last {:.1} s late)", lifetimes.max_delay.as_secs_f64());
        self.check(late, ok_if_empty(&lifetimes.remaining));
    }

    pub fn passed(&self) -> bool {
        self.checks.iter().all(|(_, result)| result.is_ok())
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "operations           {}", self.operations)?;
        writeln!(f, "  reads              {}", self.reads)?;
        writeln!(f, "  acknowledged       {}", self.acknowledged)?;
        writeln!(f, "  refused            {}", self.refused)?;
        writeln!(f, "  unknown outcome    {}", self.unanswered)?;
        writeln!(f, "lifetimes run out    {}", self.expired)?;
        writeln!(f, "faults               {}", self.faults.values().sum::<usize>())?;
        for (fault, count) in &self.faults {
            writeln!(f, "  {:<18} {count}", format!("{fault:?}"))?;
        }
        for (description, result) in &self.checks {
            match result {
                Ok(()) => writeln!(f, "passed  {description}")?,
                Err(reason) => writeln!(f, "FAILED  {description}\n{reason}")?,
            }
        }
        write!(f, "verdict of seed {}: {}", self.seed, if self.passed() { "passed" } else { "FAILED" })
    }
}
