//! Scripted scenarios of hosts with a life of their own: other installers, services that Muster was never told about, and roles.

use muster_model::records::host::HOST_MONITOR_KEY;
use muster_model::records::patch::{RolloutStage, UpdateKind};
use muster_ops::patch::{PatchChange, RolloutOverrides};

use crate::faults::Fault::*;
use crate::operations::Operation::{self, *};
use crate::patch_schedules::read_problems;
use crate::patching::{check, packages, reboots, resume, until_stage, until_stopped, versions};
use crate::process::Role::*;
use crate::script::*;
use crate::world::{seconds, with};

fn boot_number(number: usize) -> Option<u64> {
    Some(with(|world| world.machines[number].boots))
}

fn start_by_hand(number: usize) {
    let boot = boot_number(number);
    packages(number, |host| host.manual_service_boot = boot);
}

/// The model sends no signals for the host's units, but an agent reads them all after it has lost the bus.
fn set_failed(number: usize, units: &[&str]) {
    packages(number, |host| host.failed_units = units.iter().map(ToString::to_string).collect());
    with(|world| world.disconnect_bus(number));
}

fn reboot_record(number: usize) -> String {
    let key = format!("/muster/reboot/default/holders/m{number}");
    with(|world| world.store.text(&key).map(String::from)).expect("a reboot")
}

/// Returns the ids of the problems, once the machines have had time to report.
async fn problem_ids() -> Vec<String> {
    wait(10).await;
    read_problems().await.into_iter().map(|problem| problem.id).collect()
}

#[test]
fn an_update_of_another_installer_is_due_until_its_machine_has_rebooted() {
    check(async || {
        (0..4).for_each(|number| packages(number, |host| host.offered = 0));
        for number in [0, 2, 3] {
            let boot = boot_number(number);
            packages(number, |host| host.outdated_in_boot = boot);
        }
        run(SchedulePatching("00:01 UTC", 20, UpdateKind::Security)).await;
        until_stage(RolloutStage::Soaking).await;
        assert_eq!(reboots(), [0, 0, 0, 1]);
        // An administrator restarts the services of m0 before its turn.
        packages(0, |host| host.outdated_in_boot = None);
        until_stage(RolloutStage::Done).await;
        assert_eq!((reboots(), problem_ids().await), ([0, 0, 1, 1], Vec::new()));
    });
}

#[test]
fn a_schedule_passes_over_a_machine_that_would_lose_a_service_until_an_operator_agrees() {
    check(async || {
        start_by_hand(1);
        run(SchedulePatching("00:01 UTC", 5, UpdateKind::All)).await;
        until_stage(RolloutStage::Done).await;
        wait(10).await;
        let problems = read_problems().await;
        assert!(problems[0].text.contains("run `systemctl enable manual.service`"), "{problems:?}");
        assert_eq!((reboots(), versions(), problems.len()), ([1, 0, 1, 1], [1, 0, 1, 1], 1));
        let accepted_losses = ["manual.service".parse().expect("a name")].into();
        run(Patch(PatchChange::Start(RolloutOverrides { accepted_losses, ..Operation::soak(5) }, None)))
            .await;
        until("the second rollout", |world| {
            world.rollout().is_some_and(|it| it.order.number == 2 && it.stage == RolloutStage::Done)
        })
        .await;
        inject(1, PowerCut(seconds(20)));
        wait(40).await;
        assert_eq!((versions(), problem_ids().await), ([1; 4], vec!["unit/manual.service/m1".into()]));
        start_by_hand(1);
        assert_eq!(problem_ids().await, [""; 0]);
    });
}

#[test]
fn a_plain_reboot_stops_at_the_first_machine_whose_service_does_not_return() {
    check(async || {
        run(Reboot(2)).await;
        until("the reboot", |world| world.machines[2].boots > world.machines[3].boots).await;
        packages(2, |host| host.is_service_down = true);
        run(Reboot(3)).await;
        wait(120).await;
        assert!(reboot_record(2).contains("host.service ran before the reboot"), "{}", reboot_record(2));
        assert_eq!(reboots(), [0, 0, 1, 0]);
        packages(2, |host| host.is_service_down = false);
        wait(120).await;
        assert_eq!((reboots(), problem_ids().await), ([0, 0, 1, 1], Vec::new()));
    });
}

