mod members;
mod naive;

use muster_base::clock::NANOS_PER_SECOND;
use muster_format::{self as format, MIN_DATA_VERSION};

use super::*;

/// A wall clock reading in 2026.
const WALL_NANOS: i64 = 1_790_000_000 * NANOS_PER_SECOND;

fn key(text: &str) -> Key {
    Key::parse(text.as_bytes()).unwrap()
}

fn timestamp_at(secs: i64) -> LogEntryTimestamp {
    LogEntryTimestamp { clock: secs * NANOS_PER_SECOND, wall: WALL_NANOS + secs * NANOS_PER_SECOND }
}

fn content(value: &str) -> WriteContent {
    WriteContent { value: value.into(), ..WriteContent::default() }
}

fn content_with_ttl(value: &str, secs: u64) -> WriteContent {
    WriteContent { ttl: Some(Ttl::from_secs(secs)), ..content(value) }
}

fn set(path: &str, content: WriteContent) -> Command {
    Command::Set { key: key(path), dir: false, content }
}

fn mkdir(path: &str) -> Command {
    Command::Create { key: key(path), dir: true, content: WriteContent::default() }
}

fn rm(path: &str, dir: bool, recursive: bool) -> Command {
    Command::Delete { key: key(path), dir, recursive }
}

struct Fixture {
    keyspace: Keyspace,
    changes: Vec<AppliedChange>,
    time: i64,
}

impl Fixture {
    fn new() -> Self {
        Self { keyspace: Keyspace::new(1000), changes: Vec::new(), time: 0 }
    }

    fn apply(&mut self, command: Command) -> Result<AppliedCommand, CommandError> {
        self.keyspace.apply(&command, timestamp_at(self.time), &mut self.changes)
    }

    fn apply_to_json(&mut self, command: Command) -> String {
        let event = self.apply(command).unwrap().output.event().cloned().unwrap();
        String::from_utf8(event.to_json_line()).unwrap()
    }

    fn apply_err(&mut self, command: Command) -> (u16, String) {
        let refusal = self.apply(command).unwrap_err();
        (refusal.error.code(), String::from_utf8(refusal.error.cause()).unwrap())
    }

    fn get(&self, path: &str, recursive: bool) -> String {
        let clock = self.time * NANOS_PER_SECOND;
        String::from_utf8(
            self.keyspace.start_listing(&key(path), recursive, clock).unwrap().next_chunk(usize::MAX),
        )
        .unwrap()
    }
}

#[test]
fn responses_have_the_etcd_format() {
    let mut f = Fixture::new();
    assert_eq!(
        f.apply_to_json(set("/a", content("1"))),
        "{\"action\":\"set\",\"node\":{\"key\":\"/a\",\"value\":\"1\",\"modifiedIndex\":1,\"createdIndex\":1}}\n"
    );
    assert_eq!(
        f.apply_to_json(set("/a", content("2"))),
        "{\"action\":\"set\",\"node\":{\"key\":\"/a\",\"value\":\"2\",\"modifiedIndex\":2,\"createdIndex\":2},\
         \"prevNode\":{\"key\":\"/a\",\"value\":\"1\",\"modifiedIndex\":1,\"createdIndex\":1}}\n"
    );
    assert_eq!(
        f.apply_to_json(rm("/a", false, false)),
        "{\"action\":\"delete\",\"node\":{\"key\":\"/a\",\"modifiedIndex\":3,\"createdIndex\":2},\
         \"prevNode\":{\"key\":\"/a\",\"value\":\"2\",\"modifiedIndex\":2,\"createdIndex\":2}}\n"
    );
    assert_eq!(f.get("/", false), "{\"action\":\"get\",\"node\":{\"dir\":true}}\n");
}

