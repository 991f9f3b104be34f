//! Checks that the store keeps its quorum, counting reboots in all groups and those granted through FleetLock.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::RebootCoordinator;
use crate::client::MemberInfo;
use crate::ids::MachineId;
use crate::model::REBOOT;
use crate::model::reboot::{RebootGroup, RebootPhase, RebootRecord, group_of, parse_reboot_record_key};
use crate::reboot::RebootError;
use crate::reboot::health::{self, StoreMemberHealth};
use crate::reboot::host::RebootHost;
use crate::reboot::lock::RebootLock;
use crate::reboot::member_probe::members_at;

impl<H: RebootHost> RebootCoordinator<H> {
    /// Checks that the store keeps its quorum without this machine and other rebooting machines. Machines in `Back` or
    /// `Checking` count as unavailable; `counts` decides for `Draining` and `Leaving`.
    pub(super) async fn check_quorum(
        &self,
        members: &[StoreMemberHealth],
        counts: impl Fn(&MachineId, &RebootRecord, u64) -> bool,
    ) -> Result<Result<(), String>, RebootError> {
        if !self.settings.keep_quorum || !members.iter().any(StoreMemberHealth::may_be_local) {
            return Ok(Ok(()));
        }
        Ok(health::check_quorum(members, &self.rebooting_members(&self.id, counts).await?))
    }

    /// Checks that the store keeps its quorum if the remote machine `id` reboots.
    pub(super) async fn check_quorum_without(
        &self,
        id: &MachineId,
    ) -> Result<Result<(), String>, RebootError> {
        if !self.settings.keep_quorum {
            return Ok(Ok(()));
        }
        let own = self.members_on(&BTreeSet::from([id.clone()])).await?;
        let mut seen = self.probe_members().await?;
        for member in &mut seen {
            member.is_local = own.contains(&member.id);
        }
        Ok(health::check_quorum(&seen, &self.rebooting_members(id, |_, _, _| true).await?))
    }

    /// Returns the ids of the store members on rebooting machines other than `but`.
    async fn rebooting_members(
        &self,
        but: &MachineId,
        counts: impl Fn(&MachineId, &RebootRecord, u64) -> bool,
    ) -> Result<BTreeSet<String>, RebootError> {
        let records = self.client.tree(REBOOT).await;
        let records = records.map_err(RebootError::store("list the records of reboots"))?;
        let mut on_their_way: BTreeMap<MachineId, Option<String>> = BTreeMap::new();
        // Machines without a recorded store member. Their members are found by address.
        let mut silent = BTreeSet::new();
        for (key, file) in &records.files {
            let Some(id) = parse_reboot_record_key(key) else { continue };
            // Assume that a machine with an unreadable record is rebooting.
            let Ok(holder) = serde_json::from_str::<RebootRecord>(&file.value) else {
                silent.extend((id != *but).then_some(id));
                continue;
            };
            let is_away = match holder.phase {
                RebootPhase::Draining | RebootPhase::Leaving => counts(&id, &holder, file.modified_index),
                RebootPhase::Back | RebootPhase::Checking => true,
                _ => false,
            };
            if is_away && holder.member.is_none() && id != *but {
                silent.insert(id.clone());
            }
            on_their_way.insert(id, holder.member.filter(|_| is_away));
        }
        // FleetLock clients can hold a slot without a reboot record.
        let groups = records.files.keys().filter_map(|key| group_of(key));
        let groups: BTreeSet<RebootGroup> = groups.chain([self.records.group().clone()]).collect();
        for group in groups {
            let semaphore = RebootLock::new(self.client.clone(), &group).read().await?.semaphore;
            let holders = semaphore.holders().filter(|id| *id != but && !on_their_way.contains_key(*id));
            silent.extend(holders.cloned());
        }
        let mut away = self.members_on(&silent).await?;
        on_their_way.remove(but);
        away.extend(on_their_way.into_values().flatten());
        Ok(away)
    }

    /// Returns the ids of the store members on `machines`.
    async fn members_on(&self, machines: &BTreeSet<MachineId>) -> Result<BTreeSet<String>, RebootError> {
        if machines.is_empty() {
            return Ok(BTreeSet::new());
        }
        let callers = self.known_machines().await?;
        let infos = callers.infos.iter().filter(|info| machines.contains(&info.id));
        let addresses: BTreeSet<IpAddr> =
            infos.flat_map(|info| &info.addresses).filter_map(|text| text.parse().ok()).collect();
        let members: Vec<MemberInfo> =
            self.client.members().await.map_err(RebootError::store("ask for the members"))?;
        Ok(members_at(&members, &addresses).await)
    }
}
