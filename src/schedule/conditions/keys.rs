//! The values of the keys that units follow.

use std::collections::BTreeMap;

use muster_model::tree::DirectoryTree;

/// Copies of keys and directories, by path. `None` stands for one that cannot be read.
#[derive(Clone, Default)]
pub struct KeyValues<'a>(pub BTreeMap<&'a str, Option<&'a DirectoryTree>>);

impl<'a> KeyValues<'a> {
    /// Adds copies, which replace those of the same paths.
    pub fn with(mut self, trees: &'a BTreeMap<String, Option<DirectoryTree>>) -> Self {
        self.0.extend(trees.iter().map(|(path, tree)| (path.as_str(), tree.as_ref())));
        self
    }

    /// Returns the closest copy that covers `path`.
    pub(super) fn tree_of(&self, mut path: &str) -> Option<&'a DirectoryTree> {
        loop {
            match self.0.get(path) {
                Some(tree) => return *tree,
                None => path = path.rsplit_once('/')?.0,
            }
        }
    }
}
