//! Reads and writes the patch records of one reboot group. All reads are linearizable.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use muster_base::ids::MachineId;
use muster_base::util::collect::CollectMap;
use muster_client::{Client, ClientError, DeleteOptions, GetOptions, PutOptions, RecordError};
use muster_model::bounded::Bounded;
use muster_model::records::patch::{
    FrozenPackages, PATCH_DIR, PatchExclusion, PatchReport, RolloutOrder, RolloutRecords,
};
use muster_model::records::reboot::{RebootGroup, RebootRecord, RebootdInfo};
use muster_model::{Key, MACHINES_DIR, ParseRecordError};

#[derive(Debug, thiserror::Error)]
pub enum PatchRecordError {
    #[error("cannot access the patch records: {0}{advice}", advice = if .0.is_denied() { ROLE_ADVICE } else { "" })]
    Store(Box<ClientError>),
    #[error(transparent)]
    Update(Box<RecordError>),
    #[error(transparent)]
    Invalid(#[from] ParseRecordError),
}

pub const ROLE_ADVICE: &str = "; if the built-in roles lack permissions, run `muster role setup` as root";

impl From<ClientError> for PatchRecordError {
    fn from(error: ClientError) -> Self {
        Self::Store(Box::new(error))
    }
}

impl From<RecordError> for PatchRecordError {
    fn from(error: RecordError) -> Self {
        match error {
            RecordError::Store(error) => error.into(),
            RecordError::Invalid(error) => error.into(),
            other => Self::Update(Box::new(other)),
        }
    }
}

impl PatchRecordError {
    pub fn is_denied(&self) -> bool {
        matches!(self, Self::Store(error) if error.is_denied())
    }
}

/// The stored records of one machine of a reboot group.
#[derive(Clone, Debug)]
pub struct PatchMember {
    pub info: RebootdInfo,
    /// Whether the machine's agent is registered. A machine that runs no agent counts as present.
    pub is_present: bool,
    pub reboot: Option<RebootRecord>,
    /// The machine's report on the rollout in question.
    pub report: Option<PatchReport>,
}

impl PatchMember {
    pub fn is_installing(&self) -> bool {
        self.is_present && self.reboot.as_ref().is_some_and(RebootRecord::is_installing)
    }

    /// Says why a rollout leaves the machine out.
    pub fn describe_exclusion(&self, cause: &PatchExclusion, order: &RolloutOrder) -> String {
        match cause {
            PatchExclusion::Held { package, version, expected } if expected.is_empty() => {
                format!("would get {package} {version}, with which a rollout has stopped")
            }
            PatchExclusion::Held { package, version, expected } => {
                format!("would get {package} {version} instead of {expected}")
            }
            PatchExclusion::Absent => "unreachable".into(),
            PatchExclusion::NoDriver => {
                let reason = self.report.as_ref().and_then(|report| {
                    report.unsupported.as_deref().or(report.failure_in(order).map(|failure| &*failure.reason))
                });
                reason.unwrap_or("no patch driver").into()
            }
            PatchExclusion::Unresponsive => "no response; see the log of its muster-rebootd".into(),
            PatchExclusion::Operator if order.is_partial => "not selected".into(),
            PatchExclusion::Operator => "by an operator".into(),
        }
    }
}

#[derive(Clone, Debug)]
pub struct PatchRecords {
    pub client: Client,
    pub group: RebootGroup,
}

impl PatchRecords {
    pub fn new(client: &Client, group: &RebootGroup) -> Self {
        Self { client: client.clone(), group: group.clone() }
    }

    pub fn order_key(&self) -> String {
        self.key("rollout")
    }

    pub fn schedule_key(&self) -> String {
        self.key("schedule")
    }

    pub fn progress_key(&self) -> String {
        self.key("progress")
    }

    pub fn report_key(&self, id: &MachineId) -> String {
        format!("{}/{id}", self.key("machines"))
    }

    pub fn packages_key(&self, id: &MachineId) -> String {
        format!("{}/{id}", self.key("packages"))
    }

    fn key(&self, name: &str) -> String {
        format!("{PATCH_DIR}/{}/{name}", self.group.key_component())
    }

    pub async fn read_rollout(&self) -> Result<RolloutRecords, PatchRecordError> {
        // The order is read last, so that it is no older than the progress, and covers a rollout whose schedule is gone.
        let tree = self.client.read_tree(&self.progress_key()).await?;
        let key = Key::new(self.progress_key());
        let stored = tree.files.get(key.path()).map(|file| key.parse(file)).transpose()?;
        let (progress, progress_index) = stored.map(|it| (it.record, it.index)).unzip();
        let schedules =
            self.read(&self.schedule_key()).await?.map(|(schedules, _)| schedules).unwrap_or_default();
        let (order, order_index) = self.read(&self.order_key()).await?.unzip();
        Ok(RolloutRecords { order, order_index, schedules, progress, progress_index, index: tree.index })
    }