#[test]
fn listings_nest_and_omit_hidden_keys() {
    let mut f = Fixture::new();
    for path in ["/d/a", "/d/e/x", "/d/_h/y", "/d/f/_z", "/d!"] {
        f.apply(set(path, content("v"))).unwrap();
    }
    let flat = f.get("/d", false);
    let names: Vec<_> = flat.split("\"key\":\"").skip(1).map(|s| s.split('"').next().unwrap()).collect();
    assert_eq!(names, ["/d", "/d/a", "/d/e", "/d/f"]);
    assert_eq!(
        f.get("/d", true),
        "{\"action\":\"get\",\"node\":{\"key\":\"/d\",\"dir\":true,\"nodes\":[\
         {\"key\":\"/d/a\",\"value\":\"v\",\"modifiedIndex\":1,\"createdIndex\":1},\
         {\"key\":\"/d/e\",\"dir\":true,\"nodes\":[\
         {\"key\":\"/d/e/x\",\"value\":\"v\",\"modifiedIndex\":2,\"createdIndex\":2}],\"modifiedIndex\":2,\"createdIndex\":2},\
         {\"key\":\"/d/f\",\"dir\":true,\"modifiedIndex\":4,\"createdIndex\":4}],\
         \"modifiedIndex\":1,\"createdIndex\":1}}\n"
    );
    assert!(f.get("/d/_h", false).contains("/d/_h/y"));
    assert!(f.get("/", true).ends_with("\"createdIndex\":5}]}}\n"));
}

#[test]
fn rejected_commands_return_code_and_cause_and_change_nothing() {
    let mut f = Fixture::new();
    f.apply(set("/f", content("v"))).unwrap();
    f.apply(mkdir("/d")).unwrap();
    f.apply(set("/d/x", content("v"))).unwrap();
    assert_eq!(f.apply_err(set("/f/x", content("v"))), (104, "/f".into()));
    assert_eq!(f.apply_err(set("/d", content("v"))), (102, "/d".into()));
    assert_eq!(f.apply_err(mkdir("/d")), (105, "/d".into()));
    assert_eq!(f.apply_err(rm("/d", false, false)), (102, "/d".into()));
    assert_eq!(f.apply_err(rm("/d", true, false)), (108, "/d".into()));
    assert_eq!(f.apply_err(rm("/m/x/y", false, false)), (100, "/m".into()));
    assert_eq!(f.apply_err(set("/", content("v"))), (107, "/".into()));
    assert_eq!(f.apply_err(Command::Update { key: key("/d"), content: content("v") }), (102, "/d".into()));
    assert_eq!(f.keyspace.index(), 3);
    assert!(f.keyspace.find(&key("/f/x")).is_err());
}

#[test]
fn compare_and_swap_reports_value_mismatch_before_index_mismatch() {
    let mut f = Fixture::new();
    f.apply(set("/a", content("1"))).unwrap();
    let swap = |value: &str, index| Command::CompareAndSwap {
        key: key("/a"),
        compare: CompareCondition { value: Some(value.into()), index },
        content: content("2"),
    };
    assert_eq!(f.apply_err(swap("9", Some(7))), (101, "[9 != 1] [7 != 1]".into()));
    assert_eq!(f.apply_err(swap("1", Some(7))), (101, "[7 != 1]".into()));
    let json = f.apply_to_json(swap("1", Some(1)));
    assert!(json.starts_with("{\"action\":\"compareAndSwap\"") && json.contains("\"createdIndex\":1}"));
}

#[test]
fn swap_on_an_expired_key_is_not_found() {
    let mut f = Fixture::new();
    f.apply(set("/a", content_with_ttl("1", 5))).unwrap();
    f.time = 6;
    let compare = CompareCondition { value: Some("1".into()), index: None };
    let swap = Command::CompareAndSwap { key: key("/a"), compare, content: content("2") };
    assert_eq!(f.apply_err(swap), (100, "/a".into()));
    assert_eq!(f.keyspace.index(), 2, "the expiry takes an index");
}

