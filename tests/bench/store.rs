//! Benchmarks three local Muster nodes against three etcd nodes and prints the ratios. See `contrib/bench`.

#![cfg_attr(not(feature = "aws-lc"), allow(deprecated))] // rustls deprecates ring, which lacks post-quantum key exchange
#![allow(unreachable_pub)] // a program exports nothing
#![allow(clippy::disallowed_methods)] // tests read the real clock, and report after a panic

mod ceiling;
mod client;
mod common;
mod distance;
mod fanout;
mod grpc;
mod listings;
mod load;
mod measurements;
mod mutual_tls;
mod observers;
mod servers;
mod table;
mod wrk;

use std::panic::{AssertUnwindSafe, catch_unwind};

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::Signal;

use servers::{Cluster, ETCD_HAS_V2, ServerKind};
use table::{Row, Target};

const SNAPSHOT_ROW: &str = "PUT p99 slowdown during a snapshot";
const JOURNAL_ROW: &str = "PUT throughput, journal / none";
const DASHBOARD_ROW: &str = "PUT throughput, 100 dashboards / none";
const ROWS_WITHOUT_ETCD: [&str; 3] = [SNAPSHOT_ROW, JOURNAL_ROW, DASHBOARD_ROW];
const KINDS: [ServerKind; 3] = [ServerKind::Muster, ServerKind::Etcd, ServerKind::Ceiling];
/// The groups that are also measured on the ceiling.
const CEILING_GROUPS: [&str; 3] = ["put1", "put64", "put256"];

/// Measures one cluster: a number for each row of the group.
type Measure = Box<dyn Fn(&mut Cluster) -> Vec<f64>>;

/// A benchmark and the table rows that it produces.
struct Group {
    /// Name that `--only` selects.
    name: &'static str,
    rows: Vec<Row>,
    measure: Measure,
    /// Whether each run needs a fresh cluster, because the benchmark changes it permanently.
    own_cluster: bool,
    /// Whether the benchmark takes too long to repeat it for each pair.
    runs_once: bool,
    tls: bool,
    needs_etcd_v2: bool,
    /// Replaces `measure` for etcd.
    etcd: Option<fn(&mut Cluster) -> Vec<f64>>,
}

struct Options {
    pairs: usize,
    keys: usize,
    only: Vec<String>,
    /// Whether the targets are those of the profile `dist`, and not of `release`.
    is_dist: bool,
}

impl Options {
    fn parse() -> Result<Self, String> {
        let mut options = Self { pairs: 5, keys: 1_000_000, only: Vec::new(), is_dist: true };
        let mut args = std::env::args().skip(1);
        while let Some(word) = args.next() {
            let mut value = || args.next().ok_or(format!("{word} needs a value"));
            let number = |text: String| text.parse().map_err(|_| format!("{text} is not a number"));
            match word.as_str() {
                "--pairs" => options.pairs = number(value()?)?,
                "--keys" => options.keys = number(value()?)?,
                "--only" => options.only = value()?.split(',').map(str::to_string).collect(),
                "--profile" => {
                    options.is_dist = match value()?.as_str() {
                        "dist" => true,
                        "release" => false,
                        other => return Err(format!("--profile {other}: expected release or dist")),
                    }
                }
                other => return Err(format!("{other}: unknown; see contrib/bench --help")),
            }
        }
        Ok(options)
    }
}

fn row(name: &'static str, unit: &'static str, target: Target) -> Row {
    Row { name, unit, target }
}

fn group(name: &'static str, rows: Vec<Row>, measure: impl Fn(&mut Cluster) -> Vec<f64> + 'static) -> Group {
    Group {
        name,
        rows,
        measure: Box::new(measure),
        own_cluster: false,
        runs_once: false,
        tls: false,
        needs_etcd_v2: true,
        etcd: None,
    }
}

