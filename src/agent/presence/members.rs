//! Updates the store endpoints in the agent's client and in the machine's configuration file when the members change.
//! The agent does this because it runs on every machine and may write the file.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use url::Url;

use muster_base::util::error_chain::format_error_chain;
use muster_client::{Client, MemberInfo};
use muster_enrollment::{EnrollmentDir, EnrollmentError, EnrollmentFile, update_endpoints};
use muster_model::records::store_nodes::STORE_NODES_KEY;
use muster_model::records::token::DEFAULT_STORE_MEMBER_COUNT;

const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// Interval for one [`POLL_INTERVAL`] after a machine has been admitted as one of the first members.
const JOIN_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the store endpoints in this machine's generated configuration file up to date, until `stop` is cancelled. Does
/// not change a file that was written manually or that belongs to another cluster. `configured` lists the endpoints with
/// which the agent started.
pub async fn track_members(client: Client, configured: Vec<Url>, stop: CancellationToken) {
    let directory = EnrollmentDir::system().ok();
    let (mut is_own_config, mut is_small, mut joins_until) = (false, false, Instant::now());
    let mut admissions = client.watch(STORE_NODES_KEY, false, None);
    loop {
        // Keep the endpoints while the store is unreachable.
        if let (Ok(members), Some(directory)) = (client.refresh_endpoints().await, &directory) {
            is_small =
                members.iter().filter(|it| !it.client_urls.is_empty()).count() < DEFAULT_STORE_MEMBER_COUNT;
            match save_endpoints(directory, &configured, &members, &mut is_own_config) {
                Ok(true) => {
                    tracing::info!(
                        members = members.len(),
                        "updated the store endpoints in the configuration"
                    )
                }
                Ok(false) => {}
                Err(error) => {
                    tracing::warn!(
                        error = format_error_chain(&error),
                        "cannot update the store endpoints in the configuration; retrying"
                    )
                }
            }
        }
        let interval =
            if is_small && Instant::now() < joins_until { JOIN_POLL_INTERVAL } else { POLL_INTERVAL };
        // Until it knows another member, the first machine cannot do without its own.
        tokio::select! {
            () = stop.cancelled() => return,
            () = sleep(interval) => {}
            Ok(_) = admissions.next(), if is_small && is_own_config => joins_until = Instant::now() + POLL_INTERVAL,
        }
    }
}

/// Writes the client URLs of `members` to this machine's configuration file, and returns whether the file changed.
///
/// Leaves the file alone unless it lists an endpoint of the agent's cluster. `is_own_config` remembers a match across
/// calls, so that the file is still updated after all of the listed members have been replaced.
fn save_endpoints(
    directory: &EnrollmentDir,
    configured: &[Url],
    members: &[MemberInfo],
    is_own_config: &mut bool,
) -> Result<bool, EnrollmentError> {
    let config = directory.read(EnrollmentFile::Config)?.unwrap_or_default();
    *is_own_config |= is_same_cluster(&config, configured, members);
    Ok(*is_own_config && update_endpoints(directory, members)?)
}

/// Returns whether the configuration file text `config` lists an endpoint of the cluster that the agent uses. The file
/// describes the cluster that this machine joined, but `--config` or `--endpoints` may point the agent at another one.
fn is_same_cluster(config: &str, configured: &[Url], members: &[MemberInfo]) -> bool {
    let Ok(config) = toml::from_str::<toml::Table>(config) else { return false };
    let listed = config.get("client").and_then(|client| client.get("endpoints")?.as_array());
    let advertised =
        members.iter().flat_map(|member| &member.client_urls).filter_map(|url| Url::parse(url).ok());
    let known: Vec<Url> = advertised.chain(configured.iter().cloned()).collect();
    listed
        .into_iter()
        .flatten()
        .filter_map(|url| Url::parse(url.as_str()?).ok())
        .any(|url| known.contains(&url))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_must_share_an_endpoint_with_the_agents_cluster() {
        let (own, other) = ("https://a:2379", "https://b:2379");
        let config = format!("[client]\nendpoints = ['{own}']\n");
        let is_same = |configured: &str, advertised: &str| {
            let member = MemberInfo { client_urls: vec![advertised.into()], ..MemberInfo::default() };
            is_same_cluster(&config, &[Url::parse(configured).unwrap()], &[member])
        };
        assert!(!is_same(other, other));
        assert!(is_same(own, other), "the members were replaced");
        assert!(is_same(other, own), "the agent connects through a proxy");
    }
}
