//! Checks that the store keeps its quorum, counting reboots in all groups and those granted through FleetLock.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use muster_base::ids::MachineId;
use muster_client::{Client, MemberInfo};
use muster_model::records::reboot::{
    BlockerKind, RebootBlocker, RebootGroup, RebootPhase, RebootRecord, parse_reboot_record_key,
};
use muster_model::{LEASE_GUARDS_DIR, parse_lease_guard_key};

use super::context::RebootdContext;
use super::known_machines::KnownMachineCache;
use crate::RebootError;
use crate::host::RebootHost;
use crate::lock::RebootLock;
use crate::member_probe::{member_ids_at_addresses, probe_voters};
use crate::policy::health::{self, StoreMemberHealth};

pub(crate) struct QuorumCheck<H> {
    context: Arc<RebootdContext<H>>,
    machines: Arc<KnownMachineCache<H>>,
}

impl<H: RebootHost> QuorumCheck<H> {
    pub(crate) fn new(context: Arc<RebootdContext<H>>, machines: Arc<KnownMachineCache<H>>) -> Self {
        Self { context, machines }
    }

    /// Checks that the store keeps its quorum if this machine reboots now.
    ///
    /// Other machines that are still recovering from a reboot count as down until their slot is released; then only the
    /// probe of their member decides. A machine that is draining or about to shut down counts as down if
    /// `counts_as_down` returns true for it.
    pub(crate) async fn check_quorum(
        &self,
        counts_as_down: impl Fn(&MachineId, &RebootRecord, u64) -> bool,
    ) -> Result<Result<(), RebootBlocker>, RebootError> {
        if !self.context.settings().keep_quorum {
            return Ok(Ok(()));
        }
        let voters = self.probe_voters().await?;
        if !voters.iter().any(StoreMemberHealth::may_be_local) {
            return Ok(Ok(()));
        }
        let rebooting = self.rebooting_members(&self.context.id, counts_as_down).await?;
        let kind = if voters.len() < 3 { BlockerKind::Lasting } else { BlockerKind::Quorum };
        let checked = check_departure(&self.context.client, &self.context.id, &voters, &rebooting).await?;
        Ok(checked.map_err(|text| RebootBlocker { kind, text }))
    }

    /// Checks that the store keeps its quorum if the remote machine `id` reboots.
    pub(crate) async fn check_quorum_without_machine(
        &self,
        id: &MachineId,
    ) -> Result<Result<(), String>, RebootError> {
        if !self.context.settings().keep_quorum {
            return Ok(Ok(()));
        }
        let member_ids = self.store_members_on_machines(&BTreeSet::from([id.clone()])).await?;
        let mut probed = self.probe_voters().await?;
        for member in &mut probed {
            member.is_local = member_ids.contains(&member.id);
        }
        check_departure(&self.context.client, id, &probed, &self.rebooting_members(id, |_, _, _| true).await?)
            .await
    }

    async fn probe_voters(&self) -> Result<Vec<StoreMemberHealth>, RebootError> {
        let addresses = self.context.host.addresses()?;
        probe_voters(&self.context.client, &addresses)
            .await
            .map_err(RebootError::store("probe the store's voters"))
    }

    /// Returns the ids of the store members on rebooting machines other than `excluded`.
    async fn rebooting_members(
        &self,
        excluded: &MachineId,
        counts_as_down: impl Fn(&MachineId, &RebootRecord, u64) -> bool,
    ) -> Result<BTreeSet<String>, RebootError> {
        let groups = self.context.records.list_groups().await?;
        let directories = groups.iter().map(RebootGroup::records_dir).collect();
        let records = self.context.records.read_keys_recursively(directories).await?;
        let mut holders = BTreeSet::new();
        for group in groups {
            let semaphore = RebootLock::new(self.context.client.clone(), &group).read().await?.semaphore;
            holders.extend(semaphore.holders().cloned());
        }
        let mut rebooting: BTreeMap<MachineId, Option<String>> = BTreeMap::new();
        // Rebooting machines for which no store member id is recorded. Their members are looked up by address.
        let mut member_unknown = BTreeSet::new();
        for (key, file) in &records {
            let Some(id) = parse_reboot_record_key(key) else { continue };
            // Assume that a machine with an unreadable record is rebooting.
            let Ok(record) = serde_json::from_str::<RebootRecord>(&file.value) else {
                member_unknown.extend((id != *excluded).then_some(id));
                continue;
            };
            let is_down = match record.phase {
                RebootPhase::Draining | RebootPhase::Leaving => {
                    counts_as_down(&id, &record, file.modified_index)
                }
                RebootPhase::Back | RebootPhase::Checking => !record.is_unlocked(holders.contains(&id)),
                _ => false,
            };
            if is_down && record.store_member_id.is_none() && id != *excluded {
                member_unknown.insert(id.clone());
            }
            rebooting.insert(id, record.store_member_id.filter(|_| is_down));
        }
        // FleetLock clients can hold a slot without a reboot record.
        member_unknown.extend(holders.into_iter().filter(|id| id != excluded && !rebooting.contains_key(id)));
        let mut down = self.store_members_on_machines(&member_unknown).await?;
        rebooting.remove(excluded);
        down.extend(rebooting.into_values().flatten());
        Ok(down)
    }

    /// Returns the ids of the store members on `machines`.
    async fn store_members_on_machines(
        &self,
        machines: &BTreeSet<MachineId>,
    ) -> Result<BTreeSet<String>, RebootError> {
        if machines.is_empty() {
            return Ok(BTreeSet::new());
        }
        let cache = self.machines.get().await?;
        let infos = cache.infos.iter().filter(|info| machines.contains(&info.id));
        let addresses: BTreeSet<IpAddr> =
            infos.flat_map(|info| &info.addresses).filter_map(|text| text.parse().ok()).collect();
        let members: Vec<MemberInfo> =
            self.context.client.members().await.map_err(RebootError::store("list the store members"))?;
        Ok(member_ids_at_addresses(&members, &addresses).await)
    }
}

/// Like [`health::check_quorum`]. The only voter, on the machine `id`, must also stay while another machine would stop units for
/// want of the store.
pub(crate) async fn check_departure(
    client: &Client,
    id: &MachineId,
    voters: &[StoreMemberHealth],
    rebooting: &BTreeSet<String>,
) -> Result<Result<(), String>, RebootError> {
    if matches!(voters, [only] if only.may_be_local()) {
        let leases = client
            .read_tree(LEASE_GUARDS_DIR)
            .await
            .map_err(RebootError::store("read the machines' leases"))?;
        if let Some(other) =
            leases.files.keys().filter_map(|key| parse_lease_guard_key(key)).find(|it| it != id)
        {
            return Ok(Err(format!(
                "without the store's only voter, {other} would stop its OnPartition=stop units; {}",
                health::SMALL_STORE_ADVICE
            )));
        }
    }
    Ok(health::check_quorum(voters, rebooting))
}
