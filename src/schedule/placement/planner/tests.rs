//! Checks that planning work grows with the number of units, not with units times machines.

use serde_json::{Value, json};

use muster_cluster::{ClusterView, MachineState};
use muster_model::options::resources::ResourceAmounts;

use super::rules::RULE_EVALUATIONS;
use crate::placement::records::placement_record;
use crate::{PlacementAction, balance, plan};

const MACHINES: usize = 100;
const UNITS: usize = 500;

fn add_machines(cluster: &mut ClusterView, numbers: std::ops::Range<usize>) {
    for number in numbers {
        let (hostname, metadata) =
            (format!("m{number}"), [("rack".into(), format!("r{}", number % 5))].into());
        let allocatable = Some(ResourceAmounts { cpu_millis: 4000, memory_bytes: 8 << 30 });
        cluster.machines.insert(
            hostname.parse().unwrap(),
            MachineState { hostname, metadata, allocatable, ..MachineState::default() },
        );
    }
}

fn cluster(options: impl Fn(usize) -> Value) -> ClusterView {
    let mut cluster = ClusterView { may_declare_dead: true, ..ClusterView::default() };
    add_machines(&mut cluster, 0..MACHINES);
    for number in 0..UNITS {
        let record = json!({"hash": "h", "options": options(number), "desired": "launched", "generation": 1});
        cluster.units.insert(
            format!("web@{number}.service").parse().unwrap(),
            serde_json::from_value(record).unwrap(),
        );
    }
    cluster
}

fn running_cluster() -> ClusterView {
    let mut cluster = cluster(|_| json!({}));
    for action in plan(&cluster) {
        let (unit, record) = placement_record(action, &cluster, 1, "");
        let record = record.unwrap();
        cluster.running.insert(unit.clone(), record.machine.iter().cloned().collect());
        cluster.placements.insert(unit, record);
    }
    cluster
}

#[track_caller]
fn within_evaluations<T>(limit: usize, work: impl FnOnce() -> T) -> T {
    RULE_EVALUATIONS.set(0);
    let result = work();
    assert!((1..=limit).contains(&RULE_EVALUATIONS.get()), "{} evaluations", RULE_EVALUATIONS.get());
    result
}

fn count_waits(actions: &[PlacementAction]) -> usize {
    actions.iter().filter(|action| matches!(action, PlacementAction::Wait { .. })).count()
}

#[test]
fn rebalancing_an_even_cluster_only_validates_the_placements() {
    let cluster = running_cluster();
    assert_eq!(within_evaluations(UNITS, || balance::next_move(&cluster)), None);
}

#[test]
fn simulated_rebalancing_takes_one_evaluation_per_move() {
    let mut cluster = running_cluster();
    add_machines(&mut cluster, MACHINES..MACHINES + 25);
    assert_eq!(within_evaluations(UNITS + 100, || balance::plan_all_moves(&cluster)).len(), 100);
}

#[test]
fn units_with_the_same_obstacles_share_one_explanation() {
    for (options, waiting) in [
        (json!({"conflicts": ["web@*"]}), UNITS - MACHINES),
        (json!({"machine_metadata": {"rack": ["none"]}}), UNITS),
        (json!({"taste": {"max_per_machine": 2, "spread": ["rack"]}}), UNITS - 2 * MACHINES),
        (
            json!({"resources": {"claim": {"memory_bytes": 2_u64 << 30}, "enforced": true}}),
            UNITS - 4 * MACHINES,
        ),
    ] {
        let cluster = cluster(|_| options.clone());
        assert_eq!(count_waits(&within_evaluations(2 * UNITS + 1, || plan(&cluster))), waiting);
    }
}

#[test]
fn replicas_that_cannot_preempt_search_the_machines_once() {
    let resources = json!({"claim": {"cpu_millis": 2000}, "enforced": true, "preempt": true});
    let cluster =
        ClusterView { budgets: Some(Default::default()), ..cluster(|_| json!({"resources": resources})) };
    assert_eq!(
        count_waits(&within_evaluations(3 * UNITS + MACHINES, || plan(&cluster))),
        UNITS - 2 * MACHINES
    );
}

#[test]
fn units_with_distinct_obstacles_are_not_checked_machine_by_machine() {
    let cluster = cluster(|number| {
        let targets = if number < 50 { Vec::new() } else { vec![format!("db@{number}.service")] };
        json!({"conflicts": ["web@*"], "machine_of": targets})
    });
    assert_eq!(count_waits(&within_evaluations(4 * UNITS, || plan(&cluster))), UNITS - 50);
}
