//! The back end of `contrib/simulate`, which passes its options in the environment. Output goes to stderr.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use nix::time::{ClockId, clock_gettime};

use crate::random::run_seed;
use crate::world::Outcome;

pub fn option(name: &str) -> Option<u64> {
    std::env::var(format!("SIMULATE_{name}")).ok().map(|text| text.parse().expect("a number"))
}

/// Prints the whole trace if that was asked for.
pub fn print_trace(outcome: &Outcome) {
    if option("TRACE").is_some() {
        eprintln!("{}", outcome.events.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"));
    }
}

#[test]
#[ignore = "contrib/simulate runs it"]
fn simulate() {
    let first = option("FIRST").unwrap_or(1);
    let (flag, run, end): (_, Box<dyn Fn(u64) -> Outcome + Sync>, _) = match option("SWEEP") {
        None => ("--seed", Box::new(run_seed), u64::MAX),
        Some(_) => {
            let cases = crate::sweeps::cases();
            let end = cases.len() as u64 + 1;
            assert!((1..end).contains(&first), "the sweeps have the cases 1 to {}", cases.len());
            ("--sweep --seed", Box::new(move |number| cases[number as usize - 1].run()), end)
        }
    };
    let step = option("STEP").unwrap_or(1);
    let count = option("COUNT").unwrap_or(u64::MAX).min((end - first).div_ceil(step));

    let keeps_going = option("KEEP_GOING").is_some();
    let [taken, runs, findings, simulated] = [0; 4].map(AtomicU64::new);
    let work = || {
        while let Some(offset) = Some(taken.fetch_add(1, Relaxed))
            .filter(|it| *it < count && (keeps_going || findings.load(Relaxed) == 0))
        {
            let seed = first + offset * step;
            let outcome = run(seed);
            runs.fetch_add(1, Relaxed);
            simulated.fetch_add(outcome.duration.as_secs(), Relaxed);
            print_trace(&outcome);
            let Some(report) = outcome.report(format!("{flag} {seed}")) else { continue };
            let is_brief = findings.fetch_add(1, Relaxed) > 0 || keeps_going || option("TRACE").is_some();
            eprintln!("{}", if is_brief { report.lines().last().unwrap_or_default() } else { &report });
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(work);
        }
    });
    let [runs, findings, simulated] = [runs, findings, simulated].map(AtomicU64::into_inner);
    if option("TRACE").is_none() {
        let cpu = std::time::Duration::from(
            clock_gettime(ClockId::CLOCK_PROCESS_CPUTIME_ID).expect("read the CPU time"),
        )
        .as_secs_f64();
        eprintln!(
            "runs: {runs}; findings: {findings}; {simulated} simulated seconds in {cpu:.1} CPU seconds ({:.0} : 1)",
            simulated as f64 / cpu
        );
    }
    std::process::exit((findings > 0).into());
}
