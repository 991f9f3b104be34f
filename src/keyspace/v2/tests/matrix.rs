//! Tests every key operation on every kind of node against etcd's result (etcd `store/store.go`, `error/error.go`).
//! Rejected operations must change nothing.

use muster_base::clock::NANOS_PER_SECOND;

use crate::*;

fn key(path: &str) -> Key {
    Key::parse(path.as_bytes()).unwrap()
}

fn content(value: &str) -> WriteContent {
    WriteContent { value: value.into(), ..WriteContent::default() }
}

fn apply(keyspace: &mut Keyspace, command: &Command) -> Result<AppliedCommand, CommandError> {
    keyspace.apply(
        command,
        LogEntryTimestamp { clock: NANOS_PER_SECOND, wall: 1_790_000_000 * NANOS_PER_SECOND },
        &mut Vec::new(),
    )
}

fn listing(keyspace: &Keyspace) -> String {
    let json = keyspace.start_listing(&key("/"), true, 0).unwrap().next_chunk(usize::MAX);
    String::from_utf8(json).unwrap()
}

fn value_condition(text: &str) -> CompareCondition {
    CompareCondition { value: Some(text.into()), ..CompareCondition::default() }
}

/// Returns a keyspace with a file, a hidden file, an empty directory and a directory with two keys.
fn sample_keyspace() -> Keyspace {
    let mut keyspace = Keyspace::new(100);
    for path in ["/file", "/_hidden", "/full/a", "/full/b/c"] {
        let command = Command::Set { key: key(path), dir: false, content: content("v") };
        apply(&mut keyspace, &command).unwrap();
    }
    let command = Command::Create { key: key("/empty"), dir: true, content: WriteContent::default() };
    apply(&mut keyspace, &command).unwrap();
    keyspace
}

/// Applies `command` to each path and asserts the error code; 0 means success.
fn assert_error_codes(what: &str, command: impl Fn(Key) -> Command, expected: &[(&str, u16)]) {
    for (path, code) in expected {
        let mut keyspace = sample_keyspace();
        let (index, before) = (keyspace.index(), listing(&keyspace));
        match apply(&mut keyspace, &command(key(path))) {
            Ok(applied) => {
                assert_eq!(*code, 0, "{what} {path}: unexpected success");
                let event = applied.output.event().cloned().expect("an event");
                assert_eq!((event.index, keyspace.index()), (index + 1, index + 1), "{what} {path}");
            }
            Err(refusal) => {
                assert_eq!(refusal.error.code(), *code, "{what} {path}: {:?}", refusal.error);
                assert_eq!((keyspace.index(), listing(&keyspace)), (index, before), "{what} {path}");
            }
        }
    }
}

#[test]
fn set_value_cannot_replace_a_directory() {
    assert_error_codes(
        "set",
        |key| Command::Set { key, dir: false, content: content("w") },
        &[
            ("/file", 0),
            ("/_hidden", 0),
            ("/empty", 102),
            ("/full", 102),
            ("/full/a", 0),
            ("/full/b", 102),
            ("/gone", 0),
            ("/gone/deep", 0),
            ("/file/x", 104),
            ("/", 107),
        ],
    );
}

#[test]
fn set_directory_cannot_replace_a_directory() {
    assert_error_codes(
        "set a directory",
        |key| Command::Set { key, dir: true, content: WriteContent::default() },
        &[
            ("/file", 0),
            ("/_hidden", 0),
            ("/empty", 102),
            ("/full", 102),
            ("/full/a", 0),
            ("/full/b", 102),
            ("/gone", 0),
            ("/gone/deep", 0),
            ("/file/x", 104),
            ("/", 107),
        ],
    );
}

#[test]
fn create_value_requires_an_unused_key() {
    assert_error_codes(
        "create",
        |key| Command::Create { key, dir: false, content: content("w") },
        &[
            ("/file", 105),
            ("/_hidden", 105),
            ("/empty", 105),
            ("/full", 105),
            ("/full/a", 105),
            ("/full/b", 105),
            ("/gone", 0),
            ("/gone/deep", 0),
            ("/file/x", 104),
            ("/", 107),
        ],
    );
}