    /// Returns a record with the index of its last change.
    pub async fn read<T: DeserializeOwned>(&self, key: &str) -> Result<Option<(T, u64)>, PatchRecordError> {
        Ok(self.client.read_record(&Key::new(key)).await?.map(|it| (it.record, it.index)))
    }

    /// Writes a record if it was last changed at `prev_index`, or is missing for `None`. Returns whether it was written.
    pub async fn swap(
        &self,
        key: &str,
        prev_index: Option<u64>,
        record: &impl Serialize,
    ) -> Result<bool, PatchRecordError> {
        let prev_exist = prev_index.is_none().then_some(false);
        let options = PutOptions {
            value: Some(json!(record).to_string()),
            prev_index,
            prev_exist,
            ..Default::default()
        };
        match self.client.put(key, &options).await {
            Ok(_) => Ok(true),
            Err(error) if error.is_conflict() => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    pub async fn put(&self, key: &str, record: &impl Serialize) -> Result<(), PatchRecordError> {
        let options = PutOptions { value: Some(json!(record).to_string()), ..Default::default() };
        Ok(self.client.put(key, &options).await.map(drop)?)
    }

    /// Deletes a key, unless it has changed since `prev_index`. Returns whether it was deleted.
    pub async fn remove(&self, key: &str, prev_index: Option<u64>) -> Result<bool, PatchRecordError> {
        match self.client.delete(key, &DeleteOptions { prev_index, ..Default::default() }).await {
            Ok(_) => Ok(true),
            Err(error) if error.is_compare_failed() || error.is_not_found() => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns each machine's report, on whichever rollout.
    pub async fn latest_reports(&self) -> Result<BTreeMap<MachineId, PatchReport>, PatchRecordError> {
        self.list(&self.key("machines")).await
    }

    pub async fn reports(
        &self,
        order: &RolloutOrder,
    ) -> Result<BTreeMap<MachineId, PatchReport>, PatchRecordError> {
        let mut reports = self.latest_reports().await?;
        reports.retain(|_, report| report.belongs_to(order));
        Ok(reports)
    }

    /// Returns each machine's latest frozen updates. They belong to a rollout once the machine reports `Frozen` for it.
    pub async fn packages(&self) -> Result<BTreeMap<MachineId, FrozenPackages>, PatchRecordError> {
        self.list(&self.key("packages")).await
    }

    /// Returns the machines whose rebootd has joined the group.
    pub async fn members(
        &self,
        order: &RolloutOrder,
    ) -> Result<BTreeMap<MachineId, PatchMember>, PatchRecordError> {
        let infos = self.list::<RebootdInfo>(&self.group.rebootd_info_dir()).await?;
        let registered: BTreeSet<String> = child_names(&self.client, MACHINES_DIR).await?.0;
        let mut reboots = self.list(&self.group.records_dir()).await?;
        let mut reports = self.reports(order).await?;
        let member = |(id, info): (MachineId, RebootdInfo)| {
            let needs_agent = info.has_agent || reports.get(&id).is_some_and(|report| report.had_agent);
            let is_present = !needs_agent || registered.contains(id.as_str());
            let member =
                PatchMember { info, is_present, reboot: reboots.remove(&id), report: reports.remove(&id) };
            (id, member)
        };
        Ok(infos.into_iter().map(member).collect_map())
    }

    async fn list<T: DeserializeOwned>(
        &self,
        directory: &str,
    ) -> Result<BTreeMap<MachineId, T>, PatchRecordError> {
        let tree = self.client.read_tree(directory).await?;
        let mut records = BTreeMap::new();
        for (key, file) in &tree.files {
            let Some(id) = key.rsplit('/').next().and_then(|name| name.parse().ok()) else { continue };
            // One machine's invalid record counts as missing. `muster status` names it.
            records.extend(Key::<Bounded<T>>::new(key).parse(file).map(|stored| (id, stored.record.0)));
        }
        Ok(records)
    }
}

/// Returns the names in a store directory, and the store index.
pub async fn child_names(client: &Client, directory: &str) -> Result<(BTreeSet<String>, u64), ClientError> {
    match client.get(directory, &GetOptions::linearizable()).await {
        Ok(response) => {
            let names = response.node.nodes.iter().filter_map(|node| node.key.rsplit('/').next());
            Ok((names.map(Into::into).collect(), response.index))
        }
        Err(error) if error.is_not_found() => {
            Ok((BTreeSet::new(), error.etcd_error().map_or(0, |api| api.index)))
        }
        Err(error) => Err(error),
    }
}
