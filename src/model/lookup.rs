//! Resolves a machine name typed by a user: an id, a host name, a unique prefix of either, or `name/8digits` as shown in
//! tables.
//!
//! An id prefix needs four digits, because a short number such as `2` is probably not meant as an id. A host name prefix
//! must end at a label boundary: `m1` matches `m1.example.org` but never `m10`.

use muster_base::ids::MachineId;

/// Maximum number of machines named in an error message.
const MAX_LISTED_MACHINES: usize = 10;
const MIN_ID_PREFIX_LEN: usize = 4;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KnownMachine {
    pub id: MachineId,
    pub hostname: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MachineLookupError {
    #[error("machine \"{text}\" not found; known {}{}", format_known_machines(known), absent_machine_hint(*nameless))]
    Unknown {
        text: String,
        known: Vec<String>,
        /// Whether some machines can be specified only by id, because their host names are unknown.
        nameless: bool,
    },
    #[error("machine name \"{text}\" is ambiguous: it matches {}", format_truncated_list(candidates))]
    Ambiguous { text: String, candidates: Vec<String> },
}

/// Formats a machine as `hostname/short-id`, or as the short id if the host name is unknown.
pub fn display_name(machine: &KnownMachine) -> String {
    match &machine.hostname {
        Some(hostname) => format!("{hostname}/{}", machine.id.short()),
        None => machine.id.short().into(),
    }
}

/// Ranks how well `text` identifies a machine; lower is better. Returns `None` if it does not match.
///
/// The rank is 0 for the full id, 1 for the full host name, 2 for `HOSTNAME/ID-PREFIX`, and 3 for an id prefix or a
/// host name without its domain.
pub fn match_rank(id: &MachineId, hostname: Option<&str>, text: &str) -> Option<usize> {
    if id.as_str() == text {
        return Some(0);
    }
    let is_name = |text: &str| hostname.is_some_and(|name| name.eq_ignore_ascii_case(text));
    if is_name(text) {
        return Some(1);
    }
    let name_and_id = text.rsplit_once('/');
    if name_and_id
        .is_some_and(|(name, digits)| is_name(name) && !digits.is_empty() && id.as_str().starts_with(digits))
    {
        return Some(2);
    }
    let is_name_prefix = |name: &str| {
        let (prefix, rest) = (name.get(..text.len()), name.get(text.len()..));
        prefix.is_some_and(|prefix| prefix.eq_ignore_ascii_case(text))
            && rest.is_some_and(|rest| rest.starts_with('.'))
    };
    let is_id_prefix = text.len() >= MIN_ID_PREFIX_LEN && id.as_str().starts_with(text);
    (!text.is_empty() && (is_id_prefix || hostname.is_some_and(is_name_prefix))).then_some(3)
}

/// Returns the machine with the best [`match_rank`] for `text`. Host names are case-insensitive. Fails if there is no
/// match or a tie.
pub fn find<'a>(known: &'a [KnownMachine], text: &str) -> Result<&'a MachineId, MachineLookupError> {
    let rank = |machine: &KnownMachine| match_rank(&machine.id, machine.hostname.as_deref(), text);
    let best = known.iter().filter_map(rank).min();
    let candidates: Vec<&KnownMachine> =
        known.iter().filter(|machine| best.is_some() && rank(machine) == best).collect();
    match candidates.as_slice() {
        [] => Err(MachineLookupError::Unknown {
            text: text.into(),
            known: known.iter().map(display_name).collect(),
            nameless: known.iter().any(|machine| machine.hostname.is_none()),
        }),
        [one] => Ok(&one.id),
        several => {
            let candidates = several.iter().map(|machine| display_name(machine)).collect();
            Err(MachineLookupError::Ambiguous { text: text.into(), candidates })
        }
    }
}

fn format_known_machines(known: &[String]) -> String {
    match known {
        [] => "machines: none".into(),
        [one] => format!("machine: {one}"),
        several => format!("machines: {}", format_truncated_list(several)),
    }
}

fn absent_machine_hint(nameless: bool) -> &'static str {
    if nameless {
        " (specify an unreachable machine by its ID; find the ID in its journal or with `muster reboot status -o json`)"
    } else {
        ""
    }
}

