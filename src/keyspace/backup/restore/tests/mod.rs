use muster_base::clock::LogEntryTimestamp;
use muster_format::{self as format, MIN_DATA_VERSION};

use super::*;
use crate::auth::{AuthCommand, PasswordHash};
use crate::backup::{BackupEncoder, BackupInfo, BackupReader};
use crate::v3::V3Record;
use crate::v3::auth::{V3AuthCommand, V3AuthState};
use crate::{AppliedChange, Blob, Command, CommandError, Key, KeyError, Ttl, WriteContent};

mod random;

fn key(path: &str) -> Key {
    Key::parse(path.as_bytes()).unwrap()
}

fn at(seconds: i64) -> LogEntryTimestamp {
    LogEntryTimestamp {
        clock: seconds * NANOS_PER_SECOND,
        wall: (1_700_000_000 + seconds) * NANOS_PER_SECOND,
    }
}

fn set(path: &str, value: &str, ttl: Option<i64>) -> Command {
    let ttl = ttl.map(|seconds| Ttl { nanos: seconds * NANOS_PER_SECOND });
    Command::Set {
        key: key(path),
        dir: false,
        content: WriteContent { value: value.into(), ttl, refresh: false },
    }
}

fn apply(keyspace: &mut Keyspace, command: &Command, seconds: i64) -> Result<AppliedCommand, KeyError> {
    keyspace.apply(command, at(seconds), &mut Vec::new()).map_err(|refusal: CommandError| refusal.error)
}

fn keyspace(commands: &[Command]) -> Keyspace {
    let mut keyspace = Keyspace::new(100);
    for command in commands {
        apply(&mut keyspace, command, 1).unwrap();
    }
    keyspace
}

fn value(keyspace: &Keyspace, path: &str) -> Option<String> {
    let node = keyspace.find(&key(path)).ok()?;
    Some(String::from_utf8_lossy(node.value()).into_owned())
}

/// Returns the chunks and checksum of a backup taken at cluster time `seconds`.
fn backup(keyspace: &Keyspace, seconds: i64) -> (Vec<Vec<u8>>, Digest) {
    let info = BackupInfo {
        cluster_id: 1,
        member_id: 1,
        created_unix_nanos: 0,
        version: String::new(),
        secret_keys: Vec::new(),
    };
    let (mut writer, first) = BackupEncoder::begin(&info, MIN_DATA_VERSION).unwrap();
    let mut reader = BackupReader::default();
    let mut chunks = Vec::new();
    let mut feed = |piece: &[u8]| {
        reader.push(piece);
        while let Some(chunk) = reader.next_chunk().unwrap() {
            chunks.push(chunk.to_vec());
        }
    };
    feed(&first);
    for record in keyspace.snapshot().backup_records(seconds * NANOS_PER_SECOND) {
        if let Some(piece) = writer.push(&record).unwrap() {
            feed(&piece);
        }
    }
    feed(&writer.finish().unwrap());
    let chain = reader.finish().unwrap().chunks_checksum;
    (chunks, chain)
}

/// Returns the commands that restore a backup with the restore id `id`.
fn steps(id: u64, (chunks, chain): &(Vec<Vec<u8>>, Digest)) -> Vec<Command> {
    let commit = RestoreStep::Commit { id, chunks: chunks.len() as u64, chain: *chain };
    let chunk = |(number, chunk): (usize, &Vec<u8>)| RestoreStep::Chunk {
        id,
        number: number as u64,
        records: chunk.as_slice().into(),
    };
    std::iter::once(RestoreStep::Begin { id, version: MIN_DATA_VERSION })
        .chain(chunks.iter().enumerate().map(chunk))
        .chain([commit])
        .map(Command::Restore)
        .collect()
}

/// Returns a keyspace whose backup has several chunks.
fn large_keyspace() -> Keyspace {
    let big = "x".repeat(600_000);
    keyspace(&[
        set("/d/a", &big, None),
        set("/d/b", &big, Some(50)),
        set("/d/e/f", &big, None),
        set("/z", &big, None),
    ])
}

/// Copies the keyspace by encoding and decoding a snapshot.
fn copy_via_snapshot(keyspace: &Keyspace) -> Keyspace {
    let mut copy = Keyspace::new(100);
    for record in keyspace.snapshot().records() {
        let bytes = format::encode(&record).unwrap();
        copy.load_record(format::decode(&bytes).unwrap()).unwrap();
    }
    assert!(copy.snapshot().records().eq(keyspace.snapshot().records()));
    copy
}

