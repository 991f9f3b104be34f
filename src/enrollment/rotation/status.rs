//! Progress of each certificate holder in a CA rotation.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use jiff::Timestamp;

use crate::client::{Client, GetOptions};
use crate::enrollment::EnrollmentError;
use crate::enrollment::sync::fingerprint_strings;
use crate::ids::{AdmissionId, MachineId};
use crate::model::certificate::{
    self, ADMISSIONS, AUTHORITY, AdmissionRecord, AuthorityRecord, HeldAuthorities, REASON_NOT_ROTATED,
    REASON_REMOVED, REVOCATIONS, RevocationRecord, RotationStage, parse_admission_key,
};
use crate::model::lookup::{self, KnownMachine};
use crate::model::machine::MachineInfo;
use crate::model::{MACHINES, MachineKey, builtin_roles, parse_machine_key};
use crate::trust::fingerprint::Fingerprint;

const MAX_LISTED_HOLDERS: usize = 10;

/// A machine or user with certificates from the built-in CA.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateHolder {
    /// The holder's most recent admission.
    pub admission: AdmissionId,
    /// Common name, which identifies the holder in a rotation's skip list.
    pub name: String,
    pub display_name: String,
    /// `None` for a user.
    pub machine: Option<MachineId>,
    pub is_store_member: bool,
    /// Whether the machine's agent is running and connected to the store.
    pub is_present: bool,
    pub authorities: HeldAuthorities,
}

/// Snapshot of the CA record and all certificate holders.
#[derive(Clone, Debug)]
pub struct RotationStatus {
    pub trusted: AuthorityRecord,
    /// Modified index of the CA record, for compare-and-swap.
    pub index: u64,
    /// SHA-256 fingerprints of the trusted CAs, the signing CA first.
    pub authorities: Vec<String>,
    /// Machines first, then users.
    pub holders: Vec<CertificateHolder>,
    /// Host names of store members removed since the signing CA was created. They may still have its key.
    pub removed: Vec<String>,
}

impl RotationStatus {
    /// Reads the status from the store. Returns `None` if the cluster has no built-in CA.
    pub async fn read(client: &Client, now: Timestamp) -> Result<Option<Self>, EnrollmentError> {
        let answer = match client.get(AUTHORITY, &GetOptions::linearizable()).await {
            Err(error) if error.is_not_found() => return Ok(None),
            answer => answer?,
        };
        let text = answer.node.value.unwrap_or_default();
        let trusted: AuthorityRecord = serde_json::from_str(&text).map_err(EnrollmentError::Record)?;
        let barred = client.tree(REVOCATIONS).await?.files;
        let barred: BTreeMap<String, RevocationRecord> =
            barred.into_iter().filter_map(|(key, file)| Some((key, read(&file.value)?))).collect();
        let admitted = client.tree(ADMISSIONS).await?.files;
        let is_barred =
            |key: &str| certificate::revocation_key_for(key).is_some_and(|place| barred.contains_key(&place));
        let good = admitted.iter().filter(|(key, _)| !is_barred(key));
        let good =
            good.filter_map(|(key, file)| Some((parse_admission_key(key)?, read(&file.value)?))).collect();
        let machines = client.tree(MACHINES).await?.files;
        let here = |key: &String, value: &str| {
            let (id, what) = parse_machine_key(key)?;
            let info: MachineInfo = (what == MachineKey::Info).then(|| read(value))??;
            (!info.agent_stopped).then_some(id)
        };
        let present = machines.iter().filter_map(|(key, file)| here(key, &file.value)).collect();
        let taken = |barred: &&RevocationRecord| {
            let had_key = barred.names.iter().any(|name| name.starts_with(builtin_roles::STORE_USER_PREFIX));
            had_key
                && [REASON_REMOVED, REASON_NOT_ROTATED].contains(&barred.reason.as_str())
                && barred.since > trusted.since
        };
        Ok(Some(Self {
            index: answer.node.modified_index,
            authorities: fingerprint_strings(&Fingerprint::all(&trusted.certificates)),
            holders: certificate_holders(good, &present, now),
            removed: barred.values().filter(taken).map(|barred| barred.hostname.clone()).collect(),
            trusted,
        }))
    }

    /// Returns the present store members that report lacking the signing CA's key.
    pub fn members_without_key(&self) -> impl Iterator<Item = &CertificateHolder> {
        let signs = self.authorities.first();
        self.holders.iter().filter(move |bearer| {
            let keys =
                bearer.authorities.keys.as_ref().filter(|_| bearer.is_store_member && bearer.is_present);
            keys.is_some_and(|keys| signs.is_some_and(|signs| !keys.contains(signs)))
        })
    }

