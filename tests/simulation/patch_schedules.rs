//! The property P1: under a schedule, whatever blocks a machine, it is patched or a problem names it within two periods.

use std::time::Duration;

use muster_model::records::patch::{RolloutStage, UpdateKind};
use muster_ops::patch::PatchChange;
use muster_reboot::patch::driver::DriverVerb;
use muster_status::problems::{Problem, ProblemKind};

use crate::faults::Fault::*;
use crate::machine::id;
use crate::operations::Operation::*;
use crate::packages::Packages;
use crate::patching::{check, packages, until_stage, versions};
use crate::process::Role;
use crate::script::*;
use crate::seeded_rng::SeededRng;
use crate::systemd::name;
use crate::workloads::{QUICK, WEB};
use crate::world::{Setup, now, seconds, simulate, with};

const EVERY_PERIOD: &str = "*:0/3 UTC";
const PERIOD: Duration = seconds(180);
/// Each attempt to drain counts as progress for this long, until rebootd has looked for what holds it up.
const UNEXPLAINED_DRAIN_TIME: Duration = seconds(16);
const PAUSE_KEY: &str = "/muster/reboot/default/pause";
const PAUSE: &str = r#"{"since":"2030-01-01T00:00:00Z","reason":"forgotten"}"#;
const MACHINES: usize = 3;

#[derive(Clone, Copy, Debug)]
enum Obstacle {
    Nothing,
    Lock,
    RebootPause,
    PatchPause,
    Budget,
    ClosedWindow,
    NoRebootd,
    PowerOff,
    BrokenMirror,
    KeptBack,
    OtherVersion,
    FailingPackage,
}

const OBSTACLES: [Obstacle; 12] = {
    use Obstacle::*;
    [
        Nothing,
        Lock,
        RebootPause,
        PatchPause,
        Budget,
        ClosedWindow,
        NoRebootd,
        PowerOff,
        BrokenMirror,
        KeptBack,
        OtherVersion,
        FailingPackage,
    ]
};

impl Obstacle {
    /// Blocks machine `number`, or the whole group.
    async fn raise(self, number: usize) {
        let change = |change: fn(&mut Packages)| packages(number, change);
        match self {
            Self::Nothing => {}
            Self::Lock => run(Lock(number)).await,
            Self::RebootPause => run(Write(PAUSE_KEY, PAUSE.into())).await,
            Self::PatchPause => {
                until_stage(RolloutStage::Installing).await;
                run(Patch(PatchChange::Pause)).await;
            }
            Self::Budget => run(SetBudget(name(WEB.unit), 0)).await,
            Self::ClosedWindow => {
                run(SetPolicy("windows = [{ start = '12:00', length = '1h', time_zone = 'UTC' }]")).await
            }
            Self::NoRebootd => inject(number, Kill(Role::Rebootd, 3 * PERIOD)),
            Self::PowerOff => inject(number, PowerCut(3 * PERIOD)),
            Self::BrokenMirror => change(|packages| packages.failing_verb = Some(DriverVerb::Freeze)),
            Self::KeptBack => change(|packages| packages.keeps_back = true),
            Self::OtherVersion => change(|packages| (packages.offered, packages.security_fix) = (4, 4)),
            Self::FailingPackage => change(|packages| packages.failing_verb = Some(DriverVerb::Install)),
        }
    }
}

pub async fn read_problems() -> Vec<Problem> {
    run(ReadPatchProblems).await;
    with(|world| world.operator.patch_problems.take()).expect("the problems have been read")
}

/// The seed chooses the obstacle, its machine, the schedule's kind, and the time within the period.
fn check_obstacle(seed: u64) {
    let obstacle = OBSTACLES[seed as usize % OBSTACLES.len()];
    let outcome = simulate(seed, Setup { machines: MACHINES, ..Setup::default() }, async move || {
        let mut rng = SeededRng::new(seed, 2);
        boot().await;
        submit_on(1, &[QUICK]).await;
        if matches!(obstacle, Obstacle::Budget) {
            submit(WEB).await;
            wait(10).await;
        }
        run(SchedulePatching(EVERY_PERIOD, 5, *rng.pick(&[UpdateKind::All, UpdateKind::Security]))).await;
        wait(rng.below(PERIOD.as_secs() as usize) as u64).await;
        let version = 1 + rng.below(2) as u32;
        (0..MACHINES).for_each(|number| {
            packages(number, |packages| (packages.offered, packages.security_fix) = (version, version))
        });
        let deadline = now() + 2 * PERIOD;
        obstacle.raise(rng.below(MACHINES)).await;
        let mut earlier = Vec::new();
        while now() < deadline {
            wait(10).await;
            let problems = read_problems().await;
            require!(
                problems.is_empty() || !matches!(obstacle, Obstacle::Nothing),
                "P1: without an obstacle: {problems:?}"
            );
            if now() < deadline - UNEXPLAINED_DRAIN_TIME {
                earlier = problems;
            }
        }
        let mut problems = read_problems().await;
        if problems.is_empty() && matches!(obstacle, Obstacle::Budget) {
            problems = earlier;
        }
        let has_stopped = problems.iter().any(|problem| problem.kind == ProblemKind::PatchStopped);
        let may_pass = matches!(obstacle, Obstacle::Nothing | Obstacle::OtherVersion | Obstacle::PatchPause);
        require!(may_pass || !problems.is_empty(), "{obstacle:?} has blocked nothing");
        for number in 0..MACHINES {
            let is_patched = packages(number, |packages| packages.installed == packages.offered);
            // An update is not in effect before its reboot, and the health checks after that.
            let is_rebooting = packages(number, |packages| now() < packages.installed_at + seconds(60));
            let is_named = problems.iter().any(|problem| problem.machine == Some(id(number)));
            require!(
                has_stopped || is_patched != is_named || is_patched && is_rebooting,
                "P1: under {obstacle:?}, m{number} is patched: {is_patched}; {problems:?}"
            );
        }
    });
    crate::command_line::print_trace(&outcome);
    outcome.assert_no_finding(format!("the obstacle {obstacle:?} with seed {seed}"));
}

