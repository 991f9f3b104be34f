//! Reads, sets and removes a reboot group's policy.

use muster_client::{Client, ClientError, PutOptions};
use muster_cluster::patch::ROLE_ADVICE;
use muster_config::{Config, ConfigError, RebootPolicy, RebootdFragment, RebootdSettings, SettingsListing};
use muster_model::records::reboot::RebootGroup;
use muster_reboot::RebootError;
use muster_reboot::lock::RebootLock;

#[derive(Debug, thiserror::Error)]
pub enum RebootPolicyError {
    #[error("cannot access the reboot policy: {0}{advice}", advice = if .0.is_denied() { ROLE_ADVICE } else { "" })]
    Store(#[from] ClientError),
    #[error("{0}; run `muster reboot policy set` or `rm`")]
    Invalid(#[from] ConfigError),
    #[error(transparent)]
    Group(#[from] RebootError),
}

pub async fn read_policy(
    client: &Client,
    group: &RebootGroup,
) -> Result<Option<RebootPolicy>, RebootPolicyError> {
    let stored = client.read_value(&group.policy_key()).await?;
    Ok(stored.map(|file| RebootPolicy::from_json(&file.value)).transpose()?)
}

pub async fn set_policy(
    client: &Client,
    group: &RebootGroup,
    policy: &RebootPolicy,
) -> Result<(), RebootPolicyError> {
    RebootLock::new(client.clone(), group).require_group_exists().await?;
    client
        .put(&group.policy_key(), &PutOptions { value: Some(policy.to_json()), ..Default::default() })
        .await?;
    Ok(())
}

/// Returns whether the group had a policy.
pub async fn remove_policy(client: &Client, group: &RebootGroup) -> Result<bool, RebootPolicyError> {
    Ok(client.delete_if_present(&group.policy_key(), false).await?)
}

/// Lists this machine's settings, including those from its group's policy. If the policy cannot be read, the listing
/// says so.
pub async fn list_settings(config: &Config, client: Result<&Client, String>) -> SettingsListing {
    let policy = async {
        let local = config
            .section::<RebootdFragment>()
            .and_then(RebootdSettings::try_from)
            .map_err(|error| error.to_string())?;
        read_policy(client?, &local.group).await.map_err(|error| error.to_string())
    };
    let policy: Result<Option<RebootPolicy>, String> = policy.await;
    let mut listing = SettingsListing::new(config, &policy.clone().unwrap_or_default().unwrap_or_default());
    listing.warnings.extend(policy.err().map(|error| format!("the reboot policy is left out: {error}")));
    listing
}