#[test]
fn create_directory_requires_an_unused_key() {
    assert_error_codes(
        "create a directory",
        |key| Command::Create { key, dir: true, content: WriteContent::default() },
        &[
            ("/file", 105),
            ("/_hidden", 105),
            ("/empty", 105),
            ("/full", 105),
            ("/full/a", 105),
            ("/full/b", 105),
            ("/gone", 0),
            ("/gone/deep", 0),
            ("/file/x", 104),
            ("/", 107),
        ],
    );
}

#[test]
fn create_in_order_fails_below_a_file() {
    assert_error_codes(
        "create in order",
        |key| Command::CreateInOrder { dir_key: key, dir: false, content: content("w") },
        &[
            ("/file", 104),
            ("/_hidden", 104),
            ("/empty", 0),
            ("/full", 0),
            ("/full/a", 104),
            ("/full/b", 0),
            ("/gone", 0),
            ("/gone/deep", 0),
            ("/file/x", 104),
            ("/", 0),
        ],
    );
}

#[test]
fn update_requires_an_existing_file() {
    assert_error_codes(
        "update",
        |key| Command::Update { key, content: content("w") },
        &[
            ("/file", 0),
            ("/_hidden", 0),
            ("/empty", 102),
            ("/full", 102),
            ("/full/a", 0),
            ("/full/b", 102),
            ("/gone", 100),
            ("/gone/deep", 100),
            ("/file/x", 104),
            ("/", 107),
        ],
    );
}

#[test]
fn compare_and_swap_succeeds_on_a_match() {
    assert_error_codes(
        "compare and swap",
        |key| Command::CompareAndSwap { key, compare: value_condition("v"), content: content("w") },
        &[
            ("/file", 0),
            ("/_hidden", 0),
            ("/empty", 102),
            ("/full", 102),
            ("/full/a", 0),
            ("/full/b", 102),
            ("/gone", 100),
            ("/gone/deep", 100),
            ("/file/x", 104),
            ("/", 107),
        ],
    );
}

#[test]
fn compare_and_swap_fails_on_a_mismatch() {
    assert_error_codes(
        "compare and swap another",
        |key| Command::CompareAndSwap { key, compare: value_condition("u"), content: content("w") },
        &[
            ("/file", 101),
            ("/_hidden", 101),
            ("/empty", 102),
            ("/full", 102),
            ("/full/a", 101),
            ("/full/b", 102),
            ("/gone", 100),
            ("/gone/deep", 100),
            ("/file/x", 104),
            ("/", 107),
        ],
    );
}

#[test]
fn plain_delete_rejects_directories() {
    assert_error_codes(
        "delete",
        |key| Command::Delete { key, dir: false, recursive: false },
        &[
            ("/file", 0),
            ("/_hidden", 0),
            ("/empty", 102),
            ("/full", 102),
            ("/full/a", 0),
            ("/full/b", 102),
            ("/gone", 100),
            ("/gone/deep", 100),
            ("/file/x", 104),
            ("/", 107),
        ],
    );
}

#[test]
fn directory_delete_requires_an_empty_directory() {
    assert_error_codes(
        "delete a directory",
        |key| Command::Delete { key, dir: true, recursive: false },
        &[
            ("/file", 0),
            ("/_hidden", 0),
            ("/empty", 0),
            ("/full", 108),
            ("/full/a", 0),
            ("/full/b", 108),
            ("/gone", 100),
            ("/gone/deep", 100),
            ("/file/x", 104),
            ("/", 107),
        ],
    );
}

#[test]
fn recursive_delete_removes_nonempty_directories() {
    assert_error_codes(
        "delete all",
        |key| Command::Delete { key, dir: true, recursive: true },
        &[
            ("/file", 0),
            ("/_hidden", 0),
            ("/empty", 0),
            ("/full", 0),
            ("/full/a", 0),
            ("/full/b", 0),
            ("/gone", 100),
            ("/gone/deep", 100),
            ("/file/x", 104),
            ("/", 107),
        ],
    );
}

#[test]
fn compare_and_delete_succeeds_on_a_match() {
    assert_error_codes(
        "compare and delete",
        |key| Command::CompareAndDelete { key, compare: value_condition("v") },
        &[
            ("/file", 0),
            ("/_hidden", 0),
            ("/empty", 102),
            ("/full", 102),
            ("/full/a", 0),
            ("/full/b", 102),
            ("/gone", 100),
            ("/gone/deep", 100),
            ("/file/x", 104),
            // The directory check precedes the root check.
            ("/", 102),
        ],
    );
}
