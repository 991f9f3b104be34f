//! Property tests that compare the keyspace with a reference model: a plain map of nodes and a list of events. The model
//! follows the rules of etcd's v2 store and is not derived from the code under test.

use std::collections::BTreeMap;

use proptest::collection::vec;
use proptest::prelude::*;

use muster_base::clock::NANOS_PER_SECOND;

use crate::v2::json::format_rfc3339;
use crate::*;

/// A wall clock reading in 2026, in nanoseconds.
const WALL_NANOS: i64 = 1_790_000_000 * NANOS_PER_SECOND;

/// History length, short enough that events get dropped.
const HISTORY_EVENTS: u64 = 12;

/// Path components; empty for the root. A directory sorts before its descendants.
type Path = Vec<&'static str>;

#[derive(Clone, Debug, PartialEq)]
struct ModelNode {
    /// The key's value; `None` for a directory.
    value: Option<String>,
    created: u64,
    modified: u64,
    /// Expiry time on the cluster clock, in nanoseconds.
    deadline: Option<i64>,
}

#[derive(Clone, Debug, PartialEq)]
struct ModelEvent {
    action: &'static str,
    index: u64,
    path: Path,
    /// The node after the change; a removed node has no value.
    node: ModelNode,
    /// Remaining TTL in whole seconds.
    ttl: i64,
    prev: Option<(ModelNode, i64)>,
    removes_directory: bool,
    silent: bool,
    /// Descendants of a removed directory.
    removed: Vec<Path>,
}

/// etcd's error code and cause.
type ModelError = (u16, String);

#[derive(Clone, Debug)]
enum KeyOp {
    Set { path: Path, dir: bool, with: ModelContent },
    Create { path: Path, dir: bool, with: ModelContent },
    InOrder { path: Path, dir: bool, with: ModelContent },
    Update { path: Path, with: ModelContent },
    Swap { path: Path, like: ModelCondition, with: ModelContent },
    Delete { path: Path, dir: bool, recursive: bool },
    CompareAndDelete { path: Path, like: ModelCondition },
    Expire,
}

#[derive(Clone, Debug)]
struct ModelContent {
    value: &'static str,
    /// TTL in seconds.
    ttl: Option<u64>,
    refresh: bool,
}

#[derive(Clone, Debug)]
struct ModelCondition {
    value: Option<&'static str>,
    index: Option<u64>,
}

#[derive(Debug, Default)]
struct KeyspaceModel {
    items: BTreeMap<Path, ModelNode>,
    events: Vec<ModelEvent>,
    index: u64,
    /// The cluster clock, in nanoseconds.
    now: i64,
}

fn path_string(path: &[&str]) -> String {
    path.iter().map(|part| format!("/{part}")).collect()
}

fn display_path(path: &[&str]) -> String {
    if path.is_empty() { "/".into() } else { path_string(path) }
}

impl KeyspaceModel {
    /// Returns the node at `path`, or etcd's error.
    fn find(&self, path: &Path) -> Result<ModelNode, ModelError> {
        for length in 1..=path.len() {
            match self.items.get(&path[..length]) {
                None => return Err((100, path_string(&path[..length]))),
                Some(item) if item.value.is_some() && length < path.len() => {
                    return Err((104, path_string(&path[..length])));
                }
                Some(_) => {}
            }
        }
        Ok(self.items[path].clone())
    }

    fn remaining_ttl(&self, item: &ModelNode) -> i64 {
        item.deadline
            .map_or(0, |deadline| (deadline - self.now + NANOS_PER_SECOND - 1).div_euclid(NANOS_PER_SECOND))
    }

    fn deadline(&self, with: &ModelContent) -> Option<i64> {
        with.ttl.map(|seconds| self.now + seconds.cast_signed() * NANOS_PER_SECOND)
    }

    fn push_event(
        &mut self,
        action: &'static str,
        path: &Path,
        node: ModelNode,
        prev: Option<ModelNode>,
        silent: bool,
    ) {
        self.index += 1;
        let prev = prev.map(|prev| (prev.clone(), self.remaining_ttl(&prev)));
        let ttl = self.remaining_ttl(&node);
        let (path, removes_directory, removed) = (path.clone(), false, Vec::new());
        let index = self.index;
        self.events.push(ModelEvent {
            action,
            index,
            path,
            node,
            ttl,
            prev,
            removes_directory,
            silent,
            removed,
        });
    }

