//! Property tests that compare the history with an unbounded list.

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::{EventAction, Key, NodeWithTtl, TreeNode};

fn event(
    index: u64,
    path: &str,
    action: EventAction,
    dir: bool,
    value: usize,
    silent: bool,
) -> Arc<KeyspaceEvent> {
    let kind = match (action.is_removal(), dir) {
        (true, true) => NodeKind::RemovedDir,
        (true, false) => NodeKind::RemovedFile,
        (false, true) => NodeKind::Dir,
        (false, false) => NodeKind::File(vec![b'x'; value].into()),
    };
    let key = Key::parse(path.as_bytes()).expect("a key");
    let node =
        |kind| Arc::new(TreeNode { key: key.clone(), kind, created: index, modified: index, deadline: None });
    let before = if dir { NodeKind::Dir } else { NodeKind::File("before".into()) };
    let prev = action.is_removal().then(|| NodeWithTtl { node: node(before), ttl: 0 });
    Arc::new(KeyspaceEvent::new(action, index, NodeWithTtl { node: node(kind), ttl: 0 }, prev, silent))
}

/// Parameters of one generated event. The first is the amount by which its store index exceeds that of the previous
/// event.
type Step = (u64, &'static str, EventAction, bool, usize, bool);

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let path = prop::sample::select(vec!["/a", "/a/b", "/a/_b", "/a/_b/c", "/ab", "/b"]);
    let action = prop::sample::select(vec![
        EventAction::Set,
        EventAction::Create,
        EventAction::Update,
        EventAction::Delete,
        EventAction::Expire,
    ]);
    vec((1u64..4, path, action, any::<bool>(), 0usize..2000, prop::bool::weighted(0.2)), 0..40)
}

struct Fixture {
    history: KeyspaceHistory,
    /// All events except refreshes.
    list: Vec<Arc<KeyspaceEvent>>,
    index: u64,
}

fn history(limits: HistoryLimits, steps: &[Step]) -> Fixture {
    let (mut history, mut list, mut index) = (KeyspaceHistory::new(limits), Vec::new(), 0);
    for (gap, path, action, dir, value, silent) in steps {
        index += gap;
        let event = event(index, path, *action, *dir, *value, *silent);
        list.extend((!silent).then(|| event.clone()));
        history.push(event);
    }
    Fixture { history, list, index }
}

proptest! {
    #[test]
    fn history_keeps_the_newest_events_within_its_limits(steps in steps(), events in 1u64..30, kilobytes in 1u64..30) {
        let limits = HistoryLimits { events, bytes: kilobytes << 10, v3_bytes: 0 };
        let Fixture { history, list, .. } = history(limits, &steps);
        let kept: Vec<_> = history.iter().cloned().collect();
        prop_assert!(list.ends_with(&kept));
        prop_assert_eq!(history.is_empty(), list.is_empty(), "the newest is always kept");
        prop_assert_eq!(history.len(), kept.len());
        // The history keeps as many events as fit in its limits, and no more.
        let weight = |events: &[Arc<KeyspaceEvent>]| events.iter().map(|event| event.approx_bytes()).sum::<u64>();
        prop_assert_eq!(history.bytes(), weight(&kept));
        let fits = |events: &[Arc<KeyspaceEvent>]| {
            weight(events) <= limits.bytes && events.len() as u64 <= limits.events
        };
        prop_assert!(kept.len() <= 1 || fits(&kept));
        let more = &list[list.len() - (kept.len() + 1).min(list.len())..];
        prop_assert!(more.len() == kept.len() || !fits(more), "{} of {} are kept", kept.len(), list.len());
        prop_assert_eq!(history.last_dropped_index(), list[..list.len() - kept.len()].last().map_or(0, |event| event.index));
    }

    #[test]
    fn next_event_returns_the_first_match(
        steps in steps(),
        path in prop::sample::select(vec!["", "/a", "/a/b", "/a/_b", "/a/b/c/d", "/b", "/none"]),
        recursive in any::<bool>(),
        since in 0u64..80,
    ) {
        let Fixture { history, list, index } = history(HistoryLimits::from(20), &steps);
        let oldest = history.oldest_index(index);
        let found = history.next_event(path.as_bytes(), recursive, since, index);
        if since < oldest {
            prop_assert_eq!(found, Err(KeyError::HistoryCleared { oldest, asked: since }));
            return Ok(());
        }
        let parts = |path: &str| path.split('/').filter(|part| !part.is_empty()).map(String::from).collect::<Vec<_>>();
        let wanted = parts(path);
        let expected = list.iter().filter(|event| event.index >= since && !event.is_ttl_refresh).find(|event| {
            let at = parts(std::str::from_utf8(event.key().as_bytes()).expect("text"));
            let below = at.len() > wanted.len() && at.starts_with(&wanted);
            let hidden = below && at[wanted.len()..].iter().any(|part| part.starts_with('_'));
            let above = wanted.starts_with(&at) && event.node.node.kind == NodeKind::RemovedDir;
            at == wanted || above || recursive && below && !hidden
        });
        prop_assert_eq!(found, Ok(expected.cloned()));
    }

    #[test]
    fn cleared_events_are_unavailable(steps in steps(), at in 0u64..60) {
        let Fixture { mut history, index, .. } = history(HistoryLimits::from(20), &steps);
        history.clear(at);
        prop_assert!(history.is_empty() && history.bytes() == 0);
        prop_assert!(history.oldest_index(index.max(at)) > at);
        prop_assert!(history.next_event(b"/a", true, at, index.max(at)).is_err());
        let next = index.max(at) + 1;
        history.push(event(next, "/a", EventAction::Set, false, 1, false));
        let found = history.next_event(b"/a", false, next, next).expect("the index is in the history").expect("a matching event");
        prop_assert_eq!(found.index, next);
    }
}

#[test]
#[should_panic(expected = "history went from index 5 to 5")]
fn duplicate_index_panics() {
    let mut history = KeyspaceHistory::new(HistoryLimits::from(10));
    history.push(event(5, "/a", EventAction::Set, false, 1, false));
    history.push(event(5, "/a", EventAction::Set, false, 1, false));
}

#[test]
fn refreshes_do_not_displace_events() {
    let mut history = KeyspaceHistory::new(HistoryLimits::from(300));
    for index in 1..=3000 {
        history.push(event(index, "/a", EventAction::Set, false, 1, index % 10 != 0));
    }
    assert_eq!(history.len(), 300);
    for since in 10..=3000 {
        let found = history.clone_since(since).next_event(b"/a", false, since, 3000).unwrap();
        assert_eq!(found.unwrap().index, since.next_multiple_of(10));
    }
}

#[test]
fn events_that_an_older_release_omitted_count_as_cleared() {
    let mut history = KeyspaceHistory::new(HistoryLimits::from(10));
    history.push(event(91, "/a", EventAction::Set, false, 1, false));
    assert_eq!(
        history.next_event(b"/a", false, 90, 200),
        Err(KeyError::HistoryCleared { oldest: 91, asked: 90 })
    );
}
