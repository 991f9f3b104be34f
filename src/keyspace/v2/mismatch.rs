//! Details of a failed compare-and-swap or compare-and-delete.

use std::sync::Arc;

use crate::{Blob, CompareCondition, Key, TreeNode};

/// Expected and actual state of a key whose compare-and-swap or compare-and-delete failed. The values are shared with
/// the command and the key tree, to avoid copying them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompareMismatch {
    /// Value that the request expected. Set only if the key has a different value.
    expected_value: Option<Blob>,
    /// `modifiedIndex` that the request expected. Set only if the key has a different one.
    expected_index: Option<u64>,
    node: Arc<TreeNode>,
}

/// A segment of the `cause` text of a failed comparison.
#[derive(Debug, PartialEq, Eq)]
pub enum ErrorCauseSegment<'a> {
    /// Literal text of the error message, such as brackets and index numbers.
    Text(String),
    Value(&'a Blob),
}

impl CompareMismatch {
    /// Checks a key's value and modified index against the conditions in `compare`. Returns `None` if they all hold.
    pub(crate) fn detect(compare: &CompareCondition, node: &Arc<TreeNode>) -> Option<Self> {
        let value = compare.value.as_ref().filter(|value| Some(*value) != node.blob()).cloned();
        let index = compare.index.filter(|index| *index != node.modified);
        (value.is_some() || index.is_some()).then(|| Self {
            expected_value: value,
            expected_index: index,
            node: node.clone(),
        })
    }

    pub fn key(&self) -> &Key {
        &self.node.key
    }

    /// Returns the segments of etcd's `cause` text: the value mismatch, then the index mismatch. Values are arbitrary
    /// bytes.
    pub fn cause_parts(&self) -> impl Iterator<Item = ErrorCauseSegment<'_>> {
        let text = |text: &str| ErrorCauseSegment::Text(text.into());
        let values = self.expected_value.iter().flat_map(move |expected| {
            let actual = self.node.blob().map(ErrorCauseSegment::Value);
            let begin = [text("["), ErrorCauseSegment::Value(expected), text(" != ")];
            begin.into_iter().chain(actual).chain([text("]")])
        });
        let separator = if self.expected_value.is_some() { " " } else { "" };
        let indexes =
            self.expected_index.map(|expected| format!("{separator}[{expected} != {}]", self.node.modified));
        values.chain(indexes.map(ErrorCauseSegment::Text))
    }

    /// Returns etcd's complete `cause` text.
    pub fn cause(&self) -> Vec<u8> {
        let mut output = Vec::new();
        for part in self.cause_parts() {
            match part {
                ErrorCauseSegment::Text(text) => output.extend_from_slice(text.as_bytes()),
                ErrorCauseSegment::Value(value) => output.extend_from_slice(value),
            }
        }
        output
    }
}