#[test]
fn commit_replaces_all_keys_atomically() {
    let saved = keyspace(&[set("/a/x", "old", None), set("/b", "old", None)]);
    let mut target = keyspace(&[set("/a/x", "new", None), set("/c", "new", None)]);
    let steps = steps(7, &backup(&saved, 1));
    let (commit, before) = steps.split_last().unwrap();
    for step in before {
        apply(&mut target, step, 2).unwrap();
        assert_eq!((value(&target, "/a/x").as_deref(), value(&target, "/b")), (Some("new"), None));
        assert_eq!(target.index(), 2);
    }
    assert_eq!(target.staged_key_counts().unwrap().keys, 2);
    apply(&mut target, commit, 2).unwrap();
    assert_eq!(
        (value(&target, "/a/x").as_deref(), value(&target, "/b").as_deref()),
        (Some("old"), Some("old"))
    );
    assert_eq!((value(&target, "/c"), target.staged_key_counts()), (None, None));
}

#[test]
fn restore_advances_the_index_and_clears_the_history() {
    let one = keyspace(&[set("/a", "1", None)]);
    let nine = keyspace(&vec![set("/a", "9", None); 9]);
    for (saved, mut target) in [(&one, keyspace(&vec![set("/b", "", None); 9])), (&nine, keyspace(&[]))] {
        for step in steps(1, &backup(saved, 1)) {
            apply(&mut target, &step, 2).unwrap();
        }
        assert_eq!(target.index(), 10);
        for since in [1, 9, 10] {
            let refused = target.history().next_event(b"/a", true, since, 10).unwrap_err();
            assert_eq!(refused, KeyError::HistoryCleared { oldest: 11, asked: since });
        }
        apply(&mut target, &set("/a", "", None), 3).unwrap();
        assert_eq!(target.history().next_event(b"/a", true, 11, 11).unwrap().unwrap().index, 11);
    }
}

#[test]
fn remaining_ttl_counts_from_the_restore() {
    let saved = keyspace(&[set("/a", "", Some(30)), set("/b", "", Some(5))]);
    // At backup time one key has 21 s left; the other is about to expire.
    let saved = backup(&saved, 10);
    let mut target = keyspace(&[]);
    for step in steps(1, &saved) {
        apply(&mut target, &step, 1000).unwrap();
    }
    let deadline = target.find(&key("/a")).unwrap().deadline.as_deref().copied().unwrap();
    assert_eq!(deadline, Deadline { clock: at(1021).clock, wall: at(1021).wall });
    let mut changes: Vec<AppliedChange> = Vec::new();
    target.apply(&Command::Expire, at(1000), &mut changes).unwrap();
    assert_eq!(changes.iter().map(|c| c.event.key().clone()).collect::<Vec<_>>(), [key("/b")]);
    apply(&mut target, &Command::Expire, 1020).unwrap();
    assert!(value(&target, "/a").is_some());
    apply(&mut target, &Command::Expire, 1021).unwrap();
    assert!(value(&target, "/a").is_none());
}

#[test]
fn a_step_that_is_repeated_takes_effect_once() {
    let mut target = keyspace(&[]);
    let steps = steps(3, &backup(&large_keyspace(), 1));
    assert!(steps.len() > 3, "{} steps", steps.len());
    for step in &steps {
        apply(&mut target, step, 2).unwrap();
        apply(&mut target, step, 2).unwrap();
    }
    apply(&mut target, &set("/later", "kept", None), 3).unwrap();
    let index = target.index();
    for step in &steps {
        assert_eq!(apply(&mut target, step, 4).unwrap().index, index);
    }
    assert_eq!(value(&target, "/later").as_deref(), Some("kept"));
    assert_eq!(
        (target.restored(), target.staged_key_counts()),
        (Some(CompletedRestore { id: 3, index: index - 1 }), None)
    );
}

