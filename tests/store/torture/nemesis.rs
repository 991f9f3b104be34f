//! Chooses and injects faults.

use std::collections::BTreeMap;
use std::time::Duration;

use nix::sys::signal::Signal;

use super::cluster::{Cluster, PEER_PORT};
use super::data_faults;
use super::seeded_rng::SeededRng;
use crate::common::network::Loss;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// SIGKILL to any node.
    Kill,
    /// SIGKILL to the leader.
    KillLeader,
    /// SIGKILL to all nodes at once.
    KillAll,
    /// SIGTERM to the leader, which hands over first.
    EndLeader,
    /// SIGSTOP to any node, for a while.
    Pause,
    /// SIGSTOP to the leader, for a while.
    PauseLeader,
    /// Partitions one node from the others.
    CutOff,
    /// Partitions the leader from the others.
    CutOffLeader,
    /// Drops either all incoming or all outgoing peer traffic of one node.
    OneWay,
    /// Drops either all incoming or all outgoing peer traffic of the leader.
    OneWayLeader,
    /// Partitions the network so that each node reaches a different majority.
    Ring,
    /// The leader's peer port refuses one node or all, while the leader's own connections work.
    RefuseLeader,
    /// Connections between all nodes are reset at random, as by a failing proxy.
    Resets,
    /// Packets are lost.
    Lossy,
    /// Limits one node's bandwidth.
    Slow,
    /// Adds a round trip of 20 to 400 ms to one node or all, for several rounds.
    Distant,
    /// A wall clock jumps by hours.
    Clock,
    /// All wall clocks jump by different offsets.
    Clocks,
    /// Makes a node's disk writes fail, so that it exits.
    Disk,
    /// Removes a member, which rejoins with an empty data directory.
    Member,
    /// Wipes a node's data directory. The node is rejected, removed and rejoined.
    Empty,
    /// Rolls back a node's data directory. The node is rejected, removed and rejoined.
    OldCopy,
    /// Wipes two nodes at once. Both are rejected; one gets its data back and the other rejoins.
    TwoEmpty,
}

const ALL_FAULTS: [Fault; 23] = [
    Fault::Kill,
    Fault::KillLeader,
    Fault::KillAll,
    Fault::EndLeader,
    Fault::Pause,
    Fault::PauseLeader,
    Fault::CutOff,
    Fault::CutOffLeader,
    Fault::OneWay,
    Fault::OneWayLeader,
    Fault::Ring,
    Fault::RefuseLeader,
    Fault::Resets,
    Fault::Lossy,
    Fault::Slow,
    Fault::Distant,
    Fault::Clock,
    Fault::Clocks,
    Fault::Disk,
    Fault::Member,
    Fault::Empty,
    Fault::OldCopy,
    Fault::TwoEmpty,
];

/// Number of rounds that [`Fault::Distant`] lasts, so that it overlaps with other faults.
const DISTANT_ROUNDS: u32 = 5;

/// The fault injector.
pub struct Nemesis {
    rng: SeededRng,
    /// Faults left in the current shuffled cycle.
    pending: Vec<Fault>,
    /// Active packet loss rules.
    losses: Vec<Loss>,
    distant_rounds_left: u32,
    /// Number of injections of each fault.
    pub fault_counts: BTreeMap<Fault, usize>,
}

impl Nemesis {
    pub fn new(rng: SeededRng) -> Self {
        Self {
            rng,
            pending: Vec::new(),
            losses: Vec::new(),
            distant_rounds_left: 0,
            fault_counts: BTreeMap::new(),
        }
    }

    /// Injects one or two faults, waits and heals the cluster, reporting each action to the callback.
    ///
    /// # Errors
    /// A node exited unexpectedly.
    pub fn run_round(&mut self, cluster: &mut Cluster, report: impl Fn(&str)) -> Result<(), String> {
        let faults = if self.rng.percent(25) { 2 } else { 1 };
        for _ in 0..faults {
            let fault = self.next(cluster);
            let description = self.inject(fault, cluster);
            report(&description);
            *self.fault_counts.entry(fault).or_default() += 1;
        }
        let max_millis = if self.rng.percent(20) { 5000 } else { 1500 };
        std::thread::sleep(self.rng.between(Duration::from_millis(100), Duration::from_millis(max_millis)));
        data_faults::replace_rejected_nodes(cluster)?;
        cluster.heal()?;
        self.losses.clear();
        self.distant_rounds_left = self.distant_rounds_left.saturating_sub(1);
        if self.distant_rounds_left == 0 {
            cluster.network.end_delay();
        }
        report("healed");
        std::thread::sleep(self.rng.between(Duration::from_millis(200), Duration::from_millis(1500)));
        Ok(())
    }

    fn next(&mut self, cluster: &Cluster) -> Fault {
        if self.pending.is_empty() {
            self.pending = ALL_FAULTS.to_vec();
            if !cluster.has_faketime() {
                self.pending.retain(|fault| !matches!(fault, Fault::Clock | Fault::Clocks));
            }
            self.rng.shuffle(&mut self.pending);
        }
        self.pending.pop().expect("it was filled")
    }

