//! Resolves machine names in arguments, and formats machine IDs for display.

use std::collections::BTreeSet;

use muster_base::ids::MachineId;
use muster_base::util::collect::CollectMap;
use muster_client::{Client, ClientError};
use muster_model::lookup::{self, KnownMachine, MachineLookupError};
use muster_model::records::machine::MachineInfo;
use muster_model::{MACHINE_SETTINGS_DIR, MACHINES_DIR};

use super::enrolled::EnrolledMachines;
use super::read::Directories;
use super::scope::Scope;
use super::snapshot::Snapshot;

/// Number of hexadecimal digits in a standard machine ID (machine-id(5)). Manually configured IDs may have other
/// lengths.
const MACHINE_ID_HEX_DIGITS: usize = 32;

/// IDs and host names of all machines known to the store.
#[derive(Debug, Default)]
pub struct MachineLookup {
    known_machines: Vec<KnownMachine>,
    present_machines: BTreeSet<MachineId>,
}

impl MachineLookup {
    /// Loads the IDs and host names of all machines that are online or that have settings or certificates in the store.
    /// The caller can supply additional machines in `others`.
    pub async fn load(
        client: &Client,
        others: impl IntoIterator<Item = (MachineId, Option<String>)>,
    ) -> Result<Self, ClientError> {
        let directories = Directories { required: &[MACHINE_SETTINGS_DIR, MACHINES_DIR], optional: &[] };
        let (snapshot, enrolled) = tokio::try_join!(
            Snapshot::load_scope(client, directories, Scope::MACHINES),
            Box::pin(EnrolledMachines::load_with_fallback(client))
        )?;
        Ok(Self::new(&snapshot, &enrolled, others))
    }

    pub fn new(
        snapshot: &Snapshot,
        enrolled: &EnrolledMachines,
        others: impl IntoIterator<Item = (MachineId, Option<String>)>,
    ) -> Self {
        let settings = snapshot.settings.names().map(|id| (id.clone(), None));
        let (mut known, machines) = (settings.chain(others).collect_map(), &snapshot.machines);
        for (id, row) in machines.rows() {
            let name = known.entry(id.clone()).or_default();
            *name = row.valid().map(|info| info.hostname.clone()).or(name.take());
        }
        let present = machines.all_valid().map(|(id, _)| id.clone()).collect();
        for (id, hostname) in enrolled.absent_machines(machines) {
            let name = known.entry(id).or_default();
            *name = name.take().or(hostname);
        }
        Self {
            known_machines: known.into_iter().map(|(id, hostname)| KnownMachine { id, hostname }).collect(),
            present_machines: present,
        }
    }

