//! fleet's patterns for unit names: `*`, `?`, `[a-z]`, `[^a]` (or `[!a]`) and backslash escapes.

use std::ops::RangeInclusive;
use std::str::{Chars, FromStr};

#[derive(Clone, Debug)]
pub(crate) struct NamePattern(Vec<PatternToken>);

#[derive(Clone, Debug)]
enum PatternToken {
    AnyText,
    AnyCharacter,
    Literal(char),
    Class { is_negated: bool, ranges: Vec<RangeInclusive<char>> },
}

impl FromStr for NamePattern {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (mut tokens, mut rest) = (Vec::new(), text.chars());
        while let Some(character) = rest.next() {
            tokens.push(match character {
                '*' => PatternToken::AnyText,
                '?' => PatternToken::AnyCharacter,
                '[' => parse_character_class(&mut rest).ok_or("invalid range pattern")?,
                '\\' => PatternToken::Literal(rest.next().unwrap_or('\\')),
                literal => PatternToken::Literal(literal),
            });
        }
        Ok(Self(tokens))
    }
}

/// Parses a character class after its `[`. Returns `None` if the closing `]` is missing.
fn parse_character_class(rest: &mut Chars<'_>) -> Option<PatternToken> {
    let next_literal =
        |rest: &mut Chars<'_>| rest.next().filter(|next| *next != '\\').or_else(|| rest.next());
    let is_negated = rest.as_str().starts_with(['^', '!']);
    if is_negated {
        rest.next();
    }
    let mut ranges = Vec::new();
    while ranges.is_empty() || !rest.as_str().starts_with(']') {
        let first = next_literal(rest)?;
        let mut last = first;
        if rest.as_str().starts_with('-') && !rest.as_str().starts_with("-]") {
            rest.next();
            last = next_literal(rest)?;
        }
        ranges.push(first..=last);
    }
    rest.next();
    Some(PatternToken::Class { is_negated, ranges })
}

impl NamePattern {
    pub(crate) fn matches(&self, name: &str) -> bool {
        let (mut tokens, mut rest) = (self.0.iter(), name.chars());
        let mut after_last_star = None;
        loop {
            let is_match = match tokens.next() {
                None if rest.as_str().is_empty() => return true,
                None => false,
                Some(PatternToken::AnyText) => {
                    after_last_star = Some((tokens.clone(), rest.clone()));
                    true
                }
                Some(PatternToken::AnyCharacter) => rest.next().is_some(),
                Some(PatternToken::Literal(literal)) => rest.next() == Some(*literal),
                Some(PatternToken::Class { is_negated, ranges }) => rest
                    .next()
                    .is_some_and(|next| ranges.iter().any(|range| range.contains(&next)) != *is_negated),
            };
            if !is_match {
                // Retry with one more character consumed by the last `*`.
                let Some((star_tokens, star_rest)) = &mut after_last_star else { return false };
                if star_rest.next().is_none() {
                    return false;
                }
                (tokens, rest) = (star_tokens.clone(), star_rest.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcards_classes_and_escapes_match_whole_names() {
        for (pattern, matching, other) in [
            ("web@*.service", "web@1.2.service", "web@1.service.d"),
            ("**a*b", "xaabab", "xaaba"),
            ("a?", "ab", "a"),
            ("[a-cx]1", "b1", "d1"),
            ("[^a-c]", "d", "b"),
            ("[!a]", "b", "a"),
            ("[a-]", "-", "b"),
            ("[]a]", "]", "b"),
            (r"a\*", "a*", "ab"),
            (r"[\\]x2d", r"\x2d", "x2d"),
        ] {
            let parsed: NamePattern = pattern.parse().unwrap();
            assert!(parsed.matches(matching) && !parsed.matches(other), "{pattern}");
        }
    }

    #[test]
    fn an_unclosed_class_is_rejected() {
        for pattern in ["[", "[]", "[^]", "a[b-", r"[a\"] {
            assert!(pattern.parse::<NamePattern>().is_err(), "{pattern}");
        }
    }
}