    pub(super) fn has_completed(&self, bearer: &CertificateHolder, stage: RotationStage) -> bool {
        let HeldAuthorities { trusts, signed_by, keys } = &bearer.authorities;
        // The new CA is listed second while the old one still signs.
        let new =
            if stage == RotationStage::Trust { self.authorities.get(1) } else { self.authorities.first() };
        let Some(new) = new else { return false };
        let includes = |known: &Option<Vec<String>>| known.as_ref().is_some_and(|known| known.contains(new));
        let is_alone = |known: &Option<Vec<String>>| known.as_deref() == Some(std::slice::from_ref(new));
        let is_machine = bearer.machine.is_some();
        match stage {
            RotationStage::Trust => {
                !is_machine || (includes(trusts) && (!bearer.is_store_member || includes(keys)))
            }
            RotationStage::Renew => is_alone(signed_by),
            // The old CA is no longer accepted, so absent machines can drop it later.
            RotationStage::Forget => {
                !bearer.is_present || (is_alone(trusts) && (!bearer.is_store_member || is_alone(keys)))
            }
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RotationProgress {
    pub stage: RotationStage,
    /// Number of holders that the stage applies to.
    pub total: usize,
    /// Holders that have not completed the stage.
    pub pending: Vec<CertificateHolder>,
}

impl RotationProgress {
    /// Returns the progress of the current rotation, if there is one.
    pub fn from_status(scene: &RotationStatus) -> Option<Self> {
        let certificate::RotationRecord { stage, without, .. } = scene.trusted.change.as_ref()?;
        let concerned = |bearer: &&CertificateHolder| {
            !without.contains(&bearer.name) && (bearer.machine.is_some() || *stage == RotationStage::Renew)
        };
        let all: Vec<&CertificateHolder> = scene.holders.iter().filter(concerned).collect();
        let missing =
            all.iter().filter(|bearer| !scene.has_completed(bearer, *stage)).map(|b| (*b).clone()).collect();
        Some(Self { stage: *stage, total: all.len(), pending: missing })
    }

    /// Returns a human-readable description of the stage.
    pub fn title(&self) -> &'static str {
        match self.stage {
            RotationStage::Trust => "step 1 of 3: all machines come to trust the new authority",
            RotationStage::Renew => "step 2 of 3: everybody gets certificates from the new authority",
            RotationStage::Forget => "step 3 of 3: the old authority is forgotten, and its key destroyed",
        }
    }
}

impl fmt::Display for RotationProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} of {}", self.title(), self.total - self.pending.len(), self.total)?;
        let name = |bearer: &CertificateHolder| match (&bearer.machine, bearer.is_present) {
            (Some(_), false) => format!("{} (away)", bearer.display_name),
            _ => bearer.display_name.clone(),
        };
        let mut names: Vec<String> = self.pending.iter().take(MAX_LISTED_HOLDERS).map(name).collect();
        if self.pending.len() > MAX_LISTED_HOLDERS {
            names.push(format!("{} more", self.pending.len() - MAX_LISTED_HOLDERS));
        }
        if names.is_empty() { Ok(()) } else { write!(f, "; missing: {}", names.join(", ")) }
    }
}

/// Builds one holder per name from its latest admission. Omits users whose certificates have expired.
fn certificate_holders(
    admitted: Vec<(AdmissionId, AdmissionRecord)>,
    present: &BTreeSet<MachineId>,
    now: Timestamp,
) -> Vec<CertificateHolder> {
    let mut last: BTreeMap<(bool, String), (AdmissionId, AdmissionRecord)> = BTreeMap::new();
    for (admission, admitted) in admitted {
        let name = match &admitted.machine {
            Some(id) => builtin_roles::machine_user_name(id),
            None => admitted.names.first().cloned().unwrap_or_default(),
        };
        if admitted.machine.is_none() && admitted.until.seconds_until(now) > 0 {
            continue;
        }
        let place = (admitted.machine.is_none(), name);
        if last.get(&place).is_none_or(|(_, known)| known.since <= admitted.since) {
            last.insert(place, (admission, admitted));
        }
    }
    let bearer = |((_, name), (admission, admitted)): ((bool, String), (AdmissionId, AdmissionRecord))| {
        let AdmissionRecord { machine, hostname, names, holds, .. } = admitted;
        let hostname = Some(hostname).filter(|name| !name.is_empty());
        let known = machine.clone().map(|id| KnownMachine { id, hostname });
        CertificateHolder {
            admission,
            display_name: known.as_ref().map_or_else(|| name.clone(), lookup::display_name),
            is_store_member: names.iter().any(|name| name.starts_with(builtin_roles::STORE_USER_PREFIX)),
            is_present: machine.as_ref().is_some_and(|id| present.contains(id)),
            name,
            machine,
            authorities: holds,
        }
    };
    last.into_iter().map(bearer).collect()
}