fn groups(&Options { keys, is_dist, .. }: &Options) -> Vec<Group> {
    use Target::{AtLeast, AtMost, OwnAtLeast, OwnAtMost};
    let none = Target::None;
    vec![
        group(
            "put1",
            vec![
                row("PUT, 1 connection", "1/s", none),
                row("PUT, 1 connection, median", "ms", AtMost(if is_dist { 0.45 } else { 0.7 })),
                row("PUT, 1 connection, p99", "ms", none),
            ],
            |cluster| measurements::puts(cluster, 1),
        ),
        group(
            "put64",
            vec![
                row("PUT, 64 connections", "1/s", AtLeast(if is_dist { 4.5 } else { 3.5 })),
                row("PUT, 64 connections, median", "ms", none),
                row("PUT, 64 connections, p99", "ms", AtMost(0.3)),
            ],
            |cluster| measurements::puts(cluster, 64),
        ),
        group(
            "put256",
            vec![
                row("PUT, 256 connections", "1/s", AtLeast(4.0)),
                row("PUT, 256 connections, median", "ms", none),
                row("PUT, 256 connections, p99", "ms", none),
            ],
            |cluster| measurements::puts(cluster, 256),
        ),
        group("get", vec![row("GET linearizable, 64 connections", "1/s", AtLeast(5.0))], |cluster| {
            measurements::gets(cluster, 64, true)
        }),
        group("local", vec![row("GET local, 64 connections", "1/s", AtLeast(1.8))], |cluster| {
            measurements::gets(cluster, 64, false)
        }),
        group("mixed", vec![row("9 local GET to 1 PUT, 64 connections", "1/s", none)], |cluster| {
            measurements::mixed(cluster, 64)
        }),
        group("refresh", vec![row("TTL refresh of 10,000 keys", "1/s", none)], |cluster| {
            measurements::refreshes(cluster)
        }),
        group("fan1000", vec![row("fan-out to 1,000 watchers", "ms", none)], |cluster| {
            fanout::measure(cluster, 1000)
        }),
        group("fan10000", vec![row("fan-out to 10,000 watchers", "ms", AtMost(0.25))], |cluster| {
            fanout::measure(cluster, 10_000)
        }),
        Group {
            etcd: Some(|cluster| measurements::gateway(cluster, 64)),
            ..group("v3", vec![row("PUT, 64 connections (etcd: v3 gateway)", "1/s", none)], |cluster| {
                vec![measurements::put_rate(cluster, 64)]
            })
        },
        group("term", vec![row("write outage after leader SIGTERM", "ms", AtMost(0.25))], |cluster| {
            measurements::failover_gap(cluster, Signal::SIGTERM)
        }),
        group("kill", vec![row("write outage after leader SIGKILL", "ms", AtMost(0.1))], |cluster| {
            measurements::failover_gap(cluster, Signal::SIGKILL)
        }),
        Group {
            tls: true,
            ..group(
                "tls",
                vec![
                    row("PUT over TLS, 64 connections", "1/s", AtLeast(3.0)),
                    row("PUT over TLS, 64 connections, p99", "ms", none),
                    row("PUT throughput, TLS / plaintext", "x", OwnAtLeast(0.75)),
                ],
                mutual_tls::writes,
            )
        },
        Group {
            tls: true,
            ..group(
                "handshakes",
                vec![row("PUT p99 slowdown, 200 handshakes/s", "x", OwnAtMost(2.0))],
                mutual_tls::handshakes,
            )
        },
        Group {
            own_cluster: true,
            ..group(
                "memory",
                vec![
                    row("memory, idle", "MiB", OwnAtMost(30.0)),
                    row("memory after 300,000 PUTs", "MiB", AtMost(1.2)),
                ],
                measurements::memory,
            )
        },
        Group {
            own_cluster: true,
            runs_once: true,
            ..group(
                "large",
                vec![
                    row("memory with 1,000,000 keys", "MiB", AtMost(0.4)),
                    row("start-up with 1,000,000 keys", "ms", AtMost(0.4)),
                    row(SNAPSHOT_ROW, "x", OwnAtMost(2.0)),
                ],
                move |cluster| measurements::large_store(cluster, keys),
            )
        },
        Group {
            own_cluster: true,
            runs_once: true,
            ..group(
                "list",
                vec![
                    row("PUT p99 slowdown, 6 readers of 125 MiB", "x", OwnAtMost(10.0)),
                    row("slowest PUT, 6 readers", "ms", none),
                    row("leader changes, 6 readers", "", OwnAtMost(0.0)),
                    row("node memory above idle, 6 readers", "MiB", OwnAtMost(200.0)),
                ],
                listings::measure,
            )
        },
    ]
}

fn grpc_groups(&Options { keys, is_dist, .. }: &Options) -> Vec<Group> {
    use Target::{AtLeast, AtMost};
    let memory = vec![row("v3 memory with 1,000,000 keys", "MiB", AtMost(0.7))];
    let groups = [
        group(
            "v3put",
            vec![row("v3 put, 64 connections", "1/s", AtLeast(if is_dist { 4.0 } else { 3.0 }))],
            grpc::puts,
        ),
        group("v3range", vec![row("v3 range, linearizable", "1/s", AtLeast(3.0))], grpc::ranges),
        group("v3fan", vec![row("v3 fan-out, 10,000 watchers, 100 streams", "ms", AtMost(0.5))], |cluster| {
            grpc::fanout(cluster, 100)
        }),
        group("v3streams", vec![row("v3 fan-out, 10,000 streams", "ms", AtMost(0.5))], |cluster| {
            grpc::fanout(cluster, 1)
        }),
        Group {
            own_cluster: true,
            runs_once: true,
            ..group("v3large", memory, move |cluster| grpc::memory(cluster, keys))
        },
    ];
    groups.map(|group| Group { needs_etcd_v2: false, ..group }).into()
}

fn observer_groups() -> Vec<Group> {
    let journal = vec![row(JOURNAL_ROW, "x", Target::OwnAtLeast(0.98))];
    let pages = vec![row(DASHBOARD_ROW, "x", Target::OwnAtLeast(0.95))];
    [group("journal", journal, observers::journal), group("pages", pages, observers::dashboards)]
        .map(|group| Group { etcd: Some(|_| vec![f64::NAN]), needs_etcd_v2: false, ..group })
        .into()
}

