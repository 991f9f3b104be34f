//! Property tests of unit options: patterns against a brute-force matcher, and random option sections.

use super::values::matches;
use std::collections::BTreeSet;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

fn unit(name: &str) -> UnitName {
    name.parse().expect("a unit's name")
}

/// One element of a glob pattern.
#[derive(Clone, Debug)]
enum PatternElement {
    Char(char),
    Escaped(char),
    One,
    Any,
    OneOf(Vec<char>, bool),
}

impl PatternElement {
    fn to_pattern(&self) -> String {
        match self {
            Self::Char(c) => c.to_string(),
            Self::Escaped(c) => format!("\\{c}"),
            Self::One => "?".into(),
            Self::Any => "*".into(),
            Self::OneOf(chars, inverted) => {
                format!("[{}{}]", if *inverted { "^" } else { "" }, chars.iter().collect::<String>())
            }
        }
    }
}

/// Matches `text` by brute force, trying every length for each `*`.
fn brute_force_matches(elements: &[PatternElement], text: &[char]) -> bool {
    let Some((first, rest)) = elements.split_first() else { return text.is_empty() };
    if let PatternElement::Any = first {
        return (0..=text.len()).any(|length| brute_force_matches(rest, &text[length..]));
    }
    let Some((c, others)) = text.split_first() else { return false };
    let is_match = match first {
        PatternElement::Char(wanted) | PatternElement::Escaped(wanted) => c == wanted,
        PatternElement::OneOf(chars, inverted) => chars.contains(c) != *inverted,
        PatternElement::One | PatternElement::Any => true,
    };
    is_match && brute_force_matches(rest, others)
}

fn pattern_element() -> impl Strategy<Value = PatternElement> {
    let letter = || prop::sample::select(vec!['a', 'b', '@', '1', '.']);
    prop_oneof![
        6 => letter().prop_map(PatternElement::Char),
        1 => letter().prop_map(PatternElement::Escaped),
        2 => Just(PatternElement::One),
        3 => Just(PatternElement::Any),
        2 => (vec(letter(), 1..3), any::<bool>()).prop_map(|(chars, inverted)| PatternElement::OneOf(chars, inverted)),
    ]
}

proptest! {
    #[test]
    fn patterns_agree_with_a_brute_force_matcher(elements in vec(pattern_element(), 0..7), stem in "[ab@1.]{1,5}") {
        let Ok(name) = format!("{stem}.path").parse::<UnitName>() else { return Ok(()) };
        let all: Vec<PatternElement> = elements.iter().cloned().chain(".path".chars().map(PatternElement::Char)).collect();
        let pattern: String = all.iter().map(PatternElement::to_pattern).collect();
        let text: Vec<char> = name.as_str().chars().collect();
        prop_assert_eq!(matches(&pattern, &name), brute_force_matches(&all, &text), "{} and {}", pattern, name);
        let prepared = UnitPatterns::new(&["none.service".into(), pattern.clone()]);
        prop_assert_eq!(prepared.matches(&name), brute_force_matches(&all, &text));
    }

    #[test]
    fn arbitrary_pattern_does_not_panic(pattern in any::<String>(), name in "[a-z@]{1,8}") {
        if let Ok(name) = format!("{name}.service").parse() {
            let read = parse_patterns(&pattern);
            if read.is_err() {
                prop_assert!(!matches(&pattern, &name) || pattern.contains(char::is_whitespace));
            }
        }
    }

    #[test]
    fn parsed_options_round_trip_as_json(
        lines in vec(prop::sample::select(vec![
            "MachineID=abc", "X-ConditionMachineID=def", "MachineOf=b.service", "MachineOf=c@%i.service",
            "MachineMetadata=zone=a", "MachineMetadata=\"zone=b\" \"role=x\"", "Conflicts=a*.service x.service",
            "X-Conflicts=%p@*.service", "Global=true", "Global=no", "Replaces=old.service", "Conflicts=", "MachineID=",
        ]), 0..5)
    ) {
        let text = format!("[Service]\nExecStart=/x\n[X-Fleet]\n{}\n", lines.join("\n"));
        let Ok(options) = UnitOptions::parse(&unit("web@1.service"), &text) else { return Ok(()) };
        let json = serde_json::to_string(&options).expect("JSON");
        prop_assert_eq!(&serde_json::from_str::<UnitOptions>(&json).expect("the options again"), &options);
        // Exactly the options in the input are set.
        let has_option = |begin: &str| lines.iter().any(|line| line.starts_with(begin) && !line.ends_with('='));
        prop_assert_eq!(options.machine_id.is_some(), has_option("MachineID") || has_option("X-ConditionMachineID"));
        prop_assert_eq!(options.machine_of.is_empty(), !has_option("MachineOf"));
        prop_assert_eq!(options.machine_metadata.is_empty(), !has_option("MachineMetadata"));
        prop_assert_eq!(options.conflicts.is_empty(), !(has_option("Conflicts") || has_option("X-Conflicts")));
        prop_assert_eq!(options.replaces.is_empty(), !has_option("Replaces"));
        let last = lines.iter().rev().find(|line| line.starts_with("Global"));
        prop_assert_eq!(options.global, last.is_some_and(|line| *line == "Global=true"));
    }
}