fn format_truncated_list(names: &[String]) -> String {
    let omitted = names.len().saturating_sub(MAX_LISTED_MACHINES);
    let names = names[..names.len() - omitted].join(", ");
    if omitted == 0 { names } else { format!("{names} and {omitted} more") }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: &str = "8cd4acaff41c4de68c0a81e5d0070daa";
    const TWO: &str = "8cd5acaff41c4de68c0a81e5d0070daa";

    fn known(list: &[(&str, Option<&str>)]) -> Vec<KnownMachine> {
        let machine = |(id, hostname): &(&str, Option<&str>)| KnownMachine {
            id: id.parse().unwrap(),
            hostname: hostname.map(Into::into),
        };
        list.iter().map(machine).collect()
    }

    fn two_machines() -> Vec<KnownMachine> {
        known(&[(ONE, Some("m1.example.com")), (TWO, Some("m2"))])
    }

    #[test]
    fn a_machine_is_found_by_any_of_its_names() {
        for text in [ONE, "8cd4", "m1", "m1.example.com", "M1.Example.Com", "m1.example.com/8cd4acaf"] {
            assert_eq!(find(&two_machines(), text).unwrap().as_str(), ONE, "{text}");
        }
        for text in [TWO, "8cd5", "m2", "m2/8cd5acaf"] {
            assert_eq!(find(&two_machines(), text).unwrap().as_str(), TWO, "{text}");
        }
    }

    #[test]
    fn unknown_name_error_lists_known_machines() {
        for text in ["m3", "deadbeef", "", "/", "m2/8cd4", "8CD4", "8", "8cd", "2"] {
            assert!(
                matches!(find(&two_machines(), text), Err(MachineLookupError::Unknown { .. })),
                "{text:?}"
            );
        }
        let error = find(&two_machines(), "m3").unwrap_err().to_string();
        assert_eq!(error, "machine \"m3\" not found; known machines: m1.example.com/8cd4acaf, m2/8cd5acaf");
        assert_eq!(
            find(&[], "m3").unwrap_err().to_string(),
            "machine \"m3\" not found; known machines: none"
        );
    }

    #[test]
    fn an_ambiguous_name_is_an_error_that_names_the_candidates() {
        let alike = known(&[("8cd4acaf00", Some("m1")), ("8cd4acaf11", Some("m2"))]);
        let error = find(&alike, "8cd4").unwrap_err().to_string();
        assert_eq!(error, "machine name \"8cd4\" is ambiguous: it matches m1/8cd4acaf, m2/8cd4acaf");
        let twins = known(&[(ONE, Some("web")), (TWO, Some("web"))]);
        std::assert_matches!(find(&twins, "web"), Err(MachineLookupError::Ambiguous { .. }));
        assert_eq!(find(&twins, "web/8cd5").unwrap().as_str(), TWO);
        // The text is a prefix of one machine's id and of another's host name.
        let mixed = known(&[("abcd1", Some("x")), ("def2", Some("abcd.example.com"))]);
        std::assert_matches!(find(&mixed, "abcd"), Err(MachineLookupError::Ambiguous { .. }));
    }

    #[test]
    fn hostname_prefix_must_end_at_a_label_boundary() {
        let lone = known(&[(ONE, Some("m10")), (TWO, Some("m2"))]);
        assert!(
            matches!(find(&lone, "m1"), Err(MachineLookupError::Unknown { .. })),
            "m1 is unreachable, m10 is another"
        );
        let long = known(&[(ONE, Some("m1.a.example.org")), (TWO, Some("m10.a.example.org"))]);
        for text in ["m1", "m1.a", "M1.A.example"] {
            assert_eq!(find(&long, text).unwrap().as_str(), ONE, "{text}");
        }
        std::assert_matches!(find(&long, "m1.a.ex"), Err(MachineLookupError::Unknown { .. }));
    }

    #[test]
    fn exact_match_wins_over_prefix() {
        let known = known(&[("a", Some("web1")), ("b", Some("web10")), ("web", None)]);
        assert_eq!(find(&known, "web1").unwrap().as_str(), "a");
        assert_eq!(find(&known, "web").unwrap().as_str(), "web");
    }

    #[test]
    fn long_machine_list_is_abbreviated() {
        let known: Vec<KnownMachine> = (0..12)
            .map(|n| KnownMachine { id: format!("id{n:02}").parse().unwrap(), hostname: None })
            .collect();
        let error = find(&known, "x").unwrap_err().to_string();
        assert!(error.contains("id08, id09 and 2 more (specify an unreachable machine by its ID"), "{error}");
    }
}