    /// Inserts a node and its missing ancestors.
    fn put(&mut self, path: &Path, item: ModelNode) {
        for length in 1..path.len() {
            let (created, modified) = (self.index + 1, self.index + 1);
            let directory = ModelNode { value: None, created, modified, deadline: None };
            self.items.entry(path[..length].to_vec()).or_insert(directory);
        }
        self.items.insert(path.clone(), item);
    }

    /// Builds a node whose created and modified indexes are the next store index.
    fn new_node(&self, dir: bool, value: &str, with: &ModelContent) -> ModelNode {
        let (created, modified) = (self.index + 1, self.index + 1);
        let value = (!dir).then(|| value.to_string());
        ModelNode { value, created, modified, deadline: self.deadline(with) }
    }

    fn remove(&mut self, action: &'static str, path: &Path) {
        let old = self.items.remove(path).expect("it was found");
        let removed: Vec<Path> = self.items.keys().filter(|other| other.starts_with(path)).cloned().collect();
        for below in &removed {
            self.items.remove(below);
        }
        let node = ModelNode { value: None, created: old.created, modified: self.index + 1, deadline: None };
        let removes_directory = old.value.is_none();
        self.push_event(action, path, node, Some(old), false);
        let model_event = self.events.last_mut().expect("the event was just pushed");
        (model_event.removes_directory, model_event.removed) = (removes_directory, removed);
    }

    /// Advances the clock and expires due keys, by deadline and then in tree order.
    fn advance_clock(&mut self, nanos: i64) {
        self.now += nanos;
        loop {
            let due = self.items.iter().filter_map(|(path, item)| Some((item.deadline?, path.clone())));
            let Some((_, path)) = due.filter(|(deadline, _)| *deadline <= self.now).min() else { return };
            self.remove("expire", &path);
        }
    }

    fn set(&mut self, path: &Path, dir: bool, with: &ModelContent) -> Result<(), ModelError> {
        let old = match self.find(path) {
            Ok(item) => Some(item),
            Err((100, _)) if !with.refresh => None,
            Err(error) => return Err(error),
        };
        if old.as_ref().is_some_and(|old| old.value.is_none()) {
            return Err((102, path_string(path)));
        }
        let kept = old.as_ref().and_then(|old| old.value.clone()).filter(|_| with.refresh);
        let item = self.new_node(dir, &kept.unwrap_or_else(|| with.value.into()), with);
        self.put(path, item.clone());
        self.push_event("set", path, item, old, with.refresh);
        Ok(())
    }

    fn create(&mut self, path: &Path, dir: bool, with: &ModelContent) -> Result<(), ModelError> {
        match self.find(path) {
            Ok(_) => return Err((105, path_string(path))),
            Err((100, _)) => {}
            Err(error) => return Err(error),
        }
        let item = self.new_node(dir, with.value, with);
        self.put(path, item.clone());
        self.push_event("create", path, item, None, false);
        Ok(())
    }

    /// Replaces a file's value and TTL but keeps its created index.
    fn rewrite(&mut self, action: &'static str, path: &Path, old: ModelNode, with: &ModelContent) {
        let value = if with.refresh { old.value.clone() } else { Some(with.value.to_string()) };
        let modified = self.index + 1;
        let item = ModelNode { value, created: old.created, modified, deadline: self.deadline(with) };
        self.items.insert(path.clone(), item.clone());
        self.push_event(action, path, item, Some(old), with.refresh);
    }

    fn update(&mut self, path: &Path, with: &ModelContent) -> Result<(), ModelError> {
        let old = self.find(path)?;
        if old.value.is_some() {
            self.rewrite("update", path, old, with);
            return Ok(());
        }
        if !with.value.is_empty() {
            return Err((102, path_string(path)));
        }
        // The event shows a new modified index, but the stored directory keeps its old one.
        let item = ModelNode { deadline: self.deadline(with), ..old.clone() };
        self.items.insert(path.clone(), item.clone());
        let node = ModelNode { modified: self.index + 1, ..item };
        self.push_event("update", path, node, Some(old), with.refresh);
        Ok(())
    }

