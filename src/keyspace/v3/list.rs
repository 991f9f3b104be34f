//! A persistent list with access by position: a B-tree in which each node caches the count and size of its items.
//!
//! Unlike imbl's collections, it counts, measures, cuts out and removes a range of any length in logarithmic time. Range
//! counts, large deletes and compaction depend on that.

use std::ops::{Add, Range, Sub};
use std::sync::Arc;

const MAX_ENTRIES_PER_NODE: usize = 32;

/// Counts and sizes of a list, or of a part of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ListTotals {
    pub items: usize,
    pub bytes: u64,
    /// Number of keys that are attached to a lease.
    pub leased: usize,
    /// Number of keys that history items delete.
    pub deleted: usize,
    /// Length of the keys without their values.
    pub key_bytes: u64,
}

impl Add for ListTotals {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            items: self.items + other.items,
            bytes: self.bytes + other.bytes,
            leased: self.leased + other.leased,
            deleted: self.deleted + other.deleted,
            key_bytes: self.key_bytes + other.key_bytes,
        }
    }
}

impl Sub for ListTotals {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self {
            items: self.items - other.items,
            bytes: self.bytes - other.bytes,
            leased: self.leased - other.leased,
            deleted: self.deleted - other.deleted,
            key_bytes: self.key_bytes - other.key_bytes,
        }
    }
}

pub(super) trait ListItem: Clone {
    /// Returns the totals of this one item. The list sums them. `ListTotals::items` must be 1.
    fn totals(&self) -> ListTotals;
}

/// A list whose clones share all unchanged nodes. An empty list allocates nothing.
#[derive(Clone, Debug)]
pub(super) struct SharedList<T>(Option<Subtree<T>>);

/// A non-empty node of the list's tree. Its first item and its totals are cached to speed up searches.
#[derive(Clone, Debug)]
struct Subtree<T> {
    first: T,
    totals: ListTotals,
    node: Arc<Node<T>>,
}

#[derive(Clone, Debug)]
enum Node<T> {
    Leaf(Vec<T>),
    Branch(Vec<Subtree<T>>),
}

impl<T> Default for SharedList<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T: ListItem> SharedList<T> {
    pub(crate) fn totals(&self) -> ListTotals {
        self.0.as_ref().map_or_else(ListTotals::default, |root| root.totals)
    }

    pub(crate) fn totals_in(&self, positions: Range<usize>) -> ListTotals {
        self.totals_before(positions.end) - self.totals_before(positions.start)
    }

