//! Collects pairs into a `BTreeMap` with little machine code.

use std::collections::BTreeMap;

pub trait CollectMap<K: Ord, V>: IntoIterator<Item = (K, V)> + Sized {
    /// Like `collect`, which compiles a merge sort of its own for each caller. Prefer that only where a map of thousands
    /// of sorted entries is built often.
    fn collect_map(self) -> BTreeMap<K, V> {
        let mut map = BTreeMap::new();
        for (key, value) in self {
            map.insert(key, value);
        }
        map
    }
}

impl<K: Ord, V, I: IntoIterator<Item = (K, V)>> CollectMap<K, V> for I {}
