//! The journal with real files, fed from a keyspace without Raft.

use std::path::Path;
use std::time::{Duration, Instant};

use muster_base::clock::LogEntryTimestamp;
use muster_config::JournalLimits;
use muster_keyspace::{Command, Key, Keyspace, Ttl, WriteContent};
use muster_model::erasure::{ErasureRequest, Erasures};
use muster_model::journal::{
    JournalChange, JournalEntry, JournalQuery, JournalSelector, journal_topics_for_unit,
};

use super::recorder::now_millis;
use super::{Journal, JournalReadPermissions};

const DAY_MILLIS: i64 = 86_400_000;
const LIMITS: JournalLimits = JournalLimits { max_bytes: 1 << 30, max_age: Duration::from_secs(90 * 86_400) };

struct Node {
    keyspace: Keyspace,
    journal: Journal,
    /// Milliseconds since 1970.
    time: i64,
}

fn key(path: &str) -> Key {
    Key::parse(path.as_bytes()).unwrap()
}

fn set(path: &str, value: &str) -> Command {
    Command::Set {
        key: key(path),
        dir: false,
        content: WriteContent { value: value.into(), ..Default::default() },
    }
}

fn disk_usage(path: &Path) -> u64 {
    let size = |entry: std::fs::DirEntry| {
        if entry.path().is_dir() {
            disk_usage(&entry.path())
        } else {
            entry.metadata().map_or(0, |it| it.len())
        }
    };
    std::fs::read_dir(path).into_iter().flatten().flatten().map(size).sum()
}

impl Node {
    fn start(directory: &Path, limits: JournalLimits, keyspace: Keyspace) -> Self {
        let journal = Journal::start(directory.join("journal"), 1, limits, Vec::new()).unwrap();
        journal.recorder().record_initial_keyspace(&keyspace);
        Self { keyspace, journal, time: now_millis() }
    }

    fn apply(&mut self, commands: &[Command]) {
        let at = LogEntryTimestamp { clock: self.time * 1_000_000, wall: self.time * 1_000_000 };
        let mut changes = Vec::new();
        let results: Vec<_> =
            commands.iter().map(|command| self.keyspace.apply(command, at, &mut changes)).collect();
        self.journal.recorder().record_commands(at, commands.iter().zip(&results), &changes);
    }

    /// Waits without a timeout until the writer has written all queued entries.
    async fn wait_for_writer(&self) {
        while matches!(self.journal.current_view().await, Err(super::JournalReadError::Busy)) {}
    }

    async fn read(&self, mut query: JournalQuery) -> Vec<JournalEntry> {
        self.wait_for_writer().await;
        let mut entries = Vec::new();
        loop {
            let page = self.journal.read(query.clone(), JournalReadPermissions::default()).await.unwrap();
            entries.extend(page.entries);
            let Some(next) = page.next else { return entries };
            query.continue_from(next);
        }
    }
}

#[tokio::test]
async fn replayed_watches_equal_those_from_memory() {
    let directory = tempfile::tempdir().unwrap();
    let mut node = Node::start(directory.path(), LIMITS, Keyspace::new(10_000));
    for number in 0..900_u64 {
        let path = ["/a/x", "/a/y", "/a/_hidden", "/b", "/a/d/z"][(number * number % 7 % 5) as usize];
        let content = |refresh| WriteContent { value: "".into(), ttl: Some(Ttl::from_secs(2)), refresh };
        node.time += 300;
        node.apply(&[match number % 13 {
            0 => Command::Delete { key: key("/a"), dir: true, recursive: true },
            1 | 2 => Command::Update { key: key(path), content: content(number % 2 == 0) },
            _ => set(path, &number.to_string().repeat(number as usize % 40 * 50)),
        }]);
        if number % 100 == 0 {
            node.wait_for_writer().await;
        }
    }
    node.wait_for_writer().await;
    let index = node.keyspace.index();
    for (path, recursive) in [("", true), ("/a", true), ("/a", false), ("/a/d/z", false), ("/never", false)] {
        for start in (1..=index).step_by(23) {
            let expected =
                node.keyspace.history().next_event(path.as_bytes(), recursive, start, index).unwrap();
            let replay = node.journal.replay_watch(path.as_bytes(), recursive, start, 1).await.unwrap();
            assert_eq!(
                replay.events.first().map(|it| it.to_json_line()),
                expected.map(|it| it.to_json_line())
            );
        }
    }
}

