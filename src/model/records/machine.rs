//! Machine records: the information that agents publish and the settings that users apply.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use muster_base::ids::MachineId;
use muster_base::util::text::to_hex;

use crate::RecordTime;
use crate::bounded::bounded_records;
use crate::options::resources::ResourceAmounts;
use crate::records::host::HostUnitReport;

/// Facts about a machine, which its agent publishes at `/muster/machines/ID/info`. The key expires when the machine goes
/// offline.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct MachineInfo {
    pub id: MachineId,
    #[serde(deserialize_with = "crate::bounded::hostname")]
    pub hostname: String,
    /// IP addresses of the machine, excluding loopback and link-local addresses and those of podman's bridges. The
    /// announced address comes first.
    #[serde(default)]
    pub addresses: Vec<String>,
    /// Addresses for DNS answers, at most one per IP version. If it is empty, DNS serves `addresses`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub announced: Vec<String>,
    /// Metadata from the agent's configuration.
    #[serde(default)]
    pub metadata: BTreeMap<String, String>,
    #[serde(default)]
    pub resources: MachineResources,
    /// Version of podman, such as `5.4.2`, or `unknown`. Present only if podman's Quadlet generator is installed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub podman: Option<String>,
    /// Version of the agent.
    #[serde(default)]
    pub version: String,
    /// Kernel boot id. It tells apart two boots of one machine, and also two machines that have the same machine id.
    pub boot_id: String,
    /// Registration time (RFC 3339).
    #[serde(default)]
    pub since: String,
    /// Id by which the Zincati update agent identifies this machine when it requests a reboot lock. It is a hash of the
    /// machine id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fleetlock_id: Option<MachineId>,
    /// URL of the agent's network listener.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "api")]
    pub api_url: Option<String>,
    /// Whether the agent is still starting up and has not reported the states of its units yet. No new units are placed
    /// on the machine meanwhile.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub registering: bool,
    /// Whether the agent stopped cleanly. If so, the next agent with this machine id can register without waiting for
    /// this record to expire.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub agent_stopped: bool,
    /// Whether the machine is leaving the cluster (`muster leave`). Its units then move to other machines if possible.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub leaving: bool,
    /// Whether the machine's containers get the cluster's DNS names. A machine that joins then enables those too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dns: bool,
    /// The `can_*` flags are always true. Only release 0.4 reads them: it takes an agent without them for an older one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub can_adopt: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub can_follow_conditions: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub can_deliver_credentials: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub can_separate_volumes: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub can_survey_units: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disk_shortages: Vec<DiskShortage>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub can_monitor_host: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub can_ask: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_units: Option<HostUnitReport>,
}

/// A file system that is nearly full. The record holds no amount, so that a growing file causes no writes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskShortage {
    pub mount_point: String,
    pub resource: DiskResource,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DiskResource {
    Space,
    Inodes,
}

impl DiskResource {
    pub fn name(self) -> &'static str {
        match self {
            Self::Space => "space",
            Self::Inodes => "inodes",
        }
    }
}

bounded_records!(MachineInfo);

impl MachineInfo {
    /// Identifies the agent's process. The boot id alone would survive a soft-reboot.
    pub fn agent_session(&self) -> String {
        format!("{} {}", self.boot_id, self.since)
    }
}

/// Record of a machine that could not register because a running machine has the same id. It is stored at
/// `/muster/refused/ID/BOOT`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct RefusedMachineRecord {
    #[serde(deserialize_with = "crate::bounded::hostname")]
    pub hostname: String,
    #[serde(default)]
    pub addresses: Vec<String>,
    pub boot_id: String,
    pub since: RecordTime,
}

bounded_records!(RefusedMachineRecord);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineResources {
    /// Processors that the agent may use.
    pub cpus: u64,
    pub memory_bytes: u64,
    /// Amounts that units may claim: the totals minus `agent.reserve`, times `agent.overcommit`. `None` means unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allocatable: Option<ResourceAmounts>,
}

