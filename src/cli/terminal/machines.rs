//! Resolves machine names in arguments, and formats machine IDs for display.

use std::collections::{BTreeMap, BTreeSet};

use super::tree::read_tree;
use crate::cli::Failure;
use crate::client::Client;
use crate::ids::MachineId;
use crate::model::certificate::{self, ADMISSIONS_DIR, AdmissionRecord, REVOCATIONS_DIR};
use crate::model::lookup::{self, KnownMachine};
use crate::model::machine::MachineInfo;
use crate::model::{self, MACHINE_SETTINGS_DIR, MACHINES_DIR, MachineKey};

/// Number of hexadecimal digits in a standard machine ID (machine-id(5)). Manually configured IDs may have other
/// lengths.
const MACHINE_ID_HEX_DIGITS: usize = 32;

/// IDs and host names of all machines known to the store.
#[derive(Debug, Default)]
pub(in crate::cli) struct MachineLookup {
    known_machines: Vec<KnownMachine>,
    present_machines: BTreeSet<MachineId>,
}

impl MachineLookup {
    /// Loads the IDs and host names of all machines that are online or that have settings or certificates in the store.
    /// The caller can supply additional machines in `others`.
    pub async fn load(
        client: &Client,
        others: impl IntoIterator<Item = (MachineId, Option<String>)>,
    ) -> Result<Self, Failure> {
        let mut known: BTreeMap<MachineId, Option<String>> = others.into_iter().collect();
        let mut present = BTreeSet::new();
        let (settings, machines, enrolled) = tokio::try_join!(
            read_tree(client, MACHINE_SETTINGS_DIR),
            read_tree(client, MACHINES_DIR),
            EnrolledMachines::load(client)
        )?;
        for key in settings.files.keys() {
            if let Some(id) = model::parse_machine_settings_key(key) {
                known.entry(id).or_default();
            }
        }
        for (key, file) in machines.files {
            if let Some((id, MachineKey::Info)) = model::parse_machine_key(&key) {
                let name = known.entry(id.clone()).or_default();
                if let Ok(info) = serde_json::from_str::<MachineInfo>(&file.value) {
                    *name = Some(info.hostname);
                    present.insert(id);
                }
            }
        }
        for (id, hostname) in enrolled.absent_machines(&present, |id| known.get(id).cloned().flatten()) {
            let name = known.entry(id).or_default();
            *name = name.take().or(hostname);
        }
        Ok(Self {
            known_machines: known.into_iter().map(|(id, hostname)| KnownMachine { id, hostname }).collect(),
            present_machines: present,
        })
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
    pub fn find(&self, text: &str) -> Result<MachineId, Failure> {
        lookup::find(&self.known_machines, text).cloned().map_err(Failure::new)
    }

    /// Like [`Self::find`], but also accepts the full ID of a machine that has not joined yet.
    pub fn find_or_parse_id(&self, text: &str) -> Result<MachineId, Failure> {
        let is_id = text.len() == MACHINE_ID_HEX_DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        if is_id { text.parse().map_err(Failure::new) } else { self.find(text) }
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
            machine.hostname.is_some() && machine.id.as_str().len() == MACHINE_ID_HEX_DIGITS
        });
        named.fold(sentence.to_string(), |text, machine| {
            text.replace(machine.id.as_str(), &lookup::display_name(machine))
        })
    }
}

/// Machines that have received certificates from the cluster's CA.
#[derive(Clone, Debug, Default)]
pub(in crate::cli) struct EnrolledMachines {
    /// Host names of the machines that still have an unrevoked certificate.
    pub unrevoked: BTreeMap<MachineId, String>,
    /// Host names of the machines whose certificates are all revoked.
    pub revoked: BTreeMap<MachineId, String>,
}

impl EnrolledMachines {
    /// Loads the records of issued and revoked machine certificates. Returns an empty result if the client lacks
    /// permission to read them.
    pub async fn load(client: &Client) -> Result<Self, Failure> {
        let read = tokio::try_join!(client.read_tree(ADMISSIONS_DIR), client.read_tree(REVOCATIONS_DIR));
        let (admissions, revocations) = match read {
            Ok(read) => read,
            Err(error) if error.is_denied() => return Ok(Self::default()),
            Err(error) => return Err(Failure::new(error)),
        };
        let mut enrolled = Self::default();
        for (key, file) in admissions.files {
            let Ok(AdmissionRecord { machine: Some(machine), hostname, .. }) =
                serde_json::from_str(&file.value)
            else {
                continue;
            };
            let is_revoked = certificate::revocation_key_for(&key)
                .is_some_and(|revocation_key| revocations.files.contains_key(&revocation_key));
            let target = if is_revoked { &mut enrolled.revoked } else { &mut enrolled.unrevoked };
            target.insert(machine, hostname);
        }
        // A machine that has rejoined no longer counts as revoked.
        enrolled.revoked.retain(|id, _| !enrolled.unrevoked.contains_key(id));
        Ok(enrolled)
    }

    /// Returns the IDs and host names of the cluster's offline machines. A machine is offline if it has an unrevoked
    /// certificate but is not in `present`. Its host name is `None` if an online machine now has the same name.
    pub fn absent_machines(
        &self,
        present: &BTreeSet<MachineId>,
        name: impl Fn(&MachineId) -> Option<String>,
    ) -> BTreeMap<MachineId, Option<String>> {
        let used_names: BTreeSet<String> = present.iter().filter_map(name).collect();
        let absent = self.unrevoked.iter().filter(|(id, _)| !present.contains(*id));
        absent
            .map(|(id, name)| (id.clone(), Some(name.clone()).filter(|name| !used_names.contains(name))))
            .collect()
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
        let absent = enrolled.absent_machines(&[id("a")].into(), |_| Some("m1".into()));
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
}