    fn compare(&self, path: &Path, like: &ModelCondition) -> Result<ModelNode, ModelError> {
        let old = self.find(path)?;
        let Some(value) = old.value.clone() else { return Err((102, path_string(path))) };
        let mut wrong = Vec::new();
        if like.value.is_some_and(|wanted| wanted != value) {
            wrong.push(format!("[{} != {value}]", like.value.unwrap_or_default()));
        }
        if like.index.is_some_and(|wanted| wanted != old.modified) {
            wrong.push(format!("[{} != {}]", like.index.unwrap_or_default(), old.modified));
        }
        if wrong.is_empty() { Ok(old) } else { Err((101, wrong.join(" "))) }
    }

    fn delete(&mut self, path: &Path, dir: bool, recursive: bool) -> Result<(), ModelError> {
        let is_directory = self.find(path)?.value.is_none();
        if is_directory && !(dir || recursive) {
            return Err((102, path_string(path)));
        }
        let is_empty = !self.items.keys().any(|other| other.len() > path.len() && other.starts_with(path));
        if is_directory && !recursive && !is_empty {
            return Err((108, path_string(path)));
        }
        self.remove("delete", path);
        Ok(())
    }

    fn apply(&mut self, op: &KeyOp) -> Result<(), ModelError> {
        let at_root = |path: &Path| if path.is_empty() { Err((107, "/".to_string())) } else { Ok(()) };
        match op {
            KeyOp::Set { path, dir, with } => at_root(path).and_then(|()| self.set(path, *dir, with)),
            KeyOp::Create { path, dir, with } => at_root(path).and_then(|()| self.create(path, *dir, with)),
            KeyOp::InOrder { path, dir, with } => {
                let name: &'static str = Box::leak(format!("{:020}", self.index + 1).into_boxed_str());
                self.create(&path.iter().copied().chain([name]).collect(), *dir, with)
            }
            KeyOp::Update { path, with } => at_root(path).and_then(|()| self.update(path, with)),
            KeyOp::Swap { path, like, with } => {
                at_root(path)?;
                let old = self.compare(path, like)?;
                self.rewrite("compareAndSwap", path, old, with);
                Ok(())
            }
            KeyOp::Delete { path, dir, recursive } => {
                at_root(path).and_then(|()| self.delete(path, *dir, *recursive))
            }
            KeyOp::CompareAndDelete { path, .. } if path.is_empty() => Err((102, String::new())),
            KeyOp::CompareAndDelete { path, like } => {
                self.compare(path, like)?;
                self.remove("compareAndDelete", path);
                Ok(())
            }
            KeyOp::Expire => Ok(()),
        }
    }

    // ---- reads

    fn json_fields(&self, path: &Path, item: &ModelNode, ttl: i64, children: &str) -> String {
        let mut text = format!("\"key\":\"{}\"", path_string(path));
        match &item.value {
            Some(value) => text += &format!(",\"value\":\"{value}\""),
            None => text += ",\"dir\":true",
        }
        if let Some(deadline) = item.deadline {
            text += &format!(",\"expiration\":\"{}\"", format_rfc3339(WALL_NANOS + deadline));
            text += &if ttl == 0 { String::new() } else { format!(",\"ttl\":{ttl}") };
        }
        text + children + &format!(",\"modifiedIndex\":{},\"createdIndex\":{}", item.modified, item.created)
    }

    /// Renders the visible descendants of a directory, down to `depth` levels.
    fn children(&self, path: &Path, depth: usize) -> String {
        let is_child = |other: &Path| {
            other.len() == path.len() + 1 && other.starts_with(path) && !other[path.len()].starts_with('_')
        };
        let children =
            self.items.iter().filter(|(other, _)| depth > 0 && is_child(other)).map(|(path, item)| {
                let below = self.children(path, depth - 1);
                format!("{{{}}}", self.json_fields(path, item, self.remaining_ttl(item), &below))
            });
        let children: Vec<String> = children.collect();
        if children.is_empty() { String::new() } else { format!(",\"nodes\":[{}]", children.join(",")) }
    }

