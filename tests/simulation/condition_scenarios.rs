//! Scripted runs of units that follow keys, heartbeats and other units.

use std::time::Duration;

use muster_model::placement_key;
use muster_model::records::unit::PlacementRecord;

use crate::faults::CallFault::*;
use crate::faults::Fault::*;
use crate::faults::Trigger;
use crate::operations::Operation::*;
use crate::operations::UnitOperation as Do;
use crate::process::Role::Agent;
use crate::scenarios::{check, check_with, launch};
use crate::script::*;
use crate::systemd::{State, name};
use crate::workloads::*;
use crate::world::{Setup, now, seconds, with};

const fn workload(unit: &'static str, file: &'static str) -> Workload {
    Workload { unit, file, operations: &[Do::Start] }
}

/// Its restart takes longer than the default grace period.
const DB: Workload = workload(
    "db@.service",
    "[Service]; ExecStartPre=/root/work 15; ExecStart=/root/work hold; TimeoutStopSec=2; \
     [X-Muster]; Replicas=1; Update=rolling; UpdateHealthy=2s; Heartbeat=yes; OnPartition=stop",
);
const CLIENT: Workload =
    workload("client.service", "[Service]; ExecStart=/root/work hold; [X-Muster]; RunWhile=heartbeat:db");
const MIGRATION: Workload = workload(
    "migrate.service",
    "[Service]; Type=oneshot; RemainAfterExit=yes; ExecStart=/root/work 8; [X-Muster]; WaitFor=heartbeat:db",
);
const SITE: Workload = workload(
    "site@.service",
    "[Service]; ExecStart=/root/work hold; [X-Muster]; Replicas=2; Heartbeat=yes; Update=rolling; \
     UpdateHealthy=2s; UpdateDeadline=20s; WaitFor=unit:migrate.service",
);
const REPLICAS: [&str; 3] = ["tuned@1.service", "tuned@2.service", "tuned@3.service"];

async fn set(flag: &'static str) {
    // The operator may reach a member that is cut off.
    while with(|world| world.store.text(flag).is_none()) {
        run(SetFlag(flag, 0, None)).await;
    }
}

fn runs(unit: &str) -> bool {
    with(|world| !world.machines_with_processes(&name(unit)).is_empty())
}

/// Returns the time and generation of each start of a unit.
fn starts(unit: &str) -> Vec<(Duration, u64)> {
    with(|world| world.history.starts.get(&name(unit)).cloned().unwrap_or_default())
}

fn last_start(unit: &str) -> Duration {
    starts(unit).last().expect("the unit has started").0
}

/// Asserts whether a unit has processes, and how often it has started.
#[track_caller]
fn expect(unit: &str, is_running: bool, start_count: usize) {
    assert_eq!((runs(unit), starts(unit).len()), (is_running, start_count), "{unit}");
}

fn placement(unit: &str) -> PlacementRecord {
    with(|world| world.store.read(&placement_key(&name(unit))).expect("a placement"))
}

#[test]
fn a_key_starts_a_unit_and_its_expiry_stops_it_within_a_second() {
    check(async || {
        launch(&[FLAGGED]).await;
        for round in 0..2 {
            expect(FLAGGED.unit, false, round);
            run(SetFlag(ON, 0, Some(20))).await;
            wait(19).await;
            expect(FLAGGED.unit, true, round + 1);
            wait(2).await;
        }
        assert!(starts(FLAGGED.unit).is_sorted_by(|a, b| a.1 < b.1), "each start raises the generation");
    });
}

#[test]
fn units_start_in_order_after_all_machines_boot() {
    for downtimes in [[1, 4, 8], [8, 4, 1], [25, 1, 1]] {
        check_with(Setup::default(), async move || {
            for (number, workload) in [DB, MIGRATION, SITE].into_iter().enumerate() {
                submit_on(number, &[workload]).await;
            }
            until_state("site@1.service", State::Running).await;
            wait(5).await;
            let cut_at = now();
            (0..3).for_each(|number| inject(number, PowerCut(seconds(downtimes[number]))));
            until_state("site@1.service", State::Running).await;
            let [db, migration, site] = ["db@1.service", MIGRATION.unit, "site@1.service"].map(last_start);
            assert!(cut_at < db && db + seconds(15) <= migration && migration + seconds(8) <= site);
        });
    }
}

