//! The state of one machine, as scheduling decisions see it.

use std::collections::BTreeMap;

use muster_model::options::resources::ResourceAmounts;
use muster_model::records::machine::{self, MachineInfo, MachineSettings};

use super::secret_access::{SecretAccess, SecretRecords};

/// The scheduler's view of a registered machine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MachineState {
    pub hostname: String,
    /// See [`MachineInfo::agent_session`].
    pub agent_session: String,
    /// Configured metadata, merged with the values set at run time.
    pub metadata: BTreeMap<String, String>,
    pub addresses: Vec<String>,
    /// Amounts that units may claim; `None` if the machine announces none.
    pub allocatable: Option<ResourceAmounts>,
    /// Podman's Quadlet generator is installed.
    pub has_quadlet: bool,
    pub secrets: SecretAccess,
    /// The machine accepts no new units.
    pub cordon: bool,
    /// The agent has stopped or is still registering, so it cannot start units.
    pub agent_stopped: bool,
    /// Which of the two it is; only for explanations.
    pub is_registering: bool,
    /// The machine is leaving the cluster, so its units must move.
    pub leaving: bool,
    /// An operator has drained the machine, so its units must move.
    pub drained: bool,
    /// The machine is about to reboot, so its units must move.
    pub will_reboot: bool,
    /// The machine is about to reboot, with or without a drain, so it accepts no new units.
    pub will_shut_down: bool,
}

impl MachineState {
    /// Combines a machine's own info with the settings made by users.
    pub fn new(info: &MachineInfo, settings: &MachineSettings, secrets: &SecretRecords) -> Self {
        Self {
            hostname: info.hostname.clone(),
            agent_session: info.agent_session(),
            metadata: machine::effective_metadata(info, settings),
            addresses: info.addresses.clone(),
            allocatable: info.resources.allocatable,
            has_quadlet: info.podman.is_some(),
            secrets: SecretAccess { labels: settings.metadata.clone(), records: secrets.clone() },
            cordon: settings.cordon,
            agent_stopped: info.agent_stopped || info.registering,
            is_registering: info.registering && !info.agent_stopped,
            leaving: info.leaving,
            drained: settings.drain,
            will_reboot: false,
            will_shut_down: false,
        }
    }
}