fn read<T: serde::de::DeserializeOwned>(text: &str) -> Option<T> {
    serde_json::from_str(text).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::RecordTime;

    const M1: &str = "8cd4acaff41c4de68c0a81e5d0070daa";
    const M2: &str = "3356019403e64fdb86a46aae9233140f";

    fn at(text: &str) -> RecordTime {
        RecordTime::new(text.parse().unwrap())
    }

    fn admitted(names: &[&str], machine: Option<&str>, since: &str) -> AdmissionRecord {
        AdmissionRecord {
            names: names.iter().map(|name| name.to_string()).collect(),
            keys: None,
            machine: machine.map(|id| id.parse().unwrap()),
            hostname: machine.map(|id| format!("host-{}", &id[..1])).unwrap_or_default(),
            since: at(since),
            until: at("2026-12-31T00:00:00Z"),
            holds: HeldAuthorities::default(),
        }
    }

    fn numbered(all: Vec<AdmissionRecord>) -> Vec<(AdmissionId, AdmissionRecord)> {
        (1..).map(AdmissionId::new).zip(all).collect()
    }

    fn known(names: &[&str]) -> Option<Vec<String>> {
        Some(names.iter().map(|name| name.to_string()).collect())
    }

    fn scene() -> RotationStatus {
        let store = format!("store:{M1}");
        let day = "2026-12-01T00:00:00Z";
        let all = vec![
            admitted(&["machine:…", &store], Some(M1), day),
            admitted(&["machine:…"], Some(M2), day),
            admitted(&["ann"], None, day),
        ];
        let present = BTreeSet::from([M1.parse().unwrap()]);
        let change = Some(certificate::RotationRecord {
            stage: RotationStage::Trust,
            made: Some(at(day)),
            without: vec![],
        });
        RotationStatus {
            trusted: AuthorityRecord { certificates: String::new(), since: at(day), change },
            index: 1,
            authorities: vec!["old".into(), "new".into()],
            holders: certificate_holders(numbered(all), &present, "2026-12-17T00:00:00Z".parse().unwrap()),
            removed: vec![],
        }
    }

    fn missing(scene: &RotationStatus) -> Vec<String> {
        RotationProgress::from_status(scene)
            .unwrap()
            .pending
            .into_iter()
            .map(|bearer| bearer.display_name)
            .collect()
    }

    #[test]
    fn the_new_authority_signs_only_when_all_machines_trust_it_and_all_members_have_its_key() {
        let mut scene = scene();
        assert_eq!(missing(&scene), ["host-3/33560194", "host-8/8cd4acaf"]);
        let told = RotationProgress::from_status(&scene).unwrap().to_string();
        assert!(told.ends_with("0 of 2; missing: host-3/33560194 (away), host-8/8cd4acaf"), "{told}");
        scene.holders[0].authorities.trusts = known(&["old", "new"]);
        scene.holders[1].authorities.trusts = known(&["old", "new"]);
        scene.holders[1].authorities.keys = known(&["old"]);
        assert_eq!(missing(&scene), ["host-8/8cd4acaf"]);
        scene.holders[1].authorities.keys = known(&["old", "new"]);
        assert_eq!(missing(&scene), [""; 0]);
    }

    #[test]
    fn the_old_authority_is_trusted_until_nobody_shows_its_certificates_people_among_them() {
        let mut scene = scene();
        scene.authorities = vec!["new".into(), "old".into()];
        let without = vec![format!("machine:{M2}")];
        scene.trusted.change =
            Some(certificate::RotationRecord { stage: RotationStage::Renew, made: None, without });
        for bearer in &mut scene.holders {
            bearer.authorities.signed_by = known(&["new", "old"]);
        }
        assert_eq!(missing(&scene), ["host-8/8cd4acaf", "ann"], "who is left out is not waited for");
        for bearer in &mut scene.holders {
            bearer.authorities.signed_by = known(&["new"]);
        }
        assert_eq!(missing(&scene), [""; 0]);
    }

    #[test]
    fn whoever_is_away_forgets_the_old_authority_later() {
        let mut scene = scene();
        scene.authorities = vec!["new".into()];
        let (stage, made) = (RotationStage::Forget, None);
        scene.trusted.change = Some(certificate::RotationRecord { stage, made, without: vec![] });
        assert_eq!(missing(&scene), ["host-8/8cd4acaf"]);
        scene.holders[1].authorities =
            HeldAuthorities { trusts: known(&["new"]), signed_by: None, keys: known(&["old"]) };
        assert_eq!(missing(&scene), ["host-8/8cd4acaf"], "its key is not destroyed");
        assert_eq!(scene.members_without_key().count(), 1);
        scene.holders[1].authorities.keys = known(&["new"]);
        assert_eq!((missing(&scene).len(), scene.members_without_key().count()), (0, 0));
    }

    #[test]
    fn what_was_admitted_last_counts_and_ended_certificates_of_people_do_not() {
        let mut late = admitted(&["ann"], None, "2026-12-02T00:00:00Z");
        late.holds.signed_by = known(&["new"]);
        let mut ended = admitted(&["bob"], None, "2026-12-01T00:00:00Z");
        ended.until = at("2026-12-16T00:00:00Z");
        let all = vec![late, admitted(&["ann"], None, "2026-12-01T00:00:00Z"), ended];
        let bearers =
            certificate_holders(numbered(all), &BTreeSet::new(), "2026-12-17T00:00:00Z".parse().unwrap());
        assert_eq!(bearers.len(), 1);
        assert_eq!(bearers[0].authorities.signed_by, known(&["new"]));
    }
}