#[test]
fn keys_expire_in_deadline_order_with_their_descendants() {
    let mut f = Fixture::new();
    f.apply(set("/late", content_with_ttl("", 3))).unwrap();
    f.apply(set("/early", content_with_ttl("", 2))).unwrap();
    f.apply(Command::Create { key: key("/d"), dir: true, content: content_with_ttl("", 4) }).unwrap();
    f.apply(set("/d/x", content_with_ttl("", 9))).unwrap();
    f.changes.clear();
    f.time = 2;
    f.apply(Command::Expire).unwrap();
    assert_eq!(f.changes.len(), 1);
    f.time = 5;
    f.apply(Command::Expire).unwrap();
    let events: Vec<_> =
        f.changes.iter().map(|c| (c.event.action, c.event.key().clone(), c.event.index)).collect();
    assert_eq!(
        events,
        [
            (EventAction::Expire, key("/early"), 5),
            (EventAction::Expire, key("/late"), 6),
            (EventAction::Expire, key("/d"), 7)
        ]
    );
    assert_eq!(f.changes[2].removed_descendants, [key("/d/x")]);
    assert!(f.keyspace.is_empty() && f.keyspace.next_expiry().is_none());
}

#[test]
fn ttl_is_shown_rounded_up_and_overflow_follows_etcd() {
    let mut f = Fixture::new();
    assert!(f.apply_to_json(set("/a", content_with_ttl("", 3))).contains("\"ttl\":3"));
    f.time = 1;
    assert!(f.get("/a", false).contains("\"ttl\":2"));
    assert!(f.apply_to_json(set("/b", content_with_ttl("", u64::MAX))).contains("\"ttl\":-1"));
    assert!(!f.apply_to_json(set("/c", content_with_ttl("", 9_223_372_036))).contains("expiration"));
}

#[test]
fn refresh_keeps_the_value_and_notifies_no_watcher() {
    let mut f = Fixture::new();
    f.apply(set("/a", content_with_ttl("v", 5))).unwrap();
    let refresh = WriteContent { refresh: true, ..content_with_ttl("", 9) };
    let json = f.apply_to_json(Command::Update { key: key("/a"), content: refresh.clone() });
    assert!(json.contains("\"value\":\"v\"") && json.contains("\"ttl\":9"), "{json}");
    assert_eq!(f.keyspace.history().next_event(b"/a", false, 2, 2), Ok(None));
    assert_eq!(f.apply_err(set("/none", refresh.clone())), (100, "/none".into()));
    f.apply(mkdir("/d")).unwrap();
    assert_eq!(f.apply_err(set("/d", refresh.clone())), (102, "/d".into()));
    let json = f.apply_to_json(Command::Update { key: key("/d"), content: refresh });
    assert!(json.contains("\"modifiedIndex\":4,\"createdIndex\":3"), "{json}");
    assert!(f.get("/d", false).contains("\"modifiedIndex\":3,\"createdIndex\":3"));
}

#[test]
fn in_order_keys_are_named_after_the_store_index() {
    let mut f = Fixture::new();
    f.apply(set("/x", content(""))).unwrap();
    let post = |path: &str| Command::CreateInOrder { dir_key: key(path), dir: false, content: content("v") };
    assert!(f.apply_to_json(post("/q")).contains("\"key\":\"/q/00000000000000000002\""));
    assert!(f.apply_to_json(post("/")).contains("\"key\":\"/00000000000000000003\""));
    assert_eq!(f.apply_err(post("/x")), (104, "/x".into()));
}

#[test]
fn only_directory_removal_matches_watches_on_descendants() {
    let mut f = Fixture::new();
    for (path, make) in [("/f", set("/f", content("v"))), ("/d", mkdir("/d"))] {
        f.apply(make).unwrap();
        f.apply(rm(path, true, false)).unwrap();
    }
    let history = f.keyspace.history();
    assert_eq!(history.next_event(b"/f/x", false, 1, 4), Ok(None));
    assert_eq!(history.next_event(b"/d/x", false, 1, 4).unwrap().unwrap().index, 4);
    assert_eq!(history.next_event(b"/dx", false, 1, 4), Ok(None));
}

