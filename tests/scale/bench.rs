//! Measures how Muster's costs grow with the number of machines; see contrib/doc/development/scale.md.
//!
//! Each scenario runs in a child process with its own namespaces. The network namespace makes the kernel count only the
//! scenario's traffic. The PID namespace ends all of the scenario's processes when the child exits.

#![allow(unreachable_pub)] // a program exports nothing
#![allow(clippy::disallowed_methods)] // tests read the real clock, and report after a panic

#[path = "../common/certs.rs"]
#[allow(dead_code)]
mod certs;
mod commands;
mod counters;
mod machines;
mod plan;
mod probes;
mod progress;
mod scenarios;
mod scheduler;
mod store;
mod workload;

use std::process::{Command, ExitCode, Stdio};
use std::sync::atomic::Ordering;
use std::time::Duration;

use clap::{Parser, ValueEnum};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// The allocator of the `muster` binary.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const EX_USAGE: u8 = 64;
/// Lines of the store's and commands' log that are shown after a failure.
const LOG_TAIL_LINES: usize = 3;

/// The help text is in contrib/scale, which prints it without a build.
#[derive(Parser)]
#[command(bin_name = "contrib/scale")]
struct Args {
    #[arg(default_values_t = [10, 100, 1000], value_parser = clap::value_parser!(u16).range(3..=5000))]
    machines: Vec<u16>,
    #[arg(long, value_delimiter = ',')]
    only: Vec<Scenario>,
    #[arg(long, default_value = "300", value_parser = parse_seconds)]
    outage: Duration,
    #[arg(long, default_value = "120", value_parser = parse_seconds)]
    idle: Duration,
    #[arg(long, default_value = "120", value_parser = parse_seconds)]
    timeout: Duration,
    #[arg(long, default_value_t = 8)]
    memory: u32,
    #[arg(long)]
    no_tls: bool,
    /// Set for the child process that runs one scenario.
    #[arg(long, hide = true, requires = "child_size")]
    child: Option<Scenario>,
    #[arg(long, hide = true)]
    child_size: Option<usize>,
    /// Set for the process that runs the scheduling agent.
    #[arg(long, hide = true)]
    scheduler: bool,
    /// Set for the process that runs one measured command.
    #[arg(long, hide = true)]
    measure: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum Scenario {
    Plan,
    Node,
    Units,
    Reboots,
    Updates,
    Heartbeats,
    Dns,
    Viewers,
    Commands,
    Idle,
    Outage,
}

fn parse_seconds(text: &str) -> Result<Duration, std::num::ParseIntError> {
    Ok(Duration::from_secs(text.parse::<std::num::NonZeroU32>()?.get().into()))
}

fn main() -> ExitCode {
    let args = match Args::try_parse() {
        Ok(args) => args,
        Err(error) => {
            eprint!("{error}");
            return EX_USAGE.into();
        }
    };
    store::USES_TLS.store(!args.no_tls, Ordering::Relaxed);
    if args.scheduler {
        machines::runtime().block_on(scheduler::run());
    } else if let Some(line) = &args.measure {
        commands::print_cost(line);
    } else if let Some((scenario, size)) = args.child.zip(args.child_size) {
        run_scenario(scenario, size, &args);
    } else if !run_all(&args) {
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

/// Returns whether all scenarios finished.
fn run_all(args: &Args) -> bool {
    let (_, max_files) = getrlimit(Resource::RLIMIT_NOFILE).expect("read the open-file limit");
    setrlimit(Resource::RLIMIT_NOFILE, max_files, max_files).expect("raise the open-file limit");
    let mut all_finished = true;
    for &scenario in if args.only.is_empty() { Scenario::value_variants() } else { &args.only } {
        let sizes = if scenario == Scenario::Node { &[0] } else { args.machines.as_slice() };
        for &size in sizes {
            all_finished &= run_in_namespaces(scenario, size.into());
        }
    }
    all_finished
}

/// Returns whether the scenario finished.
fn run_in_namespaces(scenario: Scenario, size: usize) -> bool {
    let name = format!("{scenario:?}").to_lowercase();
    println!("{name}: {size} machines, {} units", size * workload::UNITS_PER_MACHINE);
    let program = std::env::current_exe().expect("find this program");
    // /tmp may be in memory, and the store must write to a disk.
    let directory =
        tempfile::tempdir_in(program.parent().expect("the build directory")).expect("create a directory");
    // All machines share one table of source ports, so they need more than one machine does.
    let setup = format!(
        "ip link set lo up; for member in {}; do ip address add $member/32 dev lo; done
         mount -t tmpfs tmpfs /dev/shm
         echo 10000 65000 >/proc/sys/net/ipv4/ip_local_port_range; echo 1 >/proc/sys/net/ipv4/tcp_tw_reuse
         exec \"$0\" \"$@\"",
        store::ADDRESSES.join(" ")
    );
    let mut child = Command::new("unshare")
        .args(["--map-root-user", "--net", "--pid", "--kill-child", "--mount-proc", "sh", "-ec", &setup])
        .arg(program)
        .args(["--child", &name, "--child-size", &size.to_string()])
        .args(std::env::args().skip(1))
        .current_dir(&directory)
        .stdin(Stdio::piped())
        .spawn()
        .expect("run unshare");
    // The child exits when this pipe closes. As PID 1 it does not receive Ctrl-C.
    let _pipe = child.stdin.take();
    let has_finished = child.wait().expect("wait for the scenario").success();
    if !has_finished && let Ok(log) = std::fs::read_to_string(directory.path().join("muster.log")) {
        log.lines()
            .skip(log.lines().count().saturating_sub(LOG_TAIL_LINES))
            .for_each(|line| eprintln!("  log: {line}"));
    }
    has_finished
}

fn run_scenario(scenario: Scenario, size: usize, args: &Args) {
    // A panic in any simulated machine invalidates the results.
    std::panic::set_hook(Box::new(|panic| {
        eprintln!("  {panic}");
        std::process::exit(1);
    }));
    std::thread::spawn(|| {
        let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        std::process::exit(1);
    });
    let (timeout, memory) = (args.timeout, args.memory);
    progress::begin_step("set up");
    std::thread::spawn(move || progress::enforce_limits(timeout, memory));
    machines::runtime().block_on(async {
        match scenario {
            Scenario::Plan => plan::measure(size),
            Scenario::Node => scenarios::node().await,
            Scenario::Units => scenarios::units(size).await,
            Scenario::Reboots => scenarios::reboots(size).await,
            Scenario::Updates => scenarios::updates(size).await,
            Scenario::Heartbeats => scenarios::heartbeats(size).await,
            Scenario::Dns => scenarios::dns(size).await,
            Scenario::Viewers => scenarios::viewers(size).await,
            Scenario::Commands => scenarios::commands(size, std::env::var("MUSTER_BIN_BEFORE").ok()).await,
            Scenario::Idle => scenarios::idle(size, args.idle).await,
            Scenario::Outage => scenarios::outage(size, args.outage).await,
        }
    });
}
