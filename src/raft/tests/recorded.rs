//! Format compatibility tests. `tests/data/VERSION/*.txt` holds every kind of command, record, entry, request and
//! response, one per line as a label and hex bytes.
//!
//! A version that adds variants or fields gets its own directory with those additions. Recordings of released versions must never change.
//! Re-record an unreleased version with
//! `cargo nextest run --run-ignored only --lib record_what_this_version_writes`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::path::PathBuf;

use futures_util::StreamExt;
use openraft::raft::{AppendEntriesRequest, SnapshotResponse, TransferLeaderRequest, VoteResponse};
use openraft::{EntryPayload, Membership};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio_util::bytes::Bytes;
use tokio_util::codec::FramedRead;

use muster_base::clock::{LogEntryTimestamp, NANOS_PER_SECOND};
use muster_format::{
    self as format, DecodeError, MIN_DATA_VERSION, VERSION_0_2, VERSION_0_4, Version, with_encoding_version,
};
use muster_keyspace::auth::{AuthCommand, PasswordHash, Permissions, StoredRole};
use muster_keyspace::{
    Blob, Command, CompareCondition, Key, Keyspace, KeyspaceRecord, RestoreStep, Ttl, WriteContent, batch,
};

use super::recorded_v3 as v3;
use crate::membership::bootstrap_decision::{BootstrapProposal, BootstrapState, DataDirStatus};
use crate::membership::progress::{MemberProgress, ReplicationProgress};
use crate::peer::handshake::{HandshakeRequest, HandshakeResponse, PREFACE, check_preface};
use crate::peer::identity::{PeerIdentity, PeerRejection, RejectionReason};
use crate::peer::wire::{
    self, AppendResponse, BootstrapInfo, ClusterInfo, PeerRequest, PeerResponse, VoteRequest,
};
use crate::state::snapshot::SnapshotHeader;
use crate::types::encoding::Encode;
use crate::types::{
    BatchId, CommittedLeader, Peer, Proposal, RaftEntry, RaftLogId, RaftMembership, RaftVote,
};

const RECORDED_VERSION: Version = Version::new(0, 1);

const RERECORD_HINT: &str = "what a released version wrote must be read for ever; if this version is not released yet, \
                    record it anew (see the page of this file)";

/// Pairs of label and encoded bytes.
type Lines = Vec<(String, Vec<u8>)>;

/// Returns the version of a recording, whose name is `VERSION/NAME`, or just `NAME` for the first version.
fn split_name(name: &str) -> (Version, &str) {
    name.split_once('/').map_or((RECORDED_VERSION, name), |(version, name)| {
        (Version::parse(version).expect("a version"), name)
    })
}

