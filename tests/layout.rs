//! Checks the rules for the sources that Cargo cannot enforce. Most checks ignore comments, strings and test modules.

#![allow(unreachable_pub)] // a program exports nothing

#[path = "layout/cycles.rs"]
mod cycles;
#[path = "layout/directories.rs"]
mod directories;
#[path = "layout/links.rs"]
mod links;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Path prefixes below `src` of the modules that must be deterministic and free of I/O.
const PURE_MODULES: &[&str] = &[
    "cluster/copy",
    "cluster/derive/",
    "cluster/health_timer",
    "cluster/machine_state",
    "cluster/record_key",
    "cluster/restore/classes",
    "cluster/restore/merge",
    "cluster/snapshot",
    "cluster/table",
    "cluster/units",
    "cluster/view/scheduling",
    "format/",
    "keyspace/",
    "model/",
    "proto/",
    "raft/log/disk_budget",
    "raft/log/wal/record",
    "raft/membership/bootstrap_decision",
    "raft/membership/plan",
    "raft/peer/identity",
    "schedule/conditions/",
    "schedule/cluster_cache",
    "schedule/patching/decide",
    "schedule/patching/waves",
    "schedule/assignments/",
    "schedule/disruption/members",
    "schedule/disruption/pace",
    "schedule/disruption/permits",
    "schedule/disruption/last_copy",
    "schedule/disruption/services",
    "schedule/disruption/admission",
    "schedule/placement/",
    "schedule/workloads/runs",
    "schedule/forecast",
    "schedule/workloads/jobs",
    "schedule/workloads/move_trials",
    "schedule/workloads/transfers",
    "schedule/workloads/updates/",
    "agent/assignments",
    "agent/units/host_units",
    "agent/heartbeats/serving",
    "agent/move_health",
    "agent/steps",
    "agent/stops/protocol",
    "heartbeat/silent",
    "heartbeat/statistics",
    "reboot/policy/",
    "heartbeat/tracker",
    "lock/queue",
    "notify/ledger",
    "notify/message",
    "notify/pacing",
    "notify/tracker",
    "ops/folder/plan",
    "ops/unit/change",
    "status/problems/",
    "timeline/explain",
    "timeline/fold",
    "timeline/interpret/",
];

/// Names that pure modules must not use: runtimes, I/O, clocks, randomness and hash ordering.
const IMPURE_NAMES: [&str; 13] = [
    "util::random",
    "tokio",
    "sled",
    "zbus",
    "SystemTime",
    "Instant",
    "Timestamp::now",
    "wall_nanos",
    "wall_time",
    "HashMap",
    "HashSet",
    "std::fs",
    "std::net",
];

/// Path prefixes below `src` of the code that `tests/simulation` runs.
const SIMULATED_MODULES: &[&str] =
    &["agent/", "cluster/", "client/", "heartbeat/probe", "heartbeat/rounds", "reboot/", "ops/", "schedule/"];

/// The parts of those modules whose real I/O the simulation replaces or never reaches.
const UNSIMULATED_PARTS: &[&str] = &[
    "agent/api/",
    "agent/presence/certificates",
    "agent/transfers/host/",
    "client/api/ensure",
    "client/backend/v3/",
    "client/grpc/",
    "ops/expectation",
    "ops/run",
    "reboot/fleetlock/grants",
    "reboot/rebootd/triggers",
    "reboot/error",
    "reboot/host",
    "schedule/engine/thread",
];

/// Names that would let simulated code escape its process, or make two runs of one seed differ.
const SEAM_BYPASSES: [&str; 14] = [
    "tokio::spawn",
    "task::spawn",
    "spawn_local",
    "spawn_blocking",
    "thread::spawn",
    "thread::Builder",
    "tokio::fs",
    "process::id",
    "util::random",
    "RandomState",
    "HashMap",
    "HashSet",
    "wall_nanos",
    "Bus",
];

/// Libraries that only a part of a crate may use: the crate's directory, the library, and the path prefix of that part.
const CONFINED_LIBRARIES: [(&str, &str, &str); 5] = [
    ("store/", "warp", "store/http/"),
    ("store/", "sled", "store/journal/database.rs"),
    ("heartbeat/", "minijinja", "heartbeat/render"),
    // These constants lead to the wall clock, and clippy can forbid only calls.
    ("", "UNIX_EPOCH", "base/clock.rs"),
    ("", "CLOCK_REALTIME", "base/clock.rs"),
];