#[test]
fn compare_failure_reports_non_utf8_values_unchanged() {
    let mut f = Fixture::new();
    f.apply(set("/a", WriteContent { value: b"\xff"[..].into(), ..WriteContent::default() })).unwrap();
    let compare = CompareCondition { value: Some(b"\xc3"[..].into()), index: Some(9) };
    let swap = Command::CompareAndSwap { key: key("/a"), compare, content: content("") };
    let refusal = f.apply(swap).unwrap_err();
    assert_eq!(refusal.error.cause(), b"[\xc3 != \xff] [9 != 1]");
}

#[test]
fn history_finds_the_first_match_and_says_when_it_is_cleared() {
    let mut f = Fixture::new();
    f.keyspace = Keyspace::new(3);
    for n in 1..=5 {
        f.apply(set(&format!("/d/{n}"), content(""))).unwrap();
    }
    let history = f.keyspace.history();
    assert_eq!(history.next_event(b"/d", true, 3, 5).unwrap().unwrap().index, 3);
    assert_eq!(history.next_event(b"/d/5", false, 3, 5).unwrap().unwrap().index, 5);
    assert_eq!(history.next_event(b"/d", false, 3, 5).unwrap(), None);
    assert_eq!(history.next_event(b"/d", true, 2, 5), Err(KeyError::HistoryCleared { oldest: 3, asked: 2 }));
}

#[test]
fn history_byte_limit_and_cleared_index_survive_a_snapshot() {
    let mut f = Fixture::new();
    f.keyspace = Keyspace::new(HistoryLimits { events: 100, bytes: 10_000, v3_bytes: 0 });
    for _ in 1..=20 {
        f.apply(set("/big", content(&"x".repeat(1000)))).unwrap();
    }
    let history = f.keyspace.history();
    assert!(history.bytes() <= 10_000 && history.len() >= 3, "{} in {}", history.bytes(), history.len());
    let oldest = 21 - history.len() as u64;
    assert_eq!(history.oldest_index(20), oldest);
    let cleared = Err(KeyError::HistoryCleared { oldest, asked: oldest - 1 });
    assert_eq!(history.next_event(b"/big", false, oldest - 1, 20), cleared);
    assert_eq!(history.next_event(b"/big", false, oldest, 20).unwrap().unwrap().index, oldest);

    let mut copy = Keyspace::new(1000);
    f.keyspace.snapshot().records().for_each(|record| copy.load_record(record).unwrap());
    assert_eq!(copy.history().oldest_index(20), oldest);

    // A snapshot can hold a shorter history; its receiver reports the missing events as cleared.
    let mut snapshot = f.keyspace.snapshot();
    snapshot.shorten_history(4000);
    let mut copy = Keyspace::new(1000);
    snapshot.records().for_each(|record| copy.load_record(record).unwrap());
    let (length, later) = (copy.history().len() as u64, copy.history().oldest_index(20));
    assert!(length >= 1 && length < f.keyspace.history().len() as u64 && copy.history().bytes() <= 4000);
    assert_eq!(later, 21 - length);
    let cleared = Err(KeyError::HistoryCleared { oldest: later, asked: later - 1 });
    assert_eq!(copy.history().next_event(b"/big", false, later - 1, 20), cleared);
    assert_eq!(copy.find(&key("/big")), f.keyspace.find(&key("/big")));

    f.apply(set("/huge", content(&"x".repeat(100_000)))).unwrap();
    assert_eq!((f.keyspace.history().len(), f.keyspace.history().oldest_index(21)), (1, 21));
}