fn main() {
    match std::env::args().nth(1).as_deref() {
        Some("distance") => return distance::run(),
        Some("ceiling") => return ceiling::run().expect("the ceiling's node serves"),
        _ => {}
    }
    let options = Options::parse().unwrap_or_else(|error| {
        eprintln!("bench: {error}");
        std::process::exit(64);
    });
    raise_file_limit();
    let wanted =
        |group: &Group| options.only.is_empty() || options.only.iter().any(|name| name == group.name);
    let all = [groups(&options), grpc_groups(&options), observer_groups()];
    let mut groups: Vec<Group> = all.into_iter().flatten().filter(wanted).collect();
    let version = servers::etcd_output("--version");
    println!("{}", version.lines().next().unwrap_or_default());
    if !*ETCD_HAS_V2 {
        let with_v2: Vec<&str> = groups.extract_if(.., |it| it.needs_etcd_v2).map(|it| it.name).collect();
        if !with_v2.is_empty() {
            eprintln!("bench: this etcd has no v2 API; leaving out {}", with_v2.join(", "));
        }
    }
    if groups.is_empty() {
        eprintln!("bench: --only matches no benchmark that can run");
        std::process::exit(64);
    }
    let mut results = Vec::new();
    for tls in [false, true] {
        let groups: Vec<&Group> =
            groups.iter().filter(|group| !group.own_cluster && group.tls == tls).collect();
        if !groups.is_empty() {
            measure_alternating(&groups, tls, options.pairs, &mut results);
        }
    }
    for group in groups.iter().filter(|group| group.own_cluster) {
        let pairs = if group.runs_once { 1 } else { options.pairs };
        results
            .extend(measure_pairs(group, pairs, |index| measure(group, &mut Cluster::start(KINDS[index]))));
    }
    table::print(&results);
    let failed = |values: &[f64]| values.iter().any(|value| value.is_nan());
    if results.iter().any(|it| {
        failed(&it.muster)
            || failed(&it.ceiling)
            || !ROWS_WITHOUT_ETCD.contains(&it.row.name) && failed(&it.etcd)
    }) {
        eprintln!("bench: some measurements failed");
        std::process::exit(1);
    }
}

/// Returns those of [`KINDS`] that `group` measures.
fn kinds_of(group: &Group) -> &'static [ServerKind] {
    &KINDS[..if CEILING_GROUPS.contains(&group.name) { 3 } else { 2 }]
}

/// Runs the benchmarks alternately on one cluster of each kind.
fn measure_alternating(groups: &[&Group], tls: bool, pairs: usize, results: &mut Vec<table::RowResult>) {
    let kinds =
        groups.iter().map(|group| kinds_of(group)).max_by_key(|kinds| kinds.len()).unwrap_or_default();
    let mut shared = Vec::from_iter(kinds.iter().map(|kind| Cluster::start_with(*kind, tls)));
    shared.iter().filter(|it| it.kind == ServerKind::Muster || *ETCD_HAS_V2).for_each(measurements::fill);
    for group in groups {
        results.extend(measure_pairs(group, pairs, |index| measure(group, &mut shared[index])));
    }
}

/// Calls `run` with each index of [`kinds_of`], `pairs` times, and returns the rows of `group`.
fn measure_pairs(
    group: &Group,
    pairs: usize,
    mut run: impl FnMut(usize) -> Vec<f64>,
) -> Vec<table::RowResult> {
    let (mut runs, count) = ([const { Vec::new() }; 3], kinds_of(group).len());
    for pair in 0..pairs {
        // Alternate which server runs first.
        for index in (pair..pair + count).map(|turn| turn % count) {
            let values = run(index);
            measurements::print_progress(&group.rows[0], KINDS[index], pair + 1, &values);
            runs[index].push(values);
        }
    }
    let result = |(index, row): (usize, &Row)| {
        let [muster, etcd, ceiling] =
            runs.each_ref().map(|runs| runs.iter().map(|values| values[index]).collect());
        table::RowResult { row: *row, muster, etcd, ceiling }
    };
    group.rows.iter().enumerate().map(result).collect()
}

/// Runs one benchmark. Returns NaN for each row if it panics.
fn measure(group: &Group, cluster: &mut Cluster) -> Vec<f64> {
    let measure = || match group.etcd {
        Some(other) if cluster.kind == ServerKind::Etcd => other(cluster),
        _ => (group.measure)(cluster),
    };
    catch_unwind(AssertUnwindSafe(measure)).unwrap_or_else(|_| vec![f64::NAN; group.rows.len()])
}

/// 10,000 watchers need 10,000 file descriptors in both client and server. The servers inherit this limit.
fn raise_file_limit() {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).expect("a limit of open files");
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).expect("the limit can be raised");
}