#[test]
fn missing_or_corrupted_chunk_prevents_the_commit() {
    let saved = backup(&large_keyspace(), 1);
    let mut target = keyspace(&[set("/a", "kept", None)]);
    let good = steps(1, &saved);
    apply(&mut target, &good[0], 2).unwrap();
    let missing = apply(&mut target, &good[2], 2).unwrap_err();
    assert_eq!(missing, RestoreError::OutOfOrder { expected: 0 }.into());
    let early = apply(&mut target, good.last().unwrap(), 2).unwrap_err();
    std::assert_matches!(early, KeyError::Restore(RestoreError::Damaged { .. }));
    let after = apply(&mut target, &good[1], 2).unwrap_err();
    assert_eq!(after, RestoreError::Abandoned.into());

    let mut wrong = saved.clone();
    wrong.1[0] ^= 1;
    let results: Vec<_> = steps(2, &wrong).iter().map(|step| apply(&mut target, step, 2)).collect();
    let (last, before) = results.split_last().unwrap();
    assert!(before.iter().all(Result::is_ok), "{before:?}");
    std::assert_matches!(last, Err(KeyError::Restore(RestoreError::Damaged { .. })));

    for chunk in [b"\xff\xff".as_slice(), b"\x01", &saved.0[1]] {
        apply(&mut target, &Command::Restore(RestoreStep::Begin { id: 3, version: MIN_DATA_VERSION }), 2)
            .unwrap();
        let records = chunk.into();
        let step = Command::Restore(RestoreStep::Chunk { id: 3, number: 0, records });
        let refused = apply(&mut target, &step, 2).unwrap_err();
        std::assert_matches!(refused, KeyError::Restore(RestoreError::Damaged { .. }));
        assert_eq!(target.staged_key_counts(), None);
    }
    assert_eq!((value(&target, "/a").as_deref(), target.index()), (Some("kept"), 1));
}

#[test]
fn deeply_nested_records_are_rejected() {
    let mut record = KeyspaceRecord::Staged(Blob::default());
    for _ in 0..100 {
        record = KeyspaceRecord::Staged(format::encode(&record).unwrap().into());
    }
    let mut target = keyspace(&[]);
    apply(&mut target, &Command::Restore(RestoreStep::Begin { id: 1, version: MIN_DATA_VERSION }), 1)
        .unwrap();
    let records = format::record::push(Vec::new(), &record).unwrap().into();
    let step = Command::Restore(RestoreStep::Chunk { id: 1, number: 0, records });
    assert!(apply(&mut target, &step, 1).is_err());
}

#[test]
fn backup_newer_than_the_cluster_is_rejected_before_staging() {
    let later = Version::new(9, 9);
    let mut target = keyspace(&[set("/a", "kept", None)]);
    let refused =
        apply(&mut target, &Command::Restore(RestoreStep::Begin { id: 1, version: later }), 2).unwrap_err();
    assert_eq!(
        refused,
        RestoreError::ClusterVersionTooLow { needed: later, cluster: MIN_DATA_VERSION }.into()
    );
    assert_eq!(target.staged_key_counts(), None);
}

#[test]
fn new_restore_supersedes_the_one_in_progress() {
    let mut target = keyspace(&[]);
    let (first, second) = (
        steps(1, &backup(&keyspace(&[set("/a", "1", None)]), 1)),
        steps(2, &backup(&keyspace(&[set("/a", "2", None)]), 1)),
    );
    apply(&mut target, &first[0], 1).unwrap();
    apply(&mut target, &second[0], 1).unwrap();
    assert_eq!(apply(&mut target, &first[1], 1).unwrap_err(), RestoreError::Abandoned.into());
    for step in &second[1..] {
        apply(&mut target, step, 1).unwrap();
    }
    assert_eq!(apply(&mut target, first.last().unwrap(), 1).unwrap_err(), RestoreError::Abandoned.into());
    assert_eq!(value(&target, "/a").as_deref(), Some("2"));
}

#[test]
fn staged_restore_is_dropped_on_timeout_or_abort() {
    let saved = backup(&large_keyspace(), 1);
    let mut target = keyspace(&[]);
    let steps = steps(1, &saved);
    apply(&mut target, &steps[0], 10).unwrap();
    apply(&mut target, &steps[1], 30).unwrap();
    assert_eq!(target.next_expiry(), Some(at(90).clock));
    apply(&mut target, &Command::Expire, 89).unwrap();
    assert!(target.staged_key_counts().is_some());
    apply(&mut target, &Command::Expire, 90).unwrap();
    assert_eq!((target.staged_key_counts(), target.next_expiry()), (None, None));

    apply(&mut target, &steps[0], 100).unwrap();
    apply(&mut target, &Command::Restore(RestoreStep::Abort { id: 9 }), 100).unwrap();
    assert!(target.staged_key_counts().is_some());
    apply(&mut target, &Command::Restore(RestoreStep::Abort { id: 1 }), 100).unwrap();
    assert_eq!(target.staged_key_counts(), None);
}

