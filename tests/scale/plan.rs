//! CPU time of the scheduler's pure planning functions, without a store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use muster_base::ids::{MachineId, UnitName};
use muster_cluster::{Changes, ClusterView, MachineState, Snapshot};
use muster_model as model;
use muster_model::options::resources::ResourceAmounts;
use muster_model::records::unit::PlacementRecord;
use muster_model::tree::{DirectoryTree, VersionedValue};
use muster_schedule::balance::next_move;
use muster_schedule::conditions::{
    ConditionChanges, ConditionFacts, KeyValues, ReportTrust, plan_conditions,
};
use muster_schedule::placement::incremental::IncrementalPlanner;
use muster_schedule::{PlacementAction, plan};

use crate::counters::thread_cpu_time;
use crate::machines::{hostname, machine_id};
use crate::progress::{begin_step, milliseconds, report};
use crate::workload::{UNITS_PER_MACHINE, UNPLACEABLE, unit_name, unit_record};

/// What each machine offers. The units of [`claim_options`] take about 85 % of its memory.
const ALLOCATABLE: ResourceAmounts = ResourceAmounts { cpu_millis: 16_000, memory_bytes: 30 << 30 };

const MAX_RUNS: usize = 9;
/// CPU time after which a case is not repeated.
const MAX_REPEAT_TIME: Duration = Duration::from_millis(500);

pub fn measure(size: usize) {
    let mut cluster = ClusterView { may_declare_dead: true, ..ClusterView::default() };
    add_machines(&mut cluster, size);
    add_units(&mut cluster, size * UNITS_PER_MACHINE, "");
    report_median("from scratch", || assert_eq!(plan(&cluster).len(), cluster.units.len()));
    let actions = plan(&cluster);
    apply(&mut cluster, actions);
    measure_one_more_unit("one more unit", &cluster, "");
    measure_resources(size);
    measure_conditions(cluster.clone());

    let mut shrunk = cluster.clone();
    shrunk.machines.retain(|id, _| *id >= machine_id(size.div_ceil(10)));
    report_median("a tenth of the machines lost", || assert!(!plan(&shrunk).is_empty()));

    let mut blocked = cluster.clone();
    add_units(&mut blocked, size, UNPLACEABLE);
    report_median("a tenth more units that fit nowhere", || assert_eq!(plan(&blocked).len(), size));

    let mut conflicting = cluster.clone();
    add_units(&mut conflicting, size, "[X-Fleet]\nConflicts=web@*\n");
    report_median("a tenth more units that conflict everywhere", || {
        assert_eq!(plan(&conflicting).len(), size)
    });

    let mut grown = cluster.clone();
    add_machines(&mut grown, size.div_ceil(10));
    report_median("rebalance an uneven cluster: one move", || assert!(next_move(&grown).is_some()));
    report_median("rebalance an even cluster", || assert!(next_move(&cluster).is_none()));
}

/// Returns resource options that vary with `number`: 16 CPU claims, 1,000 memory claims and 5 priorities.
fn claim_options(number: usize) -> String {
    let (millis, mebibytes) = (100 * (1 + number % 16), 100 + 5 * (number * 7919 % 1000));
    format!("[X-Muster]\nCPU={millis}m\nMemory={mebibytes}M\nPriority={}\n", number % 5)
}

fn measure_resources(size: usize) {
    let budgets = Some(BTreeMap::new());
    let mut cluster = ClusterView { may_declare_dead: true, budgets, ..ClusterView::default() };
    add_machines(&mut cluster, size);
    for number in 0..size * UNITS_PER_MACHINE {
        add_units(&mut cluster, 1, &claim_options(number));
    }
    report_median("with resources: from scratch", || assert_eq!(plan(&cluster).len(), cluster.units.len()));
    let actions = plan(&cluster);
    apply(&mut cluster, actions);
    // A pending unit with a claim would make every further claim need a full plan.
    cluster.units.retain(|unit, _| cluster.placements.contains_key(unit));
    report_median("with resources: full plan without changes", || assert!(plan(&cluster).is_empty()));
    measure_one_more_unit("with resources: one more unit", &cluster, "[X-Muster]\nCPU=100m\nMemory=100M\n");

    let text = "[X-Muster]\nMemory=29G\nPriority=9\nPreempt=yes\n";
    cluster.units.insert("db.service".parse().expect("valid unit name"), unit_record(0, text));
    report_median("with resources: one unit that preempts", || {
        assert!(plan(&cluster).iter().any(PlacementAction::is_preemption))
    });
}

