//! Calendar expressions beside systemd's own reading of them, in time zones whose clocks are put forward and back.

use std::process::Command;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use muster::model::calendar::Calendar;
use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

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

/// When systemd says that an expression is due next, so many times in a row.
fn of_systemd(zone: &str, text: &str, after: Timestamp, times: usize) -> Vec<Timestamp> {
    let base = format!("{} UTC", after.strftime("%Y-%m-%d %H:%M:%S"));
    let output = Command::new("systemd-analyze")
        .args(["calendar", "--iterations", &times.to_string(), "--base-time", &base, text])
        .env("TZ", zone)
        .env("LC_ALL", "C")
        .output()
        .expect("systemd-analyze");
    assert!(output.status.success(), "{text}: {}", String::from_utf8_lossy(&output.stderr));
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    // In UTC there is no second line for that.
    let key = if zone == "UTC" { ["Next elapse:", "Iter. #"] } else { ["(in UTC):", "(in UTC):"] };
    let lines =
        said.lines().filter(|line| key.iter().any(|key| line.contains(key)) && !line.contains("never"));
    let time = |line: &str| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let [.., date, time, "UTC"] = words.as_slice() else { panic!("{line}") };
        format!("{date}T{time}Z").parse::<Timestamp>().expect("a time")
    };
    lines.map(time).collect()
}

/// Whether clocks there show the same at both times. Of a time that comes twice, systemd takes the one or the other.
fn shows_the_same(zone: &str, (one, other): (&Timestamp, &Timestamp)) -> bool {
    let known = TimeZone::get(zone).expect("a zone");
    known.to_datetime(*one) == known.to_datetime(*other)
}

#[test]
fn windows_open_when_systemds_timers_elapse() {
    if Command::new("systemd-analyze").arg("--version").output().is_err() {
        assert!(std::env::var_os("MUSTER_TEST_NEEDS_ALL").is_none(), "there is no systemd-analyze");
        eprintln!("left out: there is no systemd-analyze to compare with");
        return;
    }
    let rounds: u32 = std::env::var("MUSTER_TEST_TIMES").ok().and_then(|text| text.parse().ok()).unwrap_or(1);
    let seed: u64 = std::env::var("MUSTER_TEST_SEED").ok().and_then(|text| text.parse().ok()).unwrap_or(1);
    let mut bytes = [0; 32];
    bytes[..8].copy_from_slice(&seed.to_le_bytes());
    let mut runner =
        TestRunner::new_with_rng(Config::default(), TestRng::from_seed(RngAlgorithm::ChaCha, &bytes));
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
        // Without repetitions: of those systemd 252 leaves out the first one when a month begins.
        let text = format!("{weekday}{date}{hour}:{minute}");
        let after = Timestamp::from_second(from).expect("a time");
        let known = TimeZone::get(zone).expect("a zone");
        let calendar = Calendar::parse(&text, known, |_| None).expect("an expression");
        let ours: Vec<Timestamp> =
            std::iter::successors(calendar.next(after), |last| calendar.next(*last)).take(12).collect();
        let theirs = of_systemd(zone, &text, after, 12);
        let is_same =
            ours.len() == theirs.len() && ours.iter().zip(&theirs).all(|pair| shows_the_same(zone, pair));
        assert!(
            is_same,
            "{text} in {zone} after {after} (seed {seed})\n  ours: {ours:?}\ntheirs: {theirs:?}"
        );
    }
}
