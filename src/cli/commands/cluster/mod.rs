//! `muster init`, `muster join` and `muster leave`: add this machine to a cluster or remove it.

mod host;
mod init;
mod join;
mod leave;
mod promotion;
mod services;

pub(in crate::cli) use host::LocalMachine;
pub(in crate::cli) use init::Init;
pub(in crate::cli) use join::Join;
pub(in crate::cli) use leave::Leave;
pub(in crate::cli) use services::{last_error_line, wait_until_store_ready};

use futures_util::future::join_all;
use url::Url;

use crate::cli::Failure;
use crate::client::{Client, ClientError};
use crate::config::ClientSettings;

/// Prints a progress message to standard error. Standard output is reserved for results.
macro_rules! progress {
    ($($what:tt)+) => { errln!("{}", format_args!($($what)+)) };
}
pub(in crate::cli) use progress;

pub(in crate::cli) fn require_root() -> Result<(), Failure> {
    if nix::unistd::geteuid().is_root() {
        return Ok(());
    }
    Err(Failure::usage("run this command as root: it writes to /etc/muster and starts units"))
}

/// Returns whether a request for the member list was denied. Every machine in the cluster may list the members, so a
/// denial means that this machine was removed.
pub(in crate::cli) fn indicates_machine_removed<T>(members: &Result<T, ClientError>) -> bool {
    members
        .as_ref()
        .is_err_and(|error| error.is_denied() || matches!(error, ClientError::Http { status: 403, .. }))
}

/// Returns whether any store member rejects this machine as removed from the cluster. Asks every endpoint, because the
/// local store node may not know of the removal yet.
pub(in crate::cli) async fn is_rejected_by_members(client: &Client) -> bool {
    let is_rejected_by = async |url| indicates_machine_removed(&client.with_endpoint(url).members().await);
    join_all(client.endpoints().into_iter().map(is_rejected_by)).await.contains(&true)
}

pub(in crate::cli) const MACHINE_REMOVED_MESSAGE: &str = "this machine was removed from its cluster: run `muster leave --force` to clean up, then `muster join` with a new \
 token to rejoin";

fn parse_urls(texts: &[String]) -> Result<Vec<Url>, Failure> {
    texts.iter().map(|text| Url::parse(text).map_err(|e| Failure::new(format!("{text}: {e}")))).collect()
}

fn create_client(settings: &ClientSettings) -> Result<Client, Failure> {
    Ok(Client::new(settings)?)
}
