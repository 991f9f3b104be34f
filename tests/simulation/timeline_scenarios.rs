//! Incidents, with the lines that the timeline must and must not have for them.

use crate::faults::CallFault::*;
use crate::faults::Fault::*;
use crate::operations::UnitOperation;
use crate::process::Role::Agent;
use crate::scenarios::{check, launch};
use crate::script::*;
use crate::systemd::{State, name};
use crate::workloads::*;
use crate::world::{seconds, with};

/// Requires that so many events contain each text.
fn expect(counts: &[(usize, &str)]) {
    for (wanted, text) in counts {
        let found =
            with(|world| world.history.timeline.events.iter().filter(|it| it.text.contains(text)).count());
        require!(found == *wanted, "the timeline has {found} events with \"{text}\", not {wanted}");
    }
}

#[test]
fn a_healed_partition_shows_two_copies_and_no_start() {
    check(async || {
        launch(&[QUICK, GUARDED]).await;
        inject(1, Partition(seconds(60)));
        inject(1, Kill(Agent, seconds(1)));
        wait(90).await;
        expect(&[
            (1, "quick.service started on m1"),
            (1, "quick.service still runs on m1"),
            (1, "two copies of quick.service"),
            (1, "quick.service stopped on m1"),
            (0, "two copies of guarded.service"),
            (1, "guarded.service stopped on m1 ("),
            (0, "new boot"),
        ]);
    });
}

#[test]
fn a_copy_that_crashes_during_a_partition_still_counts_as_a_second_one() {
    check(async || {
        launch(&[QUICK, BASE]).await;
        inject(1, Partition(seconds(70)));
        wait(55).await;
        inject(1, Crash(name(QUICK.unit)));
        inject(1, Crash(name(BASE.unit)));
        wait(45).await;
        expect(&[(1, "two copies of quick.service"), (1, "two copies of base.service")]);
    });
}

#[test]
fn a_power_loss_differs_from_a_partition() {
    check(async || {
        launch(&[QUICK]).await;
        inject(1, PowerCut(seconds(40)));
        wait(60).await;
        expect(&[(1, "as in a power loss"), (0, "two copies"), (0, "has not rebooted")]);
        inject(1, Partition(seconds(30)));
        wait(50).await;
        expect(&[(1, "as in a power loss"), (1, "m1 is reachable again; it has not rebooted")]);
    });
}

#[test]
fn crashes_during_an_outage_arrive_once() {
    check(async || {
        launch(&[BASE]).await;
        inject(1, Outage(seconds(40)));
        for _ in 0..3 {
            inject(1, Crash(name(BASE.unit)));
            wait(6).await;
            inject(1, Kill(Agent, seconds(1)));
            wait(4).await;
        }
        at_next("m1/Agent write /muster/machines/m1/units/base", LoseReply);
        wait(30).await;
        expect(&[(3, "base.service failed on m1"), (3, "base.service restarted on m1")]);
    });
}

#[test]
fn a_job_that_always_fails_never_finishes() {
    check(async || {
        let file =
            "[Service]; Type=oneshot; ExecStart=/root/work 9; [X-Muster]; Schedule=2030-01-01 00:01:0/20";
        submit(Workload { file, ..JOB }).await;
        for _ in 0..3 {
            inject(until_state(JOB.unit, State::Start).await, Crash(name(JOB.unit)));
            wait(5).await;
        }
        expect(&[
            (3, "is due"),
            (3, "job.service began to start"),
            (3, "job.service failed"),
            (0, "finished"),
        ]);
    });
}

#[test]
fn a_replaced_oneshot_service_has_not_finished() {
    for file in [
        "[Service]; Type=oneshot; ExecStart=/root/work 30",
        "[Service]; Type=oneshot; ExecStart=/root/work 30 0",
    ] {
        check(async move || {
            launch(&[Workload { file, ..ONCE }]).await;
            change(ONCE, UnitOperation::Update).await;
            wait(10).await;
            expect(&[(2, "once.service began to start"), (1, "once.service stopped"), (0, "finished")]);
        });
    }
}
