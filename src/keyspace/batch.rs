//! Encoding of the commands in one Raft log entry: the version needed to read them (16 bits, little endian), then one
//! record per command (see [`muster_format`]).

use muster_format::{DecodeError, Version, max_supported_version, record, with_encoding_version};

use super::Command;

const VERSION_PREFIX_BYTES: usize = 2;

/// Estimate used to preallocate the output buffer.
const TYPICAL_COMMAND_BYTES: usize = 64;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    /// A command requires a higher cluster version than the current one.
    #[error(
        "the command needs cluster version {needed}, but the cluster is at {cluster}: upgrade all members"
    )]
    ClusterVersionTooLow { needed: Version, cluster: Version },
    /// A newer version of Muster wrote the batch.
    #[error("it needs Muster {needed} or later, but this binary supports only up to {can}")]
    TooNew {
        needed: Version,
        /// Highest version that this process supports.
        can: Version,
    },
    #[error("cannot decode its commands: {0}")]
    Damaged(String),
}

impl From<DecodeError> for BatchError {
    fn from(error: DecodeError) -> Self {
        Self::Damaged(error.to_string())
    }
}

/// Encodes commands for a cluster at version `cluster`.
///
/// # Errors
/// `ClusterVersionTooLow`, or `Damaged` if a command is too large to encode.
pub fn encode(commands: &[Command], cluster: Version) -> Result<Vec<u8>, BatchError> {
    let needed = commands.iter().map(Command::min_version).max().unwrap_or(cluster);
    if needed > cluster {
        return Err(BatchError::ClusterVersionTooLow { needed, cluster });
    }
    // If the batch raises the cluster version, put the new version in its header. A member that does not support that
    // version then stops instead of applying the batch.
    let raised = commands.iter().filter_map(|command| match command {
        Command::RaiseVersion { version } => Some(*version),
        _ => None,
    });
    let version = raised.max().unwrap_or(cluster).max(cluster);
    let capacity = commands.len() * TYPICAL_COMMAND_BYTES;
    let mut bytes = Vec::with_capacity(VERSION_PREFIX_BYTES + capacity);
    bytes.extend_from_slice(&version.number().to_le_bytes());
    with_encoding_version(cluster, || {
        commands.iter().try_fold(bytes, record::push).map_err(|error| BatchError::Damaged(error.to_string()))
    })
}

/// Returns the version needed to decode the batch.
pub fn required_version(bytes: &[u8]) -> Result<Version, BatchError> {
    Ok(split_version(bytes)?.0)
}

/// Returns the batch's version, or `TooNew` if this process does not support it.
pub fn check_version(bytes: &[u8]) -> Result<Version, BatchError> {
    let (needed, can) = (required_version(bytes)?, max_supported_version());
    if needed > can { Err(BatchError::TooNew { needed, can }) } else { Ok(needed) }
}

/// Decodes a batch. Fails as a whole if any command cannot be decoded.
pub fn decode(bytes: &[u8]) -> Result<Vec<Command>, BatchError> {
    let version = check_version(bytes)?;
    let mut rest = split_version(bytes)?.1;
    let count = std::iter::successors(record::split(rest), |(_, after)| record::split(after)).count();
    let mut commands = Vec::with_capacity(count);
    while !rest.is_empty() {
        let (record, after) =
            record::split(rest).ok_or_else(|| BatchError::Damaged("a command is truncated".into()))?;
        let command: Command = muster_format::decode(record)?;
        if command.min_version() > version {
            let since = command.min_version();
            return Err(BatchError::Damaged(format!(
                "a command needs version {since}, but the batch has version {version}"
            )));
        }
        commands.push(command);
        rest = after;
    }
    Ok(commands)
}

fn split_version(bytes: &[u8]) -> Result<(Version, &[u8]), BatchError> {
    let (version, rest) = bytes
        .split_first_chunk::<VERSION_PREFIX_BYTES>()
        .ok_or_else(|| BatchError::Damaged("the version is missing".into()))?;
    Ok((Version::from_number(u16::from_le_bytes(*version)), rest))
}

#[cfg(test)]
mod tests {
    use muster_format::CURRENT_VERSION;

    use super::*;
    use crate::{Key, WriteContent};

    const LATER: Version = Version::new(9, 9);

    fn commands() -> Vec<Command> {
        let key = |text: &str| Key::parse(text.as_bytes()).unwrap();
        let content = WriteContent { value: "one".into(), ..WriteContent::default() };
        vec![
            Command::Set { key: key("/a"), dir: false, content },
            Command::Expire,
            Command::Delete { key: key("/b"), dir: true, recursive: false },
        ]
    }

    #[test]
    fn commands_round_trip_in_order() {
        for commands in [commands(), Vec::new()] {
            let bytes = encode(&commands, CURRENT_VERSION).unwrap();
            assert_eq!(required_version(&bytes), Ok(CURRENT_VERSION));
            assert_eq!(decode(&bytes), Ok(commands));
        }
    }

    #[test]
    fn newer_batch_is_rejected_with_its_required_version() {
        let mut bytes = LATER.number().to_le_bytes().to_vec();
        bytes.extend_from_slice(b"\xff\xff\xff");
        let refused = BatchError::TooNew { needed: LATER, can: max_supported_version() };
        assert_eq!(decode(&bytes), Err(refused.clone()));
        assert!(refused.to_string().contains("needs Muster 9.9"), "{refused}");
    }

    #[cfg(feature = "test-hooks")]
    #[test]
    fn next_version_command_requires_the_next_version() {
        use muster_format::SIMULATED_NEXT_VERSION;
        let remark = [Command::Remark { id: 1, text: "x".into() }];
        let early =
            BatchError::ClusterVersionTooLow { needed: SIMULATED_NEXT_VERSION, cluster: CURRENT_VERSION };
        assert_eq!(encode(&remark, CURRENT_VERSION), Err(early));
        let bytes = encode(&remark, SIMULATED_NEXT_VERSION).unwrap();
        std::assert_matches!(decode(&bytes), Err(BatchError::TooNew { .. }));
        let smuggled = [&CURRENT_VERSION.number().to_le_bytes()[..], &bytes[2..]].concat();
        std::assert_matches!(decode(&smuggled), Err(BatchError::Damaged(_)));
    }

    #[test]
    fn raise_version_command_requires_the_target_version() {
        let raise = [Command::RaiseVersion { version: LATER }];
        let bytes = encode(&raise, CURRENT_VERSION).unwrap();
        assert_eq!(required_version(&bytes), Ok(LATER));
        std::assert_matches!(decode(&bytes), Err(BatchError::TooNew { .. }));
    }

    #[test]
    fn unknown_or_truncated_commands_fail_to_decode() {
        let whole = encode(&commands(), CURRENT_VERSION).unwrap();
        for length in 0..whole.len() {
            let decoded = decode(&whole[..length]);
            let known = decoded.as_ref().map_or(0, Vec::len);
            assert!(decoded.is_err() || known < 3, "{length} bytes");
        }
        let unknown_kind = [&whole[..], &[2, 0, 0, 0, 0xff, 0x01]].concat();
        let error = decode(&unknown_kind).unwrap_err().to_string();
        assert!(error.contains("unknown kind 255"), "{error}");
        // Expire has no fields.
        let unknown_field = [&whole[..2], &[2, 0, 0, 0, 7, 1]].concat();
        let error = decode(&unknown_field).unwrap_err().to_string();
        assert!(error.contains("bytes of unknown fields"), "{error}");
    }
}
