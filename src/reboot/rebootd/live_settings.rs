//! rebootd's settings: the local ones, completed by the group's policy in the store.

use std::sync::Arc;

use tokio::sync::{Mutex, watch};

use muster_client::Client;
use muster_config::{RebootPolicy, RebootdFragment, RebootdSettings};
use muster_model::records::reboot::PolicyStatus;

use crate::RebootError;

/// This machine's settings, combined with the group's policy.
#[derive(Clone, Debug)]
pub(crate) struct EffectiveSettings {
    pub settings: Arc<RebootdSettings>,
    /// `None` until the policy has been read.
    pub policy: Option<PolicyStatus>,
    /// Store index of the policy's last change; `None` if there is no policy.
    policy_index: Option<u64>,
}

pub(crate) struct LiveSettings {
    /// The machine's own configuration; `None` if the settings are fixed.
    local: Option<RebootdFragment>,
    current: watch::Sender<EffectiveSettings>,
    /// Keeps an older read from replacing a newer one.
    refresh_mutex: Mutex<()>,
}

impl LiveSettings {
    pub(crate) fn new(settings: RebootdSettings, local: Option<RebootdFragment>) -> Self {
        let current = watch::Sender::new(EffectiveSettings {
            settings: Arc::new(settings),
            policy: None,
            policy_index: None,
        });
        Self { local, current, refresh_mutex: Mutex::default() }
    }

    pub(crate) fn get(&self) -> EffectiveSettings {
        self.current.borrow().clone()
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<EffectiveSettings> {
        self.current.subscribe()
    }

    /// Reads and applies the policy. Returns the store index from which to watch it, or `None` for fixed settings.
    pub(crate) async fn refresh(&self, client: &Client) -> Result<Option<u64>, RebootError> {
        let Some(local) = &self.local else { return Ok(None) };
        let _guard = self.refresh_mutex.lock().await;
        let before = self.get();
        let group = before.settings.group.clone();
        let tree = client
            .read_tree(&group.policy_key())
            .await
            .map_err(RebootError::store("read the reboot policy"))?;
        let file = tree.files.get(&group.policy_key());
        let policy_index = file.map(|file| file.modified_index);
        if before.policy.is_some() && before.policy_index == policy_index {
            return Ok(Some(tree.index));
        }
        let policy =
            file.map_or_else(|| Ok(RebootPolicy::default()), |file| RebootPolicy::from_json(&file.value));
        let (settings, status) = match policy
            .and_then(|policy| Ok((policy.apply(local)?, policy.overridden_keys(local))))
        {
            Ok((settings, overridden)) => {
                if policy_index != before.policy_index {
                    tracing::info!(?overridden, "applied the group's reboot policy");
                }
                (Arc::new(RebootdSettings { group, ..settings }), PolicyStatus { overridden, error: None })
            }
            Err(error) => {
                tracing::error!(%error, "cannot apply the group's reboot policy; only `request --now` reboots this machine");
                (before.settings, PolicyStatus { overridden: Vec::new(), error: Some(error.to_string()) })
            }
        };
        self.current.send_replace(EffectiveSettings { settings, policy: Some(status), policy_index });
        Ok(Some(tree.index))
    }
}