    fn listing(&self, path: &Path, recursive: bool) -> Result<String, ModelError> {
        let depth = if recursive { usize::MAX } else { 1 };
        let node = if path.is_empty() {
            format!("\"dir\":true{}", self.children(path, depth))
        } else {
            let item = self.find(path)?;
            let below = if item.value.is_none() { self.children(path, depth) } else { String::new() };
            self.json_fields(path, &item, self.remaining_ttl(&item), &below)
        };
        Ok(format!("{{\"action\":\"get\",\"node\":{{{node}}}}}\n"))
    }

    /// Returns the first event at or after `since` that matches a watch on `path`.
    fn scan(&self, path: &Path, recursive: bool, since: u64) -> Result<Option<&ModelEvent>, ModelError> {
        let mut indexes = self.events.iter().rev().filter(|event| !event.silent).map(|event| event.index);
        let first_kept = indexes.by_ref().take(HISTORY_EVENTS as usize).last().unwrap_or(u64::MAX);
        let oldest = (self.index + 1)
            .saturating_sub(HISTORY_EVENTS)
            .min(first_kept)
            .max(indexes.next().unwrap_or(0) + 1);
        if since < oldest.max(1) {
            return Err((401, format!("the requested history has been cleared [{}/{since}]", oldest.max(1))));
        }
        let matches_watch = |model_event: &&ModelEvent| {
            let hidden = || model_event.path[path.len()..].iter().any(|part| part.starts_with('_'));
            let below =
                recursive && model_event.path.starts_with(path) && model_event.path.len() > path.len();
            let above = model_event.removes_directory && path.starts_with(&model_event.path);
            !model_event.silent && (model_event.path == *path || above || below && !hidden())
        };
        Ok(self.events.iter().filter(|model_event| model_event.index >= since).find(matches_watch))
    }

    fn event_json(&self, model_event: &ModelEvent) -> String {
        // A removed node has no value, and only a directory shows its kind.
        let node = if model_event.action.contains("elete") || model_event.action == "expire" {
            let dir = if model_event.removes_directory { ",\"dir\":true" } else { "" };
            let (modified, created) = (model_event.node.modified, model_event.node.created);
            let path = path_string(&model_event.path);
            format!("\"key\":\"{path}\"{dir},\"modifiedIndex\":{modified},\"createdIndex\":{created}")
        } else {
            self.json_fields(&model_event.path, &model_event.node, model_event.ttl, "")
        };
        let prev =
            model_event.prev.as_ref().map(|(prev, ttl)| self.json_fields(&model_event.path, prev, *ttl, ""));
        let prev = prev.map_or(String::new(), |prev| format!(",\"prevNode\":{{{prev}}}"));
        format!("{{\"action\":\"{}\",\"node\":{{{node}}}{prev}}}\n", model_event.action)
    }
}

// ---- the same requests on the real keyspace

fn key(path: &[&str]) -> Key {
    Key::parse(path_string(path).as_bytes()).expect("a path of names is a key")
}

fn content(with: &ModelContent) -> WriteContent {
    WriteContent { value: with.value.into(), ttl: with.ttl.map(Ttl::from_secs), refresh: with.refresh }
}

fn compare(like: &ModelCondition) -> CompareCondition {
    CompareCondition { value: like.value.map(Into::into), index: like.index }
}

fn command(op: &KeyOp) -> Command {
    match op {
        KeyOp::Set { path, dir, with } => Command::Set { key: key(path), dir: *dir, content: content(with) },
        KeyOp::Create { path, dir, with } => {
            Command::Create { key: key(path), dir: *dir, content: content(with) }
        }
        KeyOp::InOrder { path, dir, with } => {
            Command::CreateInOrder { dir_key: key(path), dir: *dir, content: content(with) }
        }
        KeyOp::Update { path, with } => Command::Update { key: key(path), content: content(with) },
        KeyOp::Swap { path, like, with } => {
            Command::CompareAndSwap { key: key(path), compare: compare(like), content: content(with) }
        }
        KeyOp::Delete { path, dir, recursive } => {
            Command::Delete { key: key(path), dir: *dir || *recursive, recursive: *recursive }
        }
        KeyOp::CompareAndDelete { path, like } => {
            Command::CompareAndDelete { key: key(path), compare: compare(like) }
        }
        KeyOp::Expire => Command::Expire,
    }
}

