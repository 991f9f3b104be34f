//! "Did you mean" suggestions for mistyped words.

/// A word is suggested despite one typo in this many characters.
const CHARACTERS_PER_TYPO: usize = 3;

/// A word is also suggested if it starts with this many of the typed characters.
const MIN_PREFIX_CHARACTERS: usize = 4;

/// Returns the word in `candidates` that is most similar to `text`, if it is similar enough. Ignores case.
pub fn nearest<'a>(text: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let text = text.to_ascii_lowercase();
    let with_distance = |word: &'a str| {
        let lowercase = word.to_ascii_lowercase();
        let (distance, length) = (edit_distance(&text, &lowercase), text.len().max(word.len()));
        let prefix = text.chars().zip(lowercase.chars()).take_while(|(a, b)| a == b).count();
        (distance * CHARACTERS_PER_TYPO <= length || prefix >= MIN_PREFIX_CHARACTERS)
            .then_some((distance, word))
    };
    candidates.into_iter().filter_map(with_distance).min().map(|(_, word)| word)
}

/// Counts the insertions, deletions, substitutions and swaps of adjacent bytes that turn `from` into `to`.
pub(super) fn edit_distance(from: &str, to: &str) -> usize {
    let (from, to) = (from.as_bytes(), to.as_bytes());
    let (mut before_previous, mut previous) = (Vec::<usize>::new(), Vec::from_iter(0..=to.len()));
    for i in 0..from.len() {
        let mut row = vec![i + 1];
        for j in 0..to.len() {
            let best = (previous[j] + usize::from(from[i] != to[j])).min(previous[j + 1] + 1).min(row[j] + 1);
            let is_swap = i > 0 && j > 0 && from[i] == to[j - 1] && from[i - 1] == to[j];
            row.push(if is_swap { best.min(before_previous[j - 1] + 1) } else { best });
        }
        before_previous = std::mem::replace(&mut previous, row);
    }
    previous[to.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mistakes_of_the_fingers_are_seen_through() {
        let candidates = ["service", "socket", "timer", "target"];
        for (text, word) in
            [("servic", "service"), ("sevrice", "service"), ("Timer", "timer"), ("soket", "socket")]
        {
            assert_eq!(nearest(text, candidates), Some(word), "{text}");
        }
        for text in ["", "b", "1", "conf", "html"] {
            assert_eq!(nearest(text, candidates), None, "{text}");
        }
    }
}
