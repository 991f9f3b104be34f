//! What one reading of the cluster has found.

use std::collections::BTreeMap;

use sha2::{Digest, Sha256};

use muster_base::util::text::to_hex;
use muster_status::problems::{Problem, ProblemSubject};

use super::ledger::{Topic, hides_other_problems};

/// Limit on each text of a problem. The ledger holds many problems, and must fit in one key.
const MAX_TEXT_BYTES: usize = 400;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Presence {
    Present,
    /// Neither opens nor ends an incident: a problem during planned work, or a rollout that waits.
    Suspended,
    Gone,
}

#[derive(Clone, Debug)]
pub(crate) struct Sighting {
    pub id: String,
    pub topic: Topic,
    pub presence: Presence,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Observation {
    pub sightings: Vec<Sighting>,
    /// The last failure of each job and machine, even if later runs have succeeded, by an id that tells it from all others.
    pub failed_runs: BTreeMap<String, Problem>,
    /// Ids of problems that are not over, if they were ever listed: a patch rollout has yet to reach their machines.
    pub undecided: Vec<String>,
    /// Everything was read, so that a problem that is not listed is gone.
    pub is_complete: bool,
}

impl Observation {
    pub(crate) fn of_problems(problems: Vec<Problem>) -> Self {
        let is_complete = !problems.iter().any(hides_other_problems);
        let sighting = |problem: Problem| {
            let problem = with_short_texts(problem);
            let presence = if problem.is_planned() { Presence::Suspended } else { Presence::Present };
            Sighting { id: problem.id.clone(), topic: Topic::Problem(problem), presence }
        };
        Self { sightings: problems.into_iter().map(sighting).collect(), is_complete, ..Self::default() }
    }
}

fn with_short_texts(mut problem: Problem) -> Problem {
    let shorten = |text: &mut String| {
        if text.len() > MAX_TEXT_BYTES {
            text.replace_range(text.floor_char_boundary(MAX_TEXT_BYTES).., "…");
        }
    };
    shorten(&mut problem.text);
    if let ProblemSubject::Key(key) = &mut problem.subject {
        shorten(key);
    }
    if problem.id.len() > MAX_TEXT_BYTES {
        problem.id = to_hex(&Sha256::digest(&problem.id));
    }
    // Replace a long command instead of cutting it: a truncated command could act on something else.
    if problem.command.len() > MAX_TEXT_BYTES {
        problem.command = "muster status --all".into();
    }
    problem
}
