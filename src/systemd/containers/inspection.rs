//! Judges a container by its inspection, which has the same form in podman and in the Docker Engine API.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use serde::Deserialize;

use muster_model::records::host::BootRemedy;
use muster_model::records::host_containers::{ContainerEngine, HostContainer};

use crate::{HostUnit, Startup, UnitStatus};

/// The restart policies that an engine can honor at boot.
const BOOT_POLICIES: [&str; 2] = ["always", "unless-stopped"];
/// Exit statuses after SIGKILL and SIGTERM.
const STOP_STATUSES: [i32; 2] = [137, 143];

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Inspection {
    name: String,
    created: String,
    state: State,
    restart_count: u32,
    config: Config,
    host_config: HostConfig,
    is_infra: bool,
    /// Only podman has this.
    #[serde(rename = "OCIConfigPath")]
    pub oci_config_path: Option<PathBuf>,
    /// podman before 5.1 cannot change a restart policy.
    #[serde(skip)]
    pub has_fixed_policy: bool,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct State {
    status: String,
    exit_code: i32,
    #[serde(rename = "OOMKilled")]
    oom_killed: bool,
    /// Why the last start has failed.
    error: String,
    /// Only podman has this.
    stopped_by_user: bool,
    started_at: String,
    finished_at: String,
    health: Option<Health>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Health {
    status: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Config {
    labels: Option<BTreeMap<String, String>>,
    attach_stdout: bool,
    cmd: Option<Vec<String>>,
    /// Only podman has this.
    create_command: Option<Vec<String>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct HostConfig {
    auto_remove: bool,
    restart_policy: Option<RestartPolicy>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct RestartPolicy {
    name: String,
}

/// The times of this boot, and the state of the service that starts an engine's containers.
#[derive(Default)]
pub(super) struct BootFacts {
    pub started_us: u64,
    /// 0 during the boot.
    pub finished_us: u64,
    pub is_engine_enabled: bool,
    pub engine_arguments: Vec<String>,
}

/// The `ExecStart=` and `WorkingDirectory=` of a service.
pub(super) struct ServiceCommand {
    pub unit: String,
    pub line: String,
    pub directory: String,
}

fn microseconds(time: &str) -> u64 {
    time.parse::<Timestamp>().ok().and_then(|time| time.as_microsecond().try_into().ok()).unwrap_or(0)
}

impl Inspection {
    fn name(&self) -> &str {
        self.name.trim_start_matches('/')
    }

    fn label(&self, key: &str) -> Option<&str> {
        self.config.labels.as_ref()?.get(key).map(String::as_str)
    }

    fn policy(&self) -> &str {
        self.host_config.restart_policy.as_ref().map_or("", |policy| &policy.name)
    }

    fn health(&self) -> &str {
        self.state.health.as_ref().map_or("", |health| &health.status)
    }

    fn is_running(&self) -> bool {
        matches!(&*self.state.status, "running" | "paused")
    }

    fn has_health_check(&self) -> bool {
        self.is_running() && !matches!(self.health(), "" | "none")
    }

    /// Returns whether the inspection can change although no process starts or ends.
    pub(super) fn is_unsettled(&self) -> bool {
        self.has_health_check() || matches!(&*self.state.status, "stopping" | "stopped" | "initialized")
    }

    pub(super) fn runs_without_policy(&self) -> bool {
        self.is_running() && !BOOT_POLICIES.contains(&self.policy())
    }

    pub(super) fn systemd_unit(&self) -> Option<&str> {
        self.label("PODMAN_SYSTEMD_UNIT")
    }

    /// Returns whether the command that has created the container has waited for its end, as a shell or a script does.
    fn is_foreground(&self) -> bool {
        let is_detach = |word: &String| match word.strip_prefix("--") {
            Some(flag) => matches!(flag, "detach" | "detach=true"),
            None => word.strip_prefix('-').is_some_and(|flags| flags.contains('d')),
        };
        let is_attached = match &self.config.create_command {
            Some(words) => {
                let own =
                    self.config.cmd.as_ref().and_then(|cmd| words.strip_suffix(&cmd[..])).unwrap_or(words);
                own.iter().any(|word| word == "run") && !own.iter().any(is_detach)
            }
            // Compose marks all its containers as attached.
            None => self.config.attach_stdout && self.label("com.docker.compose.oneoff") != Some("False"),
        };
        is_attached && matches!(self.policy(), "" | "no")
    }

    /// Returns whether a service's command runs or starts the container by its name.
    pub(super) fn is_named_by(&self, engine: ContainerEngine, command: &ServiceCommand) -> bool {
        command.line.split([';', '&', '|']).any(|step| {
            let words = Vec::from_iter(step.split([' ', '=', '"', '\'']).filter(|word| !word.is_empty()));
            let mut operands = words.iter().skip_while(|word| **word != "start").skip(1);
            step.contains(engine.program())
                && match words.contains(&"run") {
                    true => words.array_windows().any(|pair| *pair == ["--name", self.name()]),
                    false => operands.any(|word| *word == self.name()),
                }
        })
    }

    /// Returns whether a service's command starts the container's Compose project.
    pub(super) fn is_composed_by(&self, command: &ServiceCommand) -> bool {
        let project = self.label("com.docker.compose.project.working_dir").map(Path::new);
        let is_in_project = |path: &str| project.is_some_and(|project| Path::new(path).starts_with(project));
        command.line.contains("compose")
            && (is_in_project(command.directory.trim_start_matches('!'))
                || command.line.split([' ', '=', '"', '\'', ';']).any(is_in_project))
    }

    /// Says how a container has ended in this boot, unless a user has stopped it or it has finished its work.
    fn crash(&self, engine: ContainerEngine, boot: &BootFacts) -> Option<String> {
        let State { status, exit_code, oom_killed, error, stopped_by_user, finished_at, .. } = &self.state;
        // Docker does not tell a stop from a crash. It would have restarted a container with a policy.
        let seems_stopped = engine == ContainerEngine::Docker
            && status != "restarting"
            && error.is_empty()
            && (BOOT_POLICIES.contains(&self.policy()) || !oom_killed && STOP_STATUSES.contains(exit_code));
        let is_crash = *exit_code != 0 && microseconds(finished_at) > boot.started_us;
        (is_crash && !stopped_by_user && !seems_stopped && !self.is_foreground())
            .then(|| if *oom_killed { "out of memory".into() } else { format!("exit status {exit_code}") })
    }

    /// podman-restart.service selects its containers by a filter, which includes `unless-stopped` only from podman 5.8.
    fn has_boot_policy(&self, engine: ContainerEngine, boot: &BootFacts) -> bool {
        let filters = ["should-start-on-boot".into(), format!("restart-policy={}", self.policy())];
        let is_selected = |word: &String| filters.iter().any(|filter| word.contains(filter.as_str()));
        BOOT_POLICIES.contains(&self.policy())
            && (engine == ContainerEngine::Docker || boot.engine_arguments.iter().any(is_selected))
    }

    fn startup(&self, engine: ContainerEngine, boot: &BootFacts) -> Startup {
        let started_us = microseconds(&self.state.started_at);
        // Without a policy, only a unit or a script can have started it so early. One that has also created it, as cloud-init
        // does, may never run again.
        let has_started_with_boot = !BOOT_POLICIES.contains(&self.policy())
            && microseconds(&self.created) < boot.started_us
            && started_us > boot.started_us
            && (boot.finished_us == 0 || started_us < boot.finished_us);
        if self.host_config.auto_remove {
            if self.is_foreground() { Startup::Transient } else { Startup::Manual }
        } else if boot.is_engine_enabled && self.has_boot_policy(engine, boot) || has_started_with_boot {
            Startup::Automatic
        } else {
            Startup::Manual
        }
    }

    /// Returns `None` for the helper container of a pod.
    pub(super) fn to_unit(&self, engine: ContainerEngine, boot: &BootFacts) -> Option<HostUnit> {
        let name = Some(self.name()).filter(|name| !name.is_empty() && !self.is_infra)?;
        let is_restarting = self.state.status == "restarting";
        let container_fault = match self.is_running() {
            true => (self.health() == "unhealthy").then(|| "its health check fails".into()),
            false => self.crash(engine, boot),
        };
        let (active, sub) = match (self.is_running(), &container_fault) {
            _ if is_restarting => ("activating", "auto-restart"),
            (_, Some(_)) => ("failed", "failed"),
            (true, None) if self.health() == "starting" => ("activating", "start"),
            (true, None) => ("active", "running"),
            (false, None) => ("inactive", "dead"),
        };
        let started_us = microseconds(&self.state.started_at);
        let status = UnitStatus {
            load: "loaded".into(),
            active: active.into(),
            sub: sub.into(),
            restarts: self.restart_count,
            since_us: started_us.max(microseconds(&self.state.finished_at)),
            ..UnitStatus::not_found(HostContainer { engine, name }.unit()?)
        };
        let remedy = match () {
            _ if self.host_config.auto_remove => BootRemedy::Recreate,
            _ if self.has_boot_policy(engine, boot) => BootRemedy::Enable,
            _ if self.has_fixed_policy => BootRemedy::AddUnit,
            _ => BootRemedy::SetPolicy,
        };
        Some(HostUnit {
            startup: if self.is_running() || is_restarting {
                self.startup(engine, boot)
            } else {
                Startup::Incidental
            },
            remedy,
            has_started: started_us > boot.started_us,
            // A container without a policy may have finished its work.
            is_missing: active == "inactive"
                && (BOOT_POLICIES.contains(&self.policy())
                    || started_us < boot.started_us
                    || self.state.exit_code != 0),
            has_health_check: self.has_health_check(),
            container_fault,
            ..HostUnit::new(status)
        })
    }
}

/// Fuzz target for an inspection; see `tests/fuzz`.
#[cfg(feature = "test-hooks")]
pub fn fuzz_inspection(input: &[u8]) {
    let Ok(container) = serde_json::from_slice::<Inspection>(input) else { return };
    for engine in ContainerEngine::ALL {
        assert!(container.to_unit(engine, &BootFacts::default()).is_none_or(|unit| unit.is_container()));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use ContainerEngine::{Docker, Podman};

    /// The fields of `ContainerInspect` in the Docker Engine API, with `changes` at JSON pointers.
    fn container(changes: &[(&str, Value)]) -> Inspection {
        let mut answer = json!({
            "Name": "/web", "RestartCount": 0, "Created": "2026-12-01T00:00:00Z",
            "State": {
                "Status": "running", "OOMKilled": false, "ExitCode": 0, "Error": "", "Health": null, "StoppedByUser": false,
                "StartedAt": "2027-01-02T10:00:00.123456789Z", "FinishedAt": "0001-01-01T00:00:00Z",
            },
            "Config": {"AttachStdout": false, "Labels": null, "CreateCommand": null, "Cmd": null},
            "HostConfig": {"AutoRemove": false, "RestartPolicy": {"Name": "no", "MaximumRetryCount": 0}},
        });
        changes.iter().for_each(|(pointer, value)| *answer.pointer_mut(pointer).unwrap() = value.clone());
        serde_json::from_value(answer).unwrap()
    }

    fn boot(is_engine_enabled: bool, filter: &str) -> BootFacts {
        let [started_us, finished_us] = ["2027-01-01T00:00:00Z", "2027-01-01T00:01:00Z"].map(microseconds);
        BootFacts { started_us, finished_us, is_engine_enabled, engine_arguments: vec![filter.into()] }
    }

    fn policy(name: &str) -> (&'static str, Value) {
        ("/HostConfig/RestartPolicy/Name", name.into())
    }

    #[test]
    fn a_container_returns_only_if_an_enabled_service_honors_its_policy() {
        let (old, new) = ("restart-policy=always", "should-start-on-boot=true");
        for (engine, name, is_enabled, filter, expected) in [
            (Docker, "unless-stopped", true, "", None),
            (Docker, "always", false, "", Some(BootRemedy::Enable)),
            (Docker, "on-failure", true, "", Some(BootRemedy::SetPolicy)),
            (Podman, "always", true, old, None),
            (Podman, "always", false, old, Some(BootRemedy::Enable)),
            (Podman, "unless-stopped", true, old, Some(BootRemedy::SetPolicy)),
            (Podman, "unless-stopped", true, new, None),
            (Podman, "no", true, new, Some(BootRemedy::SetPolicy)),
        ] {
            let unit = container(&[policy(name)]).to_unit(engine, &boot(is_enabled, filter)).unwrap();
            assert_eq!(
                (unit.startup == Startup::Manual).then_some(unit.remedy),
                expected,
                "{engine:?} {name}"
            );
        }
    }

    #[test]
    fn a_container_of_a_shell_or_of_the_boot_needs_no_policy() {
        let startup = |changes: &[_]| container(changes).to_unit(Docker, &boot(true, "")).unwrap().startup;
        let removed = ("/HostConfig/AutoRemove", json!(true));
        assert_eq!(startup(&[removed.clone(), ("/Config/AttachStdout", json!(true))]), Startup::Transient);
        assert_eq!(startup(&[removed.clone(), policy("always")]), Startup::Manual);
        let dump =
            ("/Config/CreateCommand", json!(["podman", "run", "--rm", "postgres", "pg_dump", "-d", "shop"]));
        assert_eq!(
            startup(&[removed, dump, ("/Config/Cmd", json!(["pg_dump", "-d", "shop"]))]),
            Startup::Transient
        );
        let early = ("/State/StartedAt", json!("2027-01-01T01:00:30+01:00"));
        assert_eq!(startup(std::slice::from_ref(&early)), Startup::Automatic);
        assert_eq!(startup(&[early, ("/Created", json!("2027-01-01T00:00:29Z"))]), Startup::Manual);
    }

    #[test]
    fn a_crash_is_told_from_a_stop_and_from_the_end_of_a_command() {
        let fault = |engine, status: i32, more: &[(&str, Value)]| {
            let ended = [
                ("/State/Status", json!("exited")),
                ("/State/ExitCode", json!(status)),
                ("/State/FinishedAt", json!("2027-01-03T00:00:00Z")),
            ];
            container(&[&ended, more].concat()).to_unit(engine, &boot(true, "")).unwrap().failure()
        };
        assert_eq!(fault(Docker, 3, &[]).as_deref(), Some("exit status 3"));
        assert_eq!(
            fault(Docker, 137, &[("/State/OOMKilled", json!(true))]).as_deref(),
            Some("out of memory")
        );
        assert!(fault(Docker, 3, &[policy("always"), ("/State/Status", json!("restarting"))]).is_some());
        assert!(
            fault(Podman, 137, &[("/Config/CreateCommand", json!(["podman", "run", "-itd", "a"]))]).is_some()
        );
        let composed = ("/Config/Labels", json!({"com.docker.compose.oneoff": "False"}));
        assert!(fault(Docker, 3, &[("/Config/AttachStdout", json!(true)), composed]).is_some());
        for (engine, status, change) in [
            (Docker, 0, policy("no")),
            (Docker, 143, policy("no")),
            (Docker, 2, policy("unless-stopped")),
            (Docker, 3, ("/Config/AttachStdout", json!(true))),
            (Docker, 3, ("/State/FinishedAt", json!("2026-01-01T00:00:00Z"))),
            (Podman, 137, ("/State/StoppedByUser", json!(true))),
            (Podman, 3, ("/Config/CreateCommand", json!(["podman", "run", "-it", "a"]))),
        ] {
            assert_eq!(fault(engine, status, std::slice::from_ref(&change)), None, "{status} {change:?}");
        }
    }

    #[test]
    fn a_health_check_decides_whether_a_running_container_is_fine() {
        let unit = |status| {
            container(&[("/State/Health", json!({"Status": status}))])
                .to_unit(Docker, &boot(true, ""))
                .unwrap()
        };
        assert!(unit("healthy").has_processes() && unit("unhealthy").failure().is_some());
        assert!(!unit("starting").has_processes() && unit("starting").failure().is_none());
    }

    #[test]
    fn a_service_owns_the_container_that_it_names_or_composes() {
        let web =
            container(&[("/Config/Labels", json!({"com.docker.compose.project.working_dir": "/srv/shop"}))]);
        for (line, directory, expected) in [
            ("/usr/bin/docker run --name=web nginx", "", true),
            ("sh -c docker start -a web", "", true),
            ("docker compose up -d", "/srv/shop", true),
            ("docker-compose -f /srv/shop/compose.yml up", "", true),
            ("docker compose up", "/srv/shop2", false),
            ("docker run --name app --env DB_HOST=web --network web app start web", "", false),
            ("sh -c docker start db; docker logs web", "", false),
            ("docker logs -f web", "", false),
            ("docker run --name web2 nginx", "", false),
        ] {
            let command =
                ServiceCommand { unit: String::new(), line: line.into(), directory: directory.into() };
            assert_eq!(web.is_named_by(Docker, &command) || web.is_composed_by(&command), expected, "{line}");
        }
    }
}
