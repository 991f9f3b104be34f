//! A short-lived cache of the machines that the store knows.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

use muster_base::ids::MachineId;
use muster_cluster::machine_infos;
use muster_cluster::read_machine_infos;
use muster_model::REBOOT_DIR;
use muster_model::records::machine::{MachineInfo, zincati_id};
use muster_model::records::reboot::parse_rebootd_info_key;

use super::context::RebootdContext;
use crate::RebootError;
use crate::host::RebootHost;

const MACHINE_CACHE_TTL: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, Default)]
pub(crate) struct KnownMachines {
    /// Maps each id that a FleetLock client may send to a machine id. A client sends either the machine id itself or the
    /// id that Zincati derives from it.
    pub by_client_id: BTreeMap<MachineId, MachineId>,
    /// Info records of the machines that are currently registered in the store.
    pub infos: Vec<MachineInfo>,
}

impl KnownMachines {
    fn add_machine(&mut self, id: &MachineId) {
        self.by_client_id.insert(id.clone(), id.clone());
        if let Some(alias) = zincati_id(id) {
            self.by_client_id.insert(alias, id.clone());
        }
    }
}

pub(crate) struct KnownMachineCache<H> {
    context: Arc<RebootdContext<H>>,
    /// The machines, with the time at which they were read.
    cached: Mutex<Option<(Instant, KnownMachines)>>,
}

impl<H: RebootHost> KnownMachineCache<H> {
    pub(crate) fn new(context: Arc<RebootdContext<H>>) -> Self {
        Self { context, cached: Mutex::default() }
    }

    /// Returns the known machines. Cached briefly, because thousands of clients may call at once.
    pub(crate) async fn get(&self) -> Result<KnownMachines, RebootError> {
        let mut known = self.cached.lock().await;
        if let Some((_, cache)) = known.as_ref().filter(|(read, _)| read.elapsed() < MACHINE_CACHE_TTL) {
            return Ok(cache.clone());
        }
        let mut cache = KnownMachines::default();
        cache.add_machine(&self.context.id);
        let store_error = RebootError::store("list the machines");
        let (machines, reboots) = tokio::try_join!(
            read_machine_infos(&self.context.client),
            self.context.client.read_tree(REBOOT_DIR)
        )
        .map_err(store_error)?;
        // Include machines that have a rebootd but no running agent.
        reboots
            .files
            .keys()
            .filter_map(|key| parse_rebootd_info_key(key))
            .for_each(|id| cache.add_machine(&id));
        for info in machine_infos(&machines.files).to_map().into_values() {
            cache.add_machine(&info.id);
            cache.infos.push(info);
        }
        *known = Some((Instant::now(), cache.clone()));
        Ok(cache)
    }
}