    fn totals_before(&self, mut position: usize) -> ListTotals {
        let mut sum = ListTotals::default();
        let Some(mut subtree) = self.0.as_ref() else { return sum };
        loop {
            match &*subtree.node {
                Node::Leaf(items) => return items[..position].iter().map(T::totals).fold(sum, Add::add),
                Node::Branch(children) => {
                    let index = locate_child(children, &mut position);
                    sum = children[..index].iter().map(|child| child.totals).fold(sum, Add::add);
                    subtree = &children[index];
                }
            }
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.totals().items
    }

    pub(crate) fn first(&self) -> Option<&T> {
        self.0.as_ref().map(|root| &root.first)
    }

    pub(crate) fn get(&self, position: usize) -> Option<&T> {
        self.leaf_items_from(position).first()
    }

    /// Returns the position of the first item for which `is_before` is false, like `slice::partition_point`.
    pub(crate) fn partition_point(&self, is_before: impl Fn(&T) -> bool) -> usize {
        let Some(mut subtree) = self.0.as_ref() else { return 0 };
        let mut position = 0;
        loop {
            match &*subtree.node {
                Node::Leaf(items) => return position + items.partition_point(&is_before),
                Node::Branch(children) => {
                    let index = children[1..].partition_point(|child| is_before(&child.first));
                    position += children[..index].iter().map(|child| child.totals.items).sum::<usize>();
                    subtree = &children[index];
                }
            }
        }
    }

    /// Returns the first item at which the cumulative size of the items exceeds `offset` bytes.
    pub(crate) fn item_at_byte_offset(&self, mut offset: u64) -> Option<&T> {
        let mut holds_offset = |totals: ListTotals| {
            let is_inside = offset < totals.bytes;
            offset -= if is_inside { 0 } else { totals.bytes };
            is_inside
        };
        let mut subtree = self.0.as_ref()?;
        loop {
            match &*subtree.node {
                Node::Leaf(items) => return items.iter().find(|item| holds_offset(item.totals())),
                Node::Branch(children) => {
                    subtree = children.iter().find(|child| holds_offset(child.totals))?
                }
            }
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.range(0..self.len())
    }

    pub(crate) fn range(&self, positions: Range<usize>) -> impl Iterator<Item = &T> {
        let mut next = positions.start;
        let leaves = std::iter::from_fn(move || {
            let leaf = self.leaf_items_from(next);
            next += leaf.len();
            (!leaf.is_empty()).then_some(leaf)
        });
        let items = leaves.flatten();
        #[cfg(test)]
        let items = items.inspect(|_| super::tests::work_counter::count_visit());
        items.take(positions.len())
    }

    /// Calls `visit` for each item from position `start` on whose totals `qualify`. Skips each subtree whose totals do not.
    pub(crate) fn for_each_from(
        &self,
        start: usize,
        qualify: impl Fn(ListTotals) -> bool,
        mut visit: impl FnMut(&T),
    ) {
        self.0.iter().for_each(|root| root.for_each_from(start, &qualify, &mut visit));
    }

    /// Finds the tree leaf that holds `position`, and returns the leaf's items from that position on.
    fn leaf_items_from(&self, mut position: usize) -> &[T] {
        let Some(mut subtree) = self.0.as_ref().filter(|root| position < root.totals.items) else {
            return &[];
        };
        loop {
            match &*subtree.node {
                Node::Leaf(items) => return &items[position..],
                Node::Branch(children) => subtree = &children[locate_child(children, &mut position)],
            }
        }
    }

    pub(crate) fn push(&mut self, item: T) {
        self.insert(self.len(), item);
    }

    pub(crate) fn insert(&mut self, position: usize, item: T) {
        let Some(root) = &mut self.0 else {
            self.0 = Some(Subtree::new(Node::Leaf(vec![item])));
            return;
        };
        let is_append = position == root.totals.items;
        if let Some(right) = root.insert(position, item, is_append) {
            *root = Subtree::new(Node::Branch(vec![root.clone(), right]));
        }
    }

    /// Replaces the item at `position`, which must exist.
    pub(crate) fn replace(&mut self, position: usize, item: T) -> Option<T> {
        self.0.as_mut().map(|root| root.replace(position, item))
    }

    /// Removes the items at `positions`. Takes linear time if the items must be freed, which is the case unless a clone
    /// of the list shares them.
    pub(crate) fn remove(&mut self, positions: Range<usize>) {
        #[cfg(test)]
        super::tests::work_counter::count_removal();
        let Some(root) = self.0.as_mut().filter(|_| !positions.is_empty()) else { return };
        if positions.len() == root.totals.items {
            self.0 = None;
            return;
        }
        root.remove(positions);
        while let Node::Branch(children) = &*root.node
            && let [only] = &children[..]
        {
            *root = only.clone();
        }
    }

    /// Returns a list of the items at `positions`. It keeps no other item in memory.
    pub(crate) fn slice(&self, positions: Range<usize>) -> Self {
        if positions.len() < MAX_ENTRIES_PER_NODE {
            return self.range(positions).cloned().collect();
        }
        let mut slice = self.clone();
        slice.remove(positions.end..self.len());
        slice.remove(0..positions.start);
        slice
    }
}

impl<T: ListItem> FromIterator<T> for SharedList<T> {
    fn from_iter<I: IntoIterator<Item = T>>(items: I) -> Self {
        let mut list = Self::default();
        items.into_iter().for_each(|item| list.push(item));
        list
    }
}

/// Returns the index of the child that holds the item at `position`. Changes `position` to count from the start of that
/// child. For a position past the end, returns the last child.
fn locate_child<T>(children: &[Subtree<T>], position: &mut usize) -> usize {
    let mut index = 0;
    while index + 1 < children.len() && *position >= children[index].totals.items {
        *position -= children[index].totals.items;
        index += 1;
    }
    index
}

/// Inserts `item` into a tree node's vector. A full vector is split first, and the right part is returned.
///
/// The split is normally in the middle. With `is_append`, it is at the end, so that the left part stays full. This
/// halves the memory use of lists that only grow at the end.
fn insert_or_split<I>(items: &mut Vec<I>, index: usize, item: I, is_append: bool) -> Option<Vec<I>> {
    if items.len() < MAX_ENTRIES_PER_NODE {
        if items.len() == items.capacity() {
            items.reserve_exact((MAX_ENTRIES_PER_NODE - items.len()).min(8));
        }
        items.insert(index, item);
        return None;
    }
    let middle = if is_append { MAX_ENTRIES_PER_NODE } else { MAX_ENTRIES_PER_NODE / 2 };
    let mut right = items.split_off(middle);
    if index < middle {
        items.insert(index, item);
    } else {
        right.reserve_exact(1);
        right.insert(index - middle, item);
    }
    Some(right)
}

impl<T: ListItem> Node<T> {
    fn len(&self) -> usize {
        match self {
            Self::Leaf(items) => items.len(),
            Self::Branch(children) => children.len(),
        }
    }

    fn first(&self) -> &T {
        match self {
            Self::Leaf(items) => &items[0],
            Self::Branch(children) => &children[0].first,
        }
    }
}

impl<T: ListItem> Subtree<T> {
    fn new(node: Node<T>) -> Self {
        let totals = match &node {
            Node::Leaf(items) => items.iter().map(T::totals).fold(ListTotals::default(), Add::add),
            Node::Branch(children) => {
                children.iter().map(|child| child.totals).fold(ListTotals::default(), Add::add)
            }
        };
        Self { first: node.first().clone(), totals, node: Arc::new(node) }
    }

    fn for_each_from(
        &self,
        mut start: usize,
        qualify: &impl Fn(ListTotals) -> bool,
        visit: &mut impl FnMut(&T),
    ) {
        match &*self.node {
            _ if start >= self.totals.items || !qualify(self.totals) => {}
            Node::Leaf(items) => items[start..].iter().filter(|item| qualify(item.totals())).for_each(visit),
            Node::Branch(children) => {
                for child in children {
                    child.for_each_from(start, qualify, visit);
                    start = start.saturating_sub(child.totals.items);
                }
            }
        }
    }

    /// Inserts `item` and returns the new right sibling if the node had to split.
    fn insert(&mut self, position: usize, item: T, is_append: bool) -> Option<Self> {
        self.totals = self.totals + item.totals();
        if position == 0 {
            self.first = item.clone();
        }
        let right = Self::new(match Arc::make_mut(&mut self.node) {
            Node::Leaf(items) => Node::Leaf(insert_or_split(items, position, item, is_append)?),
            Node::Branch(children) => {
                let mut position = position;
                let index = locate_child(children, &mut position);
                let sibling = children[index].insert(position, item, is_append)?;
                Node::Branch(insert_or_split(children, index + 1, sibling, is_append)?)
            }
        });
        self.totals = self.totals - right.totals;
        Some(right)
    }

    fn replace(&mut self, mut position: usize, item: T) -> T {
        let added = item.totals();
        if position == 0 {
            self.first = item.clone();
        }
        let old = match Arc::make_mut(&mut self.node) {
            Node::Leaf(items) => std::mem::replace(&mut items[position], item),
            Node::Branch(children) => {
                let index = locate_child(children, &mut position);
                children[index].replace(position, item)
            }
        };
        self.totals = self.totals + added - old.totals();
        old
    }

    /// Removes the items at `positions` and returns their totals. At least one item must remain in this subtree.
    fn remove(&mut self, positions: Range<usize>) -> ListTotals {
        let removed = match Arc::make_mut(&mut self.node) {
            Node::Leaf(items) => {
                items.drain(positions.clone()).map(|item| item.totals()).fold(ListTotals::default(), Add::add)
            }
            Node::Branch(children) => Self::remove_from_children(children, &positions),
        };
        self.totals = self.totals - removed;
        if positions.start == 0 {
            self.first = self.node.first().clone();
        }
        removed
    }

    fn remove_from_children(children: &mut Vec<Self>, positions: &Range<usize>) -> ListTotals {
        let mut start = positions.start;
        let first_changed = locate_child(children, &mut start);
        let (mut index, mut left, mut removed) = (first_changed, positions.len(), ListTotals::default());
        while left > 0 {
            let len = children[index].totals.items;
            let count = left.min(len - start);
            if count == len {
                removed = removed + children.remove(index).totals;
            } else {
                removed = removed + children[index].remove(start..start + count);
                index += 1;
            }
            (start, left) = (0, left - count);
        }
        for right in (first_changed.max(1)..=index.min(children.len() - 1)).rev() {
            if children[right - 1].node.len() + children[right].node.len() <= MAX_ENTRIES_PER_NODE * 3 / 4 {
                let sibling = children.remove(right);
                children[right - 1].append(sibling);
            }
        }
        removed
    }

    fn append(&mut self, sibling: Self) {
        self.totals = self.totals + sibling.totals;
        match (Arc::make_mut(&mut self.node), Arc::unwrap_or_clone(sibling.node)) {
            (Node::Leaf(items), Node::Leaf(more)) => items.extend(more),
            (Node::Branch(children), Node::Branch(more)) => children.extend(more),
            _ => unreachable!("all leaves have the same depth"),
        }
    }
}
