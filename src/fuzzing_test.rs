//! Replays the fuzz corpus and deterministic mutations of it. Use `contrib/fuzz` to search for new inputs.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::{FuzzTarget, pieces};

/// Maximum mutations per target. A debug build runs a few thousand per second.
const MUTATIONS: usize = 5000;

/// Time limit for the mutations of one target.
const TIME: Duration = Duration::from_secs(2);

/// Time limit for one input, sized for a debug build on a busy machine.
const LONGEST: Duration = Duration::from_secs(10);

const CHANGES: [Change; 6] = [
    |input, chance, _| flip(input, chance),
    |input, chance, _| replace(input, chance),
    |input, chance, _| drop(input.drain(chance.range(input.len()))),
    |input, chance, _| repeat(input, chance),
    |input, chance, _| insert(input, chance),
    splice,
];

/// Mutates an input. The last argument is the corpus.
type Change = fn(&mut Vec<u8>, &mut Chance, &[Vec<u8>]);

/// Boundary values and delimiters that parsers treat specially.
const TELLING: &[u8] = &[0, 1, 0x7f, 0x80, 0xff, b'\n', b' ', b'"', b'%', b'/', b'=', b'[', b'{', b'\\'];

/// Runs a fuzz target on its corpus, then on mutations of the corpus.
pub fn try_known_inputs(name: &str, target: FuzzTarget) {
    let directory = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/data/fuzz").join(name);
    let files =
        std::fs::read_dir(&directory).unwrap_or_else(|error| panic!("{}: {error}", directory.display()));
    let mut files: Vec<PathBuf> = files.map(|file| file.unwrap().path()).collect();
    files.sort();
    let inputs: Vec<Vec<u8>> = files.iter().map(|file| std::fs::read(file).unwrap()).collect();
    assert!(!inputs.is_empty(), "{} is empty", directory.display());
    let hand_in = |input: &[u8], what: &dyn Fn() -> String| {
        let began = Instant::now();
        // If the target panics, this guard adds the failing input to the test output.
        let harm = Told(what, input);
        target(input);
        std::mem::forget(harm);
        assert!(began.elapsed() < LONGEST, "{} took {:?}", what(), began.elapsed());
    };
    for (file, input) in files.iter().zip(&inputs) {
        hand_in(input, &|| file.display().to_string());
    }
    let (mut chance, began) = (Chance(0x6d75_7374_6572), Instant::now());
    for number in 0..MUTATIONS {
        if began.elapsed() > TIME {
            break;
        }
        let mut input = inputs[number % inputs.len()].clone();
        for _ in 0..=chance.below(3) {
            CHANGES[chance.below(CHANGES.len())](&mut input, &mut chance, &inputs);
        }
        hand_in(&input, &|| format!("mutation {number}"));
    }
}

/// Prints the failing input when dropped during a panic.
struct Told<'a>(&'a dyn Fn() -> String, &'a [u8]);

impl Drop for Told<'_> {
    fn drop(&mut self) {
        let Self(what, input) = self;
        eprintln!("that was {}: {}", what(), input.escape_ascii());
    }
}

/// Deterministic pseudo-random generator (splitmix64).
struct Chance(u64);

impl Chance {
    fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        usize::try_from((mixed ^ mixed >> 31) % limit.max(1) as u64).unwrap()
    }

    fn range(&mut self, length: usize) -> std::ops::Range<usize> {
        let start = self.below(length + 1);
        start..start + self.below((length - start).min(32) + 1)
    }
}

fn flip(input: &mut [u8], chance: &mut Chance) {
    let (place, bit) = (chance.below(input.len()), chance.below(8));
    input.get_mut(place).into_iter().for_each(|byte| *byte ^= 1 << bit);
}

fn replace(input: &mut [u8], chance: &mut Chance) {
    let (place, byte) = (chance.below(input.len()), TELLING[chance.below(TELLING.len())]);
    input.get_mut(place).into_iter().for_each(|there| *there = byte);
}

fn repeat(input: &mut Vec<u8>, chance: &mut Chance) {
    let range = chance.range(input.len());
    let (place, copy) = (range.end, input[range].to_vec());
    input.splice(place..place, copy.repeat(1 + chance.below(8)));
}

fn insert(input: &mut Vec<u8>, chance: &mut Chance) {
    let (place, byte) = (chance.below(input.len() + 1), TELLING[chance.below(TELLING.len())]);
    input.insert(place, byte);
}

fn splice(input: &mut Vec<u8>, chance: &mut Chance, inputs: &[Vec<u8>]) {
    let other = &inputs[chance.below(inputs.len())];
    let part = other[chance.range(other.len())].to_vec();
    input.splice(chance.range(input.len()), part);
}

#[test]
fn pieces_are_cut_where_their_lengths_say_and_none_is_longer_than_what_is_there() {
    let cut = |input: &'static [u8]| pieces(input).collect::<Vec<_>>();
    assert_eq!(cut(b"\x01a\x00\x02bc"), [&b"a"[..], b"", b"bc"]);
    assert_eq!(cut(b"\x05abc"), [b"abc"]);
    assert_eq!(cut(b"\xff\x01a"), [b"\x01a"]);
    assert!(cut(b"").is_empty());
}
