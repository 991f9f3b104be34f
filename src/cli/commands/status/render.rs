//! Renders the screen of `muster status`.

use std::collections::BTreeMap;

use jiff::Timestamp;
use url::Url;

use muster_cluster::MachineLookup;
use muster_config::is_remote_plain_http;
use muster_reboot::overview::RebootGroupStatus;
use muster_status::machines::machine_needs_attention;
use muster_status::problems::{Problem, summarize};
use muster_status::report::health::{OverallHealth, assess_health};
use muster_status::report::{MemberReport, ReportPart, StatusReport};

use crate::commands::{heartbeat, machine, reboot, unit};
use crate::terminal::screen::{Colour, ColourMode};
use crate::terminal::{screen, table};

/// Maximum number of rows for which a table is shown in full. For a longer table, only totals and the rows with a
/// problem or note are shown.
const MAX_FULL_TABLE_ROWS: usize = 10;
/// Maximum number of rows with a problem or note that are shown when a table is too long to print in full.
const MAX_PROBLEM_ROWS: usize = 15;

#[derive(Clone, Copy, Debug)]
pub(super) struct RenderOptions {
    pub colours: ColourMode,
    /// Show long tables in full.
    pub show_all: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RowSeverity {
    Normal,
    Notice,
    Problem,
}

/// One table in the output of `muster status`. Each row consists of its cells, a severity and a state such as `active`.
/// A long table is summarized as the number of rows in each state.
struct StatusTable<'a> {
    title: &'a str,
    columns: &'a [&'a str],
    rows: Vec<(Vec<String>, RowSeverity, String)>,
    /// Command that prints the full table.
    full_listing_command: &'a str,
}

/// Renders the health headline and all sections.
pub(super) fn render_screen(
    report: &StatusReport,
    now: Timestamp,
    options: RenderOptions,
) -> (OverallHealth, String) {
    let (health, problems) = assess_health(report, now);
    let paragraphs = [
        render_section("Members", &report.members, options, |lines| render_members(lines, now, options)),
        render_section("Machines", &report.cluster, options, |cluster| {
            let line = |(id, row): (_, Vec<String>)| {
                let note = row.last().cloned().unwrap_or_default();
                let severity = row_severity(machine_needs_attention(&cluster.view, id), !note.is_empty());
                (row, severity, if note.is_empty() { "present".into() } else { note })
            };
            let rows = machine::machine_rows(&cluster.view, false).into_iter().map(line).collect();
            StatusTable {
                title: "Machines",
                columns: &machine::COLUMNS,
                rows,
                full_listing_command: "muster machine ls",
            }
            .render(options)
        }),
        render_section("Units", &report.cluster, options, |cluster| {
            let line = |row: &muster_status::UnitRow| {
                let state = row.state_word();
                let severity = row_severity(row.needs_attention(&cluster.view), !row.note.is_empty());
                (unit::row_cells(&cluster.view, row), severity, state.to_string())
            };
            let rows = cluster.units.iter().map(line).collect();
            StatusTable {
                title: "Units",
                columns: &unit::COLUMNS,
                rows,
                full_listing_command: "muster unit ls",
            }
            .render(options)
        }),
        render_reboot_section(&report.reboot, &machine_lookup(report), now, options),
        render_section("Heartbeats", &report.heartbeats, options, |lines| {
            let line = |line| {
                let row = heartbeat::table_row(line, now);
                (row, row_severity(false, line.state != "alive"), line.state.to_string())
            };
            let rows = lines.iter().map(line).collect();
            StatusTable {
                title: "Heartbeats",
                columns: &heartbeat::COLUMNS,
                rows,
                full_listing_command: "muster heartbeat ls",
            }
            .render(options)
        }),
    ];
    let mut text = format!("{}\n{}", render_headline(health, &problems, options), paragraphs.join("\n"));
    if !report.ca_warnings.is_empty() {
        let title = options.colours.paint("CA\n", Colour::Bold);
        text.push_str(&format!("\n{title}{}", indent_lines(&report.ca_warnings.join("\n"))));
    }
    (health, text)
}

fn row_severity(has_problem: bool, has_note: bool) -> RowSeverity {
    match (has_problem, has_note) {
        (true, _) => RowSeverity::Problem,
        (false, true) => RowSeverity::Notice,
        (false, false) => RowSeverity::Normal,
    }
}

