//! "Did you mean" suggestions for mistyped words.

/// Lowest Jaro-Winkler similarity, from 0 to 1, at which a word is suggested.
const MIN_SIMILARITY: f64 = 0.8;

/// Returns the word in `candidates` that is most similar to `text`, if it is similar enough.
pub fn most_similar_word<'a>(text: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let text = text.to_ascii_lowercase();
    let similarity = |word: &str| jaro_winkler(text.as_bytes(), word.to_ascii_lowercase().as_bytes());
    let best =
        candidates.into_iter().map(|word| (similarity(word), word)).max_by(|(a, _), (b, _)| a.total_cmp(b));
    best.filter(|(similarity, _)| *similarity >= MIN_SIMILARITY).map(|(_, word)| word)
}

fn jaro_winkler(left: &[u8], right: &[u8]) -> f64 {
    let window = (left.len().max(right.len()) / 2).saturating_sub(1);
    let mut matched = Vec::new();
    for (index, byte) in left.iter().enumerate() {
        let mut nearby = index.saturating_sub(window)..right.len().min(index + window + 1);
        matched.extend(nearby.find(|position| right[*position] == *byte && !matched.contains(position)));
    }
    let mut sorted = matched.clone();
    sorted.sort_unstable();
    let transpositions = matched.iter().zip(&sorted).filter(|(a, b)| right[**a] != right[**b]).count() / 2;
    let share = |part: usize, whole: usize| part as f64 / whole.max(1) as f64;
    let count = matched.len();
    let jaro =
        (share(count, left.len()) + share(count, right.len()) + share(count - transpositions, count)) / 3.0;
    let prefix = left.iter().zip(right).take(4).take_while(|(a, b)| a == b).count();
    if jaro > 0.7 { jaro + 0.1 * prefix as f64 * (1.0 - jaro) } else { jaro }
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
    fn typos_map_to_the_nearest_candidate() {
        let candidates = ["service", "socket", "timer", "target"];
        for (text, word) in
            [("servic", "service"), ("sevrice", "service"), ("Timer", "timer"), ("soket", "socket")]
        {
            assert_eq!(most_similar_word(text, candidates), Some(word), "{text}");
        }
        for text in ["", "b", "1", "conf", "html", "market"] {
            assert_eq!(most_similar_word(text, candidates), None, "{text}");
        }
    }
}