#[test]
fn an_update_waits_for_the_new_migration_beyond_its_deadline() {
    check(async || {
        let migration = Workload { file: "[Service]; Type=oneshot; ExecStart=/root/work 8", ..MIGRATION };
        launch(&[migration, SITE]).await;
        wait(10).await;
        change(migration, Do::Update).await;
        change(SITE, Do::Update).await;
        wait(4).await;
        inject(1, Crash(name(migration.unit)));
        wait(60).await;
        expect("site@1.service", true, 1);
        assert_eq!(with(|world| world.store.keys("/muster/machines/m1/beats").len()), 2);
        change(migration, Do::Start).await;
        wait(60).await;
        expect("site@2.service", true, 2);
        assert!(last_start("site@1.service") >= last_start(migration.unit) + seconds(8));
    });
}

#[test]
fn an_update_or_drain_of_a_dependency_stops_no_dependent_but_a_failure_does() {
    check(async || {
        submit_on(2, &[CLIENT]).await;
        launch(&[DB]).await;
        until_state(CLIENT.unit, State::Running).await;
        change(DB, Do::Update).await;
        wait(60).await;
        run(Drain(1, true)).await;
        wait(60).await;
        expect("db@1.service", true, 3);
        expect(CLIENT.unit, true, 1);
        inject(until_state("db@1.service", State::Running).await, Crash(name("db@1.service")));
        wait(9).await;
        expect(CLIENT.unit, true, 1);
        wait(15).await;
        expect(CLIENT.unit, false, 1);
    });
}

#[test]
fn a_store_outage_and_a_new_scheduler_start_and_stop_nothing() {
    check_with(Setup::default(), async || {
        let client = Workload {
            file: "[Service]; ExecStart=/root/work hold; [X-Muster]; RunWhile=heartbeat:quick; RunWhileGrace=0",
            ..CLIENT
        };
        launch(&[QUICK]).await;
        submit_on(2, &[client, STANDBY, UNLESS_FLAGGED]).await;
        wait(10).await;
        inject(0, Outage(seconds(300)));
        wait(299).await;
        // etcd's clock runs on during an outage, so the registration has expired when the store returns.
        inject(1, Freeze(Agent, seconds(8)));
        until("a leader", |world| world.store.leader.is_some()).await;
        run(Remove("/muster/machines/m1")).await;
        wait(60).await;
        inject(with(|world| world.scheduler()).expect("a scheduler"), Restart(Agent));
        wait(60).await;
        expect(client.unit, true, 1);
        expect(STANDBY.unit, false, 0);
        expect(UNLESS_FLAGGED.unit, true, 3);
    });
}

#[test]
fn a_standby_runs_while_the_heartbeat_is_lost() {
    check(async || {
        let file = "[Service]; ExecStart=/root/work hold; [X-Fleet]; MachineID=m1; [X-Muster]; Heartbeat=yes";
        launch(&[Workload { file, ..QUICK }]).await;
        submit_on(2, &[STANDBY]).await;
        inject(1, PowerCut(seconds(60)));
        wait(40).await;
        expect(STANDBY.unit, true, 1);
    });
}

#[test]
fn a_change_during_a_broken_watch_takes_effect_although_the_first_read_fails() {
    check(async || {
        launch(&[FLAGGED]).await;
        inject(0, LagWatches("/muster/flags", seconds(10)));
        at_next("read /muster/flags", LoseReply);
        set(ON).await;
        inject(0, ClearHistory);
        until_state(FLAGGED.unit, State::Running).await;
    });
}

#[test]
fn a_lagging_watch_does_not_let_a_unit_start() {
    check(async || {
        launch(&[FLAGGED]).await;
        inject(0, LagWatches("/muster/flags", seconds(30)));
        set(ON).await;
        launch(&[UNLESS_FLAGGED]).await;
        expect(UNLESS_FLAGGED.unit, false, 0);
    });
}

#[test]
fn a_stop_wins_over_a_condition() {
    check(async || {
        launch(&[FLAGGED]).await;
        change(FLAGGED, Do::Stop).await;
        set(ON).await;
        wait(30).await;
        expect(FLAGGED.unit, false, 0);
        change(FLAGGED, Do::Start).await;
    });
}

