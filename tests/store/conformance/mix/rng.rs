//! A seeded random number generator for reproducible requests.

/// A xorshift generator: the same seed gives the same requests.
pub struct MixRng(u64);

impl MixRng {
    pub fn new(seed: u64) -> Self {
        // Scramble the seed so that similar seeds diverge. The state must not be zero.
        Self(seed.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    /// Returns a number in `0..sides`.
    pub fn below(&mut self, sides: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        usize::try_from((self.0 >> 11) % sides as u64).expect("the remainder fits in usize")
    }

    /// Returns `true` with a probability of 1 in `times`.
    pub fn one_in(&mut self, times: usize) -> bool {
        self.below(times) == 0
    }

    /// Returns a random element of `from`.
    pub fn pick<'a>(&mut self, from: &[&'a str]) -> &'a str {
        from[self.below(from.len())]
    }

    /// Returns a random word of `line`. Repeat a word to give it more weight.
    pub fn pick_word<'a>(&mut self, line: &'a str) -> &'a str {
        let words: Vec<&str> = line.split_whitespace().collect();
        self.pick(&words)
    }
}

#[test]
fn seed_determines_the_sequence() {
    let rolls = |seed| {
        let mut rng = MixRng::new(seed);
        (0..50).map(|_| rng.below(1000)).collect::<Vec<_>>()
    };
    assert_eq!(rolls(7), rolls(7));
    assert_ne!(rolls(7), rolls(8));
    assert!(rolls(7).iter().collect::<std::collections::BTreeSet<_>>().len() > 40);
}
