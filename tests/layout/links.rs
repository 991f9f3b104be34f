//! Checks that the documentation has no broken links.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// Returns GitHub's anchor for a heading: lower case, without punctuation, with `-` for spaces.
fn anchor(heading: &str) -> String {
    let kept = heading
        .trim()
        .to_lowercase()
        .chars()
        .filter(|c| c.is_alphanumeric() || " -_".contains(*c))
        .collect::<String>();
    kept.replace(' ', "-")
}

/// Returns the lines outside code blocks.
fn prose_lines(text: &str) -> impl Iterator<Item = &str> {
    let mut in_code = false;
    text.lines().filter(move |line| {
        in_code ^= line.starts_with("```");
        !in_code && !line.starts_with("```")
    })
}

/// Returns the link targets in a line, excluding external URLs.
fn link_targets(line: &str) -> impl Iterator<Item = &str> {
    line.split("](")
        .skip(1)
        .filter_map(|rest| rest.split(')').next())
        .filter(|target| !target.starts_with("http"))
}

#[test]
fn documentation_has_no_broken_links() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let directories =
        ["doc", "doc/details", "doc/guides", "doc/development", "examples/shop", "examples/web"];
    let entries =
        directories.iter().flat_map(|name| std::fs::read_dir(root.join("contrib").join(name)).unwrap());
    let mut pages: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
    pages.retain(|page| page.extension().is_some_and(|extension| extension == "md"));
    pages.extend([root.join("README.md"), root.join("CHANGELOG.md")]);
    let texts: BTreeMap<PathBuf, String> = pages
        .into_iter()
        .map(|page| (page.canonicalize().unwrap(), std::fs::read_to_string(&page).unwrap()))
        .collect();
    let anchors = |page: &PathBuf| -> BTreeSet<String> {
        prose_lines(&texts[page])
            .filter(|line| line.starts_with('#'))
            .map(|line| anchor(line.trim_start_matches('#')))
            .collect()
    };
    let mut count = 0;
    for (page, text) in &texts {
        for target in prose_lines(text).flat_map(link_targets) {
            let (file, fragment) = target.split_once('#').unwrap_or((target, ""));
            let target_path = if file.is_empty() { page.clone() } else { page.parent().unwrap().join(file) };
            let resolved = target_path
                .canonicalize()
                .unwrap_or_else(|_| panic!("{}: {target} is not there", page.display()));
            let is_found = fragment.is_empty()
                || !texts.contains_key(&resolved)
                || anchors(&resolved).contains(fragment);
            assert!(is_found, "{}: {target}: there is no such heading", page.display());
            count += 1;
        }
    }
    assert!(count > 100, "only {count} links were found");
}
