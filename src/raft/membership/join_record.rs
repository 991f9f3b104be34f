//! Durable bootstrap state of a member: its data directory id, accepted proposal and join record.

use std::collections::BTreeMap;
use std::io;

use serde::{Deserialize, Serialize};

use super::bootstrap_decision::BootstrapProposal;
use crate::metadata_store::{MemberIdentity, MetadataStore};
use crate::types::Peer;

const DATA_DIR_ID_KEY: &str = "folder";

const ACCEPTED_PROPOSAL_KEY: &str = "charter";

const JOIN_RECORD_KEY: &str = "admission";

/// Durable record that this member has bootstrapped or joined a cluster. It is written before Raft first starts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRecord {
    pub identity: MemberIdentity,
    /// Random id chosen when the cluster was bootstrapped.
    #[serde(rename = "incarnation")]
    pub bootstrap_id: u64,
    /// Maps each member id to that member's data directory id, as of the time when this node joined. The node uses this
    /// map to verify peers until it has caught up with the log.
    #[serde(rename = "folders")]
    pub data_dir_ids: BTreeMap<u64, u64>,
    /// Whether this member took part in bootstrapping the cluster.
    #[serde(rename = "founds")]
    pub took_part_in_bootstrap: bool,
    /// Members with which to initialize Raft. The map is empty if the node gets its membership from a snapshot or from
    /// an existing cluster.
    #[serde(rename = "founders")]
    pub initial_members: BTreeMap<u64, Peer>,
}

/// Returns the data directory's random id, generating and durably storing it on first use.
pub(crate) fn data_dir_id(store: &MetadataStore) -> io::Result<u64> {
    if let Some(data_dir_id) = store.read(DATA_DIR_ID_KEY)? {
        return Ok(data_dir_id);
    }
    let data_dir_id = crate::random_id()?;
    store.write(DATA_DIR_ID_KEY, &data_dir_id)?;
    Ok(data_dir_id)
}

pub(crate) fn accepted_proposal(store: &MetadataStore) -> io::Result<Option<BootstrapProposal>> {
    Ok(store.read::<Option<BootstrapProposal>>(ACCEPTED_PROPOSAL_KEY)?.flatten())
}

/// Durably stores the accepted proposal; `None` withdraws the acceptance.
pub(crate) fn save_accepted_proposal(
    store: &MetadataStore,
    proposal: Option<&BootstrapProposal>,
) -> io::Result<()> {
    store.write(ACCEPTED_PROPOSAL_KEY, &proposal)
}

pub(crate) fn read(store: &MetadataStore) -> io::Result<Option<JoinRecord>> {
    store.read(JOIN_RECORD_KEY)
}

/// Durably stores the join record.
pub(crate) fn write(store: &MetadataStore, record: &JoinRecord) -> io::Result<()> {
    store.write(JOIN_RECORD_KEY, record)
}