fn listing(keyspace: &Keyspace, path: &Path, recursive: bool, clock: i64) -> Result<String, ModelError> {
    let listing = keyspace.start_listing(&key(path), recursive, clock);
    let json = listing.map(|mut listing| listing.next_chunk(usize::MAX));
    json.map(|json| String::from_utf8(json).expect("JSON")).map_err(|refusal| model_error(&refusal.error))
}

fn model_error(error: &KeyError) -> ModelError {
    (error.code(), String::from_utf8(error.cause()).expect("the cause is UTF-8"))
}

fn event_line(event: &KeyspaceEvent) -> String {
    String::from_utf8(event.to_json_line()).expect("JSON")
}

// ---- random requests

fn path() -> impl Strategy<Value = Path> {
    // Few names, so that requests collide. They sort on both sides of the slash, and one is hidden.
    vec(prop::sample::select(vec!["a", "b", "a!", "a0", "_h"]), 0..4)
}

fn any_content() -> impl Strategy<Value = ModelContent> {
    let value = prop::sample::select(vec!["", "x", "y"]);
    let ttl = prop_oneof![3 => Just(None), 2 => (0u64..4).prop_map(Some)];
    (value, ttl, prop::bool::weighted(0.2)).prop_map(|(value, ttl, refresh)| ModelContent {
        value,
        ttl,
        refresh,
    })
}

fn any_condition() -> impl Strategy<Value = ModelCondition> {
    let value = prop::option::of(prop::sample::select(vec!["", "x", "y"]));
    (value, prop::option::weighted(0.3, 1u64..20)).prop_map(|(value, index)| ModelCondition { value, index })
}

fn any_key_op() -> impl Strategy<Value = KeyOp> {
    let flag = any::<bool>;
    prop_oneof![
        6 => (path(), prop::bool::weighted(0.2), any_content()).prop_map(|(path, dir, with)| KeyOp::Set { path, dir, with }),
        3 => (path(), flag(), any_content()).prop_map(|(path, dir, with)| KeyOp::Create { path, dir, with }),
        2 => (path(), flag(), any_content()).prop_map(|(path, dir, with)| KeyOp::InOrder { path, dir, with }),
        3 => (path(), any_content()).prop_map(|(path, with)| KeyOp::Update { path, with }),
        3 => (path(), any_condition(), any_content()).prop_map(|(path, like, with)| KeyOp::Swap { path, like, with }),
        3 => (path(), flag(), flag()).prop_map(|(path, dir, recursive)| KeyOp::Delete { path, dir, recursive }),
        2 => (path(), any_condition()).prop_map(|(path, like)| KeyOp::CompareAndDelete { path, like }),
        1 => Just(KeyOp::Expire),
    ]
}

/// A request, the delay before it in quarter seconds, and the read to check afterwards.
type Step = (KeyOp, i64, (Path, bool, u64));

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let delay = prop_oneof![5 => Just(0i64), 3 => 1i64..6];
    vec((any_key_op(), delay, (path(), any::<bool>(), 0u64..40)), 1..60)
}