#[test]
fn a_finished_oneshot_runs_again_only_after_its_condition_was_false() {
    check(async || {
        set(ON).await;
        launch(&[FLAGGED_ONCE]).await;
        run(SetFlag(ON, 1, None)).await;
        inject(0, Restart(Agent));
        inject(1, PowerCut(seconds(2)));
        wait(40).await;
        run(Remove(ON)).await;
        wait(5).await;
        expect(FLAGGED_ONCE.unit, false, 1);
        set(ON).await;
        wait(30).await;
        expect(FLAGGED_ONCE.unit, false, 2);
    });
}

#[test]
fn a_flapping_condition_backs_off_without_counting_as_a_failure() {
    check(async || {
        launch(&[FLAGGED]).await;
        for _ in 0..30 {
            run(SetFlag(ON, 0, Some(1))).await;
            wait(2).await;
        }
        assert!((4..12).contains(&starts(FLAGGED.unit).len()) && placement(FLAGGED.unit).failures.is_none());
        set(ON).await;
    });
}

#[test]
fn the_old_copy_runs_on_while_a_move_or_a_new_file_waits() {
    for operation in [|| Drain(1, true), || Unit(name(PATIENT.unit), Do::Update)] {
        check(async move || {
            set(READY).await;
            launch(&[PATIENT]).await;
            run(Remove(READY)).await;
            run(operation()).await;
            wait(100).await;
            expect(PATIENT.unit, true, 1);
            set(READY).await;
            wait(20).await;
            expect(PATIENT.unit, true, 2);
        });
    }
}

#[test]
fn a_boot_without_the_store_starts_only_units_without_run_while() {
    check(async || {
        set(READY).await;
        launch(&[PATIENT, STANDBY]).await;
        inject(1, Outage(seconds(100)));
        inject(1, PowerCut(seconds(1)));
        wait(90).await;
        expect(PATIENT.unit, true, 2);
        expect(STANDBY.unit, false, 1);
    });
}

#[test]
fn a_partitioned_copy_stops_only_when_its_machine_returns() {
    check(async || {
        launch(&[UNLESS_FLAGGED]).await;
        inject(1, Partition(seconds(60)));
        wait(20).await;
        set(ON).await;
        wait(20).await;
        assert_eq!(with(|world| world.machines_with_processes(&name(UNLESS_FLAGGED.unit))), [1]);
    });
}

#[test]
fn a_job_catches_up_once_and_repeats_a_run_that_its_condition_ended() {
    check(async || {
        let file = "[Service]; Type=oneshot; ExecStart=/root/work 10; \
                    [X-Muster]; Schedule=2030-01-01 00:01..03:00; RunWhile=key:/muster/flags/on";
        launch(&[Workload { file, ..JOB }]).await;
        wait(200).await;
        expect(JOB.unit, false, 0);
        run(SetFlag(ON, 0, Some(4))).await;
        wait(7).await;
        expect(JOB.unit, false, 1);
        set(ON).await;
        wait(60).await;
        expect(JOB.unit, false, 2);
    });
}

#[test]
fn a_waiting_unit_holds_up_no_reboot() {
    check(async || {
        run(SetBudget(name(FLAGGED.unit), 0)).await;
        launch(&[FLAGGED]).await;
        run(Reboot(1)).await;
    });
}

#[test]
fn replicas_restart_in_steps_and_only_for_a_new_value() {
    check(async || {
        set(CONFIG).await;
        launch(&[TUNED]).await;
        run(SetFlag(CONFIG, 0, Some(1000))).await;
        run(SetBudget(name(TUNED.unit), 0)).await;
        wait(20).await;
        assert!(placement(REPLICAS[0]).conditions.is_some_and(|it| !it.restart_pending));
        run(SetFlag(CONFIG, 1, None)).await;
        wait(20).await;
        REPLICAS.iter().for_each(|unit| expect(unit, true, 1));
        run(SetBudget(name(TUNED.unit), 3)).await;
        wait(1).await;
        change(TUNED, Do::Start).await;
        wait(60).await;
        REPLICAS.iter().for_each(|unit| expect(unit, true, 2));
        // Each replica warms up for 4 s, and must then stay healthy for 3 s.
        assert!(REPLICAS.map(last_start).is_sorted_by(|a, b| *a + seconds(7) <= *b));
    });
}