/// Renders the overall health and one line per problem.
fn render_headline(health: OverallHealth, problems: &[Problem], options: RenderOptions) -> String {
    let (word, colour) = match health {
        OverallHealth::Well => ("Healthy", Colour::Green),
        OverallHealth::Degraded => ("Degraded", Colour::Yellow),
        OverallHealth::NoQuorum => ("No quorum", Colour::Red),
        OverallHealth::Refused => ("Access denied", Colour::Red),
    };
    let lines = if options.show_all {
        problems.iter().map(Problem::to_string).collect()
    } else {
        summarize(problems)
    };
    match lines.as_slice() {
        [] => options.colours.paint("Healthy\n", colour),
        [only] => options.colours.paint(&format!("{word}: {only}\n"), colour),
        several => options.colours.paint(&format!("{word}\n"), colour) + &indent_lines(&several.join("\n")),
    }
}

fn render_section<T>(
    title: &str,
    part: &ReportPart<T>,
    options: RenderOptions,
    show: impl Fn(&T) -> Option<String>,
) -> String {
    match part {
        ReportPart::Read(value) => show(value).unwrap_or_else(|| format!("{title}: none\n")),
        ReportPart::Missing { error } => {
            options.colours.paint(&format!("{title}: unknown: {error}\n"), Colour::Red)
        }
    }
}

impl StatusTable<'_> {
    /// Renders the table, or returns `None` if it is empty. A long table is reduced to the number of rows in each state
    /// and the rows that have a problem or note.
    fn render(self, options: RenderOptions) -> Option<String> {
        let count = self.rows.len();
        if count == 0 {
            return None;
        }
        if count <= MAX_FULL_TABLE_ROWS || options.show_all {
            return Some(format!(
                "{}{}",
                options.colours.paint(&format!("{}\n", self.title), Colour::Bold),
                self.render_rows(&self.rows, options)
            ));
        }
        let mut words: BTreeMap<&str, usize> = BTreeMap::new();
        for (.., word) in &self.rows {
            *words.entry(word).or_default() += 1;
        }
        let mut words: Vec<_> = words.into_iter().collect();
        words.sort_by_key(|(word, count)| (std::cmp::Reverse(*count), *word));
        let counts: Vec<String> = words
            .iter()
            .take(MAX_FULL_TABLE_ROWS / 2)
            .map(|(word, count)| format!("{count} {word}"))
            .collect();
        let mut text = options.colours.paint(&format!("{}: {count}\n", self.title), Colour::Bold);
        text.push_str(&format!("  {}\n", counts.join(", ")));
        let rows_with = |severity: RowSeverity| self.rows.iter().filter(move |row| row.1 == severity);
        let notable: Vec<_> =
            rows_with(RowSeverity::Problem).chain(rows_with(RowSeverity::Notice)).cloned().collect();
        if !notable.is_empty() {
            text.push_str(&self.render_rows(&notable[..notable.len().min(MAX_PROBLEM_ROWS)], options));
        }
        if notable.len() > MAX_PROBLEM_ROWS {
            text.push_str(&format!(
                "  … and {} more; run `{}` to list all\n",
                notable.len() - MAX_PROBLEM_ROWS,
                self.full_listing_command
            ));
        }
        Some(text)
    }

    fn render_rows(&self, rows: &[(Vec<String>, RowSeverity, String)], options: RenderOptions) -> String {
        let cells: Vec<Vec<String>> = rows.iter().map(|(row, ..)| row.clone()).collect();
        let severities =
            std::iter::once(RowSeverity::Normal).chain(rows.iter().map(|(_, severity, _)| *severity));
        let lines = table::render_lines(self.columns, &cells, screen::usable_width());
        let line = |(line, severity): (String, RowSeverity)| match severity {
            RowSeverity::Problem => options.colours.paint(&indent_lines(&line), Colour::Red),
            RowSeverity::Notice => options.colours.paint(&indent_lines(&line), Colour::Yellow),
            RowSeverity::Normal => indent_lines(&line),
        };
        lines.into_iter().zip(severities).map(line).collect()
    }
}