#[tokio::test]
async fn pages_in_both_orders_hold_each_entry_once_with_its_user() {
    let directory = tempfile::tempdir().unwrap();
    let mut node = Node::start(directory.path(), LIMITS, Keyspace::new(1));
    let author = |name: Option<&str>| Command::Author { user: name.map(String::from) };
    for _ in 0..150 {
        node.apply(&[
            author(Some("ann")),
            set("/a", &"x".repeat(2000)),
            author(None),
            set("/a", "y"),
            set("/b", "z"),
        ]);
    }
    let query = JournalQuery { limit: 7, ..JournalQuery::for_key("/a", false) };
    let mut entries = node.read(query.clone()).await;
    assert_eq!(entries.len(), 300);
    assert!(entries.chunks(2).all(|pair| pair[0].user.as_deref() == Some("ann") && pair[1].user.is_none()));
    entries.reverse();
    assert_eq!(node.read(JournalQuery { newest_first: true, ..query }).await, entries);
}

#[tokio::test]
async fn a_snapshot_leaves_a_gap_that_no_watch_crosses() {
    let directory = tempfile::tempdir().unwrap();
    let mut node = Node::start(directory.path(), LIMITS, Keyspace::new(1));
    node.apply(&[set("/a", "1")]);
    node.keyspace.apply(&set("/a", "2"), LogEntryTimestamp::default(), &mut Vec::new()).unwrap();
    node.journal.recorder().record_snapshot(2);
    node.apply(&[set("/a", "3")]);
    let entries = node.read(JournalQuery::for_key("/a", false)).await;
    assert!(matches!(entries[1].change, JournalChange::Gap { after_index: 1, .. }), "{entries:?}");
    assert!(matches!(&entries[2].change, JournalChange::Key(it) if it.prev_value.as_deref() == Some("2")));
    assert!(node.journal.replay_watch(b"/a", false, 2, 1).await.is_none());
    assert_eq!(node.journal.replay_watch(b"/a", false, 3, 1).await.unwrap().events.len(), 1);
}

#[tokio::test]
async fn a_refresh_that_removes_the_ttl_is_not_taken_for_damage() {
    let directory = tempfile::tempdir().unwrap();
    let mut node = Node::start(directory.path(), LIMITS, Keyspace::new(1));
    let content = WriteContent { value: "".into(), ttl: Some(Ttl::from_secs(10_000_000_000)), refresh: true };
    node.apply(&[set("/a", "1"), Command::Update { key: key("/a"), content }, set("/a", "2")]);
    let entries = node.read(JournalQuery::for_key("/a", false)).await;
    assert_eq!(entries.iter().map(|entry| entry.index).collect::<Vec<_>>(), [1, 3]);
}

#[tokio::test]
async fn the_size_limit_drops_the_oldest_changes() {
    for (value_bytes, batch) in [(1 << 20, 1), (500_000, 1), (20_000, 25)] {
        let directory = tempfile::tempdir().unwrap();
        let limits = JournalLimits { max_bytes: 16 << 20, ..LIMITS };
        let mut node = Node::start(directory.path(), limits, Keyspace::new(1));
        for _ in 0..24 {
            node.apply(&vec![set("/a", &"x".repeat(value_bytes)); batch]);
            node.wait_for_writer().await;
            let used = disk_usage(directory.path());
            assert!(used <= limits.max_bytes, "{used} bytes on disk with values of {value_bytes}");
        }
        let entries = node.read(JournalQuery::for_key("/a", false)).await;
        assert!(entries.len() < 24 * batch && entries.last().unwrap().index == node.keyspace.index());
        assert!(node.journal.replay_watch(b"/a", false, entries[0].index - 1, 1).await.is_none());
    }
}

#[tokio::test]
async fn a_crash_loop_takes_less_room_than_its_records_and_a_short_reach_is_reported() {
    let directory = tempfile::tempdir().unwrap();
    let mut node =
        Node::start(directory.path(), JournalLimits { max_bytes: 16 << 20, ..LIMITS }, Keyspace::new(1));
    let (key, now, mut written) = ("/muster/machines/m1/units/crash.service", node.time, 0);
    for restart in 0..20_000 {
        node.time = now - (20_000 - restart) * 1000;
        let state = format!(
            r#"{{"load":"loaded","active":"active","sub":"running","result":"success","hash":"742a6145fb9d352e7c3e287810ac90a7c0472e14","main_pid":{restart},"crash_loop":{{"restarts":{restart},"last_exit":"exit status 1"}},"sent":{}}}"#,
            node.time
        );
        node.apply(&[set(key, &state)]);
        written += state.len() as u64;
        if restart % 60 == 0 {
            node.wait_for_writer().await;
        }
    }
    assert_eq!(node.read(JournalQuery::for_key(key, false)).await.len(), 20_000);
    assert!(disk_usage(directory.path()) < written, "{} bytes for {written}", disk_usage(directory.path()));
    let reach = node.journal.current_view().await.unwrap().short_reach.unwrap();
    assert!((20_000..reach.configured_seconds).contains(&reach.seconds), "{reach:?}");
}

