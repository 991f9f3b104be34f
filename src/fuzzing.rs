//! Fuzz targets, one for each parser of untrusted input. A target panics if the parser does or an invariant is violated.
//! `contrib/fuzz` runs them under libFuzzer; the tests here replay and mutate the corpus in `tests/data/fuzz`. Normal
//! builds omit this module.

use crate::cli;
use crate::client;
use crate::config;
use crate::dashboard;
use crate::keyspace;
use crate::model;
use crate::raft;
use crate::reboot;
use crate::schedule;
use crate::store;
use crate::trust;

pub type FuzzTarget = fn(&[u8]);

/// Declares the fuzz targets and a corpus test for each.
macro_rules! targets {
    ($($name:ident: $target:path, $words:literal;)*) => {
        /// Name, function and description of every fuzz target.
        pub const TARGETS: &[(&str, FuzzTarget, &str)] = &[$((stringify!($name), $target, $words)),*];

        #[cfg(test)]
        mod known_inputs_and_mutations_of_them_do_no_harm {
            use super::*;

            $(
                #[test]
                fn $name() {
                    tests::try_known_inputs(stringify!($name), $target);
                }
            )*
        }
    };
}

targets! {
    backup: keyspace::fuzz_test::backup, "backups";
    certificate: trust::fuzz_test::certificate, "what a caller's certificate says, and whether it is let in";
    command: keyspace::fuzz_test::command, "commands in the log, and what they do to the keys";
    command_line: model::fuzz_test::command_line, "commands of health checks and recovery actions";
    condition: model::fuzz_test::condition, "conditions in unit files and of `muster wait`";
    config: config::fuzz_test::config, "configuration files and variables";
    dns_answer: client::srv::fuzz_test::dns_answer, "SRV records";
    etcd_config: cli::compat::etcd::fuzz_test::config_file, "etcd's YAML configuration file";
    forwarded_for: dashboard::fuzz_test::forwarded_for, "X-Forwarded-For headers of dashboard requests";
    identity: raft::fuzz_test::identity, "what a member knows of itself: version, watermark, id";
    log_segment: raft::fuzz_test::log_segment, "segments of the log, damaged and forged ones";
    patch_driver: reboot::patch::driver::fuzz_freeze_output, "the output of patch drivers";
    peer_hello: raft::fuzz_test::peer_hello, "what comes to the peer port before anybody is known";
    peer_message: raft::fuzz_test::peer_message, "what members say to each other";
    record: schedule::fuzz_test::record, "records of the helpers, and what the engine makes of them";
    request: store::http::fuzz_test::request, "requests of clients, with their forms and other bodies";
    revocation_list: trust::fuzz_test::revocation_list, "lists of revoked certificates";
    signing_request: trust::fuzz_test::signing_request, "what a machine wants signed that joins";
    snapshot: raft::fuzz_test::snapshot, "snapshots";
    token: trust::fuzz_test::token, "join tokens";
    url: model::fuzz_test::url, "URLs of notification channels, and ping URLs";
    unit_file: model::fuzz_test::unit_file, "unit files";
}

/// Splits `input` into chunks, each of which is preceded by a length byte. If the length is 255 or exceeds the remaining
/// input, the chunk is all of the remaining input.
pub fn split_into_chunks(input: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = input;
    std::iter::from_fn(move || {
        let (length, after) = rest.split_first()?;
        let length = if *length == u8::MAX { after.len() } else { after.len().min((*length).into()) };
        let (piece, after) = after.split_at(length);
        rest = after;
        Some(piece)
    })
}

/// Splits a little-endian `u64` off the start of `input`, padding short input with zeros.
pub fn split_off_u64(input: &[u8]) -> (u64, &[u8]) {
    let (digits, rest) = input.split_at(input.len().min(8));
    (digits.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte)), rest)
}

#[cfg(test)]
#[path = "fuzzing_test.rs"]
mod tests;