fn render_members(reports: &[MemberReport], now: Timestamp, options: RenderOptions) -> Option<String> {
    let has_tls = reports.iter().any(|member| member.certificate_expires_at.is_some());
    let row = |member: &MemberReport| {
        let health = match (member.healthy, member.index) {
            (true, _) => "healthy",
            (false, Some(_)) => "unhealthy",
            (false, None) => "unreachable",
        };
        let mut row = vec![
            member.name.clone(),
            member.id.clone(),
            if member.leader { "leader".into() } else { String::new() },
            health.into(),
            member.index.map(|index| index.to_string()).unwrap_or_default(),
            member.client_urls.join(","),
            member.peer_urls.join(","),
        ];
        if has_tls {
            row.push(
                member
                    .certificate_expires_at
                    .map(|expiry| format_remaining_validity(expiry, now))
                    .unwrap_or_default(),
            );
        }
        (row, row_severity(!member.healthy, false), health.to_string())
    };
    let titles = ["NAME", "ID", "ROLE", "HEALTH", "INDEX", "CLIENTS", "PEERS", "CERTIFICATE"];
    let columns = &titles[..titles.len() - usize::from(!has_tls)];
    let rows = reports.iter().map(row).collect();
    let mut text = StatusTable { title: "Members", columns, rows, full_listing_command: "muster member ls" }
        .render(options)?;
    if reports.len() == 2 {
        text.push_str("  A store with two members is down whenever a voter is; add a third member\n");
    }
    if reports.iter().all(|member| !member.healthy) {
        text.push_str("  If most members are lost for good, `muster help members` has the recovery\n");
    }
    let urls = reports.iter().flat_map(|member| member.client_urls.iter().chain(&member.peer_urls));
    let plaintext_urls: Vec<&str> = urls
        .filter(|url| Url::parse(url).is_ok_and(|url| is_remote_plain_http(&url)))
        .map(String::as_str)
        .collect();
    if !plaintext_urls.is_empty() {
        text.push_str(&format!(
            "  Without TLS, so traffic can be read on the network: {}\n",
            plaintext_urls.join(" ")
        ));
    }
    Some(text)
}

/// Formats a certificate's remaining lifetime.
fn format_remaining_validity(expiry: i64, now: Timestamp) -> String {
    match expiry - now.as_second() {
        ..0 => "expired".into(),
        remaining @ ..172_800 => format!("{} h left", remaining / 3600),
        remaining => format!("{} days left", remaining / 86_400),
    }
}

/// Returns a lookup table with the IDs and host names of the online machines. The table is empty if the report has no
/// machine list.
fn machine_lookup(report: &StatusReport) -> MachineLookup {
    match &report.cluster {
        ReportPart::Read(cluster) => MachineLookup::from_present_machines(cluster.view.machine_infos()),
        ReportPart::Missing { .. } => MachineLookup::default(),
    }
}

fn render_reboot_section(
    part: &ReportPart<RebootGroupStatus>,
    machines: &MachineLookup,
    now: Timestamp,
    options: RenderOptions,
) -> String {
    render_section("Reboot lock", part, options, |overview| {
        let title = format!("Reboot lock: {} of {} free\n", overview.free_slots, overview.max);
        let mut text = options.colours.paint(&title, Colour::Bold);
        text.push_str(&indent_lines(&reboot::format_reboot_notices(overview, machines)));
        if !overview.machines.is_empty() {
            text.push_str(&indent_lines(&reboot::table(overview, machines, now)));
        }
        Some(text)
    })
}

fn indent_lines(text: &str) -> String {
    text.lines().map(|line| format!("  {line}\n")).collect()
}

#[cfg(test)]
mod tests {
    use muster_cluster::ClusterView;
    use muster_status::report::MachinesAndUnits;

    use super::*;

    const PLAIN: fn() -> RenderOptions =
        || RenderOptions { colours: ColourMode::from_enabled(false), show_all: false };

    fn member(name: &str, scheme: &str, certificate_ends: Option<i64>) -> MemberReport {
        MemberReport {
            id: "8e".into(),
            name: name.into(),
            client_urls: vec![format!("{scheme}://h:2379")],
            peer_urls: vec![format!("{scheme}://h:2380")],
            leader: true,
            healthy: true,
            index: Some(7),
            certificate_expires_at: certificate_ends,
        }
    }

    fn single_slot_lock() -> RebootGroupStatus {
        RebootGroupStatus {
            group: "default".into(),
            free_slots: 1,
            max: 1,
            pause_reason: None,
            other_reboot_managers: BTreeMap::new(),
            max_percentage: None,
            machine_pause_reasons: BTreeMap::new(),
            ..RebootGroupStatus::default()
        }
    }