#[test]
fn option_pairs_are_validated_as_in_fleet() {
    let lines = [
        ("MachineID", "MachineID=abc"),
        ("MachineOf", "MachineOf=b.service"),
        ("MachineMetadata", "MachineMetadata=zone=a"),
        ("Conflicts", "Conflicts=c.service"),
        ("Global", "Global=true"),
        ("Replaces", "Replaces=d.service"),
    ];
    // Mutually exclusive options, from "Unit Scheduling" in fleet's manual.
    let excluded: BTreeSet<[&str; 2]> = [
        ["MachineID", "MachineOf"],
        ["MachineID", "Conflicts"],
        ["MachineID", "Global"],
        ["MachineID", "Replaces"],
        ["MachineOf", "Global"],
        ["Global", "Replaces"],
        ["Conflicts", "Replaces"],
    ]
    .into();
    for (at, (one, first)) in lines.iter().enumerate() {
        for (other, second) in &lines[at + 1..] {
            for order in [[first, second], [second, first]] {
                let text = format!("[X-Fleet]\n{}\n{}\n", order[0], order[1]);
                let read = UnitOptions::parse(&unit("a.service"), &text);
                assert_eq!(read.is_err(), excluded.contains(&[*one, *other]), "{one} and {other}: {read:?}");
            }
        }
    }
}

#[test]
fn older_names_of_options_mean_the_same() {
    let read = |line: &str| UnitOptions::parse(&unit("a.service"), &format!("[X-Fleet]\n{line}\n")).unwrap();
    for (old, new) in [
        ("X-ConditionMachineID=abc", "MachineID=abc"),
        ("X-ConditionMachineBootID=abc", "MachineID=abc"),
        ("X-ConditionMachineOf=b.service", "MachineOf=b.service"),
        ("X-ConditionMachineMetadata=zone=a", "MachineMetadata=zone=a"),
        ("X-Conflicts=b.service", "Conflicts=b.service"),
    ] {
        assert_eq!(read(old), read(new), "{old}");
        assert_ne!(read(old), UnitOptions::default(), "{old}");
    }
}

#[test]
fn specifiers_expand_for_instances_templates_and_plain_units() {
    for (name, conflicts) in [
        ("web@1.service", ["web@1.service", "web@1", "web", "1"]),
        ("web@.service", ["web@.service", "web@", "web", ""]),
        ("a.b.timer", ["a.b.timer", "a.b", "a.b", ""]),
    ] {
        let name = unit(name);
        let read = ["%n", "%N", "%p", "%i"].map(|specifier| expand_specifiers(&name, specifier));
        assert_eq!(read, conflicts, "{name}");
    }
    assert_eq!(
        expand_specifiers(&unit("a@b.service"), "x-%p-%i-%%-%q"),
        "x-a-b-%%-%q",
        "nothing else is replaced"
    );
}