#[tokio::test]
async fn a_full_part_is_closed_and_opens_again_for_readers() {
    let directory = tempfile::tempdir().unwrap();
    let mut node =
        Node::start(directory.path(), JournalLimits { max_bytes: 96 << 20, ..LIMITS }, Keyspace::new(1));
    while !directory.path().join("journal/00000002").exists() {
        node.apply(&[set("/a", &"x".repeat(500_000))]);
        node.wait_for_writer().await;
    }
    let deadline = Instant::now() + Duration::from_secs(60);
    while std::fs::File::open(directory.path().join("journal/00000001/db")).unwrap().try_lock().is_err() {
        assert!(Instant::now() < deadline, "the full part is still open");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let read_all = async || node.read(JournalQuery::for_key("/a", false)).await.len() as u64;
    assert_eq!(tokio::join!(read_all(), read_all()), (node.keyspace.index(), node.keyspace.index()));
}

#[tokio::test]
async fn the_age_limit_drops_old_changes() {
    let directory = tempfile::tempdir().unwrap();
    let mut node = Node::start(directory.path(), LIMITS, Keyspace::new(1));
    for days_ago in [91, 89, 0] {
        node.time = now_millis() - days_ago * DAY_MILLIS;
        node.apply(&[set("/a", "x")]);
        node.wait_for_writer().await;
    }
    let entries = node.read(JournalQuery::for_key("/a", false)).await;
    assert_eq!(entries.iter().map(|entry| entry.index).collect::<Vec<_>>(), [2, 3]);
}

#[tokio::test]
async fn erasure_reaches_closed_parts_and_survives_a_crash_during_the_swap() {
    let directory = tempfile::tempdir().unwrap();
    let mut node = Node::start(directory.path(), LIMITS, Keyspace::new(1));
    for days_ago in [40, 20, 0] {
        node.time = now_millis() - days_ago * DAY_MILLIS;
        node.apply(&[set("/a", "old"), set("/ab", "kept")]);
        node.wait_for_writer().await;
    }
    let erasures =
        Erasures(vec![(node.keyspace.index(), ErasureRequest { key: "/a".into(), recursive: true })]);
    node.apply(&[set("/a", "new")]);
    node.journal.erase(erasures).await.unwrap();
    node.journal.stop().await;
    drop(node.journal);
    let part = |name: &str| directory.path().join("journal").join(name);
    std::fs::rename(part("00000001"), part("00000001.new")).unwrap();
    std::fs::create_dir(part("00000002.new")).unwrap();

    let node = Node::start(directory.path(), LIMITS, node.keyspace);
    let entries = node.read(JournalQuery::for_key("", true)).await;
    let json = serde_json::to_string(&entries).unwrap();
    let counts = ["old", "kept", "new"].map(|value| json.matches(&format!("value\":\"{value}")).count());
    assert_eq!((entries.len(), counts), (7, [0, 5, 1]), "{json}");
    assert!(!part("00000002.new").exists());
}

/// Measures the query for one unit's day.
#[tokio::test]
#[ignore = "writes 10 million events; tests/run --long runs it"]
async fn long_a_day_of_one_unit_among_ten_million_events() {
    const EVENT_COUNT: i64 = 10_000_000;
    let directory = tempfile::tempdir().unwrap();
    let mut node =
        Node::start(directory.path(), JournalLimits { max_bytes: 16 << 30, ..LIMITS }, Keyspace::new(1));
    let (end, started) = (node.time, Instant::now());
    for batch in 0..EVENT_COUNT / 100 {
        node.time = end - 10 * DAY_MILLIS + batch * 1000 * DAY_MILLIS / EVENT_COUNT;
        let command = |number: i64| match number % 10 {
            0 => set(
                &format!("/muster/machines/m/units/u{}.service", number / 10 % 500),
                r#"{"active":"active"}"#,
            ),
            _ => set(&format!("/app/{}", number % 10_000), "0123456789abcdef"),
        };
        node.apply(&(batch * 100..batch * 100 + 100).map(command).collect::<Vec<_>>());
        if batch % 200 == 0 {
            node.wait_for_writer().await;
        }
    }
    node.wait_for_writer().await;
    println!("written in {:?}: {} MiB", started.elapsed(), disk_usage(directory.path()) >> 20);
    let day = |days_ago| Some(jiff::Timestamp::from_millisecond(end - days_ago * DAY_MILLIS).unwrap());
    let unit = JournalQuery::new(JournalSelector::Topics(journal_topics_for_unit("u7.service")));
    for query in [unit, JournalQuery::for_key("/app/77", false)] {
        let started = Instant::now();
        let entries = node.read(JournalQuery { since: day(6), until: day(5), ..query }).await;
        println!("{} entries in {:?}", entries.len(), started.elapsed());
        assert!(entries.len() >= 99);
    }
}
