//! Fuzz targets for the peer protocol; see `tests/fuzz`.

use openraft::EntryPayload;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio_util::bytes::BytesMut;
use tokio_util::codec::Decoder;

use muster_format::CURRENT_VERSION;
use muster_keyspace::batch;

use super::handshake::{
    HandshakeRequest, HandshakeResponse, PREFACE, check_preface, check_response, negotiate_version,
};
use super::identity::{KnownPeer, PeerIdentity};
use super::wire::{
    MAX_HANDSHAKE_FRAME_BYTES, PeerRequest, PeerResponse, decode, encode, handshake_codec,
    response_for_decode_error,
};
use crate::cluster_version::ClusterVersion;

/// Fuzzes the preface and the handshake frames of both sides.
pub fn hello(input: &[u8]) {
    let Some((preface, frames)) = input.split_first_chunk::<{ PREFACE.len() }>() else { return };
    assert_eq!(check_preface(preface).is_ok(), preface == PREFACE);
    let (mut codec, mut frames) = (handshake_codec(), BytesMut::from(frames));
    let (me, versions) =
        (PeerIdentity { cluster: 1, member: 2, ..PeerIdentity::default() }, ClusterVersion::before_join());
    while let Ok(Some(frame)) = codec.decode(&mut frames) {
        assert!(frame.len() <= MAX_HANDSHAKE_FRAME_BYTES);
        if let Some(hello) = check_round_trip::<HandshakeRequest>(&frame) {
            let known = KnownPeer { data_dir_id: Some(3), start_epochs: [4, 5], has_lost_entries: false };
            let _ = (negotiate_version(&hello, &versions), me.check_peer(&hello.identity, known));
        }
        if let Some(response) = check_round_trip::<HandshakeResponse>(&frame) {
            let _ = check_response(response, &versions);
        }
    }
}

/// Decodes `input` as a request frame and as a response frame.
pub fn message(input: &[u8]) {
    check_round_trip::<PeerResponse>(input);
    match check_round_trip::<PeerRequest>(input) {
        Some(PeerRequest::Propose { commands, .. }) => drop(batch::decode(&commands)),
        Some(PeerRequest::Append { entries, .. }) => {
            for entry in entries.entries {
                if let EntryPayload::Normal(proposal) = entry.payload {
                    let _ = batch::decode(&proposal.commands);
                }
            }
        }
        _ => {}
    }
}

/// Checks that a decodable frame survives re-encoding and stays within about twice its size.
fn check_round_trip<T: Serialize + DeserializeOwned>(frame: &[u8]) -> Option<T> {
    let (number, message) = decode::<T>(frame.into()).ok()?;
    let message = message.inspect_err(|error| drop(response_for_decode_error(error))).ok()?;
    let written = encode(number, &message, CURRENT_VERSION).expect("encode the decoded value");
    assert!(written.len() <= 2 * frame.len() + 64, "{} bytes became {}", frame.len(), written.len());
    let (_, again) = decode::<T>((&*written).into()).expect("it has a number");
    let again = encode(number, &again.expect("decode the message"), CURRENT_VERSION)
        .expect("encode the message again");
    assert_eq!(again, written);
    Some(message)
}
