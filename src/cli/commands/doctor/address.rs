//! Checks that the setting `agent.address` selects an address of this machine.

use super::Finding;
use crate::agent::presence::address::candidate_addresses;
use crate::cli::Context;
use crate::config::{AddressSelector, AgentFragment};

const ADDRESS_CHECK_NAME: &str = "address";

/// Returns `None` if the setting is missing or invalid. The configuration check reports an invalid one.
pub(super) fn check_announced_address(context: &Context) -> Option<Finding> {
    let text = context.section::<AgentFragment>().ok()?.address?;
    let (selector, local) = (text.parse::<AddressSelector>().ok()?, candidate_addresses());
    let setting = format!("agent.address = \"{text}\"");
    Some(match local.iter().find(|(interface, address)| selector.matches(interface, *address)) {
        Some((interface, _)) => {
            Finding::ok(ADDRESS_CHECK_NAME, format!("{setting} matches an address of {interface}"))
        }
        None if matches!(selector, AddressSelector::Address(_)) => Finding::unknown(
            ADDRESS_CHECK_NAME,
            format!("{setting} is announced but is on no interface; this works only behind NAT"),
        ),
        None => Finding::failed(
            ADDRESS_CHECK_NAME,
            format!("{setting} matches no address, so the default address is announced"),
            "choose an interface or subnet from `ip address`, then restart muster-agent",
        ),
    })
}
