//! Replays the fuzz corpus and deterministic mutations of it. Use `contrib/fuzz` to search for new inputs.

mod targets;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use targets::FuzzTarget;

/// Maximum mutations per target. A debug build runs a few thousand per second.
const MAX_MUTATIONS: usize = 5000;

/// Time limit for the mutations of one target.
const MUTATION_TIME_LIMIT: Duration = Duration::from_secs(2);

/// Time after which one input counts as a hang. `contrib/fuzz` has the limit that finds slow inputs.
const INPUT_TIME_LIMIT: Duration = Duration::from_secs(120);

const MUTATORS: [Mutator; 6] = [
    |input, chance, _| flip(input, chance),
    |input, chance, _| replace(input, chance),
    |input, chance, _| drop(input.drain(chance.range(input.len()))),
    |input, chance, _| repeat(input, chance),
    |input, chance, _| insert(input, chance),
    splice,
];

/// Mutates an input. The last argument is the corpus.
type Mutator = fn(&mut Vec<u8>, &mut SplitMix64, &[Vec<u8>]);

/// Boundary values and delimiters that parsers treat specially.
const SPECIAL_BYTES: &[u8] =
    &[0, 1, 0x7f, 0x80, 0xff, b'\n', b' ', b'"', b'%', b'/', b'=', b'[', b'{', b'\\'];

/// Runs a fuzz target on its corpus, then on mutations of the corpus.
fn try_known_inputs(name: &str, target: FuzzTarget) {
    let directory = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/data/fuzz").join(name);
    let files =
        std::fs::read_dir(&directory).unwrap_or_else(|error| panic!("{}: {error}", directory.display()));
    let mut files: Vec<PathBuf> = files.map(|file| file.expect("a directory entry").path()).collect();
    files.sort();
    let inputs: Vec<Vec<u8>> = files.iter().map(|file| std::fs::read(file).expect("read an input")).collect();
    assert!(!inputs.is_empty(), "{} is empty", directory.display());
    let run_input = |input: &[u8], describe: &dyn Fn() -> String| {
        let began = Instant::now();
        // If the target panics, this guard adds the failing input to the test output.
        let guard = FailingInputGuard(describe, input);
        target(input);
        std::mem::forget(guard);
        assert!(began.elapsed() < INPUT_TIME_LIMIT, "{} took {:?}", describe(), began.elapsed());
    };
    for (file, input) in files.iter().zip(&inputs) {
        run_input(input, &|| file.display().to_string());
    }
    let (mut rng, began) = (SplitMix64(0x6d75_7374_6572), Instant::now());
    for number in 0..MAX_MUTATIONS {
        if began.elapsed() > MUTATION_TIME_LIMIT {
            break;
        }
        let mut input = inputs[number % inputs.len()].clone();
        for _ in 0..=rng.below(3) {
            MUTATORS[rng.below(MUTATORS.len())](&mut input, &mut rng, &inputs);
        }
        run_input(&input, &|| format!("mutation {number}"));
    }
}

/// Prints the failing input when dropped during a panic.
struct FailingInputGuard<'a>(&'a dyn Fn() -> String, &'a [u8]);

impl Drop for FailingInputGuard<'_> {
    fn drop(&mut self) {
        let Self(describe, input) = self;
        eprintln!("that was {}: {}", describe(), input.escape_ascii());
    }
}

/// Deterministic pseudo-random generator (splitmix64).
struct SplitMix64(u64);

impl SplitMix64 {
    fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        usize::try_from((mixed ^ mixed >> 31) % limit.max(1) as u64).expect("below the limit")
    }

    fn range(&mut self, length: usize) -> std::ops::Range<usize> {
        let start = self.below(length + 1);
        start..start + self.below((length - start).min(32) + 1)
    }
}

fn flip(input: &mut [u8], rng: &mut SplitMix64) {
    let (position, bit) = (rng.below(input.len()), rng.below(8));
    input.get_mut(position).into_iter().for_each(|byte| *byte ^= 1 << bit);
}

fn replace(input: &mut [u8], rng: &mut SplitMix64) {
    let (position, byte) = (rng.below(input.len()), SPECIAL_BYTES[rng.below(SPECIAL_BYTES.len())]);
    input.get_mut(position).into_iter().for_each(|there| *there = byte);
}

fn repeat(input: &mut Vec<u8>, rng: &mut SplitMix64) {
    let range = rng.range(input.len());
    let (position, copy) = (range.end, input[range].to_vec());
    input.splice(position..position, copy.repeat(1 + rng.below(8)));
}

fn insert(input: &mut Vec<u8>, rng: &mut SplitMix64) {
    let (position, byte) = (rng.below(input.len() + 1), SPECIAL_BYTES[rng.below(SPECIAL_BYTES.len())]);
    input.insert(position, byte);
}

fn splice(input: &mut Vec<u8>, rng: &mut SplitMix64, inputs: &[Vec<u8>]) {
    let other = &inputs[rng.below(inputs.len())];
    let part = other[rng.range(other.len())].to_vec();
    input.splice(rng.range(input.len()), part);
}