#[test]
fn each_machine_is_patched_or_named_within_two_periods() {
    (0..OBSTACLES.len() as u64).for_each(check_obstacle);
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_each_machine_is_patched_or_named_whenever_an_obstacle_arises() {
    (1..20 * OBSTACLES.len() as u64).for_each(check_obstacle);
}

#[test]
fn a_failed_freeze_is_a_problem_until_its_repetition_succeeds() {
    check(async || {
        packages(2, |packages| packages.failing_verb = Some(DriverVerb::Freeze));
        run(SchedulePatching("00:01 UTC", 5, UpdateKind::All)).await;
        until("the failure", |world| world.rollout().is_some_and(|rollout| !rollout.missed.is_empty())).await;
        let texts = Vec::from_iter(read_problems().await.into_iter().map(|problem| problem.text));
        assert_eq!(texts, ["m2 lacks scheduled updates: the freeze failed with status 100"]);
        packages(2, |packages| packages.failing_verb = None);
        until_stage(RolloutStage::Done).await;
        assert_eq!((versions(), read_problems().await), ([1; 4], Vec::new()));
    });
}

#[test]
fn a_rollout_of_security_updates_delays_that_of_all_updates_but_lets_no_time_lapse() {
    check(async || {
        run(Publish).await;
        (0..4).for_each(|number| {
            packages(number, |packages| (packages.security_fix, packages.has_old_driver) = (1, number == 3))
        });
        run(SchedulePatching("00:01 UTC", 20, UpdateKind::Security)).await;
        run(SchedulePatching("00:01:30 UTC", 5, UpdateKind::All)).await;
        until("the second rollout", |world| world.rollout().is_some_and(|rollout| rollout.order.number == 2))
            .await;
        let texts = Vec::from_iter(read_problems().await.into_iter().map(|problem| problem.text));
        assert_eq!(
            texts,
            ["m3 lacks scheduled security updates: skipped: its patch driver does not support --security"]
        );
        assert_eq!(versions(), [1, 1, 1, 0]);
        until_stage(RolloutStage::Done).await;
        assert_eq!((versions(), read_problems().await), ([2; 4], Vec::new()));
        run(RemovePatchSchedule(UpdateKind::All)).await;
        assert!(with(|world| world.store.text("/muster/patch/default/schedule").is_some()));
    });
}

#[test]
fn a_rollout_that_is_blocked_beyond_the_next_time_stays_a_problem_and_is_followed_by_another() {
    check(async || {
        run(Write(PAUSE_KEY, PAUSE.into())).await;
        run(SchedulePatching("00:01,03 UTC", 5, UpdateKind::All)).await;
        until_stage(RolloutStage::Installing).await;
        run(Publish).await;
        wait(130).await;
        assert_eq!(read_problems().await.len(), 4);
        run(Remove(PAUSE_KEY)).await;
        until("both rollouts", |world| world.machines.iter().all(|machine| machine.packages.installed == 2))
            .await;
    });
}

#[test]
fn all_machines_are_patched_after_a_long_outage_of_their_mirror() {
    check(async || {
        let fail = |verb| (0..4).for_each(|number| packages(number, |packages| packages.failing_verb = verb));
        fail(Some(DriverVerb::Freeze));
        run(SchedulePatching("00:01 UTC", 5, UpdateKind::All)).await;
        wait(420).await;
        // Neither the same schedule again nor another time shows that a machine has its updates.
        for times in ["00:01 UTC", "12:00 UTC"] {
            run(SchedulePatching(times, 5, UpdateKind::All)).await;
            wait(5).await;
            assert_eq!(read_problems().await.len(), 4);
        }
        fail(None);
        until_stage(RolloutStage::Installing).await;
        until_stage(RolloutStage::Done).await;
        assert_eq!(versions(), [1; 4]);
    });
}