/// Doc comments that are rejected because they carry no information.
const VAGUE_COMMENTS: [&str; 14] = [
    "Anything.",
    "How.",
    "It did.",
    "It.",
    "Them.",
    "They.",
    "What.",
    "When.",
    "Where.",
    "Which one.",
    "Which.",
    "Who.",
    "Whose.",
    "Why.",
];

/// Maximum length of a source file, excluding its tests.
const MAX_FILE_LINES: usize = 500;

const MAX_FUNCTION_LINES: usize = 70;

#[test]
fn pure_modules_use_no_io_clock_or_randomness() {
    let mut seen = BTreeSet::new();
    for source in sources() {
        let Some(prefix) = PURE_MODULES.iter().find(|prefix| source.path.starts_with(**prefix)) else {
            continue;
        };
        seen.insert(prefix);
        for word in IMPURE_NAMES {
            assert!(!contains_word(&source.code, word), "src/{} must not name {word}", source.path);
        }
    }
    assert_eq!(seen.len(), PURE_MODULES.len(), "a pure module has moved; found only: {seen:?}");
}

#[test]
fn simulated_code_bypasses_no_seam() {
    for source in sources() {
        let is_in = |prefixes: &[&str]| prefixes.iter().any(|prefix| source.path.starts_with(prefix));
        if !is_in(SIMULATED_MODULES) || is_in(UNSIMULATED_PARTS) {
            continue;
        }
        let (path, code) = (&source.path, &source.code);
        for name in SEAM_BYPASSES {
            assert!(!contains_word(code, name), "src/{path} must not name {name}: see src/base/process.rs");
        }
        let [spawns, inherits] = [".spawn(", "process::inherit("].map(|call| code.matches(call).count());
        assert_eq!(spawns, inherits, "src/{path} must pass each new task through process::inherit");
        let mut std_imports = code.split("std::time::").skip(1).filter_map(|rest| rest.split(';').next());
        assert!(!std_imports.any(|names| names.contains("Instant")), "src/{path} must use tokio's Instant");
    }
}

#[test]
fn libraries_are_confined_to_their_part_of_a_crate() {
    for Source { path, code, .. } in sources() {
        for (directory, name, part) in CONFINED_LIBRARIES {
            let is_forbidden = path.starts_with(directory) && !path.starts_with(part);
            assert!(!(is_forbidden && contains_word(&code, name)), "src/{path} names {name}: see src/{part}");
        }
    }
}

/// Files that open standard output or standard error: the filter, the log (which calls the filter), the binary streams of
/// backups and moved data, and etcdctl's `--debug` trace of its own requests.
const OUTPUT_WRITERS: [&str; 5] = [
    "agent/transfers/host/disk.rs",
    "cli/terminal/say.rs",
    "daemon/logging/mod.rs",
    "cli/commands/backup/file.rs",
    "compat/etcdctl/context.rs",
];

/// Files that print unfiltered text other than JSON: values that programs read, and cursor movements.
const VERBATIM_WRITERS: [&str; 13] = [
    "cli/manual/completion/mod.rs",
    "compat/fleetctl/lists.rs",
    "cli/commands/heartbeat/ls.rs",
    "cli/commands/heartbeat/render.rs",
    "cli/commands/kv/output.rs",
    "cli/commands/kv/v3/output.rs",
    "cli/commands/lock/observe.rs",
    "cli/commands/patch/history.rs",
    "cli/commands/secret/mod.rs",
    "cli/terminal/say.rs",
    "cli/terminal/screen.rs",
    "cli/commands/unit/show.rs",
    "cli/commands/unit/update/history.rs",
];

#[test]
fn all_output_passes_the_control_character_filter() {
    let mut violations = Vec::new();
    for source in sources() {
        let path = source.path.as_str();
        for (number, line) in (1..).zip(source.code.lines()) {
            let is_query = line.contains("is_terminal()") || line.contains("tcgetwinsize(");
            let opens = ["stdout()", "stderr()", "io::stdout", "io::stderr"]
                .iter()
                .any(|word| contains_word(line, word));
            let prints = ["print!", "println!", "eprint!", "eprintln!", "dbg!"]
                .iter()
                .any(|word| contains_word(line, word));
            let is_unfiltered = prints
                || opens && !is_query && !OUTPUT_WRITERS.contains(&path)
                || ["verbatim", "say::print_data", "say::print_binary_data"]
                    .iter()
                    .any(|word| contains_word(line, word))
                    && !VERBATIM_WRITERS.contains(&path);
            let filters_json = contains_word(line, "outln!")
                && (contains_word(line, "serde_json") || contains_word(line, "json!"));
            if is_unfiltered || filters_json {
                violations.push(format!("src/{path}:{number}"));
            }
        }
    }
    assert!(
        violations.is_empty(),
        "{} lines break the rules of cli/terminal/say.rs: {violations:?}",
        violations.len()
    );
}

