//! Checks that the two pages of known faults and their scenarios agree.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

const DEVELOPERS_PAGE: &str = "contrib/doc/development/known-faults.md";
const USERS_PAGE: &str = "contrib/doc/known-faults.md";
const SCENARIO_MODULES: [&str; 3] = ["known_faults", "known_faults_of_data", "known_faults_of_steps"];

fn read(path: &str) -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    std::fs::read_to_string(root.join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Splits an id such as `DATA-3` into its feature and its number.
fn parse_id(word: &str) -> Option<(&str, u32)> {
    let (feature, number) = word.split_once('-')?;
    let is_feature = !feature.is_empty() && feature.chars().all(|c| c.is_ascii_uppercase());
    is_feature.then_some(feature).zip(number.parse().ok())
}

fn ids_in(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '-').filter(|word| parse_id(word).is_some())
}

/// Returns the id and the other cells of each row.
fn rows(page: &str) -> impl Iterator<Item = (&str, &str)> {
    let rows = page.lines().filter_map(|line| line.strip_prefix("| ")?.split_once(" | "));
    rows.filter(|(id, _)| *id != "id")
}

#[test]
fn each_row_has_a_harm_and_an_id_of_its_own() {
    let (page, mut seen) = (read(DEVELOPERS_PAGE), BTreeSet::new());
    let next_ids =
        page.lines().filter_map(|line| parse_id(line.strip_prefix("Next id: ")?.strip_suffix('.')?));
    let next_numbers = BTreeMap::from_iter(next_ids);
    for (id, cells) in rows(&page) {
        let (feature, number) = parse_id(id).unwrap_or_else(|| panic!("\"{id}\" is no id"));
        assert!(seen.insert(id), "two rows have the id {id}");
        assert!(next_numbers.get(feature).is_some_and(|next| number < *next), "raise the next id above {id}");
        let has_harm = ["severe |", "ordinary |", "minor |"].iter().any(|harm| cells.starts_with(harm));
        assert!(has_harm, "{id} has no harm");
    }
    assert!(!seen.is_empty(), "no row was found");
}

#[test]
fn the_users_page_has_every_severe_fault_and_no_unknown_one() {
    let (page, users_page) = (read(DEVELOPERS_PAGE), read(USERS_PAGE));
    let (rows, shown) = (BTreeMap::from_iter(rows(&page)), BTreeSet::from_iter(ids_in(&users_page)));
    for id in &shown {
        assert!(rows.contains_key(id), "{USERS_PAGE} names {id}, which has no row");
    }
    for (id, _) in rows.iter().filter(|(_, cells)| cells.starts_with("severe")) {
        assert!(shown.contains(id), "{USERS_PAGE} lacks the severe fault {id}");
    }
}

#[test]
fn rows_and_scenarios_name_each_other() {
    let page = read(DEVELOPERS_PAGE);
    let source = SCENARIO_MODULES.map(|module| read(&format!("tests/simulation/{module}.rs"))).concat();
    let named = BTreeSet::from_iter(rows(&page).flat_map(|(id, cells)| {
        cells.split("scenario `").skip(1).filter_map(move |rest| Some((id, rest.split_once('`')?.0)))
    }));
    let (before, after) = (source.split("\n#[test]\n"), source.split("\n#[test]\n").skip(1));
    let scenarios = BTreeSet::from_iter(before.zip(after).map(|(before, test)| {
        let id = before.lines().last().and_then(|comment| ids_in(comment).next());
        let head = test.strip_prefix("#[should_panic(expected = ").and_then(|rest| rest.split_once("]\nfn "));
        id.zip(head.and_then(|(_, rest)| Some(rest.split_once("()")?.0))).expect("an id and a finding")
    }));
    let unmatched = Vec::from_iter(named.symmetric_difference(&scenarios));
    assert!(unmatched.is_empty(), "only a row or only a scenario has {unmatched:?}");
}