    /// Builds the table of machine IDs and host names from online machines that the caller has already loaded.
    pub fn from_present_machines<'a>(
        machines: impl IntoIterator<Item = (&'a MachineId, &'a MachineInfo)>,
    ) -> Self {
        let known = |(id, info): (&MachineId, &MachineInfo)| KnownMachine {
            id: id.clone(),
            hostname: Some(info.hostname.clone()),
        };
        let known: Vec<KnownMachine> = machines.into_iter().map(known).collect();
        Self {
            present_machines: known.iter().map(|machine| machine.id.clone()).collect(),
            known_machines: known,
        }
    }

    /// Resolves a host name, an ID or a prefix of either. Fails unless exactly one machine matches.
    pub fn find(&self, text: &str) -> Result<MachineId, MachineLookupError> {
        let found = lookup::find(&self.known_machines, text).cloned();
        // After a restore onto new machines, records of the old ones still carry the same host names.
        let is_replaced = |machine: &KnownMachine| {
            let mut namesakes = self.known_machines.iter().filter(|it| it.hostname == machine.hostname);
            !self.present_machines.contains(&machine.id)
                && namesakes.any(|it| self.present_machines.contains(&it.id))
        };
        if !matches!(found, Err(MachineLookupError::Ambiguous { .. })) {
            return found;
        }
        let current = self.known_machines.iter().map(|it| KnownMachine {
            id: it.id.clone(),
            hostname: it.hostname.clone().filter(|_| !is_replaced(it)),
        });
        lookup::find(&current.collect::<Vec<_>>(), text).cloned().or(found)
    }

    /// Like [`Self::find`], but a name that a present machine shares with an absent one is ambiguous.
    pub fn find_among_all(&self, text: &str) -> Result<MachineId, MachineLookupError> {
        lookup::find(&self.known_machines, text).cloned()
    }

    /// Like [`Self::find`], but also accepts the full ID of a machine that has not joined yet.
    pub fn find_or_parse_id(&self, text: &str) -> Result<MachineId, MachineLookupError> {
        let is_id = text.len() == MACHINE_ID_HEX_DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        text.parse().ok().filter(|_| is_id).map_or_else(|| self.find(text), Ok)
    }

    pub fn present_machine_ids(&self) -> impl Iterator<Item = &MachineId> {
        self.present_machines.iter()
    }

    /// Returns all host names, followed by all IDs.
    pub fn names_and_ids(&self) -> impl Iterator<Item = String> {
        let names = self.known_machines.iter().filter_map(|machine| machine.hostname.clone());
        names.chain(self.known_machines.iter().map(|machine| machine.id.to_string()))
    }

    pub fn contains(&self, id: &MachineId) -> bool {
        self.known_machines.iter().any(|machine| machine.id == *id)
    }

    /// Formats a machine as host name and short ID, or as its full ID if the host name is unknown.
    pub fn display_name(&self, id: &MachineId) -> String {
        let known =
            self.known_machines.iter().find(|machine| machine.id == *id && machine.hostname.is_some());
        known.map_or_else(|| id.to_string(), lookup::display_name)
    }

    /// Replaces the known machine IDs in `sentence` with their display names.
    pub fn replace_ids_with_names(&self, sentence: &str) -> String {
        let named = self.known_machines.iter().filter(|machine| {
            let id = machine.id.as_str();
            machine.hostname.is_some() && id.len() == MACHINE_ID_HEX_DIGITS && sentence.contains(id)
        });
        named.fold(sentence.to_string(), |text, machine| {
            text.replace(machine.id.as_str(), &lookup::display_name(machine))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: &str = "8cd4acaff41c4de68c0a81e5d0070daa";
    const GONE: &str = "3356019403e64fdb86a46aae9233140f";

    #[test]
    fn absent_machine_keeps_its_hostname_unless_reused() {
        let id = |text: &str| text.parse::<MachineId>().unwrap();
        let members = [(id("a"), "m1".into()), (id("b"), "m2".into()), (id("c"), "m1".into())].into();
        let enrolled = EnrolledMachines { unrevoked: members, ..EnrolledMachines::default() };
        let info = ("/muster/machines/a/info", r#"{"id":"a","hostname":"m1","boot_id":"b"}"#);
        let absent = enrolled.absent_machines(&crate::Snapshot::from_values([info]).machines);
        assert_eq!(absent, [(id("b"), Some("m2".into())), (id("c"), None)].into());
    }

    #[test]
    fn known_hostnames_are_displayed() {
        let machine = |id: &str, hostname: Option<&str>| KnownMachine {
            id: id.parse().unwrap(),
            hostname: hostname.map(Into::into),
        };
        let known = vec![machine(ONE, Some("m1")), machine(GONE, None), machine("a", Some("m2"))];
        let machines = MachineLookup { known_machines: known, ..MachineLookup::default() };
        assert_eq!(machines.display_name(&ONE.parse().unwrap()), "m1/8cd4acaf");
        assert_eq!(machines.display_name(&GONE.parse().unwrap()), GONE);
        let sentence = |first: &str| format!("the lock is taken: 2 of 2 slots held by {first}, {GONE}");
        assert_eq!(machines.replace_ids_with_names(&sentence(ONE)), sentence("m1/8cd4acaf"));
    }

    #[test]
    fn a_shared_host_name_means_the_present_machine() {
        let machine = |id: &str| KnownMachine { id: id.parse().unwrap(), hostname: Some("m3".into()) };
        let mut lookup = MachineLookup {
            known_machines: vec![machine("new"), machine("old")],
            present_machines: [machine("new").id].into(),
        };
        assert_eq!(
            (lookup.find("m3"), lookup.find("m3/old")),
            (Ok(machine("new").id), Ok(machine("old").id))
        );
        lookup.present_machines.insert(machine("old").id);
        assert!(lookup.find("m3").is_err());
    }
}