#[test]
fn size_tracks_writes_and_deletes() {
    let mut f = Fixture::new();
    f.apply(set("/d/a", content_with_ttl("123", 50))).unwrap();
    f.apply(set("/d/b", content("1"))).unwrap();
    assert_eq!((f.keyspace.len(), f.keyspace.ttl_key_count()), (3, 1));
    assert_eq!(f.keyspace.size(), TreeSize { directories: 1, bytes: 2 + 4 + 3 + 4 + 1 });
    f.apply(set("/d/a", content("1"))).unwrap();
    assert_eq!(f.keyspace.size().bytes, 2 + 4 + 1 + 4 + 1);
    f.apply(rm("/d", true, true)).unwrap();
    assert_eq!(f.keyspace.size(), TreeSize::default());
}

#[test]
fn snapshot_is_isolated_and_round_trips() {
    let mut f = Fixture::new();
    f.apply(set("/a/b", content_with_ttl("1", 50))).unwrap();
    let client_urls = vec!["http://x".into()];
    f.apply(Command::Publish {
        id: 7,
        name: "n".into(),
        client_urls,
        version: MIN_DATA_VERSION,
        remark: None,
    })
    .unwrap();
    let snapshot = f.keyspace.snapshot();
    f.apply(set("/a/b", content("2"))).unwrap();
    f.apply(set("/c", content("3"))).unwrap();

    let mut restored = Keyspace::new(1000);
    for record in snapshot.records() {
        let bytes = format::encode(&record).unwrap();
        restored.load_record(format::decode(&bytes).unwrap()).unwrap();
    }
    assert_eq!(restored.index(), 2);
    assert_eq!(restored.next_expiry(), Some(50 * NANOS_PER_SECOND));
    assert_eq!(restored.members().get(7).unwrap().name, "n");
    let json = String::from_utf8(restored.start_listing(&key("/a"), true, 0).unwrap().next_chunk(usize::MAX))
        .unwrap();
    assert!(json.contains("\"value\":\"1\"") && !json.contains("/c"), "{json}");
    assert_eq!(restored.history().next_event(b"/a/b", false, 1, 2).unwrap().unwrap().index, 1);
}

#[test]
fn empty_directories_are_found() {
    let mut f = Fixture::new();
    for key in ["/h/a/1", "/h/b/1/2", "/h/b/1/3", "/h/c/1", "/h/d/_hidden", "/h/file", "/other/x"] {
        f.apply(set(key, content("1"))).unwrap();
    }
    let dir = |path: &str, content| Command::Set { key: key(path), dir: true, content };
    f.apply(dir("/h/ends", content_with_ttl("", 50))).unwrap();
    let found = |f: &Fixture, path| {
        let names = f
            .keyspace
            .snapshot_for_backup()
            .empty_directories(path)
            .map(|key| format!("{key:?}"))
            .collect::<Vec<_>>();
        names.join(" ")
    };
    assert_eq!(found(&f, "/h"), "");
    for gone in ["/h/a/1", "/h/c/1", "/other/x"] {
        f.apply(rm(gone, false, false)).unwrap();
    }
    assert_eq!(found(&f, "/h"), format!("{:?} {:?}", key("/h/a"), key("/h/c")));
    for nothing in ["/h/a", "/h/file", "/missing"] {
        assert_eq!(found(&f, nothing), "", "{nothing}");
    }
}

#[test]
fn history_clone_is_isolated_and_finds_the_same_events() {
    let mut f = Fixture::new();
    f.keyspace = Keyspace::new(600);
    let write = |f: &mut Fixture, n: usize| f.apply(set(&format!("/d/{}", n % 7), content(""))).unwrap();
    for n in 0..1000 {
        write(&mut f, n);
    }
    let (whole, index) = (f.keyspace.history().clone(), f.keyspace.index());
    assert_eq!((whole.len(), whole.oldest_index(index)), (600, 401));
    let parts: Vec<KeyspaceHistory> = (401..=1001).map(|since| whole.clone_since(since)).collect();
    for n in 0..700 {
        write(&mut f, n);
    }
    assert!(whole.iter().map(|event| event.index).eq(401..=1000));
    for (since, part) in (401..=1001).zip(&parts) {
        for path in [&b"/d/3"[..], b"/d/6", b"/none"] {
            assert_eq!(
                part.next_event(path, false, since, index),
                whole.next_event(path, false, since, index),
                "{since}"
            );
        }
        assert!(part.next_event(b"/d", true, 400, index).is_err());
    }
    assert!(f.keyspace.history().iter().map(|event| event.index).eq(1101..=1700));
}