    #[test]
    fn partial_report_shows_errors_and_available_sections() {
        let report = StatusReport {
            ca_warnings: vec!["It is being changed".into()],
            is_access_denied: false,
            fault: None,
            store: Default::default(),
            other_reboot_groups: Vec::new(),
            removed: false,
            members: ReportPart::Read(vec![member("m1", "http", None)]),
            cluster: ReportPart::Missing { error: "no endpoint answers".into() },
            reboot: ReportPart::Read(single_slot_lock()),
            heartbeats: ReportPart::Read(vec![]),
        };
        assert_eq!(
            render_screen(&report, Timestamp::UNIX_EPOCH, PLAIN()).1,
            "Degraded: no endpoint answers\n\
             \n\
             Members\n\
             \x20 NAME  ID  ROLE    HEALTH   INDEX  CLIENTS        PEERS\n\
             \x20 m1    8e  leader  healthy  7      http://h:2379  http://h:2380\n\
             \x20 Without TLS, so traffic can be read on the network: http://h:2379 http://h:2380\n\
             \n\
             Machines: unknown: no endpoint answers\n\
             \n\
             Units: unknown: no endpoint answers\n\
             \n\
             Reboot lock: 1 of 1 free\n\
             \n\
             Heartbeats: none\n\
             \n\
             CA\n\
             \x20 It is being changed\n"
        );
    }

    /// Builds a cluster in which every unit is placed and the last unit has failed.
    fn cluster(machines: usize, units: usize) -> MachinesAndUnits {
        let machine =
            |number| format!(r#""{number:04}":{{"id":"{number:04}","hostname":"m{number}","boot_id":"b"}}"#);
        let unit = |number| {
            format!(
                r#""u{number}.service":{{"hash":"h","options":{{}},"desired":"launched","generation":1}}"#
            )
        };
        let place = |number| {
            format!(r#""u{number}.service":{{"machine":"0001","generation":1,"reason":"","since":""}}"#)
        };
        let state = |number| {
            let active = if number == units { "failed" } else { "active" };
            format!(
                r#""u{number}.service":{{"0001":{{"load":"loaded","active":"{active}","sub":"x","result":"exit-code","hash":"h","generation":1,"request":1}}}}"#
            )
        };
        fn of(count: usize, text: impl Fn(usize) -> String) -> String {
            format!("{{{}}}", Vec::from_iter((1..=count).map(text)).join(","))
        }
        let view = ClusterView {
            absent_machines: [("9999".parse().unwrap(), Some("gone".into()))].into(),
            ..ClusterView::from_json(
                &of(machines, machine),
                &of(units, unit),
                &of(units, place),
                &of(units, state),
            )
        };
        MachinesAndUnits { units: muster_status::unit_rows(&view, false), view: view.into() }
    }

    fn report(cluster: MachinesAndUnits) -> StatusReport {
        StatusReport {
            ca_warnings: vec![],
            is_access_denied: false,
            fault: None,
            store: Default::default(),
            other_reboot_groups: Vec::new(),
            removed: false,
            members: ReportPart::Read(vec![member("m1", "https", Some(86_400))]),
            cluster: ReportPart::Read(cluster),
            reboot: ReportPart::Read(single_slot_lock()),
            heartbeats: ReportPart::Read(vec![]),
        }
    }

    #[test]
    fn three_hundred_machines_fit_on_one_screen() {
        let report = report(cluster(299, 1000));
        let text = render_screen(&report, Timestamp::UNIX_EPOCH, PLAIN()).1;
        for part in [
            "Degraded\n  gone is unreachable; run `muster machine status gone`\n  u1000.service has failed on m1: result exit-code; run",
            "Machines: 300\n  299 present, 1 unreachable\n",
            "Units: 1000\n  999 active, 1 failed\n",
            "result: exit-code",
        ] {
            assert!(text.contains(part), "{part}: {text}");
        }
        assert!(text.lines().count() <= 24, "{text}");
        let all =
            render_screen(&report, Timestamp::UNIX_EPOCH, RenderOptions { show_all: true, ..PLAIN() }).1;
        assert!(all.lines().count() > 1300);
    }

    #[test]
    fn failures_are_red() {
        let options = RenderOptions { colours: ColourMode::from_enabled(true), show_all: false };
        let text = render_screen(&report(cluster(2, 2)), Timestamp::UNIX_EPOCH, options).1;
        let red: Vec<&str> = text.lines().filter(|line| line.starts_with("\x1b[31m")).collect();
        assert!(red.len() == 2 && red[0].contains("gone") && red[1].contains("u2.service"), "{text}");
        assert!(text.starts_with("\x1b[33mDegraded"), "{text}");
    }

    #[test]
    fn remaining_certificate_validity_is_shown() {
        let lines = [86_400 * 12 + 5, 7300, -1].map(|expiry| member("m", "https", Some(expiry)));
        let text = render_members(&lines, Timestamp::UNIX_EPOCH, PLAIN()).unwrap();
        let last: Vec<&str> = text.lines().skip(1).map(|line| line.rsplit("  ").next().unwrap()).collect();
        assert_eq!(last, ["CERTIFICATE", "12 days left", "2 h left", "expired"]);
    }
}