fn path(name: &str) -> PathBuf {
    let (version, name) = split_name(name);
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(format!("../../tests/data/{version}/{name}.txt"))
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn unhex(text: &str) -> Vec<u8> {
    let digits = |at: usize| u8::from_str_radix(&text[at..at + 2], 16).expect("hexadecimal digits");
    (0..text.len()).step_by(2).map(digits).collect()
}

fn recorded(name: &str) -> Lines {
    let text = std::fs::read_to_string(path(name)).expect("a recorded file");
    let line = |line: &str| line.split_once(' ').map(|(label, digits)| (label.into(), unhex(digits)));
    text.lines().map(|text| line(text).expect("a label and digits")).collect()
}

fn record(name: &str, lines: impl IntoIterator<Item = (String, Vec<u8>)>) {
    let lines = lines.into_iter().map(|(label, bytes)| format!("{label} {}\n", hex(&bytes)));
    std::fs::create_dir_all(path(name).parent().expect("it has a folder")).expect("create the directory");
    std::fs::write(path(name), lines.collect::<String>()).expect("a file");
}

/// Labels each value with its position and the first word of its `Debug` output.
fn labelled<T: Debug>(values: Vec<T>) -> Vec<(String, T)> {
    let label = |(place, value): (usize, T)| {
        let shown = format!("{value:?}");
        let name = shown.split(|c: char| !c.is_alphanumeric()).next().unwrap_or_default();
        // The recordings use the name that this type had in version 0.1.
        let name = if name == "HandshakeRequest" { "Hello" } else { name };
        (format!("{place}-{name}"), value)
    };
    values.into_iter().enumerate().map(label).collect()
}

fn encode_as<T: Serialize>(version: Version, value: &T) -> Vec<u8> {
    with_encoding_version(version, || format::encode(value).expect("it can be encoded"))
}

/// Checks that the recording decodes to `values` and that `values` encode to the recording.
fn assert_matches_recording<T: Serialize + DeserializeOwned + Debug>(name: &str, values: Vec<T>) {
    let recorded = recorded(name);
    let values = labelled(values);
    assert_eq!(recorded.len(), values.len(), "{name}: {RERECORD_HINT}");
    for ((label, bytes), (expected, value)) in recorded.iter().zip(&values) {
        assert_eq!(label, expected, "{name}: {RERECORD_HINT}");
        let read: T =
            format::decode(bytes).unwrap_or_else(|error| panic!("{name} {label}: {error}; {RERECORD_HINT}"));
        assert_eq!(format!("{read:?}"), format!("{value:?}"), "{name}: {RERECORD_HINT}");
        assert_eq!(hex(&encode_as(split_name(name).0, value)), hex(bytes), "{name} {label}: {RERECORD_HINT}");
    }
}

/// Checks that each recorded value decodes and then encodes to the same bytes. The values themselves are not compared,
/// because they depend on how an earlier version behaved.
fn assert_round_trip<T: Serialize + DeserializeOwned>(name: &str) {
    for (label, bytes) in recorded(name) {
        let read: T =
            format::decode(&bytes).unwrap_or_else(|error| panic!("{name} {label}: {error}; {RERECORD_HINT}"));
        assert_eq!(
            hex(&encode_as(split_name(name).0, &read)),
            hex(&bytes),
            "{name} {label}: {RERECORD_HINT}"
        );
    }
}

/// Checks that `values` covers every variant. `more` is the number of variants that only test builds have.
fn assert_all_variants<T: Serialize + DeserializeOwned>(name: &str, values: &[T], more: u8) {
    let kinds: BTreeSet<u8> = values.iter().map(|value| encode_as(VERSION_0_2, value)[0]).collect();
    let count = u8::try_from(kinds.len()).expect("few kinds");
    assert!(kinds.iter().copied().eq(0..count), "{name}: {kinds:?}");
    let unknown = format::decode::<T>(&[count + more]).err();
    assert_eq!(unknown, Some(DecodeError::UnknownKind { kind: u32::from(count + more) }), "{name}");
}

fn key(path: &str) -> Key {
    Key::parse(path.as_bytes()).expect("a key")
}

fn commands() -> Vec<Command> {
    let content = || WriteContent {
        value: "value".into(),
        ttl: Some(Ttl { nanos: 7 * NANOS_PER_SECOND }),
        refresh: false,
    };
    let compare = || CompareCondition { value: Some("old".into()), index: Some(300) };
    let urls = || vec!["http://10.0.0.1:2380".to_string()];
    let key = || key("/dir/key");
    let mut commands = vec![
        Command::Set { key: key(), dir: false, content: content() },
        Command::Create { key: key(), dir: true, content: WriteContent::default() },
        Command::CreateInOrder { dir_key: key(), dir: false, content: content() },
        Command::Update { key: key(), content: WriteContent { refresh: true, ..content() } },
        Command::CompareAndSwap { key: key(), compare: compare(), content: content() },
        Command::Delete { key: key(), dir: true, recursive: true },
        Command::CompareAndDelete { key: key(), compare: compare() },
        Command::Expire,
        Command::Publish {
            id: 1,
            name: "n1".into(),
            client_urls: urls(),
            version: MIN_DATA_VERSION,
            remark: None,
        },
        Command::AddMember { id: 2, peer_urls: urls(), replica: true },
        Command::UpdateMember { id: 2, peer_urls: urls() },
        Command::RemoveMember { id: 2, seen: Some(5) },
        Command::PromoteMember { id: 2 },
        Command::KeepOnlyMember { id: 1, peer_urls: urls() },
        Command::Found { incarnation: 77, folders: BTreeMap::from([(1, 11), (2, 22)]) },
        Command::Introduce { id: 1, folder: 11, run: 1_790_000_000_000_000_000 },
        Command::RaiseVersion { version: MIN_DATA_VERSION },
    ];
    commands.extend(auth_commands().into_iter().map(|command| Command::Auth(Box::new(command))));
    commands.extend(restore_steps().into_iter().map(Command::Restore));
    commands
}

fn auth_commands() -> Vec<AuthCommand> {
    let name = || "name".to_string();
    let hash = || Some(PasswordHash::new("$2a$10$hash"));
    let permissions = || Permissions { read: Some(vec!["/*".into()]), write: None };
    let role = StoredRole { permissions: permissions(), grant: Some(Permissions::default()), revoke: None };
    vec![
        AuthCommand::CreateUser { name: name(), hash: hash(), roles: vec!["role".into()] },
        AuthCommand::PutUser { name: name(), hash: hash(), roles: None },
        AuthCommand::UpdateUser {
            name: name(),
            hash: None,
            grant: vec!["a".into()],
            revoke: vec!["b".into()],
        },
        AuthCommand::DeleteUser { name: "name".into() },
        AuthCommand::CreateRole { name: name(), role },
        AuthCommand::UpdateRole { name: name(), grant: Some(permissions()), revoke: None },
        AuthCommand::DeleteRole { name: "name".into() },
        AuthCommand::Enable,
        AuthCommand::Disable,
    ]
}

fn restore_steps() -> Vec<RestoreStep> {
    let head =
        KeyspaceRecord::Head { index: 5, now: LogEntryTimestamp::default(), members: Default::default() };
    let records = format::record::push(Vec::new(), &head).expect("it can be encoded").into();
    vec![
        RestoreStep::Begin { id: 9, version: MIN_DATA_VERSION },
        RestoreStep::Chunk { id: 9, number: 0, records },
        RestoreStep::Commit { id: 9, chunks: 1, chain: [7; 32] },
        RestoreStep::Abort { id: 9 },
    ]
}

/// Returns records of every kind, from a keyspace that has applied every command.
fn records() -> Vec<KeyspaceRecord> {
    let mut keyspace = Keyspace::new(3);
    let at = |seconds: i64| LogEntryTimestamp {
        clock: seconds * NANOS_PER_SECOND,
        wall: (1_790_000_000 + seconds) * NANOS_PER_SECOND,
    };
    let mut apply = |command: &Command, seconds| {
        // Some commands fail; they exist only to test decoding.
        let _ = keyspace.apply(command, at(seconds), &mut Vec::new());
    };
    commands().iter().for_each(|command| apply(command, 1));
    for path in ["/a", "/a/b", "/c"] {
        let (dir, ttl) = (path == "/a", (path == "/c").then(|| Ttl::from_secs(60)));
        let content = WriteContent { value: Blob::from(path), ttl, refresh: false };
        apply(&Command::Set { key: key(path), dir, content }, 2);
    }
    restore_steps()[..2].iter().for_each(|step| apply(&Command::Restore(step.clone()), 3));
    let mut records: Vec<KeyspaceRecord> = keyspace.snapshot().records().collect();
    records.push(KeyspaceRecord::Past(muster_keyspace::HistoryState {
        last_dropped_index: 4,
        last_restore: Some(muster_keyspace::CompletedRestore { id: 9, index: 8 }),
        backup_clock: Some(6),
    }));
    records
}

fn log_id(index: u64) -> RaftLogId {
    RaftLogId::new(CommittedLeader::new(3), index)
}

fn peer() -> Peer {
    Peer { name: "n1".into(), peer_urls: vec!["http://10.0.0.1:2380".into()] }
}

fn batch_id() -> BatchId {
    BatchId { node: 1, start_epoch: 1_790_000_000_000_000_000, seq: 5 }
}

fn entries() -> Vec<RaftEntry> {
    let commands = Bytes::from(batch::encode(&commands(), RECORDED_VERSION).expect("they can be encoded"));
    let at = LogEntryTimestamp { clock: 12, wall: 34 };
    let membership = Membership::new(vec![BTreeSet::from([1])], BTreeMap::from([(1, peer()), (2, peer())]));
    let payloads = [
        EntryPayload::Blank,
        EntryPayload::Normal(Proposal { proposed_at: at, batch_id: batch_id(), commands }),
        EntryPayload::Membership(membership.expect("a membership")),
    ];
    (7..).zip(payloads).map(|(index, payload)| RaftEntry { log_id: log_id(index), payload }).collect()
}

fn vote_request(last_log_id: Option<RaftLogId>) -> VoteRequest {
    VoteRequest { vote: RaftVote::new(4, 2), last_log_id, is_leadership_transfer: false }
}

fn requests() -> Vec<PeerRequest> {
    let vote = RaftVote::new_committed(3, 1);
    let entries = AppendEntriesRequest {
        vote,
        prev_log_id: Some(log_id(6)),
        entries: entries(),
        leader_commit: Some(log_id(5)),
    };
    vec![
        PeerRequest::Append { clock: 99, entries },
        PeerRequest::Vote(vote_request(Some(log_id(9)))),
        PeerRequest::PreVote(vote_request(None)),
        PeerRequest::Transfer(TransferLeaderRequest::new(vote, 2, Some(log_id(9)))),
        PeerRequest::Chunk { id: 8, offset: 1 << 20, data: Bytes::from_static(b"piece") },
        PeerRequest::Install { id: 8, vote, length: 5 },
        PeerRequest::Propose { ticket: batch_id(), commands: Bytes::from_static(b"commands") },
        PeerRequest::ReadIndex,
        PeerRequest::Introduce { peer_urls: peer().peer_urls },
        PeerRequest::Belong,
        PeerRequest::Progress,
        PeerRequest::MoveLeader { to: Some(2) },
        PeerRequest::Inquire { cluster: 5, member: 1, folder: 11, peer_urls: peer().peer_urls },
        PeerRequest::Enter { member: 1, folder: 11, run: 1_790_000_000_000_000_000, ticket: batch_id() },
    ]
}

fn responses() -> Vec<PeerResponse> {
    let vote = RaftVote::new_committed(3, 1);
    let member = MemberProgress { id: 2, voter: true, matched: Some(8), running: true };
    let progress = ReplicationProgress { leader: 1, last_log_index: 9, members: vec![member] };
    let members = BTreeMap::from([(1, peer())]);
    vec![
        PeerResponse::Append(AppendResponse::Success),
        PeerResponse::Append(AppendResponse::PartialSuccess(Some(log_id(8)))),
        PeerResponse::Append(AppendResponse::Conflict),
        PeerResponse::Append(AppendResponse::HigherVote(vote)),
        PeerResponse::Vote(VoteResponse::new(vote, Some(log_id(8)), true)),
        PeerResponse::Transfer(Ok(())),
        PeerResponse::Transfer(Err("busy".into())),
        PeerResponse::Chunk,
        PeerResponse::Installed(SnapshotResponse::new(vote)),
        PeerResponse::Proposed,
        PeerResponse::ReadIndex(300),
        PeerResponse::NotLeader(Some(2)),
        PeerResponse::Failed("why".into()),
        PeerResponse::Introduced(ClusterInfo { cluster: 5, member: Some(1), members }),
        PeerResponse::Belongs,
        PeerResponse::Dismissed(peer_rejection()),
        PeerResponse::Progress(progress),
        PeerResponse::Moved(Ok(2)),
        PeerResponse::Moved(Err("why".into())),
        PeerResponse::Unknown { kind: 99, version: MIN_DATA_VERSION },
        PeerResponse::Word { cluster: 5, word: BootstrapState::Blank { folder: 22 } },
        PeerResponse::Word {
            cluster: 5,
            word: BootstrapState::Bound { charter: bootstrap_proposal(), begun: true },
        },
        PeerResponse::Word {
            cluster: 5,
            word: BootstrapState::Founded {
                incarnation: 77,
                you: DataDirStatus::Unintroduced,
                seat: Some(1),
            },
        },
        PeerResponse::Entered(BootstrapInfo { incarnation: 77, folders: data_dir_ids() }),
        PeerResponse::NotEntered(DataDirStatus::Other),
        PeerResponse::NoQuorum,
    ]
}

fn data_dir_ids() -> BTreeMap<u64, u64> {
    BTreeMap::from([(1, 11), (2, 22)])
}

fn bootstrap_proposal() -> BootstrapProposal {
    BootstrapProposal { incarnation: 77, by: 1, folders: data_dir_ids() }
}

fn peer_rejection() -> PeerRejection {
    PeerRejection { refusal: RejectionReason::OtherFounding(77), by: 2, leading: true }
}

fn peer_identity() -> PeerIdentity {
    let run = 1_790_000_000_000_000_000;
    PeerIdentity { cluster: 5, member: 1, incarnation: 77, folder: 11, run, previous: 0 }
}

fn hello() -> HandshakeRequest {
    let (lowest, highest) = (RECORDED_VERSION, RECORDED_VERSION);
    HandshakeRequest {
        identity: peer_identity(),
        target_id: 2,
        min_version: lowest,
        max_version: highest,
        cluster_version: RECORDED_VERSION,
    }
}

fn hello_responses() -> Vec<HandshakeResponse> {
    let reason = "the cluster is at version 0.2".to_string();
    vec![
        HandshakeResponse::Agreed { version: RECORDED_VERSION, card: peer_identity() },
        HandshakeResponse::Refused { why: reason, needed: Some(Version::new(0, 2)) },
        HandshakeResponse::Unwelcome(peer_rejection()),
    ]
}

/// Encodes `messages` as frames, numbered from `from`.
fn framed<T: Serialize + Debug>(from: u64, messages: Vec<T>) -> Lines {
    let frame = |(number, (label, message)): (u64, (String, T))| {
        let frame = wire::encode(number, &message, RECORDED_VERSION).expect("it can be encoded");
        let length = u32::try_from(frame.len()).expect("a small frame");
        (label, [&length.to_be_bytes(), &frame[..]].concat())
    };
    (from..).zip(labelled(messages)).map(frame).collect()
}

/// Returns the client's and the server's side of a peer connection.
fn conversation() -> [(&'static str, Lines); 2] {
    let mut calling = vec![("preface".to_string(), PREFACE.to_vec())];
    calling.extend(framed(0, vec![hello()]));
    calling.extend(framed(1, requests()));
    let mut called = framed(0, hello_responses());
    called.extend(framed(1, responses()));
    [("calling", calling), ("called", called)]
}

fn commands_of_0_4() -> Vec<Command> {
    vec![Command::RaiseIndex { past: 300 }, Command::RaiseRevision { past: 70_000 }]
}

fn records_of_0_4() -> Vec<KeyspaceRecord> {
    vec![KeyspaceRecord::RaisedIndex(301)]
}

#[test]
fn recorded_commands_decode() {
    // The test hook `Remark` is not recorded.
    assert_all_variants("commands", &[commands(), v3::commands(), commands_of_0_4()].concat(), 1);
    assert_all_variants("commands on users and roles", &auth_commands(), 0);
    assert_all_variants("steps of a restore", &restore_steps(), 0);
    assert_all_variants("v3 requests", &v3::requests(), 0);
    assert_all_variants("commands on v3 users and roles", &v3::auth_commands(), 0);
    assert_all_variants("senders of v3 requests", &v3::principals(), 0);
    assert_matches_recording("commands", commands());
    assert_matches_recording("0.2/commands", v3::commands());
    assert_matches_recording("0.4/commands", commands_of_0_4());
}

#[test]
fn recorded_snapshot_and_backup_records_decode() {
    assert_all_variants("records", &[records(), v3::records(), records_of_0_4()].concat(), 0);
    assert_all_variants("v3 records", &v3::v3_records(), 0);
    assert_matches_recording("0.4/records", records_of_0_4());
    assert_round_trip::<KeyspaceRecord>("0.2/records");
    assert_round_trip::<KeyspaceRecord>("records");
}

#[test]
fn recorded_log_entries_decode_with_their_commands() {
    assert_matches_recording("entries", entries().iter().map(Encode::to_encoded).collect());
    for (label, bytes) in recorded("entries") {
        let entry: RaftEntry = crate::log::store::decode(&bytes, "entry").expect("an entry");
        if let EntryPayload::Normal(proposal) = entry.payload {
            assert_eq!(batch::decode(&proposal.commands), Ok(commands()), "{label}");
        }
    }
}

/// Decodes a recorded stream, skipping the first `greetings` frames.
async fn read_stream<T: DeserializeOwned>(mut stream: &[u8], greetings: usize) -> Vec<T> {
    if stream.starts_with(PREFACE) {
        stream = &stream[PREFACE.len()..];
    }
    let mut frames = FramedRead::new(stream, wire::codec());
    let mut messages = Vec::new();
    for number in 0.. {
        let Some(frame) = frames.next().await else { break };
        if number < greetings {
            continue;
        }
        let (_, message) = wire::decode(frame.expect("a frame")).expect("a message");
        messages.push(message.unwrap_or_else(|error| panic!("message {number}: {error}; {RERECORD_HINT}")));
    }
    messages
}

#[tokio::test]
async fn recorded_peer_messages_decode() {
    assert_all_variants("requests", &requests(), 0);
    assert_all_variants("answers", &responses(), 0);
    assert_all_variants("answers to a hello", &hello_responses(), 0);
    let streams = conversation().map(|(name, written)| {
        let recorded = recorded(name);
        assert_eq!(recorded, written, "{name}: {RERECORD_HINT}");
        recorded.into_iter().flat_map(|(_, bytes)| bytes).collect::<Vec<u8>>()
    });
    let [calling, called] = &streams;
    check_preface(calling.first_chunk().expect("a preface")).expect("the protocol of this version");
    let (_, greeting) = &framed(0, vec![hello()])[0];
    let hellos: Vec<HandshakeRequest> = read_stream(&calling[PREFACE.len()..][..greeting.len()], 0).await;
    assert_eq!(hellos, [hello()]);
    let greeting = framed(0, hello_responses()).iter().map(|(_, bytes)| bytes.len()).sum();
    let read: Vec<HandshakeResponse> = read_stream(&called[..greeting], 0).await;
    assert_eq!(read, hello_responses());
    let read: Vec<PeerRequest> = read_stream(calling, 1).await;
    assert_eq!(format!("{read:?}"), format!("{:?}", requests()));
    let read: Vec<PeerResponse> = read_stream(called, hello_responses().len()).await;
    assert_eq!(format!("{read:?}"), format!("{:?}", responses()));
}

fn joint_membership() -> Membership<u64, Peer> {
    let members = BTreeMap::from([1, 2, 3].map(|id| (id, peer())));
    Membership::new(vec![BTreeSet::from([1]), BTreeSet::from([1, 2])], members).expect("a membership")
}

/// Requests with the values of Raft's fields that [`requests`] lacks.
fn more_requests() -> Vec<PeerRequest> {
    let vote = RaftVote::new_committed(3, 1);
    let joint = RaftEntry { log_id: log_id(0), payload: EntryPayload::Membership(joint_membership()) };
    let entries = AppendEntriesRequest { vote, prev_log_id: None, entries: vec![joint], leader_commit: None };
    vec![
        PeerRequest::Append { clock: -1, entries },
        PeerRequest::Vote(VoteRequest { is_leadership_transfer: true, ..vote_request(Some(log_id(9))) }),
        PeerRequest::Transfer(TransferLeaderRequest::new(vote, u64::MAX, None)),
    ]
}

fn more_responses() -> Vec<PeerResponse> {
    vec![
        PeerResponse::Append(AppendResponse::PartialSuccess(None)),
        PeerResponse::Vote(VoteResponse::new(RaftVote::new(4, 2), None, false)),
    ]
}

fn snapshot_headers() -> Vec<SnapshotHeader> {
    let membership = RaftMembership::new(Some(log_id(7)), joint_membership());
    let header = |last_log_id, membership| SnapshotHeader {
        last_log_id,
        membership,
        deduplicator: Default::default(),
    };
    vec![header(Some(log_id(9)), membership), header(None, RaftMembership::default())]
}

/// These were recorded while openraft 0.10.0-alpha.37 serialized its own types, as in every release up to 0.2.
#[test]
fn raft_values_keep_the_encoding_of_the_releases() {
    assert_matches_recording("0.2/raft/requests", more_requests());
    assert_matches_recording("0.2/raft/responses", more_responses());
    assert_matches_recording("0.2/raft/snapshot-headers", snapshot_headers());
    let votes = [RaftVote::new(4, 2), RaftVote::new_committed(3, 1)];
    assert_matches_recording("0.2/raft/votes", votes.iter().map(Encode::to_encoded).collect());
    assert_matches_recording("0.2/raft/log-ids", vec![log_id(300).to_encoded()]);
}

/// Rewrites this version's recordings; see the module documentation.
#[test]
#[ignore = "it writes tests/data anew, which only a version may that is not released"]
fn record_what_this_version_writes() {
    fn lines<T: Serialize + Debug>(values: Vec<T>) -> Lines {
        labelled(values).into_iter().map(|(label, value)| (label, encode_as(VERSION_0_4, &value))).collect()
    }
    record("0.4/commands", lines(commands_of_0_4()));
    record("0.4/records", lines(records_of_0_4()));
}
