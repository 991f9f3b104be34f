//! Copies keys from one store to another.

mod v2;
mod v3;

pub use v2::{CopiedTree, write_tree};
pub use v3::{CopiedKeys, RangeMirror, copy_range};

use crate::V3ClientError;

#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    #[error("cannot read the source store: {0}")]
    Read(V3ClientError),
    #[error("the keys were copied, but cannot be read back: {0}")]
    ReadBack(V3ClientError),
    #[error("cannot write {key}: {reason}")]
    Write { key: String, reason: String },
    #[error("cannot grant lease {0:x}: {1}")]
    Grant(i64, V3ClientError),
    #[error(
        "the keys were copied, but new in-order keys in {directory}/ would sort before them; raise this store's index \
         with `muster backup FILE` and `muster restore FILE --bump-revision {source_index} --mark-compacted`"
    )]
    IndexTooLow { directory: String, source_index: u64 },
    /// The watch of a mirror or one of its transactions has failed.
    #[error(transparent)]
    Replay(V3ClientError),
}
