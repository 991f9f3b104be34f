//! Compares calendar expressions with systemd's evaluation, including daylight saving transitions.

use std::process::Command;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

use muster_model::time::calendar::CalendarSpec;

/// Zones with a change of offset in winter, in summer, by half an hour, at midnight, and none.
const ZONES: [&str; 8] = [
    "Europe/Berlin",
    "America/New_York",
    "Australia/Lord_Howe",
    "America/Santiago",
    "Africa/Cairo",
    "Asia/Kolkata",
    "Pacific/Auckland",
    "UTC",
];

/// Returns the next `times` occurrences according to systemd, or `None` if it rejects the expression.
fn systemd_occurrences(zone: &str, text: &str, after: Timestamp, times: usize) -> Option<Vec<Timestamp>> {
    let base = format!("{} UTC", after.strftime("%Y-%m-%d %H:%M:%S"));
    let output = Command::new("systemd-analyze")
        .args(["calendar", "--iterations", &times.to_string(), "--base-time", &base, text])
        .env("TZ", zone)
        .env("LC_ALL", "C")
        .output()
        .expect("systemd-analyze");
    if !output.status.success() {
        return None;
    }
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    // In UTC, systemd prints no separate "(in UTC)" line.
    let key = if zone == "UTC" { ["Next elapse:", "Iter"] } else { ["(in UTC):", "(in UTC):"] };
    let lines =
        stdout.lines().filter(|line| key.iter().any(|key| line.contains(key)) && !line.contains("never"));
    let time = |line: &str| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let [.., date, time, "UTC"] = words.as_slice() else { panic!("{line}") };
        format!("{date}T{time}Z").parse::<Timestamp>().expect("a time")
    };
    Some(lines.map(time).collect())
}

/// Whether both instants have the same local time. systemd may choose either instance of an ambiguous time.
fn is_same_local_time(zone: &str, (one, other): (&Timestamp, &Timestamp)) -> bool {
    let time_zone = TimeZone::get(zone).expect("a zone");
    time_zone.to_datetime(*one) == time_zone.to_datetime(*other)
}

/// Returns a seeded generator, the number of rounds and the seed; `None` without systemd-analyze.
fn setup() -> Option<(TestRunner, u32, u64)> {
    if Command::new("systemd-analyze").arg("--version").output().is_err() {
        crate::common::skip("there is no systemd-analyze to compare with");
        return None;
    }
    let rounds: u32 = std::env::var("MUSTER_TEST_TIMES").ok().and_then(|text| text.parse().ok()).unwrap_or(1);
    let seed: u64 = crate::common::seed();
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&seed.to_le_bytes());
    let runner =
        TestRunner::new_with_rng(Config::default(), TestRng::from_seed(RngAlgorithm::ChaCha, &bytes));
    Some((runner, rounds, seed))
}

#[test]
fn occurrences_match_systemd_across_time_zones() {
    let Some((mut runner, rounds, seed)) = setup() else { return };
    let weekday = proptest::sample::select(vec!["", "Mon ", "Sat,Sun ", "Mon..Fri ", "Sun "]);
    let date = proptest::sample::select(vec![
        "",
        "*-*-1..7 ",
        "*-*~1 ",
        "*-3,10,11-* ",
        "*-*-1,5,31 ",
        "*-4,9-1..7 ",
    ]);
    let hour = proptest::sample::select(vec!["0", "1", "2", "3", "2,3", "0..4", "0,5,10", "*"]);
    let minute = proptest::sample::select(vec!["00", "30", "15,45", "0,20,40"]);
    let from = 1_767_225_600i64..1_767_225_600 + 10 * 365 * 86_400;
    let cases = (weekday, date, hour, minute, from, proptest::sample::select(ZONES.to_vec()));
    for _ in 0..150 * rounds {
        let (weekday, date, hour, minute, from, zone) =
            cases.new_tree(&mut runner).expect("a case").current();
        // Avoid repetitions: systemd 252 skips the first one at the start of a month.
        let text = format!("{weekday}{date}{hour}:{minute}");
        let after = Timestamp::from_second(from).expect("a time");
        let time_zone = TimeZone::get(zone).expect("a zone");
        let calendar = CalendarSpec::parse(&text, time_zone, |_| None).expect("an expression");
        let ours: Vec<Timestamp> =
            std::iter::successors(calendar.next(after), |last| calendar.next(*last)).take(12).collect();
        let theirs = systemd_occurrences(zone, &text, after, 12).expect("systemd accepts it");
        let is_same =
            ours.len() == theirs.len() && ours.iter().zip(&theirs).all(|pair| is_same_local_time(zone, pair));
        assert!(
            is_same,
            "{text} in {zone} after {after} (seed {seed})\n  ours: {ours:?}\ntheirs: {theirs:?}"
        );
    }
}

/// Generates `*` or a list of values, ranges and repetitions between `min` and `max`.
fn component(min: u32, max: u32) -> impl Strategy<Value = String> {
    let item = (0..4, min..=max, min..=max + 1, 1..6).prop_map(|(form, a, b, step)| match form {
        0 => format!("{a:02}"),
        1 => format!("{a}/{step}"),
        2 => format!("{}..{}", a.min(b), a.max(b)),
        _ => format!("{}..{}/{step}", a.min(b), a.max(b)),
    });
    proptest::collection::vec(item, 0..3)
        .prop_map(|items| if items.is_empty() { "*".into() } else { items.join(",") })
}

/// Compares the next times of an expression in UTC. Returns false if systemd refuses it.
fn compare(text: &str, after: Timestamp) -> bool {
    let Some(theirs) = systemd_occurrences("UTC", text, after, 12) else { return false };
    let calendar: CalendarSpec = text.parse().expect("systemd accepts it");
    let ours: Vec<_> =
        std::iter::successors(calendar.next(after), |last| calendar.next(*last)).take(12).collect();
    assert_eq!(ours, theirs, "{text} after {after}");
    true
}

#[test]
fn all_expression_forms_match_systemd() {
    let Some((mut runner, rounds, _)) = setup() else { return };
    let after: Timestamp = "2026-12-20T12:00:00Z".parse().expect("a time");
    let forms = "minutely|hourly|Daily utc|weekly|monthly|quarterly|biannually|bi-annually|semiannually|yearly|\
                 Sun *-*~07/1|Mon *-05~07/1|*-*~1..6/2|*~*|@1800000000|Fri @1800000000|99..30-1-1|27/3-1-1|\
                 Wed, 17:48|Wed..Sat,Tue 27-10-15 1:2:3|0..24/5:0|05:40:23.4200004/3.1700005";
    for text in forms.split('|') {
        assert!(compare(text, after), "systemd refuses {text}");
    }
    let weekday = proptest::sample::select(vec!["", "", "Sun ", "mon..Wed,Saturday "]);
    let separator = proptest::sample::select(vec!['-', '~']);
    let dates = (weekday, component(26, 40), component(1, 12), separator, component(1, 28)).prop_map(
        |(weekday, year, month, separator, day)| format!("{weekday}{year}-{month}{separator}{day}"),
    );
    let times = (component(0, 23), component(0, 59), component(0, 59))
        .prop_map(|(hour, minute, second)| format!("{hour}:{minute}:{second}"));
    let mut compared = 0;
    for _ in 0..100 * rounds {
        let (date, time) = (&dates, &times).new_tree(&mut runner).expect("a case").current();
        compared += u32::from(compare(&date, after)) + u32::from(compare(&time, after));
    }
    assert!(compared > 100 * rounds, "systemd accepted only {compared} expressions");
}