#[test]
fn errors_say_line_and_value() {
    for (line, problem) in [
        ("MachineMetadata=a", "line 2: MachineMetadata=a: expected key=value"),
        ("MachineOf=b", "line 2: MachineOf=b: unit name \"b\" must end in one of"),
        ("Conflicts=[", "line 2: Conflicts=[: [: "),
        ("Nonsense=1", "line 2: [X-Fleet] has no option Nonsense="),
    ] {
        let error = UnitOptions::parse(&unit("a.service"), &format!("[X-Fleet]\n{line}\n")).unwrap_err();
        assert!(error.to_string().starts_with(problem), "{error}");
    }
}

/// The groups of options, with their headings in the manual.
const GROUPS: [(&str, declarations::OptionGroup); 8] = [
    ("Replicas and failures", GENERAL_OPTIONS),
    ("Placement", AFFINITY_OPTIONS),
    ("CPU and memory", RESOURCE_OPTIONS),
    ("Health and discovery", HEARTBEAT_OPTIONS),
    ("Updates", UPDATE_OPTIONS),
    ("Conditions", CONDITION_OPTIONS),
    ("Jobs", JOB_OPTIONS),
    ("Files and secrets", CREDENTIAL_OPTIONS),
];

#[test]
fn the_manual_lists_the_declared_options() {
    let mut listed = Vec::new();
    for (heading, group) in GROUPS {
        let mut rows = vec![["option", "default", "meaning"].map(String::from)];
        for [name, value, default, meaning] in group.0 {
            rows.push([format!("`{name}={value}`"), default.to_string(), meaning.to_string()]);
        }
        muster_base::manual::assert_table("options.md", heading, &rows);
        listed.extend(group.names());
    }
    listed.sort_unstable();
    assert_eq!(listed, Vec::from_iter(BTreeSet::from_iter(UnitOptions::muster_option_names())));
}

#[test]
fn a_documented_default_has_the_same_effect_as_no_option() {
    let effects = |line: &str| {
        let unit = unit("web@.service");
        let text = format!("[X-Muster]\nReplicas=10\nPort=80\n{line}");
        let options = UnitOptions::parse(&unit, &text).unwrap();
        let (update, beat) =
            (options.update.clone().unwrap(), heartbeat::parse_options(&unit, &text).unwrap());
        let failures = (options.on_failure, options.failure_limit.unwrap_or(failure::DEFAULT_FAILURE_LIMIT));
        let placement = (options.is_sticky(), options.resources.priority, options.resources.preempt);
        let steps = (update.max_unavailable(10), update.max_surge(10), update.reverts_on_failure());
        let beat = beat.unwrap();
        let start = beat.start_period.unwrap_or(crate::records::health::DEFAULT_START_PERIOD);
        let times = (update.min_healthy_time(), update.drain_time(), start);
        let partition = partition::parse_policy(&unit, &text).unwrap().0;
        (failures, placement, steps, times, partition, update.strategy, beat.probed_port())
    };
    let mut count = 0;
    let declared = GROUPS.into_iter().flat_map(|(_, group)| group.0);
    for [name, _, default, _] in declared.filter(|[name, ..]| !name.starts_with("Heartbeat")) {
        let Some(value) = default.strip_prefix('`').and_then(|it| it.strip_suffix('`')) else { continue };
        assert_eq!(effects(&format!("{name}={value}")), effects(""), "{name}");
        count += 1;
    }
    assert_eq!(count, 11);
}

#[test]
fn an_option_in_the_wrong_section_names_the_right_one() {
    for (text, section) in [("[X-Muster]\nGlobal=true", "[X-Fleet]"), ("[X-Fleet]\nSticky=yes", "[X-Muster]")]
    {
        let error = UnitOptions::parse(&"a.service".parse().unwrap(), text).unwrap_err().to_string();
        assert!(error.ends_with(&format!("it belongs in {section}")), "{error}");
    }
}

