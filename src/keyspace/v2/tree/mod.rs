//! The ordered tree of keys and its expiry index.

mod blob;
mod expiry;
mod key;
mod node;
mod nodes;
mod sibling;
mod ttl;

pub use blob::Blob;
pub(crate) use expiry::Deadlines;
pub use key::Key;
pub use node::{Deadline, NodeKind, NodeWithTtl, TreeNode};
pub(crate) use nodes::{KeyTree, TreeSize};
pub use ttl::Ttl;