/// Applies one step to the model and the keyspace and compares all results.
fn step(
    model: &mut KeyspaceModel,
    keyspace: &mut Keyspace,
    (op, delay, probe): &Step,
) -> Result<(), TestCaseError> {
    let known = model.events.len();
    model.advance_clock(delay * NANOS_PER_SECOND / 4);
    let expected = model.apply(op);
    let mut changes = Vec::new();
    let stamp = LogEntryTimestamp { clock: model.now, wall: WALL_NANOS + model.now };
    let result = keyspace.apply(&command(op), stamp, &mut changes);

    // Compare the responses.
    match (&expected, &result) {
        (Ok(()), Ok(applied)) => {
            prop_assert_eq!(applied.index, model.index);
            let model_event = if matches!(op, KeyOp::Expire) { None } else { model.events.last() };
            let model_event = model_event.map(|model_event| model.event_json(model_event));
            prop_assert_eq!(applied.output.event().cloned().as_deref().map(event_line), model_event);
        }
        (Err(expected), Err(refusal)) => {
            prop_assert_eq!(&model_error(&refusal.error), expected);
            prop_assert_eq!(refusal.index, model.index);
        }
        _ => prop_assert!(false, "{:?}: {:?} instead of {:?}", op, result, expected),
    }
    // Compare the events: expiries first, then the change.
    let model_event = &model.events[known..];
    prop_assert_eq!(changes.len(), model_event.len());
    for (change, model_event) in changes.iter().zip(model_event) {
        prop_assert_eq!(event_line(&change.event), model.event_json(model_event));
        prop_assert_eq!(
            (change.event.index, change.event.is_ttl_refresh),
            (model_event.index, model_event.silent)
        );
        let removed: Vec<Key> = model_event.removed.iter().map(|path| key(path)).collect();
        prop_assert_eq!(&change.removed_descendants, &removed);
    }
    // Compare the listings.
    let (path, recursive, back) = probe;
    let read = |path: &Path, recursive| {
        (listing(keyspace, path, recursive, model.now), model.listing(path, recursive))
    };
    let (found, expected) = read(path, *recursive);
    prop_assert_eq!(found, expected, "{}", display_path(path));
    let (found, expected) = read(&Path::new(), true);
    prop_assert_eq!(found, expected);
    prop_assert_eq!(keyspace.len(), model.items.len());
    prop_assert_eq!(keyspace.is_empty(), model.items.is_empty());
    let directories = model.items.values().filter(|item| item.value.is_none()).count();
    let bytes = |(path, item): (&Path, &ModelNode)| {
        path_string(path).len() + item.value.as_ref().map_or(0, String::len)
    };
    let bytes = model.items.iter().map(bytes).sum::<usize>() as u64;
    prop_assert_eq!(keyspace.size(), TreeSize { directories, bytes });
    let deadlines: Vec<i64> = model.items.values().filter_map(|item| item.deadline).collect();
    prop_assert_eq!(keyspace.ttl_key_count(), deadlines.len());
    prop_assert_eq!(keyspace.next_expiry(), deadlines.iter().min().copied());
    // Compare the histories.
    let since = (model.index + 2).saturating_sub(*back);
    let scanned = keyspace.history().next_event(key(path).as_bytes(), *recursive, since, keyspace.index());
    let scanned = scanned.map(|event| event.as_deref().map(event_line)).map_err(|error| model_error(&error));
    let expected = model
        .scan(path, *recursive, since)
        .map(|model_event| model_event.map(|model_event| model.event_json(model_event)));
    prop_assert_eq!(scanned, expected, "{} since {}", display_path(path), since);
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn random_commands_match_the_reference_model(steps in steps()) {
        let (mut model, mut keyspace) = (KeyspaceModel::default(), Keyspace::new(HISTORY_EVENTS));
        for one in &steps {
            step(&mut model, &mut keyspace, one)?;
        }
    }

    #[test]
    fn apply_is_deterministic_across_snapshots(steps in steps()) {
        let mut model = KeyspaceModel::default();
        let mut replicas = [Keyspace::new(HISTORY_EVENTS), Keyspace::new(HISTORY_EVENTS)];
        for one in &steps {
            // The second replica restarts from a snapshot after every step.
            let mut copy = Keyspace::new(HISTORY_EVENTS);
            for record in replicas[1].snapshot().records() {
                let bytes = postcard::to_vec(&record).expect("a record");
                copy.load_record(postcard::from_bytes(&bytes).expect("the record again")).expect("a restored record");
            }
            replicas[1] = copy;
            model.advance_clock(one.1 * NANOS_PER_SECOND / 4);
            let stamp = LogEntryTimestamp { clock: model.now, wall: WALL_NANOS + model.now };
            let (mut one_changes, mut other_changes) = (Vec::new(), Vec::new());
            let first = replicas[0].apply(&command(&one.0), stamp, &mut one_changes);
            let second = replicas[1].apply(&command(&one.0), stamp, &mut other_changes);
            prop_assert_eq!(first, second);
            prop_assert_eq!(one_changes, other_changes);
        }
        let [first, second] = replicas.map(|replica| replica.snapshot().records().collect::<Vec<_>>());
        prop_assert_eq!(first, second);
    }
}