fn options(lines: &str) -> Result<UnitOptions, UnitFileError> {
    UnitOptions::parse(&unit("web@1.service"), &format!("[Service]\nExecStart=/x\n[X-Fleet]\n{lines}"))
}

#[test]
fn a_unit_without_options_may_run_anywhere() {
    assert_eq!(
        UnitOptions::parse(&unit("a.service"), "[Unit]\nConflicts=b.service").unwrap(),
        UnitOptions { parser: PARSER_VERSION, update: Some(Box::default()), ..UnitOptions::default() }
    );
}

#[test]
fn conflicts_are_split_at_blanks_and_add_up() {
    let options =
        options("Conflicts=a*.service b.service\nConflicts=\"c.service\" \"%p@*.service\"").unwrap();
    assert_eq!(options.conflicts, ["a*.service", "b.service", "c.service", "web@*.service"]);
    let patterns = UnitPatterns::new(&options.conflicts);
    assert!(patterns.matches(&unit("web@2.service")) && !patterns.matches(&unit("x.service")));
}

#[test]
fn metadata_is_grouped_by_key() {
    let options = options("MachineMetadata=\"role=db\" \"zone=a\"\nMachineMetadata=role=web").unwrap();
    assert_eq!(options.machine_metadata["role"], ["db", "web"]);
    assert_eq!(options.machine_metadata["zone"], ["a"]);
}

#[test]
fn options_round_trip_as_unit_file_lines() {
    let expected = "MachineOf=a.service\nMachineMetadata=r=db\nMachineMetadata=r=web\nConflicts=b*";
    assert_eq!(options(expected).unwrap().to_unit_file_lines().join("\n"), expected);
    assert_eq!(options("Replaces=c.service").unwrap().to_unit_file_lines(), ["Replaces=c.service"]);
    for own in ["OnFailure=move\nFailureLimit=infinity", "OnFailure=restart\nFailureLimit=3"] {
        let text = format!("[Service]\nExecStart=/x\n[X-Muster]\n{own}");
        assert_eq!(
            UnitOptions::parse(&unit("a.service"), &text).unwrap().to_unit_file_lines().join("\n"),
            own
        );
    }
    assert_eq!(options("MachineID=m1").unwrap().to_unit_file_lines(), ["MachineID=m1"]);
    assert_eq!(options("Global=yes").unwrap().to_unit_file_lines(), ["Global=true"]);
}

#[test]
fn bad_metadata_is_an_error_and_not_dropped() {
    for bad in ["role", "=x", "role=", "a=b=c", "a=b \"c=d\" e"] {
        let error = options(&format!("MachineMetadata={bad}")).unwrap_err().to_string();
        assert!(error.contains("line 4") && error.contains("key=value"), "{error}");
    }
}

#[test]
fn the_first_machine_id_and_the_last_global_win() {
    assert_eq!(options("MachineID=a\nX-ConditionMachineID=b").unwrap().machine_id.as_deref(), Some("a"));
    assert!(options("Global=no\nGlobal=Yes").unwrap().global);
    assert!(!options("Global=yes\nGlobal=maybe").unwrap().global);
}

#[test]
fn specifiers_expand_from_the_unit_name() {
    let options = options("MachineOf=db@%i.service\nMachineOf=%N.socket").unwrap();
    assert_eq!(options.machine_of, [unit("db@1.service"), unit("web@1.socket")]);
}

#[test]
fn unknown_keys_name_key_and_line() {
    let error = options("Conflict=a").unwrap_err();
    assert_eq!(error.to_string(), "line 4: [X-Fleet] has no option Conflict=: did you mean Conflicts=?");
    let error = UnitOptions::parse(&unit("a.service"), "[X-Muster]\nCopies=3").unwrap_err();
    assert_eq!(error.to_string(), "line 2: [X-Muster] has no option Copies=");
}

