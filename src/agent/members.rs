//! Updates the store endpoints in the agent's client and in the machine's configuration file when the members change.
//! The agent does this because it runs on every machine and may write the file.

use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::chain::format_error_chain;
use crate::client::Client;
use crate::enrollment::{EnrollmentDir, update_endpoints};

const POLL_INTERVAL: Duration = Duration::from_secs(60);

/// Polls the member list until `stop` and saves the endpoints. Manual configuration is left unchanged.
pub async fn track_members(client: Client, stop: CancellationToken) {
    let directory = EnrollmentDir::system().ok();
    loop {
        // Keep the endpoints while the store is unreachable.
        if let (Ok(members), Some(directory)) = (client.refresh_endpoints().await, &directory) {
            match update_endpoints(directory, &members) {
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
                        "cannot update the store endpoints in the configuration"
                    )
                }
            }
        }
        if stop.run_until_cancelled(tokio::time::sleep(POLL_INTERVAL)).await.is_none() {
            return;
        }
    }
}
