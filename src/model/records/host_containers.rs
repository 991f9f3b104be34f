//! Names a host's own containers among its units. The container `web` of podman has the name `podman:web.scope`.

use muster_base::ids::UnitName;
use muster_base::util::text::shell_word;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ContainerEngine {
    Podman,
    Docker,
}

impl ContainerEngine {
    pub const ALL: [Self; 2] = [Self::Podman, Self::Docker];

    pub fn program(self) -> &'static str {
        match self {
            Self::Podman => "podman",
            Self::Docker => "docker",
        }
    }

    /// Returns the service that starts the containers with a restart policy at boot.
    pub fn boot_service(self) -> &'static str {
        match self {
            Self::Podman => "podman-restart.service",
            Self::Docker => "docker.service",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostContainer<'a> {
    pub engine: ContainerEngine,
    /// The empty name stands for the engine itself.
    pub name: &'a str,
}

impl<'a> HostContainer<'a> {
    pub fn of_unit(unit: &'a str) -> Option<Self> {
        let (program, name) = unit.strip_suffix(".scope")?.split_once(':')?;
        let engine = ContainerEngine::ALL.into_iter().find(|engine| engine.program() == program)?;
        Some(Self { engine, name })
    }

    pub fn unit(self) -> Option<UnitName> {
        format!("{}:{}.scope", self.engine.program(), self.name).parse().ok()
    }

    /// Returns the engine's command line with `arguments` and this container.
    pub fn command(self, arguments: &str) -> String {
        match self.name {
            "" => format!("{} ps", self.engine.program()),
            name => format!("{} {arguments} {}", self.engine.program(), shell_word(name)),
        }
    }
}

/// Returns what a message calls a unit of the host.
pub fn host_unit_label(unit: &str) -> String {
    match HostContainer::of_unit(unit) {
        None => unit.into(),
        Some(HostContainer { engine, name: "" }) => engine.program().into(),
        Some(HostContainer { name, .. }) => format!("container {name}"),
    }
}