#[test]
fn a_reboot_that_would_lose_a_service_waits_until_that_is_ignored() {
    check(async || {
        (0..4).for_each(start_by_hand);
        run(Reboot(3)).await;
        wait(60).await;
        assert_eq!((reboots(), reboot_record(3).contains(r#""blocker_kind":"lasting""#)), ([0; 4], true));
        run(Write(HOST_MONITOR_KEY, r#"{"enabled":false,"ignore":["man*"]}"#.into())).await;
        wait(60).await;
        assert_eq!(reboots(), [0, 0, 0, 1]);
        run(Operation::start_patching(5)).await;
        until_stage(RolloutStage::Soaking).await;
        set_failed(1, &["man-db.service"]);
        until_stage(RolloutStage::Done).await;
        assert_eq!(problem_ids().await, [""; 0]);
    });
}

#[test]
fn a_service_that_an_update_has_broken_outlasts_the_rollout_as_a_problem() {
    check(async || {
        packages(1, |host| host.stops_service = true);
        run(Operation::start_patching(5)).await;
        until_stopped("m1: host.service ran before the installation").await;
        run(Patch(PatchChange::Cancel)).await;
        inject(1, Restart(Rebootd));
        assert_eq!(problem_ids().await, ["unit/host.service/m1"]);
        packages(1, |host| host.is_service_down = false);
        assert_eq!(problem_ids().await, [""; 0]);
    });
}

#[test]
fn the_update_of_a_service_soaks_on_one_of_its_machines_even_if_its_canary_is_skipped() {
    check(async || {
        for number in [0, 2, 3] {
            packages(number, |host| host.services.insert("web.service".into()));
        }
        run(Operation::start_patching(60)).await;
        for (canary, expected) in [(3, [0, 1, 0, 1]), (0, [1, 1, 0, 1])] {
            until("a web server's soak", |world| {
                world.machines[canary].packages.installed == 1
                    && world.rollout().is_some_and(|rollout| rollout.stage == RolloutStage::Soaking)
            })
            .await;
            wait(25).await;
            set_failed(canary, &["web.service"]);
            until_stopped("web.service has failed").await;
            assert_eq!(versions(), expected);
            resume(&[canary]).await;
        }
    });
}

#[test]
fn a_failed_source_is_a_problem_until_a_freeze_has_read_it() {
    check(async || {
        packages(2, |host| host.has_failed_source = true);
        run(Operation::start_patching(5)).await;
        until_stage(RolloutStage::Done).await;
        assert_eq!((versions(), problem_ids().await), ([1; 4], vec!["source/m2/vendor".into()]));
        packages(2, |host| host.has_failed_source = false);
        inject(2, Kill(Rebootd, seconds(120)));
        for expected in [1, 0] {
            run(Patch(PatchChange::Plan(Operation::soak(5)))).await;
            until_stage(RolloutStage::Planned).await;
            assert_eq!(problem_ids().await.len(), expected);
            wait(40).await;
        }
    });
}

#[test]
fn failed_host_units_are_problems_only_while_monitoring_is_on_and_are_written_once() {
    check(async || {
        let stored_info = || {
            let info = with(|world| world.store.text("/muster/machines/m2/info").map(String::from));
            info.expect("m2 is present")
        };
        run(Write(HOST_MONITOR_KEY, r#"{"enabled":false}"#.into())).await;
        set_failed(2, &["dump.service", "noise.service"]);
        assert_eq!(problem_ids().await, [""; 0]);
        inject(3, PowerCut(seconds(30)));
        packages(3, |host| host.failed_units.insert("dump.service".into()));
        run(Write(HOST_MONITOR_KEY, r#"{"enabled":true,"ignore":["noise"]}"#.into())).await;
        assert_eq!(problem_ids().await, ["unit/dump.service/m2"]);
        let before = stored_info();
        set_failed(2, &["dump.service"]);
        wait(40).await;
        assert_eq!(stored_info(), before);
        // A new agent registers with the open failures.
        inject(2, Restart(Agent));
        for _ in 0..20 {
            assert_eq!(read_problems().await.len(), 2);
            tokio::time::sleep(seconds(1) / 5).await;
        }
        set_failed(2, &[]);
        assert_eq!(problem_ids().await, ["unit/dump.service/m3"]);
        run(Write(HOST_MONITOR_KEY, r#"{"enabled":false}"#.into())).await;
        assert_eq!(problem_ids().await, [""; 0]);
    });
}

#[test]
fn after_a_cancelled_stop_a_schedule_reboots_no_further_machine_for_another_installer() {
    check(async || {
        for number in 0..4 {
            let boot = boot_number(number);
            packages(number, |host| (host.offered, host.outdated_in_boot) = (0, boot));
        }
        run(Operation::start_patching(60)).await;
        until_stage(RolloutStage::Soaking).await;
        set_failed(1, &["man-db.service"]);
        until_stopped("m1: man-db.service has failed").await;
        run(Patch(PatchChange::Cancel)).await;
        run(SchedulePatching("*:0/2 UTC", 5, UpdateKind::All)).await;
        until_stage(RolloutStage::Done).await;
        assert_eq!(reboots(), [0, 1, 0, 0]);
        assert!(with(|world| world.rollout().is_some_and(|rollout| rollout.holds_stopped_versions())));
        until("the next freeze", |world| {
            world.rollout().is_some_and(|it| it.stage == RolloutStage::Freezing)
        })
        .await;
        let problems = read_problems().await;
        assert!(problems.iter().any(|it| it.text.contains("holds back updates")), "{problems:?}");
        until_stage(RolloutStage::Done).await;
        run(Write(HOST_MONITOR_KEY, r#"{"enabled":false,"ignore":["man*"]}"#.into())).await;
        let security = RolloutOverrides { updates: UpdateKind::Security, ..Operation::soak(5) };
        run(Patch(PatchChange::Start(security, None))).await;
        until("the hold to end", |world| {
            world.rollout().is_some_and(|rollout| rollout.stopped_versions.is_empty())
        })
        .await;
    });
}

#[test]
fn a_freeze_waits_for_a_machine_in_a_coordinated_reboot() {
    check(async || {
        let boot = boot_number(2);
        run(Reboot(2)).await;
        until("m2 to shut down", |world| !world.machines[2].is_on() || Some(world.machines[2].boots) != boot)
            .await;
        inject(2, PowerCut(seconds(50)));
        run(Operation::start_patching(5)).await;
        until_stage(RolloutStage::Done).await;
        assert_eq!(versions(), [1; 4]);
    });
}

#[test]
fn a_rollout_of_one_machine_leaves_the_others_alone() {
    check(async || {
        let machines = Some(["m3".parse().expect("an id")].into());
        run(Patch(PatchChange::Start(RolloutOverrides { machines, ..Operation::soak(5) }, None))).await;
        until_stage(RolloutStage::Done).await;
        assert_eq!((versions(), problem_ids().await), ([0, 0, 0, 1], Vec::new()));
        assert!(with(|world| world.rollout().is_some_and(|rollout| !rollout.skips_machines())));
    });
}