/// Every unit follows a key of its own, and one of the keys is set.
fn measure_conditions(mut cluster: ClusterView) {
    let options = unit_record(0, "[X-Muster]\nRunWhile=!key:/muster/flags/%n\n").options;
    cluster.units.values_mut().for_each(|record| record.options.clone_from(&options));
    let (mut timers, mut flags) = (Default::default(), DirectoryTree::default());
    let mut steps = |cluster: &ClusterView, flags: &DirectoryTree, changes: Option<&ConditionChanges>| {
        let keys = KeyValues([(model::FLAGS_DIR, Some(flags))].into());
        let facts = ConditionFacts::new(cluster, ReportTrust::Complete, keys);
        plan_conditions(
            &facts,
            &mut timers,
            changes,
            Duration::ZERO,
            model::RecordTime::new(Default::default()),
        )
        .steps
    };
    for step in steps(&cluster, &flags, None) {
        cluster.placements.get_mut(&step.unit).expect("a placement").conditions = step.state.map(Box::new);
    }
    flags.files.insert(
        format!("/muster/flags/{}", unit_name(0)),
        VersionedValue { value: String::new(), modified_index: 1 },
    );
    let changes = ConditionChanges { keys: flags.files.keys().cloned().collect(), ..Default::default() };
    report_median("with conditions: one key changes", || {
        assert_eq!(steps(&cluster, &flags, Some(&changes)).len(), 1)
    });
    report_median("with conditions: all units", || assert_eq!(steps(&cluster, &flags, None).len(), 1));
}

fn report_median(name: &'static str, mut work: impl FnMut()) {
    begin_step(name);
    let mut times = Vec::new();
    while times.len() < MAX_RUNS && times.iter().sum::<Duration>() < MAX_REPEAT_TIME {
        let started = thread_cpu_time();
        work();
        times.push(thread_cpu_time() - started);
    }
    times.sort();
    report(name, milliseconds(times[times.len() / 2]));
}

fn add_machines(cluster: &mut ClusterView, count: usize) {
    for number in (cluster.machines.len()..).take(count) {
        cluster.machines.insert(
            machine_id(number),
            MachineState {
                hostname: hostname(number),
                allocatable: Some(ALLOCATABLE),
                ..MachineState::default()
            },
        );
    }
}

fn add_units(cluster: &mut ClusterView, count: usize, options: &str) {
    for number in (cluster.units.len()..).take(count) {
        cluster.units.insert(unit_name(number), unit_record(number, options));
    }
}

/// Records the planned placements and marks their units as running.
fn apply(cluster: &mut ClusterView, actions: Vec<PlacementAction>) {
    for action in actions {
        let PlacementAction::Place { unit, machine, reason, .. } = action else { continue };
        let record = PlacementRecord {
            cause: None,
            cordoned: Vec::new(),
            is_ordered: false,
            returns_to: None,
            trial: None,
            is_retry: false,
            machine: Some(machine.clone()),
            generation: 1,
            reason,
            since: String::new(),
            unit_generation: 1,
            finished_generation: None,
            failures: Default::default(),
            claim: cluster.units[&unit].options.resources.claim,
            preempted: None,
            version: None,
            job: None,
            conditions: None,
        };
        cluster.reported_by.insert(unit.clone(), [machine.clone()].into());
        cluster.running.insert(unit.clone(), [machine].into());
        cluster.placements.insert(unit, record);
    }
}

/// Returns the keys of the units, schedule and machines directories.
fn stored_keys(cluster: &ClusterView) -> [BTreeMap<String, VersionedValue>; 3] {
    let file = |value: String| VersionedValue { value, modified_index: 1 };
    fn text(record: &impl serde::Serialize) -> String {
        serde_json::to_string(record).expect("encode the record")
    }
    let units = cluster.units.iter().map(|(unit, record)| (model::unit_record_key(unit), file(text(record))));
    let schedule =
        cluster.placements.iter().map(|(unit, record)| (model::placement_key(unit), file(text(record))));
    let info = |id: &MachineId| {
        let resources = format!(r#"{{"cpus":16,"memory_bytes":0,"allocatable":{}}}"#, text(&ALLOCATABLE));
        let text = format!(r#"{{"id":"{id}","hostname":"{id}","boot_id":"b","resources":{resources}}}"#);
        (model::machine_info_key(id), file(text))
    };
    let state = |(unit, machines): (&UnitName, &BTreeSet<MachineId>)| {
        let text =
            r#"{"load":"loaded","active":"active","sub":"running","hash":"h","generation":1,"request":1}"#;
        machines.iter().map(|id| (model::unit_state_key(id, unit), file(text.into()))).collect::<Vec<_>>()
    };
    let machines = cluster.machines.keys().map(info).chain(cluster.running.iter().flat_map(state));
    [units.collect(), schedule.collect(), machines.collect()]
}

/// Measures the incremental path: parsing one new unit record and placing the unit.
fn measure_one_more_unit(name: &'static str, cluster: &ClusterView, options: &str) {
    let mut cached = ClusterView::new(Snapshot::from_files(stored_keys(cluster).iter().flatten()));
    cached.may_declare_dead = true;
    let mut planner = IncrementalPlanner::new(&cached).expect("no action is pending");
    report_median(name, || {
        let unit: UnitName = format!("more@{}.service", cached.units.len()).parse().expect("valid unit name");
        let value =
            serde_json::to_string(&unit_record(cached.units.len(), options)).expect("encode the record");
        let (file, mut changes) = (VersionedValue { value, modified_index: 2 }, Changes::default());
        Arc::make_mut(&mut cached.snapshot).apply(&model::unit_record_key(&unit), Some(&file), &mut changes);
        cached.refresh(&changes);
        let actions = planner.plan_changes(&cached, [&unit].into_iter()).expect("no full plan is needed");
        assert!(matches!(actions.as_slice(), [PlacementAction::Place { .. }]), "{actions:?}");
    });
}