#[test]
fn replica_that_joins_during_a_restore_converges() {
    let steps = steps(1, &backup(&large_keyspace(), 1));
    for joins in 0..=steps.len() {
        let mut old = keyspace(&[set("/a", "x", Some(500))]);
        let (before, after) = steps.split_at(joins);
        for step in before {
            apply(&mut old, step, 2).unwrap();
        }
        let mut joined = copy_via_snapshot(&old);
        for step in after.iter().chain(&[set("/b", "y", None)]) {
            assert_eq!(apply(&mut old, step, 3), apply(&mut joined, step, 3), "joined before {joins}");
        }
        assert!(joined.snapshot().records().eq(old.snapshot().records()), "joined before {joins}");
        assert_eq!(joined.next_expiry(), old.next_expiry());
    }
}

#[test]
fn cluster_created_from_a_backup_keeps_keys_and_remaining_ttls() {
    let saved = keyspace(&[set("/a", "x", Some(30)), set("/b", "y", None)]);
    let (chunks, _) = backup(&saved, 11);
    let fill =
        |take: &mut dyn FnMut(&[u8]) -> Result<(), BackupError>| chunks.iter().try_for_each(|c| take(c));
    let bootstrapped = Keyspace::from_backup::<BackupError>(100, MIN_DATA_VERSION, fill).unwrap();
    let mut bootstrapped = copy_via_snapshot(&bootstrapped);
    assert_eq!((bootstrapped.index(), bootstrapped.history().last_dropped_index()), (3, 3));
    // The new cluster clock continues from the backup's; the wall clock is unrelated.
    let first = LogEntryTimestamp { clock: 11 * NANOS_PER_SECOND, wall: 1_800_000_000 * NANOS_PER_SECOND };
    bootstrapped.apply(&Command::Expire, first, &mut Vec::new()).unwrap();
    let deadline = bootstrapped.find(&key("/a")).unwrap().deadline.as_deref().copied().unwrap();
    assert_eq!(deadline, Deadline { clock: 31 * NANOS_PER_SECOND, wall: 1_800_000_020 * NANOS_PER_SECOND });
    assert_eq!(bootstrapped.next_expiry(), Some(31 * NANOS_PER_SECOND));
    let nothing = Keyspace::from_backup::<BackupError>(100, MIN_DATA_VERSION, |_| Ok(()));
    assert!(nothing.is_err());
}

#[test]
fn restore_replaces_users_and_roles() {
    let user = |name: &str| {
        let name = name.to_string();
        Command::Auth(Box::new(AuthCommand::PutUser {
            name,
            hash: Some(PasswordHash::new("h")),
            roles: None,
        }))
    };
    let saved = keyspace(&[user("root"), Command::Auth(Box::new(AuthCommand::Enable))]);
    let mut target = keyspace(&[user("other")]);
    for step in steps(1, &backup(&saved, 1)) {
        target = copy_via_snapshot(&target);
        apply(&mut target, &step, 2).unwrap();
    }
    assert_eq!(target.auth(), saved.auth());
    assert!(target.auth().is_enabled() && target.auth().user(b"other").is_none());
    for step in steps(2, &backup(&keyspace(&[]), 1)) {
        apply(&mut target, &step, 3).unwrap();
    }
    assert!(!target.auth().is_enabled() && !target.auth().is_initialized());
}

#[test]
fn replaced_and_abandoned_data_is_dropped_later() {
    let saved = keyspace(&[set("/a", "old", None)]);
    let mut target = keyspace(&[set("/a", "new", None), set("/b", "new", None)]);
    let mut defers_drop = |step: &Command, seconds| {
        // A rejected step can defer drops too.
        let _ = apply(&mut target, step, seconds);
        target.take_deferred_drops().is_some()
    };
    let good = steps(1, &backup(&saved, 1));
    assert!(good.iter().take(good.len() - 1).all(|step| !defers_drop(step, 2)));
    assert!(defers_drop(&good[good.len() - 1], 2), "the keys that were replaced");
    let next = steps(2, &backup(&saved, 1));
    assert!(!defers_drop(&next[0], 3));
    assert!(defers_drop(&steps(3, &backup(&saved, 1))[0], 3), "what another restore had staged");
    assert!(defers_drop(&Command::Restore(RestoreStep::Abort { id: 3 }), 3));
    assert!(!defers_drop(&next[0], 3));
    assert!(defers_drop(
        &Command::Restore(RestoreStep::Commit { id: 2, chunks: 9, chain: Digest::default() }),
        3
    ));
    assert!(!defers_drop(&next[0], 3));
    assert!(defers_drop(&set("/c", "", None), 300), "what was abandoned");
}

fn auth(commands: Vec<AuthCommand>) -> impl Iterator<Item = Command> {
    commands.into_iter().map(|command| Command::Auth(Box::new(command)))
}