/// Cargo unifies features, so one manifest that asks for the hooks would put them into every package.
#[test]
fn only_tests_turn_on_the_test_hooks() {
    let has_hooks = |edges: &str| {
        let mut cargo = Command::new(env!("CARGO"));
        cargo.args(["tree", "--frozen", "--workspace", "--format", "{p} {f}", "--edges", edges]);
        let output = cargo.current_dir(root()).output().expect("cargo starts");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stdout).contains("test-hooks")
    };
    assert!(has_hooks("normal,dev"));
    assert!(!has_hooks("normal"), "see `cargo tree --edges normal,features --invert muster-base`");
}

/// No test builds `contrib/fuzz`.
#[test]
fn the_fuzzer_depends_on_the_crate_of_every_target() {
    let manifest = read(&root().join("contrib/fuzz/Cargo.toml"));
    let targets = read(&root().join("tests/fuzz/targets.rs"));
    let crates: BTreeSet<&str> =
        targets.split(" muster_").skip(1).filter_map(|rest| Some(rest.split_once("::")?.0)).collect();
    assert!(crates.len() > 5, "{crates:?}");
    for name in crates {
        assert!(manifest.contains(&format!("\nmuster-{name} = {{ path")), "add muster-{name}");
    }
}

#[test]
fn files_have_no_dependency_cycles() {
    let files = sources();
    let files =
        cycles::Sources::read(files.iter().map(|source| (source.path.as_str(), source.code.as_str())));
    let circles = files.cycles();
    assert!(circles.is_empty(), "these files form a dependency cycle: {circles:#?}");
}

#[test]
fn no_source_file_is_too_long_without_its_tests() {
    for source in sources() {
        let lines = source.text.lines().count();
        assert!(
            lines <= MAX_FILE_LINES,
            "src/{} has {lines} lines, at most {MAX_FILE_LINES} are wanted",
            source.path
        );
    }
}

#[test]
fn no_function_is_too_long() {
    for source in sources() {
        for (name, lines) in function_lengths(&source.code) {
            assert!(
                lines <= MAX_FUNCTION_LINES,
                "src/{}: {name} has {lines} lines, at most {MAX_FUNCTION_LINES} are wanted",
                source.path
            );
        }
    }
}

#[test]
fn tests_are_in_a_module_named_tests() {
    for Source { path, code, .. } in sources() {
        let stray =
            ["#[path", "#[test]", "#[tokio::test", "#[cfg(test)]\nmod ", "#[cfg(test)]\npub(crate) mod "];
        assert_eq!(stray.iter().find(|text| code.contains(*text)), None, "src/{path}");
    }
}

#[test]
fn every_file_starts_with_a_module_comment() {
    for source in sources() {
        assert!(source.text.starts_with("//! "), "src/{} has no module comment", source.path);
    }
}

/// Returns the message of a log macro: its first argument that is a string literal. `arguments` starts after the `(`.
fn log_message(arguments: &str) -> Option<&str> {
    let (mut rest, mut depth, mut previous) = (arguments, 0_usize, ',');
    loop {
        let (next, literal) = (rest.chars().next()?, string_literal_length(rest));
        match (next, literal) {
            (_, Some(length)) if depth == 0 && previous == ',' => return Some(&rest[..length]),
            ('(', _) => depth += 1,
            (')', _) => depth = depth.checked_sub(1)?,
            _ => {}
        }
        if !next.is_whitespace() {
            previous = next;
        }
        rest = &rest[literal.unwrap_or(next.len_utf8())..];
    }
}

#[test]
fn log_messages_are_unique() {
    let sources = sources();
    let mut files: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for source in &sources {
        let calls = ["error!(", "warn!(", "info!(", "debug!("].map(|name| source.text.split(name).skip(1));
        // A message that is a single placeholder has its text elsewhere.
        for message in calls.into_iter().flatten().filter_map(log_message).filter(|text| text.contains(' ')) {
            files.entry(message).or_default().push(&source.path);
        }
    }
    assert!(files.len() > 150, "only {} log messages found", files.len());
    files.retain(|_, files| files.len() > 1);
    assert!(files.is_empty(), "{files:#?}");
}

