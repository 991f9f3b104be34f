//! The random runs and sweep cases of every test run.

use std::ops::RangeInclusive;
use std::process::Command;

use crate::random::run_seed;
use crate::world::EventKind;

fn check_seeds(seeds: RangeInclusive<u64>) {
    seeds.for_each(|seed| run_seed(seed).assert_no_finding(format!("contrib/simulate --seed {seed}")));
}

#[test]
fn the_first_seeds_find_nothing() {
    check_seeds(1..=32);
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_the_next_seeds_find_nothing() {
    check_seeds(33..=120);
}

#[test]
fn a_sample_of_the_sweeps_finds_nothing() {
    for (case, number) in crate::sweeps::cases().iter().zip(1..).step_by(11) {
        case.run().assert_no_finding(format!("contrib/simulate --sweep --seed {number}"));
    }
}

#[test]
fn a_seed_gives_the_same_events_again() {
    let events = |seed| run_seed(seed).events.into_iter().filter(|event| event.kind != EventKind::Log);
    for seed in 1..=4 {
        assert!(events(seed).eq(events(seed)), "seed {seed} gives different events");
    }
    assert!(events(1).ne(events(2)));
}

#[test]
fn a_seed_gives_the_same_trace_in_two_processes() {
    let trace = || {
        let mut command = Command::new(std::env::current_exe().expect("this program"));
        command.envs([("SIMULATE_FIRST", "7"), ("SIMULATE_COUNT", "1"), ("SIMULATE_TRACE", "1")]);
        command.args(["--ignored", "--nocapture", "command_line::"]).output().expect("run a seed").stderr
    };
    let first = trace();
    assert!(first.len() > 10_000 && first == trace());
}

#[test]
fn the_patches_still_apply() {
    let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mutations = std::fs::read_dir(root.join("tests/simulation/mutations")).expect("list the patches");
    let mutations = mutations.map(|entry| entry.expect("a patch").path());
    for path in mutations.chain([root.join("tests/simulation/without-gate.patch")]) {
        let patch = std::fs::read_to_string(&path).expect("read a patch");
        let file = patch.lines().find_map(|line| line.strip_prefix("+++ b/")).expect("a file name");
        let source = std::fs::read_to_string(root.join(file)).expect("read a source file");
        for hunk in patch.split("\n@@").skip(1) {
            let old: Vec<_> = hunk.lines().skip(1).filter_map(|line| line.strip_prefix([' ', '-'])).collect();
            assert!(source.contains(&old.join("\n")), "{} no longer applies", path.display());
        }
    }
}
