//! "Did you mean" suggestions for mistyped words.

/// Lowest Jaro-Winkler similarity, from 0 to 1, at which a word is suggested.
const MIN_SIMILARITY: f64 = 0.8;

/// Returns the word in `candidates` that is most similar to `text`, if it is similar enough.
pub fn most_similar_word<'a>(text: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let text = text.to_ascii_lowercase();
    let similarity = |word: &str| strsim::jaro_winkler(&text, &word.to_ascii_lowercase());
    let best =
        candidates.into_iter().map(|word| (similarity(word), word)).max_by(|(a, _), (b, _)| a.total_cmp(b));
    best.filter(|(similarity, _)| *similarity >= MIN_SIMILARITY).map(|(_, word)| word)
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
