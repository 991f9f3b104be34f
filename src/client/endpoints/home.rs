//! Spreads the daemons' connections over the store's members. Each daemon picks a *home* endpoint and returns to it
//! after a failover. Otherwise a rolling restart of the members could leave all connections on one member.

use std::net::IpAddr;

use url::{Host, Url};

use muster_base::process::source_address_for;
use muster_base::util::backoff::random_below;

use crate::Client;
use crate::response::MemberInfo;

impl Client {
    /// Chooses the endpoint that this client and its clones try first. The choice is an endpoint on this machine if
    /// there is one, and otherwise a random endpoint. Daemons call this before their first request. Without this call,
    /// endpoints are tried in the configured order.
    pub fn choose_preferred_endpoint(&self) {
        self.endpoints
            .set_initial_endpoint_index(choose_endpoint_index(&self.endpoints.urls(), is_on_this_machine));
    }

    /// Switches back to the endpoint that this client chose at startup, after a failover. Does nothing unless that
    /// endpoint is healthy and belongs to one of `members`.
    pub(crate) async fn return_to_initial_endpoint(&self, members: &[MemberInfo]) {
        let Some(home) =
            self.endpoints.initial_endpoint_index().filter(|home| *home != self.endpoints.preferred_index())
        else {
            return;
        };
        let url = self.endpoints.url(home);
        let is_member = members
            .iter()
            .flat_map(|member| &member.client_urls)
            .any(|text| Url::parse(text).as_ref() == Ok(url));
        if is_member && matches!(self.get_raw(url, "/health").await, Ok((200, _))) {
            self.endpoints.record_success(home);
        }
    }
}

/// Returns the position of a random local URL, or of any URL if none is local.
fn choose_endpoint_index(urls: &[Url], is_local: impl Fn(&Url) -> bool) -> usize {
    let local: Vec<usize> = (0..urls.len()).filter(|position| is_local(&urls[*position])).collect();
    if local.is_empty() { random_below(urls.len()) } else { local[random_below(local.len())] }
}

/// Returns whether `url` points to this machine. The check avoids DNS, because a lookup may block. It also avoids
/// netlink, because some Muster services are not allowed to open netlink sockets.
fn is_on_this_machine(url: &Url) -> bool {
    // An address is local if the kernel also chooses it as the source address for reaching it.
    let port = url.port_or_known_default().unwrap_or_default();
    let is_own = |address: IpAddr| {
        address.is_loopback() || source_address_for((address, port).into()) == Some(address)
    };
    match url.host() {
        Some(Host::Ipv4(address)) => is_own(address.into()),
        Some(Host::Ipv6(address)) => is_own(address.into()),
        Some(Host::Domain(name)) => {
            let hostname = nix::unistd::gethostname().unwrap_or_default().to_string_lossy().to_lowercase();
            name == "localhost" || name.split('.').next() == hostname.split('.').next()
        }
        None => false,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn daemons_use_all_members_unless_one_is_local() {
        let urls = ["http://a", "http://b", "http://c"].map(|url| Url::parse(url).unwrap());
        let chosen = |local| -> BTreeSet<usize> {
            (0..1000).map(|_| choose_endpoint_index(&urls, |url| url.host_str() == Some(local))).collect()
        };
        assert_eq!(chosen("elsewhere"), BTreeSet::from([0, 1, 2]));
        assert_eq!(chosen("b"), BTreeSet::from([1]));
    }
}