#[test]
fn a_restart_that_breaks_a_replica_spares_the_others_until_the_value_is_corrected() {
    check(async || {
        let file =
            "[Service]; ExecStart=/root/work hold; [X-Muster]; Replicas=3; RestartOn=key:/muster/flags";
        launch(&[Workload { file, ..TUNED }]).await;
        set(CONFIG).await;
        wait(2).await;
        inject(1, Crash(name(REPLICAS[0])));
        wait(60).await;
        assert_eq!(REPLICAS.map(|unit| starts(unit).len()), [2, 1, 1]);
        run(SetFlag(CONFIG, 1, None)).await;
        wait(30).await;
        assert_eq!(REPLICAS.map(|unit| starts(unit).len()), [3, 2, 2]);
    });
}

#[test]
fn changes_during_an_absence_cause_exactly_one_restart() {
    let absences = [
        || inject(0, Kill(Agent, seconds(40))),
        || inject(1, Kill(Agent, seconds(40))),
        || inject(1, Partition(seconds(40))),
        || inject(1, PowerCut(seconds(40))),
    ];
    for begin_absence in absences {
        check(async move || {
            let file = "[Service]; ExecStart=/root/work hold; [X-Fleet]; MachineID=m1; [X-Muster]; RestartOn=key:/muster/flags/config";
            launch(&[Workload { file, ..CLIENT }]).await;
            begin_absence();
            for value in 0..3 {
                wait(5).await;
                // A command fails if it happens to ask the member that is cut off.
                while with(|world| world.store.text(CONFIG) != Some(&value.to_string())) {
                    run(SetFlag(CONFIG, value, None)).await;
                }
            }
            wait(100).await;
            expect(CLIENT.unit, true, 2);
        });
    }
}

#[test]
fn a_pinned_unit_does_not_hold_up_the_reboot_of_its_drained_machine() {
    check(async || {
        let file =
            "[Service]; ExecStart=/root/work hold; [X-Fleet]; MachineID=m1; [X-Muster]; WaitFor=!key:/none";
        launch(&[Workload { file, ..CLIENT }]).await;
        run(Drain(1, true)).await;
        run(Reboot(1)).await;
        until("the reboot's end", |world| world.machines[1].boots == 2 && world.lock_holders().is_empty())
            .await;
        run(Drain(1, false)).await;
    });
}

#[test]
fn each_replica_follows_its_own_key_within_50_ms() {
    check(async || {
        let file = "[Service]; ExecStart=/root/work hold; [X-Muster]; Replicas=3; WaitFor=key:/shards/%i";
        launch(&[Workload { file, ..TUNED }]).await;
        for (unit, key) in REPLICAS.into_iter().zip(["/shards/1", "/shards/2", "/shards/3/below"]) {
            expect(unit, false, 0);
            let set_at = now();
            set(key).await;
            wait(1).await;
            assert!(last_start(unit) < set_at + Duration::from_millis(50));
        }
    });
}

#[test]
fn replicas_that_are_updated_while_stopped_start_with_the_new_file() {
    check(async || {
        let file = "[Service]; ExecStart=/root/work hold; [X-Muster]; Replicas=3; UpdateHealthy=2s; RunWhile=key:/muster/flags/on";
        launch(&[Workload { file, ..TUNED }]).await;
        change(TUNED, Do::Update).await;
        wait(5).await;
        set(ON).await;
        wait(30).await;
        REPLICAS.iter().for_each(|unit| expect(unit, true, 1));
    });
}

#[test]
fn a_new_standby_lets_its_primary_start_first() {
    check(async || {
        let file = "[Service]; ExecStartPre=/root/work 3; ExecStart=/root/work hold; Environment=WARM_UP=4; \
                    [X-Muster]; Heartbeat=yes; HealthCheck=/root/check %n";
        launch(&[Workload { file, ..QUICK }, STANDBY]).await;
        wait(40).await;
        expect(STANDBY.unit, false, 0);
    });
}

#[test]
fn an_order_to_restart_replaces_the_restart_for_a_key_that_is_being_planned() {
    check(async || {
        submit(UNLESS_FLAGGED).await;
        wait(30).await;
        // The first read confirms that the restart is pending, and the second one confirms the restart.
        let (pattern, fault) = (format!("m0/Agent read {CONFIG}"), DelayReply(seconds(1)));
        with(|world| world.faults.triggers.push(Trigger { pattern, skip: 1, fault }));
        set(CONFIG).await;
        until("the second read", |world| world.faults.triggers.is_empty()).await;
        change(UNLESS_FLAGGED, Do::Restart).await;
        wait(30).await;
        expect(UNLESS_FLAGGED.unit, true, 6);
    });
}