/// `/muster/settings/ID`: settings that users apply to a machine. The settings persist while the machine is offline.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MachineSettings {
    /// No new units are placed on the machine; existing units stay.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub cordon: bool,
    /// Whether the machine's units should move to other machines if possible. Global units do not move.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub drain: bool,
    /// Overrides the configured metadata. An empty value removes the key.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub metadata: BTreeMap<String, String>,
}

/// Names the agent that is currently the scheduler. It is stored with a TTL at `/muster/lease/engine`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SchedulerLease {
    pub holder: MachineId,
    /// Time of acquisition (RFC 3339).
    pub since: String,
    /// Random number that identifies this acquisition. Only the [permits](crate::stops) that name it count.
    #[serde(default)]
    pub term: u64,
}

/// Returns the configured metadata with the user's overrides applied.
pub fn effective_metadata(info: &MachineInfo, settings: &MachineSettings) -> BTreeMap<String, String> {
    let mut merged = info.metadata.clone();
    merged.extend(settings.metadata.clone());
    merged.retain(|_, value| !value.is_empty());
    merged
}

/// Derives the id that the Zincati update agent uses for a machine, like sd_id128_get_machine_app_specific(3). Computes
/// the HMAC-SHA-256 (RFC 2104) of Zincati's application id, with the machine id as the key. The result is the first half
/// of the digest, marked as a v4 UUID.
pub fn zincati_id(id: &MachineId) -> Option<MachineId> {
    const ZINCATI_APP_ID: [u8; 16] =
        [0xde, 0x35, 0x10, 0x6b, 0x6e, 0xc2, 0x46, 0x88, 0xb6, 0x3a, 0xfd, 0xda, 0xa1, 0x56, 0x67, 0x9b];
    const SHA256_BLOCK_BYTES: usize = 64;
    let digit = |at: usize| u8::from_str_radix(id.as_str().get(at..at + 2)?, 16).ok();
    let key =
        (0..32).step_by(2).map(digit).collect::<Option<Vec<u8>>>().filter(|_| id.as_str().len() == 32)?;
    let keyed_hash = |pad_byte: u8, message: &[u8]| {
        let pad = (0..SHA256_BLOCK_BYTES).map(|at| key.get(at).copied().unwrap_or_default() ^ pad_byte);
        Sha256::digest(pad.chain(message.iter().copied()).collect::<Vec<u8>>())
    };
    let digest = keyed_hash(0x5c, &keyed_hash(0x36, &ZINCATI_APP_ID));
    let mut half = digest[..16].to_vec();
    half[6] = half[6] & 0x0f | 0x40;
    half[8] = half[8] & 0x3f | 0x80;
    to_hex(&half).parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zincati_id_matches_systemd_id128() {
        // systemd-id128 machine-id --app-specific=de35106b6ec24688b63afddaa156679b
        let id = zincati_id(&"3d1219c7c4c5404aaa1f6d2a48adfda4".parse().unwrap()).unwrap();
        assert_eq!(id.as_str(), "975228d46dc94622b9bbe16671e2b58d");
        assert_eq!(zincati_id(&"m1".parse().unwrap()), None);
    }

    #[test]
    fn settings_override_or_remove_configured_metadata() {
        let pairs = |list: &[(&str, &str)]| {
            list.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect::<BTreeMap<_, _>>()
        };
        let text =
            r#"{"id":"a","hostname":"h","boot_id":"b","metadata":{"role":"db","zone":"x","rack":"1"}}"#;
        let info: MachineInfo = serde_json::from_str(text).unwrap();
        let metadata_set = pairs(&[("role", "web"), ("zone", "")]);
        let settings = MachineSettings { metadata: metadata_set, ..MachineSettings::default() };
        assert_eq!(effective_metadata(&info, &settings), pairs(&[("role", "web"), ("rack", "1")]));
    }

    #[test]
    fn empty_settings_are_an_empty_document() {
        assert_eq!(serde_json::to_string(&MachineSettings::default()).unwrap(), "{}");
    }
}
