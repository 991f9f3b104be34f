//! Reads the containers that belong to the host, and not to a unit, as [`HostUnit`]s.
//!
//! - `engines` asks podman and Docker. That is expensive, so [`ContainerReader`] asks only after a sign of a change.
//! - `inspection` judges their answers, without I/O.
//!
//! Both engines put a running container into a scope of systemd, unless a Quadlet runs it. Rootless containers are not seen.

mod engines;
mod inspection;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use tokio::sync::Mutex;
use tokio::time::Instant;

use muster_model::records::host_containers::{ContainerEngine, HostContainer};

use crate::bus::{MANAGER, SystemdUnitRow};
use crate::systemd1::host_rows::{SCOPE_PATTERNS, is_enabled, is_host_unit};
use crate::systemd1::unit_rows::{SERVICE_INTERFACE, list, object};
use crate::{Bus, BusError, HostUnit, Startup, UnitStatus};
#[cfg(feature = "test-hooks")]
pub use inspection::fuzz_inspection;
use inspection::{BootFacts, Inspection, ServiceCommand};

const DOCKER_SERVICES: [&str; 2] = ["docker.service", "snap.docker.dockerd.service"];
/// Age up to which an answer serves, if it can change without a sign.
const MAX_ANSWER_AGE: Duration = Duration::from_secs(5);
/// Time between two checks for a new restart policy of Docker's containers.
const POLICY_CHECK_INTERVAL: Duration = Duration::from_secs(15);

type Rows = BTreeMap<String, SystemdUnitRow>;
/// An entry of `ExecStart=` in org.freedesktop.systemd1(5). The second field has the arguments.
type ExecCommand = (String, Vec<String>, bool, u64, u64, u64, u64, u32, i32, i32);

#[derive(Default)]
pub struct ContainerReader {
    /// One for each of [`ContainerEngine::ALL`].
    answers: Mutex<[Option<Answer>; 2]>,
}

struct Answer {
    at: Instant,
    scopes: Vec<String>,
    file_times: Vec<Option<SystemTime>>,
    /// After an error, these are the containers of the last answer.
    containers: Vec<Inspection>,
    error: Option<String>,
}

/// podman writes a container's configuration at each start and update, and deletes it with the container.
fn file_times(containers: &[Inspection]) -> Vec<Option<SystemTime>> {
    let time = |it: &Inspection| std::fs::metadata(it.oci_config_path.as_ref()?).ok()?.modified().ok();
    containers.iter().map(time).collect()
}

impl Answer {
    fn is_current(&self, engine: ContainerEngine, scopes: &[String]) -> bool {
        let changes_silently = engine == ContainerEngine::Docker
            || self.error.is_some()
            || self.containers.iter().any(Inspection::is_unsettled);
        self.scopes == scopes
            && self.file_times == file_times(&self.containers)
            && !(changes_silently && self.at.elapsed() >= MAX_ANSWER_AGE)
    }
}

impl ContainerReader {
    /// Returns the containers that run or have failed, and those in `names`. `rows` has the active and failed units.
    pub(crate) async fn read(
        &self,
        bus: &Bus,
        rows: &Rows,
        names: &BTreeSet<String>,
    ) -> Result<Vec<HostUnit>, BusError> {
        let (mut answers, mut units) = (self.answers.lock().await, Vec::new());
        for (engine, answer) in ContainerEngine::ALL.into_iter().zip(&mut *answers) {
            let named = names.iter().filter_map(|name| HostContainer::of_unit(name));
            let named = Vec::from_iter(named.filter(|container| container.engine == engine));
            let mut found = Vec::new();
            if let Some(answer) = refresh(bus, engine, answer, rows, !named.is_empty()).await {
                found = judge(bus, engine, answer, rows, names).await?;
            }
            for name in named.into_iter().filter_map(HostContainer::unit) {
                if found.iter().all(|unit| *unit.name() != name) {
                    found.push(HostUnit::new(UnitStatus::not_found(name)));
                }
            }
            units.append(&mut found);
        }
        Ok(units)
    }

    /// Returns a value that changes when a known container is restarted, removed, or may have a new restart policy.
    pub(crate) async fn fingerprint(&self) -> String {
        let [podman, docker] = &*self.answers.lock().await;
        let lacking = docker.as_ref().filter(|it| it.containers.iter().any(Inspection::runs_without_policy));
        let due = lacking.map(|it| (it.at, it.at.elapsed() >= POLICY_CHECK_INTERVAL)).filter(|it| it.1);
        format!("{:?}{due:?}", podman.as_ref().map(|it| file_times(&it.containers)))
    }
}

