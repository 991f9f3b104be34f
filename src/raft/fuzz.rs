//! Fuzz targets for disk and peer input; see `tests/fuzz`.

use std::collections::BTreeMap;

use muster_format::FileFormatError;

use super::data_version;
use super::log::fuzz::watermark;
use super::membership::bootstrap_decision::BootstrapProposal;
use super::membership::join_record::JoinRecord;
use super::metadata_store::{MemberIdentity, decode_value};
use super::peer::identity::RejectionReason;

pub use super::log::fuzz::log_segment;
pub use super::peer::fuzz::{hello as peer_hello, message as peer_message};
pub use super::state::fuzz::snapshot;

/// Fuzzes the `version` file, the watermark and the metadata values.
pub fn identity(input: &[u8]) {
    if let Ok(version) = data_version::parse(input) {
        assert_eq!(FileFormatError::check_version(version), Ok(()));
    }
    watermark(input);
    let _ = decode_value::<MemberIdentity>("identity", input);
    let _ = decode_value::<u64>("run", input);
    let _ = decode_value::<BTreeMap<u64, u64>>("runs", input);
    let _ = decode_value::<Option<RejectionReason>>("dismissed", input);
    let _ = decode_value::<Option<BootstrapProposal>>("bound", input);
    let _ = decode_value::<JoinRecord>("admission", input);
}
