//! Replicated membership state: the member list and the members' published attributes.

mod attributes;
mod list;

pub(crate) use attributes::{MemberAttributeMap, MemberAttributes};
pub use list::{MAX_PEER_URLS_BYTES, MemberEntry, MemberError, MemberList};
