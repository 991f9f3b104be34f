//! Patterns of working and broken links between the members of a cluster.

use std::collections::BTreeMap;
use std::fmt;

use crate::common::seeded_rng::SeededRng;

/// A fault of the connections that one member opens to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LinkFault {
    /// Connections are reset.
    Refused,
    /// Nothing passes, and nothing reports an error.
    Silent,
    /// Requests arrive, but their answers do not.
    AnswersLost,
}

const FAULTS: [LinkFault; 3] = [LinkFault::Refused, LinkFault::Silent, LinkFault::AnswersLost];

/// The broken links of a cluster. Member 0 leads when they break.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LinkPattern {
    pub members: usize,
    /// Faults by the member that connects and the member that listens.
    pub faults: BTreeMap<(usize, usize), LinkFault>,
}

/// Returns each ordered pair of members.
fn links(members: usize) -> impl Iterator<Item = (usize, usize)> {
    (0..members).flat_map(move |from| (0..members).map(move |to| (from, to))).filter(|(from, to)| from != to)
}

impl LinkPattern {
    pub fn from_fn(members: usize, mut fault: impl FnMut(usize, usize) -> Option<LinkFault>) -> Self {
        let faults = links(members).filter_map(|(from, to)| Some(((from, to), fault(from, to)?))).collect();
        Self { members, faults }
    }

    /// Returns all patterns of three members with a fully connected majority. Of two patterns that differ only in the
    /// order of the followers, it returns one.
    pub fn all_of_three() -> Vec<Self> {
        let decode = |mut number: usize| {
            Self::from_fn(3, |_, _| {
                let digit = number % 4;
                number /= 4;
                FAULTS.get(digit).copied()
            })
        };
        let is_wanted = |pattern: &Self| {
            let swap = |member: usize| [0, 2, 1][member];
            let mirrored = Self::from_fn(3, |from, to| pattern.faults.get(&(swap(from), swap(to))).copied());
            let is_connected =
                |(a, b)| [(a, b), (b, a)].iter().all(|link| !pattern.faults.contains_key(link));
            *pattern <= mirrored && links(3).any(is_connected)
        };
        (0..4_usize.pow(6)).map(decode).filter(is_wanted).collect()
    }

    /// Returns a pattern of five members in which three are fully connected.
    pub fn random_of_five(rng: &mut SeededRng) -> Self {
        let mut members = [0, 1, 2, 3, 4];
        rng.shuffle(&mut members);
        let majority = &members[..3];
        // Faults hurt most if the leader's messages still arrive, so some patterns mostly spare its connections.
        let [from_leader, from_followers] = [(); 2].map(|()| *rng.pick(&[20, 50, 80]));
        Self::from_fn(5, |from, to| {
            let is_spared = majority.contains(&from) && majority.contains(&to);
            let percent = if from == 0 { from_leader } else { from_followers };
            (!is_spared && rng.percent(percent)).then(|| *rng.pick(&FAULTS))
        })
    }
}

impl fmt::Display for LinkPattern {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} members", self.members)?;
        self.faults.iter().try_for_each(|((from, to), fault)| write!(formatter, ", {from}>{to} {fault:?}"))
    }
}
