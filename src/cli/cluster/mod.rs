//! `muster init`, `muster join` and `muster leave`: this machine becomes part of a cluster, and ceases to be.

mod host;
mod init;
mod join;
mod leave;
mod services;
mod voting;

pub(super) use host::Host;
pub(super) use init::Init;
pub(super) use join::Join;
pub(super) use leave::Leave;
pub(super) use services::{reason, wait_until_store_serves};

use futures_util::future::join_all;
use url::Url;

use super::Failure;
use crate::client::{Client, ClientError};
use crate::config::ClientSettings;

/// Tells a person what was done or is waited for. Standard output is kept for what programs read.
macro_rules! progress {
    ($($what:tt)+) => { errln!("{}", format_args!($($what)+)) };
}
pub(super) use progress;

/// Refuses everybody but root, whose files are written.
pub(super) fn expect_root() -> Result<(), Failure> {
    if nix::unistd::geteuid().is_root() {
        return Ok(());
    }
    Err(Failure::usage("only root can do that: it writes /etc/muster and starts units"))
}

/// Whether the cluster does not let this machine in any more: whoever is of it may see its members.
pub(super) fn is_removed<T>(members: &Result<T, ClientError>) -> bool {
    members
        .as_ref()
        .is_err_and(|error| error.is_denied() || matches!(error, ClientError::Declined { status: 403, .. }))
}

/// Whether other nodes of the store do not let this machine in any more. Its own may still answer, and not know why it is alone.
pub(super) async fn is_cut_off(client: &Client) -> bool {
    let ask = async |url| is_removed(&client.at(url).members().await);
    join_all(client.endpoints().into_iter().map(ask)).await.contains(&true)
}

/// What a machine is told that was removed.
pub(super) const REMOVED: &str = "this machine was removed from its cluster: muster leave --force cleans up what is left here, and \
                       muster join with a new token brings it back";

/// URLs that were written down before.
fn urls(texts: &[String]) -> Result<Vec<Url>, Failure> {
    texts.iter().map(|text| Url::parse(text).map_err(|e| Failure::new(format!("{text}: {e}")))).collect()
}

fn client(settings: &ClientSettings) -> Result<Client, Failure> {
    Client::new(settings).map_err(Failure::new)
}