fn user(name: &str) -> AuthCommand {
    AuthCommand::CreateUser { name: name.into(), hash: Some(PasswordHash::new("x")), roles: vec![] }
}

#[test]
fn restore_keeps_the_current_ca_revocations_and_machine_users() {
    let mut saved = keyspace(&[
        set("/muster/certificates/authority", "old", None),
        set("/muster/certificates/admissions/1", "removed since", Some(900)),
        set("/muster/tokens/a", "used up since", Some(900)),
        set("/muster/units/web", "old", None),
    ]);
    for command in auth(vec![user("ann"), user("machine:gone")]) {
        apply(&mut saved, &command, 1).unwrap();
    }
    let mut target = keyspace(&[
        set("/muster/certificates/authority", "new", None),
        set("/muster/certificates/barred/1", "it was removed", Some(900)),
        set("/muster/tokens/b", "", None),
        set("/muster/units/web", "new", None),
    ]);
    for command in auth(vec![user("root"), user("machine:new"), AuthCommand::Enable]) {
        apply(&mut target, &command, 1).unwrap();
    }
    for step in steps(1, &backup(&saved, 1)) {
        apply(&mut target, &step, 101).unwrap();
    }
    let value_at = |path| value(&target, path);
    assert_eq!(value_at("/muster/units/web").as_deref(), Some("old"));
    assert_eq!(value_at("/muster/certificates/authority").as_deref(), Some("new"));
    assert_eq!(value_at("/muster/certificates/barred/1").as_deref(), Some("it was removed"));
    for gone in ["/muster/certificates/admissions/1", "/muster/tokens/a", "/muster/tokens/b"] {
        assert_eq!(value_at(gone), None, "{gone}");
    }
    let revocation = target.find(&key("/muster/certificates/barred/1")).unwrap();
    assert_eq!(revocation.deadline.as_ref().unwrap().seconds_left(101 * NANOS_PER_SECOND), 800);
    let users: Vec<&str> = target.auth().users().map(|(name, _)| name).collect();
    assert_eq!(users, ["ann", "machine:new", "root"]);
    assert!(target.auth().is_enabled(), "auth stays enabled");
    copy_via_snapshot(&target);
}

/// Returns a keyspace with a CA and the given v3 users. With a user root, `is_enabled` turns v3 auth on.
fn keyspace_with_v3_users(names: &[&str], is_enabled: bool) -> Keyspace {
    let mut state = V3AuthState::default();
    for name in names {
        state.apply(&V3AuthCommand::AddUser { name: (*name).into(), hash: None }).unwrap();
    }
    if is_enabled {
        state.apply(&V3AuthCommand::GrantRole { user: "root".into(), role: "root".into() }).unwrap();
        state.apply(&V3AuthCommand::Enable).unwrap();
    }
    let mut keyspace = keyspace(&[set("/muster/certificates/authority", "ca", None)]);
    keyspace.v3.load_record(V3Record::Auth(state.into())).unwrap();
    keyspace
}

#[test]
fn another_member_commits_a_restore_whose_v3_users_are_already_merged() {
    for (saved, expected) in
        [(&[][..], &["new", "root"][..]), (&["machine:gone", "old", "root"], &["new", "old", "root"])]
    {
        let mut target = keyspace_with_v3_users(&["new", "root"], true);
        let mut steps = steps(1, &backup(&keyspace_with_v3_users(saved, false), 1));
        let Some(Command::Restore(commit)) = steps.pop() else { panic!("no commit") };
        for step in steps {
            apply(&mut target, &step, 2).unwrap();
        }
        let damaged = RestoreStep::Commit { id: 1, chunks: 1, chain: Digest::default() };
        assert_eq!(target.v3_auth_restore_chunk(&damaged), None);
        let chunk = target.v3_auth_restore_chunk(&commit).unwrap();
        apply(&mut target, &Command::Restore(chunk), 2).unwrap();

        let mut other = copy_via_snapshot(&target);
        assert_eq!(other.v3_auth_restore_chunk(&commit), None);
        assert_eq!(other.commit_with_v3_auth_chunk(&damaged), None);
        let commit = other.commit_with_v3_auth_chunk(&commit).unwrap();
        apply(&mut other, &Command::Restore(commit), 2).unwrap();
        let merged = other.v3.auth();
        assert_eq!(merged.user_names().collect::<Vec<_>>(), expected);
        assert!(merged.is_enabled() && merged.user("root").unwrap().is_root());
    }
}
