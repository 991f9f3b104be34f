//! Finds dependency cycles between source files.
//!
//! A file depends on another if it names an item defined there. Paths that start with `crate`, `super`, `self` or a
//! child module are resolved through `use` declarations to the defining file. A re-export (`pub use`) is not a
//! dependency. A module may use what its ancestors define, so that is no dependency either.

use std::collections::{BTreeMap, BTreeSet};

/// A module path that begins with the crate, such as `["raft", "node"]`.
type Module = Vec<String>;

/// The imports and paths of every source file, by module.
pub struct Sources(BTreeMap<Module, File>);

struct File {
    path: String,
    /// Names imported by `use`, each with its full path.
    names: BTreeMap<String, Vec<String>>,
    /// Paths that the file uses, excluding re-exports.
    paths: BTreeSet<Vec<String>>,
}

impl Sources {
    /// Parses pairs of a path relative to `src` and code without comments, strings and tests.
    pub fn read<'a>(files: impl Iterator<Item = (&'a str, &'a str)>) -> Self {
        let mut sources = BTreeMap::new();
        for (path, code) in files {
            let parts = path.trim_end_matches(".rs").split('/');
            let module: Module =
                parts.filter(|part| !["mod", "lib"].contains(part)).map(String::from).collect();
            let mut file = File { path: path.into(), names: BTreeMap::new(), paths: BTreeSet::new() };
            file.scan(code);
            sources.insert(module, file);
        }
        Self(sources)
    }

    /// Returns the groups of files that form a dependency cycle.
    pub fn cycles(&self) -> Vec<Vec<&str>> {
        let uses: BTreeMap<&Module, BTreeSet<&Module>> =
            self.0.iter().map(|(module, file)| (module, self.dependencies_of(module, file))).collect();
        let reach = |from: &Module| {
            let (mut reached, mut open) = (BTreeSet::new(), vec![from]);
            while let Some(module) = open.pop() {
                for next in uses.get(module).into_iter().flatten().copied() {
                    if reached.insert(next) {
                        open.push(next);
                    }
                }
            }
            reached
        };
        let reached: BTreeMap<&Module, BTreeSet<&Module>> =
            uses.keys().map(|module| (*module, reach(module))).collect();
        let mut cycles: BTreeSet<Vec<&str>> = BTreeSet::new();
        for (module, others) in &reached {
            if others.contains(module) {
                let cycle = others
                    .iter()
                    .filter(|other| reached.get(**other).is_some_and(|back| back.contains(module)));
                cycles.insert(cycle.map(|other| self.0[*other].path.as_str()).collect());
            }
        }
        cycles.into_iter().collect()
    }

    /// Returns each use of one child of the module `parent` by another, as `(user, used, file of the user)`.
    pub fn uses_between_children(&self, parent: &[&str]) -> BTreeSet<(&str, &str, &str)> {
        let is_below = |module: &Module| module.len() > parent.len() && module[..parent.len()] == *parent;
        let mut uses = BTreeSet::new();
        for (module, file) in self.0.iter().filter(|(module, _)| is_below(module)) {
            let ends = file.paths.iter().filter_map(|path| self.resolve(module, path, 0));
            for end in ends.filter(|end| is_below(end) && end[parent.len()] != module[parent.len()]) {
                uses.insert((module[parent.len()].as_str(), end[parent.len()].as_str(), file.path.as_str()));
            }
        }
        uses
    }

    /// Returns the files that `module` depends on, excluding itself and its ancestors.
    fn dependencies_of(&self, module: &Module, file: &File) -> BTreeSet<&Module> {
        let ends = file.paths.iter().filter_map(|path| self.resolve(module, path, 0));
        ends.filter(|end| !module.starts_with(end)).collect()
    }

    /// Resolves `path`, as written in `module`, to the defining file. Returns `None` for other crates.
    fn resolve(&self, module: &Module, path: &[String], depth: usize) -> Option<&Module> {
        // The depth limit ends the recursion on circular imports.
        if depth > 10 {
            return None;
        }
        let mut at = module.clone();
        let mut rest = path;
        match path.first()?.as_str() {
            "crate" => (at, rest) = (module[..1].to_vec(), &path[1..]),
            "self" => rest = &path[1..],
            "super" => {}
            first if self.0.contains_key(&child(module, first)) => {}
            _ => return None,
        }
        while rest.first().is_some_and(|part| part == "super") {
            at.pop()?;
            rest = &rest[1..];
        }
        while let Some(below) =
            rest.first().map(|part| child(&at, part)).filter(|below| self.0.contains_key(below))
        {
            (at, rest) = (below, &rest[1..]);
        }
        let (found, file) = self.0.get_key_value(&at)?;
        if let Some(imported) = rest.first().and_then(|name| file.names.get(name)) {
            let full_path: Vec<String> = imported.iter().chain(&rest[1..]).cloned().collect();
            return self.resolve(found, &full_path, depth + 1);
        }
        Some(found)
    }
}

fn child(module: &Module, name: &str) -> Module {
    module.iter().map(String::as_str).chain([name]).map(String::from).collect()
}

