//! The values of the keys that units follow.

use std::collections::BTreeMap;

use sha2::{Digest, Sha256};

use crate::model::tree::DirectoryTree;

/// A digest of this length is an exact number in every JSON reader.
const DIGEST_BYTES: usize = 6;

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

    /// Returns a digest of the names and values at and below `path`.
    pub(super) fn digest(&self, path: &str) -> Option<u64> {
        let mut digest = Sha256::new();
        let texts = self.tree_of(path)?.files_at(path).flat_map(|(key, file)| [key.as_str(), &file.value]);
        for text in std::iter::once(path).chain(texts) {
            digest.update((text.len() as u64).to_le_bytes());
            digest.update(text);
        }
        Some(digest.finalize()[..DIGEST_BYTES].iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte)))
    }
}