#[test]
fn no_doc_comment_is_a_bare_pronoun() {
    for source in sources() {
        let lines: Vec<&str> = source.text.lines().map(str::trim).collect();
        for (at, line) in lines.iter().enumerate() {
            let is_alone =
                |at: Option<usize>| !at.and_then(|at| lines.get(at)).is_some_and(|l| l.starts_with("///"));
            let doc =
                line.strip_prefix("/// ").filter(|_| is_alone(at.checked_sub(1)) && is_alone(Some(at + 1)));
            assert!(
                !doc.is_some_and(|doc| VAGUE_COMMENTS.contains(&doc)),
                "src/{}:{}: \"{line}\" does not say what the thing is",
                source.path,
                at + 1
            );
        }
    }
}

#[test]
fn every_daemon_has_its_unit() {
    for (unit, command) in [
        ("muster-store.service", "muster store"),
        ("muster-agent.service", "muster agent"),
        ("muster-rebootd.service", "muster rebootd"),
        ("muster-heartbeat@.service", "muster heartbeat --unit %i"),
    ] {
        let text = read(&root().join("units").join(unit));
        assert!(text.contains(&format!("ExecStart=/usr/bin/{command}")), "{unit} does not run `{command}`");
        // Usage and configuration errors are permanent, so systemd must not restart after them.
        assert!(text.contains("RestartPreventExitStatus=64"), "{unit} is restarted after a usage error");
    }
}

#[test]
fn no_release_in_the_changelog_is_too_long() {
    const MAX_RELEASE_LINES: usize = 60;
    let changelog = read(&root().join("CHANGELOG.md"));
    let releases: Vec<&str> = changelog.split("\n## ").skip(1).collect();
    assert!(releases.len() > 3, "only {} releases found", releases.len());
    for release in releases {
        let (name, lines) = (release.lines().next().unwrap_or_default(), release.split('\n').count());
        assert!(lines <= MAX_RELEASE_LINES, "{name} has {lines} lines; merge them into {MAX_RELEASE_LINES}");
    }
}

#[test]
fn repository_root_has_only_expected_entries() {
    const EXPECTED: [&str; 11] = [
        "Cargo.toml",
        "Cargo.lock",
        "README.md",
        "CHANGELOG.md",
        "LICENSE",
        "src",
        "units",
        "contrib",
        "tests",
        "packaging",
        // Cargo's build directory.
        "target",
    ];
    for entry in fs::read_dir(root()).expect("the checkout") {
        let name = entry.expect("an entry").file_name().to_string_lossy().into_owned();
        assert!(name.starts_with('.') || EXPECTED.contains(&name.as_str()), "{name} is not expected here");
    }
}

#[test]
fn source_scanner_strips_comments_strings_and_tests() {
    let text = "//! tokio\nfn a<'x>(b: &'x str) -> char { /* sled /* zbus */ */ '\"' } // warp\nconst S: &str = \"sled \\\" zbus\";\nconst R: &str = r#\"a \"tokio\" b\"#;\nuse std::fs;\n#[cfg(test)]\nmod tests {\n    use tokio;\n}\n";
    let code = strip_comments_and_literals(without_tests(text));
    for word in ["tokio", "sled", "zbus", "warp"] {
        assert!(!code.contains(word), "{word} is left in {code}");
    }
    assert!(code.contains("use std::fs;") && code.contains("fn a<'x>(b: &'x str) -> char {"), "{code}");
    assert!(contains_word("use sled::Db;", "sled") && !contains_word("fn settled() {}", "sled"));
    assert_eq!(function_lengths("fn a() {\n  {\n  }\n}\nfn b() {}\n"), [("a".into(), 4), ("b".into(), 1)]);
}

struct Source {
    /// Path relative to `src`.
    path: String,
    /// File contents without the test module.
    text: String,
    /// `text` without comments and string literals.
    code: String,
}

/// Reads every non-test file below `src`.
fn sources() -> Vec<Source> {
    let src = root().join("src");
    let mut files = Vec::new();
    collect_source_files(&src, &mut files);
    assert!(files.len() > 50, "only {} files below {}", files.len(), src.display());
    let source = |file: PathBuf| {
        let path = file.strip_prefix(&src).expect("below src").to_string_lossy().into_owned();
        let text = without_tests(&read(&file)).to_string();
        let code = strip_comments_and_literals(&text);
        // Unbalanced braces mean that the scanner mistook code for a string.
        assert_eq!(code.matches('{').count(), code.matches('}').count(), "{}: braces", file.display());
        Source { path, text, code }
    };
    files.into_iter().map(source).collect()
}

fn collect_source_files(directory: &Path, files: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(directory).expect("access the directory") {
        let path = entry.expect("an entry").path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if ["tests", "tests.rs", "fuzz.rs"].contains(&name) {
            continue;
        } else if path.is_dir() {
            collect_source_files(&path, files);
        } else if name.ends_with(".rs") {
            files.push(path);
        }
    }
}

