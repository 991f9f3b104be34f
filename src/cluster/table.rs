//! The parsed records of one kind.

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;

use muster_base::ids::{MachineId, UnitName};
use muster_model::Stored;
use muster_model::bounded;
use muster_model::tree::VersionedValue;

/// A record that cannot be parsed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot parse {}: {cause}", bounded::line(.key, bounded::MAX_TEXT_BYTES))]
pub struct Invalid {
    pub key: String,
    pub cause: String,
}

/// Limit on [`Invalid::cause`], which can quote a stored value of any length.
const MAX_CAUSE_BYTES: usize = 300;

impl Invalid {
    pub(super) fn new(key: &str, cause: &dyn std::fmt::Display) -> Self {
        Self { key: key.into(), cause: bounded::line(&cause.to_string(), MAX_CAUSE_BYTES).into() }
    }
}

#[derive(Debug)]
pub struct Row<V> {
    /// Store index of the key's last write, for compare-and-swap.
    pub index: u64,
    pub record: Result<V, Invalid>,
}

impl<V> Row<V> {
    pub fn valid(&self) -> Option<&V> {
        self.record.as_ref().ok()
    }
}

impl<V: DeserializeOwned> Row<V> {
    pub(super) fn parse(key: &str, file: &VersionedValue) -> Self {
        let record = serde_json::from_str(&file.value).map_err(|cause| Invalid::new(key, &cause));
        Self { index: file.modified_index, record }
    }
}

/// A [`Row`] of any type. With it, the map's code is compiled once for each type of key, and not for each type of record.
type ErasedRow = Arc<dyn Any + Send + Sync>;

fn downcast<V: 'static>(row: &ErasedRow) -> &Row<V> {
    row.downcast_ref().expect("a table has rows of its own type")
}

/// Records by name. Clones share the records.
#[derive(Clone)]
pub struct Table<K, V>(BTreeMap<K, ErasedRow>, PhantomData<V>);

impl<K, V> Default for Table<K, V> {
    fn default() -> Self {
        Self(BTreeMap::new(), PhantomData)
    }
}

impl<K: fmt::Debug, V: fmt::Debug + 'static> fmt::Debug for Table<K, V> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_map().entries(self.0.iter().map(|(name, row)| (name, downcast::<V>(row)))).finish()
    }
}

impl<K: Ord + Clone, V: Clone + DeserializeOwned + Send + Sync + 'static> Table<K, V> {
    /// Parses and stores the value of `key`, or removes the row if `file` is `None`. Returns the parse error, if any.
    pub(super) fn set(&mut self, name: &K, key: &str, file: Option<&VersionedValue>) -> Option<Invalid> {
        self.set_checked(name, key, file, |_| None)
    }

    /// Like [`Self::set`], but a record is also invalid if `fault` finds something.
    pub(super) fn set_checked(
        &mut self,
        name: &K,
        key: &str,
        file: Option<&VersionedValue>,
        fault: impl Fn(&V) -> Option<&'static str>,
    ) -> Option<Invalid> {
        let row = file.map(|file| {
            let row = Row::<V>::parse(key, file);
            Arc::new(match row.valid().and_then(&fault) {
                Some(cause) => Row { record: Err(Invalid::new(key, &cause)), ..row },
                None => row,
            })
        });
        let invalid = row.as_ref().and_then(|row| row.record.as_ref().err().cloned());
        set_entry(&mut self.0, name, row.map(|row| row as ErasedRow));
        invalid
    }

    /// Replaces a record until its key changes in the store.
    pub fn replace(&mut self, name: &K, Stored { record, index }: Stored<V>) {
        self.0.insert(name.clone(), Arc::new(Row { index, record: Ok(record) }));
    }

    /// Returns the row of an existing key, whether its record is valid or not.
    pub fn row(&self, name: &K) -> Option<&Row<V>> {
        self.0.get(name).map(downcast)
    }

    pub fn rows(&self) -> impl Iterator<Item = (&K, &Row<V>)> {
        self.0.iter().map(|(name, row)| (name, downcast(row)))
    }

    pub fn names(&self) -> impl Iterator<Item = &K> {
        self.0.keys()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn valid(&self, name: &K) -> Option<&V> {
        self.row(name)?.valid()
    }

    pub fn invalid(&self, name: &K) -> Option<&Invalid> {
        self.row(name)?.record.as_ref().err()
    }

    /// Returns a valid record with its index.
    pub fn stored(&self, name: &K) -> Option<Stored<V>> {
        let row = self.row(name)?;
        Some(Stored { record: row.valid()?.clone(), index: row.index })
    }

    pub fn all_valid(&self) -> impl Iterator<Item = (&K, &V)> {
        self.rows().filter_map(|(name, row)| Some((name, row.valid()?)))
    }

    /// Returns the keys and values that make the store have exactly the `wanted` records; `None` deletes a key.
    pub fn writes_for(
        &self,
        wanted: &BTreeMap<K, V>,
        key: impl Fn(&K) -> String,
    ) -> Vec<(String, Option<String>)>
    where
        V: PartialEq + Serialize,
    {
        let changed = wanted.iter().filter(|(name, record)| self.valid(name) != Some(record));
        let ended = self.names().filter(|name| !wanted.contains_key(name)).map(|name| (key(name), None));
        changed.map(|(name, record)| (key(name), serde_json::to_string(record).ok())).chain(ended).collect()
    }

    /// Returns copies of the valid records. Unlike insertions in order, `collect` leaves no node of the map half empty.
    pub fn to_map(&self) -> BTreeMap<K, V> {
        self.all_valid().map(|(name, record)| (name.clone(), record.clone())).collect()
    }
}

impl<V: 'static> Table<(UnitName, MachineId), V> {
    pub fn of_unit(&self, unit: &UnitName) -> impl Iterator<Item = (&MachineId, &Row<V>)> + use<'_, V> {
        let (rows, unit) = (self.0.range((unit.clone(), MachineId::lower_bound())..), unit.clone());
        rows.take_while(move |((name, _), _)| *name == unit).map(|((_, id), row)| (id, downcast(row)))
    }
}

impl<V: 'static> Table<(MachineId, String), V> {
    pub fn of_machine(&self, id: &MachineId) -> impl Iterator<Item = &Row<V>> + use<'_, V> {
        let (rows, id) = (self.0.range((id.clone(), String::new())..), id.clone());
        rows.take_while(move |((other, _), _)| *other == id).map(|(_, row)| downcast(row))
    }
}

/// Inserts `value`, or removes the entry if it is `None`. Returns the previous value.
pub fn set_entry<K: Ord + Clone, V>(map: &mut BTreeMap<K, V>, name: &K, value: Option<V>) -> Option<V> {
    match value {
        Some(value) => map.insert(name.clone(), value),
        None => map.remove(name),
    }
}
