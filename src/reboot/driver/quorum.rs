//! Whether the store keeps its quorum while machines are away: those of all groups, and those that others have let go.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::Driver;
use crate::client::Member;
use crate::ids::MachineId;
use crate::model::REBOOT;
use crate::model::reboot::{Group, Holder, Phase, group_of, holder_key};
use crate::reboot::RebootError;
use crate::reboot::gate::{self, Seen};
use crate::reboot::host::Host;
use crate::reboot::lock::Lock;
use crate::reboot::survey::members_at;

impl<H: Host> Driver<H> {
    /// Whether the store keeps its quorum without this machine, and without the members on machines that are on their
    /// way already: those that are back but not yet well, and of those that are about to leave the ones that `counts`.
    pub(super) async fn quorum_stays(
        &self,
        members: &[Seen],
        counts: impl Fn(&MachineId, &Holder, u64) -> bool,
    ) -> Result<Result<(), String>, RebootError> {
        if !self.settings.keep_quorum || !members.iter().any(Seen::may_be_here) {
            return Ok(Ok(()));
        }
        Ok(gate::may_leave(members, &self.away(&self.id, counts).await?))
    }

    /// The same without another machine.
    pub(super) async fn quorum_stays_without(
        &self,
        id: &MachineId,
    ) -> Result<Result<(), String>, RebootError> {
        if !self.settings.keep_quorum {
            return Ok(Ok(()));
        }
        let own = self.members_on(&BTreeSet::from([id.clone()])).await?;
        let mut seen = self.survey().await?;
        for member in &mut seen {
            member.here = own.contains(&member.id);
        }
        Ok(gate::may_leave(&seen, &self.away(id, |_, _, _| true).await?))
    }

    /// The members on machines that are on their way, but for one machine.
    async fn away(
        &self,
        but: &MachineId,
        counts: impl Fn(&MachineId, &Holder, u64) -> bool,
    ) -> Result<BTreeSet<String>, RebootError> {
        let records = self.client.tree(REBOOT).await;
        let records = records.map_err(RebootError::store("list the records of reboots"))?;
        let mut on_their_way: BTreeMap<MachineId, Option<String>> = BTreeMap::new();
        // By their addresses: whoever has let them go need not have said which members they have.
        let mut silent = BTreeSet::new();
        for (key, file) in &records.files {
            let Some(id) = holder_key(key) else { continue };
            // Of one that is not understood nobody knows that its machine stays.
            let Ok(holder) = serde_json::from_str::<Holder>(&file.value) else {
                silent.extend((id != *but).then_some(id));
                continue;
            };
            let is_away = match holder.phase {
                Phase::Draining | Phase::Leaving => counts(&id, &holder, file.modified_index),
                Phase::Back | Phase::Checking => true,
                _ => false,
            };
            if is_away && holder.member.is_none() && id != *but {
                silent.insert(id.clone());
            }
            on_their_way.insert(id, holder.member.filter(|_| is_away));
        }
        // Whom a server of FleetLock has let go need not have a coordinator that says anything.
        let groups = records.files.keys().filter_map(|key| group_of(key));
        let groups: BTreeSet<Group> = groups.chain([self.records.group().clone()]).collect();
        for group in groups {
            let semaphore = Lock::new(self.client.clone(), &group).read().await?.semaphore;
            let holders = semaphore.holders().filter(|id| *id != but && !on_their_way.contains_key(*id));
            silent.extend(holders.cloned());
        }
        let mut away = self.members_on(&silent).await?;
        on_their_way.remove(but);
        away.extend(on_their_way.into_values().flatten());
        Ok(away)
    }

    /// The members of the store on some machines.
    async fn members_on(&self, machines: &BTreeSet<MachineId>) -> Result<BTreeSet<String>, RebootError> {
        if machines.is_empty() {
            return Ok(BTreeSet::new());
        }
        let callers = self.callers().await?;
        let infos = callers.infos.iter().filter(|info| machines.contains(&info.id));
        let addresses: BTreeSet<IpAddr> =
            infos.flat_map(|info| &info.addresses).filter_map(|text| text.parse().ok()).collect();
        let members: Vec<Member> =
            self.client.members().await.map_err(RebootError::store("ask for the members"))?;
        Ok(members_at(&members, &addresses).await)
    }
}