    fn inject(&mut self, fault: Fault, cluster: &mut Cluster) -> String {
        let any = self.rng.below(cluster.count());
        let leader = || cluster.leader().unwrap_or(any);
        let node = match fault {
            Fault::KillLeader
            | Fault::EndLeader
            | Fault::PauseLeader
            | Fault::CutOffLeader
            | Fault::RefuseLeader
            | Fault::OneWayLeader => leader(),
            _ => any,
        };
        match fault {
            Fault::Kill | Fault::KillLeader => cluster.kill(node),
            Fault::KillAll => (0..cluster.count()).for_each(|node| cluster.kill(node)),
            Fault::EndLeader => resume_and_terminate(cluster, node),
            Fault::Pause | Fault::PauseLeader => cluster.pause(node, true),
            Fault::CutOff | Fault::CutOffLeader => {
                self.add_losses(cluster, one_way_partition(cluster, node, true));
                self.add_losses(cluster, one_way_partition(cluster, node, false));
            }
            Fault::OneWay | Fault::OneWayLeader => {
                let from = self.rng.percent(50);
                self.add_losses(cluster, one_way_partition(cluster, node, from));
            }
            Fault::Ring => self.add_losses(cluster, ring_partition(cluster.count(), node)),
            Fault::RefuseLeader => {
                let mut refused = one_way_partition(cluster, node, false);
                refused.truncate(1 + self.rng.below(refused.len()));
                cluster.network.reset_connections(&refused, PEER_PORT);
            }
            Fault::Resets => cluster.network.reset_connections(&self.random_losses(cluster), PEER_PORT),
            Fault::Lossy => {
                let losses = self.random_losses(cluster);
                self.add_losses(cluster, losses);
            }
            Fault::Slow => cluster.network.limit_bandwidth(node, Some(200)),
            Fault::Distant => {
                let distant = if self.rng.percent(50) { vec![node] } else { (0..cluster.count()).collect() };
                let round_trip = self.rng.between(Duration::from_millis(20), Duration::from_millis(400));
                cluster.network.delay(&distant, round_trip);
                self.distant_rounds_left = DISTANT_ROUNDS;
            }
            Fault::Clock => cluster.shift_clock(node, self.random_clock_offset()),
            Fault::Clocks => {
                (0..cluster.count()).for_each(|node| cluster.shift_clock(node, self.random_clock_offset()))
            }
            Fault::Disk => cluster.inject_disk_failure(node),
            // Once it is removed, a wiped node with `--join` rightly becomes a new member and is never rejected.
            Fault::Member if cluster.nodes[node].refused && cluster.nodes[node].join.is_some() => {}
            Fault::Member => cluster.remove_member(node),
            Fault::Empty => data_faults::wipe(cluster, node),
            Fault::OldCopy => data_faults::roll_back(cluster, node),
            Fault::TwoEmpty => data_faults::wipe_two(cluster, node),
        }
        format!("{fault:?} n{node}")
    }

    /// Returns rules for 5 to 35 % of the packets between any two nodes.
    fn random_losses(&mut self, cluster: &Cluster) -> Vec<Loss> {
        let percent = 5 + u32::try_from(self.rng.below(30)).expect("a small number");
        let losses = (0..cluster.count()).flat_map(|node| one_way_partition(cluster, node, true));
        losses.map(|loss| Loss { percent, ..loss }).collect()
    }

    /// Adds packet loss rules to the active ones.
    fn add_losses(&mut self, cluster: &Cluster, losses: Vec<Loss>) {
        self.losses.extend(losses);
        cluster.network.drop_packets(&self.losses);
    }

    /// Returns a random clock offset of up to ±12 hours, in seconds.
    fn random_clock_offset(&mut self) -> i64 {
        let seconds = i64::try_from(self.rng.below(24 * 3600)).expect("a small number");
        seconds - 12 * 3600
    }
}

/// Terminates a node, resuming it first because a paused process cannot handle SIGTERM.
fn resume_and_terminate(cluster: &mut Cluster, node: usize) {
    if cluster.nodes[node].paused {
        cluster.pause(node, false);
    }
    cluster.signal(node, Signal::SIGCONT);
    cluster.terminate(node);
}

/// Returns rules that drop all peer traffic from the node if `from` is set, otherwise to it.
fn one_way_partition(cluster: &Cluster, node: usize, from: bool) -> Vec<Loss> {
    let others = (0..cluster.count()).filter(|other| *other != node);
    let loss = |other| match from {
        true => Loss { from: node, to: other, percent: 100 },
        false => Loss { from: other, to: node, percent: 100 },
    };
    others.map(loss).collect()
}

/// Returns rules for a partial partition. With three nodes, two cannot reach each other; with five, each reaches only
/// its two neighbours.
fn ring_partition(count: usize, start: usize) -> Vec<Loss> {
    let mut losses = Vec::new();
    for a in 0..count {
        for b in 0..count {
            let apart = a.abs_diff(b).min(count - a.abs_diff(b));
            let cut = if count == 3 { a != b && a != start && b != start } else { apart > count / 4 };
            if cut && a != b {
                losses.push(Loss { from: a, to: b, percent: 100 });
            }
        }
    }
    losses
}
