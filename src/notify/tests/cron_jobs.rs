//! A job on several machines, from its receipts to the messages.

use std::collections::BTreeMap;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde_json::{Value, json};

use muster_model::records::expectation::{Expectation, Receipt};
use muster_model::records::notify::{Mute, MuteScope};
use muster_status::problems::{Problem, ProblemSubject};

use super::untrusted::problems_of;
use super::{VirtualSender, time};

const STEP_SECONDS: i64 = 30;
const RUN_SECONDS: u32 = 600;

/// Returns the problems of the expectation `record`, whose name is `dump`.
fn job_problems<'a>(record: &Value, receipts: impl Iterator<Item = (&'a str, &'a Receipt)>) -> Vec<Problem> {
    let records = receipts.map(|(source, receipt)| {
        (format!("/muster/expected/.receipts/dump/{source}"), json!(receipt).to_string())
    });
    let mut problems =
        problems_of(&Vec::from_iter(records.chain([("/muster/expected/dump".into(), record.to_string())])));
    problems.retain(|problem| matches!(problem.subject, ProblemSubject::Heartbeat(_)));
    problems
}

/// Returns the messages of the eight days from noon of `wednesday`. m2 fails on Thursday, and m3 misses Monday's run.
fn messages_of_week(wednesday: &str) -> Vec<String> {
    let (zone, start) = (TimeZone::get("Europe/Berlin").unwrap(), format!("{wednesday}T12:00:00Z"));
    let record = json!({
        "at": "30 2 * * 1-5 Europe/Berlin", "every_seconds": 73 * 3600, "grace_seconds": 3600, "min": 1,
        "machines": ["m1", "m2", "m3"], "since": start,
    });
    let expectation: Expectation = serde_json::from_value(record.clone()).unwrap();
    let start = start.parse::<Timestamp>().unwrap().as_second();
    let with_expiry = |receipt: Receipt| {
        let ttl = expectation.receipt_ttl_seconds(receipt.at, receipt.at.into());
        (receipt, Timestamp::from(receipt.at).as_second() + ttl as i64)
    };
    let mut receipts = BTreeMap::from([("@timer", with_expiry(Receipt::new(time(start).into(), 0)))]);
    let (mut sender, mut messages) =
        (VirtualSender { second: start, ..VirtualSender::default() }, Vec::new());
    let local = |second: i64, format| {
        Timestamp::from(time(second)).to_zoned_datetime(zone.clone()).strftime(format).to_string()
    };
    let (mut problems, mut judged) = (Vec::new(), BTreeMap::new());
    for now in (start..start + 8 * 86_400).step_by(STEP_SECONDS as usize) {
        let day = local(now, "%a");
        if local(now, "%H:%M:%S") == "02:40:00" && !["Sat", "Sun"].contains(&day.as_str()) {
            for machine in
                ["m1", "m2", "m3"].into_iter().filter(|machine| (*machine, day.as_str()) != ("m3", "Mon"))
            {
                let has_failed = machine == "m2" && day == "Thu" && now < start + 86_400;
                let receipt = Receipt::new(time(now).into(), if has_failed { 3 } else { 0 });
                receipts
                    .insert(machine, with_expiry(Receipt { duration_seconds: Some(RUN_SECONDS), ..receipt }));
            }
        }
        receipts.retain(|_, (_, expiry)| *expiry > now);
        if receipts != judged {
            problems =
                job_problems(&record, receipts.iter().map(|(source, (receipt, _))| (*source, receipt)));
            judged = receipts.clone();
        }
        for message in sender.run_sparsely(STEP_SECONDS, &problems) {
            let listed = message["problems"].as_array().unwrap().iter();
            let sent = local(now, "%a %H:%M");
            messages.extend(listed.map(|problem| {
                format!("{sent} {} {}", problem["state"], problem["text"]).replace(['"', '\\'], "")
            }));
        }
    }
    messages
}

#[test]
fn one_failure_and_one_missed_run_are_all_that_is_reported() {
    let failed = "heartbeat dump failed on m2: exit status 3";
    let overdue = "heartbeat dump is overdue on m3: no beat within 1h of a run that was due at 30 2 * * 1-5 Europe/Berlin";
    let expected = [
        format!("Thu 02:40 open {failed}"),
        format!("Fri 02:41 resolved {failed}"),
        format!("Mon 03:30 open {overdue}"),
        format!("Tue 02:41 resolved {overdue}"),
    ];
    // The clocks change in the second and the third of these weeks.
    for wednesday in ["2027-01-06", "2027-03-24", "2027-10-27"] {
        assert_eq!(messages_of_week(wednesday), expected, "{wednesday}");
    }
}

#[test]
fn each_machine_that_begins_to_fail_is_news_although_they_share_a_problem() {
    let record = json!({"every_seconds": 86_400, "grace_seconds": 60, "min": 1, "since": time(0)});
    let scope = MuteScope { machine: Some("m4".parse().unwrap()), ..MuteScope::default() };
    let mute = Mute {
        scope,
        covers_templates: false,
        until: time(86_400),
        reason: String::new(),
        by: String::new(),
    };
    let mut sender = VirtualSender { mutes: vec![mute], ..VirtualSender::default() };
    let mut receipts = BTreeMap::<&str, Receipt>::new();
    for (runs, news) in [
        (&[][..], Some("is overdue")),
        (&[("m1", 1)], Some("on m1: exit status 1")),
        (&[("m1", 2)], None),
        (&[("m1", 0), ("m2", 3)], Some("on m2: exit status 3")),
        (&[("m3", 4), ("m4", 5)], Some("on m3: exit status 4")),
    ] {
        let now = time(sender.second).into();
        for &(machine, status) in runs {
            let new = Receipt::new(now, status).written_at(now);
            receipts.entry(machine).and_modify(|stored| *stored = new.replacing(stored)).or_insert(new);
        }
        let messages = sender.run_sparsely(
            600,
            &job_problems(&record, receipts.iter().map(|(source, receipt)| (*source, receipt))),
        );
        assert_eq!(messages.len(), usize::from(news.is_some()), "{runs:?}");
        assert!(news.is_none_or(|news| messages[0]["text"].as_str().unwrap().contains(news)), "{messages:?}");
    }
}