/// Strips the test module, which must come last in the file.
fn without_tests(text: &str) -> &str {
    let declares_tests =
        |at: &usize| text[*at..].lines().nth(2).is_some_and(|line| line.contains("mod tests"));
    text.match_indices("\n#[cfg(test)]\n")
        .map(|(at, _)| at)
        .find(declares_tests)
        .map_or(text, |at| &text[..at])
}

/// Removes comments and string and character literals, preserving line numbers.
fn strip_comments_and_literals(text: &str) -> String {
    let mut code = String::new();
    let mut rest = text;
    while let Some(c) = rest.chars().next() {
        let skipped = comment_length(rest)
            .or_else(|| string_literal_length(rest))
            .or_else(|| char_literal_length(rest));
        match skipped {
            Some(length) => {
                code.extend(rest[..length].chars().filter(|c| *c == '\n'));
                rest = &rest[length..];
            }
            None => {
                code.push(c);
                rest = &rest[c.len_utf8()..];
            }
        }
    }
    code
}

/// Returns the length of the comment at the start of `text`.
fn comment_length(text: &str) -> Option<usize> {
    if text.starts_with("//") {
        return Some(text.find('\n').unwrap_or(text.len()));
    }
    let mut depth = 0;
    let mut at = 0;
    while at < text.len() {
        let here = &text.as_bytes()[at..];
        match (here.starts_with(b"/*"), here.starts_with(b"*/")) {
            (true, _) => (depth, at) = (depth + 1, at + 2),
            (_, true) if depth > 0 => (depth, at) = (depth - 1, at + 2),
            _ => at += 1,
        }
        if depth == 0 {
            break;
        }
    }
    (at >= 2 && text.starts_with("/*")).then_some(at)
}

/// Returns the length of the string literal at the start of `text`.
fn string_literal_length(text: &str) -> Option<usize> {
    let raw = text.strip_prefix('r').map(|rest| rest.len() - rest.trim_start_matches('#').len());
    if let Some(hashes) = raw.filter(|hashes| text[1 + hashes..].starts_with('"')) {
        let begin = 2 + hashes;
        let end = format!("\"{}", "#".repeat(hashes));
        return Some(text[begin..].find(&end).map_or(text.len(), |length| begin + length + end.len()));
    }
    let inside = text.strip_prefix('"')?;
    let mut escaped = false;
    let end = inside.char_indices().find(|(_, c)| {
        let ends = *c == '"' && !escaped;
        escaped = *c == '\\' && !escaped;
        ends
    });
    Some(end.map_or(text.len(), |(at, _)| at + 2))
}

/// Returns the length of the character literal at the start of `text`, or `None` for a lifetime.
fn char_literal_length(text: &str) -> Option<usize> {
    let inside = text.strip_prefix('\'')?;
    if let Some(escaped) = inside.strip_prefix('\\') {
        return escaped.char_indices().skip(1).find(|(_, c)| *c == '\'').map(|(at, _)| at + 3);
    }
    let first = inside.chars().next()?;
    inside[first.len_utf8()..].starts_with('\'').then_some(first.len_utf8() + 2)
}

/// Returns whether `code` contains `word` as a whole word.
fn contains_word(code: &str, word: &str) -> bool {
    let part = |c: char| c.is_alphanumeric() || c == '_';
    code.match_indices(word).any(|(at, found)| {
        let before = code[..at].chars().next_back();
        let after = code[at + found.len()..].chars().next();
        !before.is_some_and(part) && !after.is_some_and(part)
    })
}

/// Returns the name and line count of each function.
fn function_lengths(code: &str) -> Vec<(String, usize)> {
    let mut found = Vec::new();
    for (at, _) in code.match_indices("fn ").filter(|(at, _)| *at == 0 || " \n".contains(&code[at - 1..*at]))
    {
        let name: String = code[at + 3..].chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect();
        let Some(begin) = code[at..].find(['{', ';']).filter(|_| !name.is_empty()) else { continue };
        if code[at + begin..].starts_with(';') {
            continue;
        }
        let mut depth = 0;
        let end = code[at + begin..].char_indices().find(|(_, c)| {
            depth += i32::from(*c == '{') - i32::from(*c == '}');
            depth == 0
        });
        let end = end.map_or(code.len(), |(length, _)| at + begin + length);
        found.push((name, code[at..end].matches('\n').count() + 1));
    }
    found
}

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}
