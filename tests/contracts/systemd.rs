//! The rules of systemd on which the simulation relies. The same cases run on its model, and on systemd 252 and 257 in
//! the lab.
//!
//! `/root/work hold` runs until a case releases it, and `/root/work hold hold` also ignores SIGTERM. No case depends on
//! how long anything takes.

use std::path::PathBuf;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use muster_base::ids::UnitName;
use muster_systemd::journal::LoggedEventKind::{self, *};
use muster_systemd::transient::{TransientCommand, TransientUnitOutcome};
use muster_systemd::{JobResult, Systemd, UnitStatus};

const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

const DAEMON: &str = "[Service]; ExecStart=/root/work hold";
const SLOW_STOP: &str = "[Service]; ExecStart=/root/work hold hold";
const SLOW_START: &str = "[Service]; ExecStartPre=/root/work hold; ExecStart=/root/work hold";
const ONESHOT: &str = "[Service]; Type=oneshot; ExecStart=/root/work hold";
const GUARD: &str =
    "[Unit]; StopWhenUnneeded=yes; [Service]; Type=notify; NotifyAccess=all; ExecStart=/root/work hold";

/// Access to a machine, apart from its service manager.
pub trait Machine {
    /// Returns a directory for unit files.
    fn directory(&self) -> PathBuf;
    /// Returns `/var/lib`.
    fn state_directories(&self) -> PathBuf;
    /// Opens a connection. The caller drops the previous one.
    async fn connect(&self) -> Systemd;
    /// Makes the held process of `unit` act: `ready` sends `READY=1`, a number exits with that status, and `ping` does
    /// nothing. Waits until the process has read the word.
    async fn tell(&self, unit: &UnitName, word: &str);
}

struct Contract<M> {
    machine: M,
    systemd: Systemd,
}

pub async fn run(machine: impl Machine) {
    let mut contract = Contract { systemd: machine.connect().await, machine };
    contract.a_service_passes_through_its_states().await;
    contract.jobs_replace_each_other().await;
    contract.a_job_waits_for_after_and_outlives_its_caller().await;
    contract.an_unreferenced_unit_keeps_only_a_failure().await;
    contract.a_stopped_oneshot_ends_by_its_exit_status().await;
    contract.a_refused_start_is_not_repeated().await;
    contract.a_crashed_service_restarts().await;
    contract.a_missing_path_keeps_a_state_directory_from_being_created().await;
    contract.timeouts_kill().await;
    contract.a_bound_unit_follows_its_guard().await;
    contract.a_new_guard_waits_for_the_units_of_the_old_one().await;
    contract.a_stop_propagates_but_the_next_start_does_not().await;
    contract.files_are_stale_until_a_reload().await;
    contract.a_timer_starts_its_service().await;
    contract.a_command_keeps_its_result_until_unloaded().await;
}

fn name(unit: &str) -> UnitName {
    if unit.contains('.') { unit.into() } else { format!("{unit}.service") }.parse().expect("a unit name")
}

fn bound_to(guard: &str, file: &str) -> String {
    format!("[Unit]; BindsTo={guard}.service; After={guard}.service; {file}")
}

async fn result(job: JoinHandle<JobResult>) -> JobResult {
    tokio::time::timeout(TIMEOUT, job).await.expect("the job ends").expect("no panic")
}

impl<M: Machine> Contract<M> {
    async fn install(&self, unit: &str, file: &str) {
        let path = self.machine.directory().join(name(unit).as_str());
        std::fs::write(&path, file.replace("; ", "\n") + "\n").expect("write a unit file");
        self.systemd.link(&[path]).await.expect("link a unit file");
    }

    async fn tell(&self, unit: &str, word: &str) {
        self.machine.tell(&name(unit), word).await;
    }