impl File {
    fn scan(&mut self, code: &str) {
        let mut rest = code;
        while let Some((before, statement, after)) = next_use(rest) {
            self.scan_paths(before);
            let is_reexport = before.rsplit(['\n', ';', '}']).next().is_some_and(|line| line.contains("pub"));
            for (path, name) in expand_use_tree(statement) {
                self.names.insert(name, path.clone());
                if !is_reexport {
                    self.paths.insert(path);
                }
            }
            rest = after;
        }
        self.scan_paths(rest);
    }

    /// Records the `::` paths in expressions, types and macros.
    fn scan_paths(&mut self, code: &str) {
        let is_part = |c: char| c.is_alphanumeric() || c == '_' || c == ':';
        for word in code.split(|c: char| !is_part(c)).filter(|word| word.contains("::")) {
            let word = word.trim_start_matches("::").trim_end_matches(':');
            self.paths.insert(word.split("::").map(|part| part.trim_matches(':').into()).collect());
        }
    }
}

/// Splits `code` at the next `use` into the preceding text, the use tree and the remainder.
fn next_use(code: &str) -> Option<(&str, &str, &str)> {
    let begins = |at: usize| code[..at].chars().next_back().is_none_or(char::is_whitespace);
    let (at, _) = code.match_indices("use ").find(|(at, _)| begins(*at))?;
    let end = at + code[at..].find(';')?;
    Some((&code[..at], &code[at + 4..end], &code[end + 1..]))
}

/// Expands a use tree such as `a::{b, c::{self, d as e}}` into paths and their imported names.
fn expand_use_tree(tree: &str) -> Vec<(Vec<String>, String)> {
    let mut found = Vec::new();
    expand_subtree(tree, &[], &mut found);
    found
}

fn expand_subtree(tree: &str, before: &[String], found: &mut Vec<(Vec<String>, String)>) {
    let parts = |text: &str| {
        let parts = text.split("::").map(str::trim).filter(|part| !part.is_empty()).map(String::from);
        before.iter().cloned().chain(parts).collect::<Vec<String>>()
    };
    if let Some((stem, rest)) = tree.split_once('{') {
        let inside = rest.rsplit_once('}').map_or(rest, |(inside, _)| inside);
        for subtree in split_top_level(inside) {
            expand_subtree(subtree, &parts(stem), found);
        }
        return;
    }
    let (path, other_name) = tree.split_once(" as ").map_or((tree, None), |(path, name)| (path, Some(name)));
    let mut path = parts(path);
    if path.last().is_some_and(|last| last == "self" || last == "*") {
        path.pop();
    }
    let Some(last) = path.last().cloned() else { return };
    found.push((path, other_name.map_or(last, |name| name.trim().into())));
}

/// Splits `text` at commas outside braces.
fn split_top_level(text: &str) -> Vec<&str> {
    let (mut depth, mut begin, mut found) = (0, 0, Vec::new());
    for (at, c) in text.char_indices() {
        match c {
            '{' => depth += 1,
            '}' => depth -= 1,
            ',' if depth == 0 => {
                found.push(&text[begin..at]);
                begin = at + 1;
            }
            _ => {}
        }
    }
    found.push(&text[begin..]);
    found.into_iter().filter(|subtree| !subtree.trim().is_empty()).collect()
}

#[test]
fn cycle_is_found_through_every_import_form() {
    let cycles = |files: &[(&str, &str)]| -> Vec<Vec<String>> {
        let sources = Sources::read(files.iter().copied());
        sources.cycles().iter().map(|cycle| cycle.iter().map(|path| path.to_string()).collect()).collect()
    };
    let module_root =
        ("k/a/mod.rs", "mod b;\nmod c;\npub use b::{B, deep as Deep};\npub use c::C;\nstruct Door(B);");
    let b = ("k/a/b.rs", "use super::{C, Door};\nfn deep() {}");
    let found = [["k/a/b.rs", "k/a/c.rs"]];
    for code in [
        "use super::B;",
        "use crate::a::{self, B as Other};",
        "use crate::{a::{b::{self}}};",
        "fn f() -> super::Deep {}",
        "fn f() { crate::a::b::deep() }",
        "use crate::a;\nuse super::b::*;",
    ] {
        assert_eq!(cycles(&[module_root, b, ("k/a/c.rs", code)]), found, "{code}");
    }
    // Items of the module root, re-exports and unrelated similar paths form no cycle.
    for code in ["use super::Door;", "pub use super::b::B;", "use other::a::b::B;", "mod b {}"] {
        assert_eq!(cycles(&[module_root, b, ("k/a/c.rs", code)]), Vec::<Vec<String>>::new(), "{code}");
    }
    let outside = [("k/a/mod.rs", "use crate::x::X;\npub struct A;"), ("k/x.rs", "use crate::a::A;")];
    assert_eq!(cycles(&outside), [["k/a/mod.rs", "k/x.rs"]]);
    let three = [
        ("k/x.rs", "use crate::y::Y;"),
        ("k/y.rs", "use super::z;"),
        ("k/z.rs", "use crate::x::X;"),
        ("k/w.rs", "use crate::x::X;"),
    ];
    assert_eq!(cycles(&three), [["k/x.rs", "k/y.rs", "k/z.rs"]]);
}