/// Asks an engine again if its `answer` may be outdated. Returns `None` for an engine that is not in use.
async fn refresh<'a>(
    bus: &Bus,
    engine: ContainerEngine,
    answer: &'a mut Option<Answer>,
    rows: &Rows,
    is_named: bool,
) -> Option<&'a Answer> {
    let prefix = SCOPE_PATTERNS[engine as usize].trim_end_matches("*.scope");
    let scopes =
        Vec::from_iter(rows.keys().filter(|it| it.starts_with(prefix) && it.ends_with(".scope")).cloned());
    let is_in_use =
        is_named || !scopes.is_empty() || answer.as_ref().is_some_and(|it| !it.containers.is_empty());
    // A connection to Docker's socket would start its daemon.
    let is_up = DOCKER_SERVICES.iter().any(|name| rows.get(*name).is_some_and(|row| row.3 == "active"));
    let inspect = async || match engine {
        ContainerEngine::Podman => engines::inspect_podman(bus).await,
        ContainerEngine::Docker => engines::inspect_docker(engines::DOCKER_SOCKET.as_ref()).await,
    };
    if !(if engine == ContainerEngine::Docker { is_up } else { is_in_use }) {
        *answer = None;
    } else if answer.as_ref().is_none_or(|answer| !answer.is_current(engine, &scopes)) {
        // A container may vanish between the listing and its inspection.
        let result = match inspect().await {
            Err(_) => inspect().await,
            inspected => inspected,
        };
        let error = result.as_ref().err().cloned();
        let containers = result.unwrap_or_else(|_| answer.take().map(|it| it.containers).unwrap_or_default());
        *answer = Some(Answer {
            at: Instant::now(),
            scopes,
            file_times: file_times(&containers),
            containers,
            error,
        });
    }
    answer.as_ref()
}

async fn judge(
    bus: &Bus,
    engine: ContainerEngine,
    answer: &Answer,
    rows: &Rows,
    names: &BTreeSet<String>,
) -> Result<Vec<HostUnit>, BusError> {
    let mut units = Vec::new();
    if let Some((error, name)) = answer.error.as_ref().zip(HostContainer { engine, name: "" }.unit()) {
        let status =
            UnitStatus { load: "loaded".into(), active: "failed".into(), ..UnitStatus::not_found(name) };
        let container_fault = Some(format!("cannot list its containers: {error}"));
        units.push(HostUnit { container_fault, ..HostUnit::new(status) });
    }
    if answer.containers.is_empty() {
        return Ok(units);
    }
    let (facts, commands) = (read_boot_facts(bus, engine).await?, read_commands(bus, rows).await?);
    for container in &answer.containers {
        let Some(mut unit) = container.to_unit(engine, &facts) else { continue };
        let find = |is_owner: &dyn Fn(&ServiceCommand) -> bool| {
            rows.get(&commands.iter().find(|it| is_owner(it))?.unit)
        };
        let composer = find(&|command| container.is_composed_by(command));
        let labelled = container.systemd_unit().and_then(|owner| rows.get(owner));
        let owner = composer.or(labelled).or_else(|| find(&|command| container.is_named_by(engine, command)));
        if let Some((name, _, _, _, sub_state, ..)) = owner {
            // A oneshot service or Compose outlives the container, and so cannot stand for it.
            let ends_with_container = sub_state != "exited" && composer.is_none();
            if ends_with_container || !name.parse().is_ok_and(|name| is_host_unit(&name)) {
                continue;
            } else if unit.startup == Startup::Manual {
                unit.startup = Startup::Automatic;
            }
        }
        if !unit.status.active.is_inactive() || names.contains(unit.name().as_str()) {
            units.push(unit);
        }
    }
    Ok(units)
}

async fn read_boot_facts(bus: &Bus, engine: ContainerEngine) -> Result<BootFacts, BusError> {
    let services = match engine {
        ContainerEngine::Podman => vec![engine.boot_service().into()],
        ContainerEngine::Docker => DOCKER_SERVICES.map(String::from).into(),
    };
    let mut facts = BootFacts {
        started_us: bus.property(MANAGER, "UserspaceTimestamp").await?,
        finished_us: bus.property(MANAGER, "FinishTimestamp").await?,
        ..BootFacts::default()
    };
    for (.., path, _, _, _) in list(bus, services).await? {
        facts.is_engine_enabled |= is_enabled(bus, path.as_str()).await?;
        facts.engine_arguments.extend(read_arguments(bus, path.as_str()).await?);
    }
    Ok(facts)
}

async fn read_arguments(bus: &Bus, service_path: &str) -> Result<Vec<String>, BusError> {
    let commands: Vec<ExecCommand> =
        bus.property(object(service_path, SERVICE_INTERFACE), "ExecStart").await?;
    Ok(commands.into_iter().flat_map(|command| command.1).collect())
}

/// Returns what the services run, also those of the cluster.
async fn read_commands(bus: &Bus, rows: &Rows) -> Result<Vec<ServiceCommand>, BusError> {
    let mut commands = Vec::new();
    for (unit, .., path, _, _, _) in rows.values().filter(|row| row.0.ends_with(".service")) {
        let line = read_arguments(bus, path.as_str()).await?.join(" ");
        if ContainerEngine::ALL.iter().any(|engine| line.contains(engine.program())) {
            let directory =
                bus.property(object(path.as_str(), SERVICE_INTERFACE), "WorkingDirectory").await?;
            commands.push(ServiceCommand { unit: unit.clone(), line, directory });
        }
    }
    Ok(commands)
}