    /// Returns once the job is queued.
    async fn start(&self, unit: &str) -> JoinHandle<JobResult> {
        let (systemd, unit) = (self.systemd.clone(), name(unit));
        let (sender, mut queued) = tokio::sync::watch::channel(());
        let job = tokio::spawn(async move {
            systemd.start(&unit, &|| sender.send_replace(())).await.expect("a start job")
        });
        queued.changed().await.expect("the job is queued");
        job
    }

    fn stop(&self, unit: &str) -> JoinHandle<JobResult> {
        let (systemd, unit) = (self.systemd.clone(), name(unit));
        tokio::spawn(async move { systemd.stop(&unit).await.expect("a stop job") })
    }

    /// Installs and starts a unit, and waits until its first process has set up its signals.
    async fn launch(&self, unit: &str, file: &str) -> JoinHandle<JobResult> {
        self.install(unit, file).await;
        let job = self.start(unit).await;
        self.tell(unit, "ping").await;
        job
    }

    async fn until(&self, unit: &str, what: &str, condition: impl Fn(&UnitStatus) -> bool) -> UnitStatus {
        let (deadline, mut previous) = (Instant::now() + TIMEOUT, None);
        loop {
            let status = self.systemd.status(&[name(unit)]).await.expect("a status").remove(0);
            // A status is read in several calls, so only a repeated one is consistent.
            if condition(&status) && previous.as_ref() == Some(&status) {
                return status;
            }
            assert!(Instant::now() < deadline, "expected {what}, but found {status:?}");
            previous = Some(status);
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits for `ACTIVE-STATE SUB-STATE RESULT`.
    async fn expect(&self, unit: &str, state: &str) -> UnitStatus {
        self.until(unit, state, |it| format!("{} {} {}", it.active, it.sub, it.result) == state).await
    }

    /// Checks the latest events in the journal, oldest first.
    async fn expect_logged(&self, unit: &str, expected: &[LoggedEventKind]) {
        let events = self.systemd.logged_events(&name(unit)).await.expect("read the journal");
        assert_eq!(
            Vec::from_iter(events.iter().take(expected.len()).rev().map(|it| it.kind)),
            expected,
            "{unit}"
        );
    }

    async fn a_service_passes_through_its_states(&self) {
        assert!(self.systemd.start(&name("life"), &|| {}).await.is_err_and(|it| it.is_no_such_unit()));
        assert_eq!(result(self.stop("life")).await, JobResult::Done);
        let start = self.launch("life", &format!("{SLOW_START} hold")).await;
        let status = self.expect("life", "activating start-pre success").await;
        assert!(status.main_pid.is_none() && !start.is_finished());
        self.tell("life", "0").await;
        assert_eq!(result(start).await, JobResult::Done);
        let running = self.expect("life", "active running success").await;
        assert_eq!(result(self.start("life").await).await, JobResult::Done);
        self.tell("life", "ping").await;
        let stop = self.stop("life");
        let stopping = self.expect("life", "deactivating stop-sigterm success").await;
        assert!(running.main_pid.is_some() && stopping.main_pid == running.main_pid && !stop.is_finished());
        self.tell("life", "0").await;
        assert_eq!(result(stop).await, JobResult::Done);
        assert!(self.expect("life", "inactive dead success").await.since_us > running.since_us);
    }

    async fn jobs_replace_each_other(&self) {
        let start = self.launch("early", SLOW_START).await;
        assert_eq!(
            (result(self.stop("early")).await, result(start).await),
            (JobResult::Done, JobResult::Canceled)
        );
        assert_eq!(self.expect("early", "failed failed signal").await.exit_status, Some(0));

        self.launch("late", SLOW_STOP).await;
        let stop = self.stop("late");
        let old = self.expect("late", "deactivating stop-sigterm success").await;
        let start = self.start("late").await;
        assert_eq!(result(stop).await, JobResult::Canceled);
        self.tell("late", "0").await;
        assert_eq!(result(start).await, JobResult::Done);
        assert_ne!(self.expect("late", "active running success").await.main_pid, old.main_pid);
        self.tell("late", "0").await;
    }

    async fn a_job_waits_for_after_and_outlives_its_caller(&mut self) {
        self.launch("first", SLOW_START).await.abort();
        self.install("second", &format!("[Unit]; After=first.service; {ONESHOT}")).await;
        self.start("second").await.abort();
        self.systemd = self.machine.connect().await;
        let queued = self.expect("second", "activating dead success").await;
        assert!(queued.since_us == 0 && !queued.finished, "{queued:?}");
        self.tell("first", "0").await;
        self.expect("second", "activating start success").await;
    }

    async fn an_unreferenced_unit_keeps_only_a_failure(&mut self) {
        for (unit, status, expected) in [("good", "0", JobResult::Done), ("bad", "3", JobResult::Failed)] {
            let start = self.launch(unit, ONESHOT).await;
            self.expect(unit, "activating start success").await;
            assert!(!start.is_finished());
            self.tell(unit, status).await;
            assert_eq!(result(start).await, expected);
        }
        let good = self.expect("good", "inactive dead success").await;
        assert!(good.finished && good.since_us != 0 && !good.is_unloaded_oneshot);
        self.systemd = self.machine.connect().await;
        self.until("good", "an unloaded unit", |it| it.is_unloaded_oneshot && !it.finished).await;
        let journal = self.systemd.last_start_times(1).await.expect("read the journal");
        assert!(journal[&name("good")] <= self.systemd.monotonic_us());
        let later =
            self.systemd.last_start_times(journal[&name("good")] + 1).await.expect("read the journal");
        assert!(!later.contains_key(&name("good")));
        self.expect_logged("good", &[Starting]).await;
        assert_eq!(result(self.stop("bad")).await, JobResult::Done);
        assert_eq!(self.expect("bad", "failed failed exit-code").await.exit_status, Some(3));
        self.expect_logged("bad", &[Starting, Failed]).await;
        self.systemd.reset_failed(&name("bad")).await.expect("reset the unit");
        self.until("bad", "an unloaded unit", |it| it.is_unloaded_oneshot).await;
    }

    async fn a_stopped_oneshot_ends_by_its_exit_status(&self) {
        let start = self.launch("killed", ONESHOT).await;
        assert_eq!(
            (result(self.stop("killed")).await, result(start).await),
            (JobResult::Done, JobResult::Canceled)
        );
        assert_eq!(self.expect("killed", "failed failed signal").await.exit_status, Some(15));
        self.expect_logged("killed", &[Starting, Failed, Stopped]).await;

        self.launch("polite", &format!("{ONESHOT} hold")).await;
        self.stop("polite");
        self.expect("polite", "deactivating stop-sigterm success").await;
        self.tell("polite", "0").await;
        assert!(self.expect("polite", "inactive dead success").await.finished);
    }

    async fn a_refused_start_is_not_repeated(&self) {
        let start =
            self.launch("checked", &format!("{DAEMON}; ExecCondition=/root/work hold; Restart=always")).await;
        self.expect("checked", "activating condition success").await;
        self.tell("checked", "1").await;
        assert_eq!(result(start).await, JobResult::Done);
        assert_eq!(
            self.expect("checked", "inactive dead exec-condition").await.failed_condition,
            "ExecCondition="
        );
        self.expect_logged("checked", &[Starting, Skipped]).await;
    }

    async fn a_crashed_service_restarts(&self) {
        self.launch("eager", &format!("{DAEMON}; Restart=always")).await;
        let first = self.expect("eager", "active running success").await;
        self.tell("eager", "1").await;
        let second = self
            .until("eager", "a new process", |it| it.active.is_running() && it.main_pid != first.main_pid)
            .await;
        let [first, second] = [first, second].map(|it| it.invocation.expect("an invocation"));
        assert!(first.id != second.id && first.activated_us < second.activated_us);
        assert_eq!(result(self.stop("eager")).await, JobResult::Done);
        self.systemd.reload().await.expect("a daemon-reload");
        assert_eq!(self.expect("eager", "inactive dead success").await.invocation, Some(second));

        self.launch("patient", &format!("{DAEMON}; Restart=always; RestartSec=1h")).await;
        self.tell("patient", "1").await;
        self.expect("patient", "activating auto-restart exit-code").await;
        assert_eq!(result(self.stop("patient")).await, JobResult::Done);
        self.expect("patient", "inactive dead exit-code").await;
        self.expect_logged("patient", &[Failed, Stopped]).await;
    }

    async fn a_missing_path_keeps_a_state_directory_from_being_created(&self) {
        let [missing, state] = ["missing", "kept"].map(|name| self.machine.state_directories().join(name));
        let (missing, file) = (missing.display(), format!("{DAEMON}; StateDirectory=kept"));
        self.install("asserted", &format!("{file}; [Unit]; AssertPathExists={missing}")).await;
        self.install(
            "needy",
            &format!("{DAEMON}; [Unit]; Requires=asserted.service; After=asserted.service"),
        )
        .await;
        assert_eq!(result(self.start("asserted").await).await, JobResult::parse("assert"));
        assert_eq!(result(self.start("needy").await).await, JobResult::Dependency);
        self.expect("asserted", "inactive dead success").await;
        self.install("unread", &format!("{file}; EnvironmentFile={missing}")).await;
        assert_eq!(result(self.start("unread").await).await, JobResult::Failed);
        self.expect("unread", "failed failed resources").await;
        assert!(!state.exists());
        assert_eq!(result(self.launch("hoarder", &file).await).await, JobResult::Done);
        assert!(state.exists());
    }

    async fn timeouts_kill(&self) {
        self.launch("deaf", &format!("{SLOW_STOP}; TimeoutStopSec=1")).await;
        assert_eq!(result(self.stop("deaf")).await, JobResult::Done);
        self.expect("deaf", "failed failed timeout").await;
        self.expect_logged("deaf", &[Failed, Stopped]).await;

        let watched = "Type=notify; NotifyAccess=all; WatchdogSec=1; WatchdogSignal=SIGKILL";
        self.launch("mute", &format!("{DAEMON}; {watched}")).await;
        self.tell("mute", "ready").await;
        self.expect("mute", "failed failed watchdog").await;
        self.expect_logged("mute", &[Starting, Failed]).await;
    }

    async fn a_bound_unit_follows_its_guard(&self) {
        self.install("guard", GUARD).await;
        self.install("bound", &bound_to("guard", &format!("{DAEMON}; Restart=always"))).await;
        let start = self.start("bound").await;
        self.tell("guard", "1").await;
        assert_eq!(result(start).await, JobResult::Dependency);
        self.expect_logged("bound", &[DependencyFailed]).await;
        let start_both = async || {
            let start = self.start("bound").await;
            self.expect("guard", "activating start success").await;
            assert!(!start.is_finished());
            self.tell("guard", "ready").await;
            assert_eq!(result(start).await, JobResult::Done);
        };
        start_both().await;
        self.tell("guard", "1").await;
        let guard = self.expect("guard", "failed failed exit-code").await;
        assert!(self.expect("bound", "inactive dead success").await.since_us >= guard.since_us);
        start_both().await;
        assert_eq!(result(self.stop("bound")).await, JobResult::Done);
        self.expect("guard", "inactive dead success").await;
    }

    async fn a_new_guard_waits_for_the_units_of_the_old_one(&self) {
        self.install("keeper", GUARD).await;
        self.install("old", &bound_to("keeper", &format!("{ONESHOT} hold"))).await;
        self.install("new", &bound_to("keeper", DAEMON)).await;
        let old = self.start("old").await;
        self.tell("keeper", "ready").await;
        self.tell("old", "ping").await;
        self.tell("keeper", "1").await;
        assert_eq!(result(old).await, JobResult::Canceled);
        self.expect("old", "deactivating stop-sigterm success").await;
        let new = self.start("new").await;
        self.expect("keeper", "activating failed exit-code").await;
        self.tell("old", "0").await;
        self.tell("keeper", "ready").await;
        assert_eq!(result(new).await, JobResult::Done);
        self.expect("old", "inactive dead success").await;
        self.expect_logged("keeper", &[Starting, Failed, Starting]).await;
        self.expect_logged("old", &[Starting, Stopped]).await;
    }

    async fn a_stop_propagates_but_the_next_start_does_not(&self) {
        self.install("upper", &format!("[Unit]; Requires=lower.service; After=lower.service; {DAEMON}"))
            .await;
        let refusal = self.systemd.start(&name("upper"), &|| {}).await.expect_err("a missing requirement");
        assert!(
            refusal.is_no_such_unit() && refusal.to_string().ends_with("Unit lower.service not found."),
            "{refusal}"
        );
        self.install("lower", DAEMON).await;
        self.systemd.reload().await.expect("a daemon-reload");
        assert_eq!(result(self.start("upper").await).await, JobResult::Done);
        assert_eq!(self.systemd.dependents(&name("lower")).await.expect("the dependents"), [name("upper")]);
        let first = self.expect("upper", "active running success").await.main_pid;
        assert_eq!(self.systemd.restart(&name("lower"), &|| {}).await.expect("a restart"), JobResult::Done);
        self.until("upper", "a new process", |it| it.active.is_running() && it.main_pid != first).await;
        assert_eq!(result(self.stop("lower")).await, JobResult::Done);
        assert_eq!(result(self.start("lower").await).await, JobResult::Done);
        self.expect("upper", "inactive dead success").await;
    }

    async fn files_are_stale_until_a_reload(&self) {
        let units = [name("edited")];
        self.launch("edited", DAEMON).await;
        assert_eq!(result(self.stop("edited")).await, JobResult::Done);
        self.install("edited", ONESHOT).await;
        assert_eq!(self.systemd.units_needing_reload(&units).await.expect("an answer"), units);
        assert_eq!(result(self.start("edited").await).await, JobResult::Done);
        assert_eq!(result(self.stop("edited")).await, JobResult::Done);
        self.systemd.reload().await.expect("a daemon-reload");
        assert_eq!(self.systemd.units_needing_reload(&units).await.expect("an answer"), []);
        self.start("edited").await.abort();
        self.expect("edited", "activating start success").await;
    }

    async fn a_timer_starts_its_service(&self) {
        self.install("timed.timer", "[Timer]; OnActiveSec=10ms; AccuracySec=1ms").await;
        assert_eq!(result(self.start("timed.timer").await).await, JobResult::Failed);
        self.install("timed", ONESHOT).await;
        self.systemd.reload().await.expect("a daemon-reload");
        assert_eq!(result(self.start("timed.timer").await).await, JobResult::Done);
        self.tell("timed", "0").await;
        assert!(
            self.expect("timed", "inactive dead success").await.finished,
            "the timer keeps its service loaded"
        );
    }

    async fn a_command_keeps_its_result_until_unloaded(&mut self) {
        let (unit, argv) = (name("command"), ["/root/work", "hold"].map(String::from).into());
        let (environment, user, working_dir) = Default::default();
        let command = TransientCommand {
            purpose: "run",
            options: Default::default(),
            argv,
            environment,
            user,
            working_dir,
            timeout: TIMEOUT,
        };
        for status in [0, 3] {
            self.systemd.start_command(&unit, &command, None).await.expect("start a command");
            assert!(self.systemd.start_command(&unit, &command, None).await.is_err_and(|it| it.is_refusal()));
            self.systemd = self.machine.connect().await;
            self.tell("command", &status.to_string()).await;
            let outcome = async || self.systemd.wait_for_command(&unit).await.expect("an outcome");
            assert_eq!(outcome().await, Some(TransientUnitOutcome::Exited(status)));
            self.systemd.unload_command(&unit).await.expect("unload a command");
            self.until("command", "an unloaded unit", |it| it.since_us == 0).await;
            assert_eq!(outcome().await, None);
        }
    }
}