#[test]
fn failure_options_are_parsed_and_validated() {
    let own = |lines: &str| UnitOptions::parse(&unit("a.service"), &format!("[X-Muster]\n{lines}"));
    let read = own("OnFailure=restart\nOnFailure=move\nFailureLimit=3").unwrap();
    assert_eq!((read.on_failure, read.failure_limit()), (OnFailure::Move, 3));
    assert_eq!(own("OnFailure=give-up").unwrap().failure_limit(), 5);
    assert_eq!(own("FailureLimit=infinity").unwrap().failure_limit(), u32::MAX);
    for bad in
        ["OnFailure=reboot", "OnFailure=Move", "FailureLimit=0", "FailureLimit=-1", "FailureLimit=many"]
    {
        let error = own(bad).unwrap_err().to_string();
        assert!(error.starts_with("line 2") && error.contains("expected"), "{bad}: {error}");
    }
    assert!(own("OnFailure=restart\n[X-Fleet]\nGlobal=true").is_err());
}

#[test]
fn replicas_require_a_template_with_uniform_options() {
    let read = |name: &str, lines: &str| UnitOptions::parse(&unit(name), &format!("[X-Muster]\n{lines}"));
    assert_eq!(read("web@.service", "Replicas=3\nSpread=rack").unwrap().replicas, Some(3));
    for (name, lines) in [
        ("web.service", "Replicas=3"),
        ("web.service", "Spread=rack"),
        ("web@.service", "Replicas=-1"),
        ("web@.service", "Replicas=3\n[X-Fleet]\nMachineMetadata=n=%i"),
        ("web@.service", "Replicas=3\n[X-Fleet]\nGlobal=true"),
    ] {
        assert!(read(name, lines).is_err(), "{name} {lines:?}");
    }
    assert!(read("web@.service", "[X-Fleet]\nMachineMetadata=n=%i").is_ok());
    assert!(read("web@.service", "Replicas=3\n[X-Fleet]\nConflicts=%p@*.service").is_ok());
}

#[test]
fn options_that_exclude_each_other_are_refused() {
    for pair in [
        "MachineID=a\nGlobal=true",
        "MachineID=a\nConflicts=b",
        "MachineID=a\nMachineOf=b.service",
        "MachineID=a\nReplaces=b",
        "Global=true\nMachineOf=b.service",
        "Global=true\nReplaces=b",
        "Conflicts=a\nReplaces=b",
        "MachineOf=b.service\nConflicts=b*",
        "MachineOf=b.service\nReplaces=b*",
    ] {
        assert!(matches!(options(pair), Err(UnitFileError::Options(_))), "{pair:?} was accepted");
    }
    assert!(options("Global=true\n[X-Muster]\nPriority=1").is_err());
    assert!(options("Global=true\nConflicts=a").is_ok());
}

#[test]
fn patterns_match_as_in_fleet() {
    let yes = [("web@*.service", "web@1.service"), ("w?b.service", "web.service"), ("[^a]*", "b.service")];
    for (pattern, name) in yes {
        assert!(matches(pattern, &unit(name)), "{pattern} does not match {name}");
    }
    assert!(matches("a\\\\x2d*.service", &unit("a\\x2db.service")));
    assert!(matches("**.service", &unit("a.service")));
    assert!(!matches("web", &unit("web.service")));
    assert!(options("Conflicts=[a").is_err());
}

#[test]
fn options_survive_a_round_trip_and_leave_out_what_is_empty() {
    let options = options("Conflicts=a*").unwrap();
    let json = serde_json::to_string(&options).unwrap();
    assert_eq!(json, r#"{"parser":1,"conflicts":["a*"],"update":{"strategy":"rolling"}}"#);
    assert_eq!(serde_json::from_str::<UnitOptions>(&json).unwrap(), options);
    assert_eq!(serde_json::from_str::<UnitOptions>("{}").unwrap(), UnitOptions::default());
}