#[test]
fn refresh_and_compare_do_not_copy_large_values() {
    let mut f = Fixture::new();
    let large = WriteContent { value: vec![b'x'; 10 << 20].into(), ..WriteContent::default() };
    let value = large.value.clone();
    f.apply(set("/a", large)).unwrap();
    let refresh = WriteContent { ttl: Some(Ttl::from_secs(100)), refresh: true, ..WriteContent::default() };
    let (mut done, mut refused) = (Vec::new(), Vec::new());
    for n in 0..512 {
        let compare = CompareCondition { value: Some("no".into()), index: Some(u64::MAX - n) };
        let (key, content) = (key("/a"), refresh.clone());
        done.push(match n % 3 {
            0 => f.apply(set("/a", content)),
            1 => f.apply(Command::Update { key, content }),
            _ => f.apply(Command::CompareAndSwap { key, compare: CompareCondition::default(), content }),
        });
        refused.push(f.apply(Command::CompareAndSwap {
            key: self::key("/a"),
            compare,
            content: refresh.clone(),
        }));
    }
    // A batch holds all results at once, so they must share the value.
    for done in done {
        let event = done.unwrap().output.event().cloned().unwrap();
        for view in [&event.node, event.prev.as_ref().unwrap()] {
            assert!(view.node.blob().unwrap().is_shared_with(&value));
        }
    }
    for refused in refused {
        let KeyError::CompareFailed(mismatch) = refused.unwrap_err().error else {
            panic!("expected CompareFailed")
        };
        let values = mismatch.cause_parts().filter_map(|part| match part {
            v2::mismatch::ErrorCauseSegment::Value(value) => Some(value.clone()),
            v2::mismatch::ErrorCauseSegment::Text(_) => None,
        });
        assert!(values.last().unwrap().is_shared_with(&value));
    }
    // Restarting TTLs after a restore does not copy the value either.
    f.keyspace.resume_ttls_after_restore(0);
    assert!(f.keyspace.find(&key("/a")).unwrap().blob().unwrap().is_shared_with(&value));
}

#[test]
fn expiry_proceeds_in_bounded_ordered_batches() {
    let mut f = Fixture::new();
    let total = MAX_EXPIRED_KEYS_PER_SWEEP + MAX_EXPIRED_KEYS_PER_COMMAND + 100;
    for n in 0..total {
        f.apply(set(&format!("/{n:05}"), content_with_ttl("", 5))).unwrap();
    }
    f.time = 6;
    let mut expired = |command: Command| {
        let before = f.changes.len();
        f.apply(command).unwrap();
        let expired = f.changes[before..].iter().filter(|change| change.event.action == EventAction::Expire);
        (expired.map(|change| change.event.key().clone()).collect::<Vec<_>>(), f.keyspace.next_expiry())
    };
    let (beside, left) = expired(set("/a", content("")));
    assert_eq!((beside.len(), left.is_some()), (MAX_EXPIRED_KEYS_PER_COMMAND, true), "more is due");
    let (first, left) = expired(Command::Expire);
    assert_eq!((first.len(), left.is_some()), (MAX_EXPIRED_KEYS_PER_SWEEP, true));
    let (last, left) = expired(Command::Expire);
    assert_eq!((last.len(), left), (100, None));
    let all = [beside, first, last].concat();
    assert!(all.is_sorted_by(|one, next| one.as_bytes() < next.as_bytes()) && all.len() == total);
}
