//! A deterministic, seeded random number generator.

use std::time::Duration;

/// xorshift64*, Vigna 2016.
#[derive(Clone, Debug)]
pub struct SeededRng(u64);

impl SeededRng {
    /// Creates a generator. Each `stream` gives a different sequence for the same seed.
    pub fn new(seed: u64, stream: u64) -> Self {
        let mut rng =
            Self((seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ stream.wrapping_mul(0xD1B5_4A32_D192_ED03)) | 1);
        for _ in 0..8 {
            rng.next();
        }
        rng
    }

    fn next(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_F491_4F6C_DD1D) >> 11
    }

    /// Returns a number in `0..limit`. `limit` must not be 0.
    pub fn below(&mut self, limit: usize) -> usize {
        usize::try_from(self.next() % limit as u64).expect("below a usize")
    }

    /// Returns `true` with a probability of `cases` percent.
    pub fn percent(&mut self, cases: usize) -> bool {
        self.below(100) < cases
    }

    /// Returns a duration between the two bounds, inclusive, in millisecond steps.
    pub fn between(&mut self, min: Duration, max: Duration) -> Duration {
        let span = usize::try_from((max - min).as_millis()).expect("a short time");
        min + Duration::from_millis(self.below(span + 1) as u64)
    }

    pub fn pick<'a, T>(&mut self, from: &'a [T]) -> &'a T {
        &from[self.below(from.len())]
    }

    pub fn shuffle<T>(&mut self, list: &mut [T]) {
        for last in (1..list.len()).rev() {
            list.swap(last, self.below(last + 1));
        }
    }
}
