//! Unit aliases. systemd uses a unit's primary name in replies and signals, even if the request used an alias.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use muster_base::ids::UnitName;

/// Maps each alias that was queried to its primary name. Clones share the map.
#[derive(Clone, Default)]
pub(super) struct UnitAliases(Arc<Mutex<BTreeMap<UnitName, String>>>);

impl UnitAliases {
    pub(super) fn record(&self, requested: &UnitName, primary: String) {
        let mut aliases = self.0.lock().expect("aliases lock poisoned");
        if requested.as_str() == primary {
            aliases.remove(requested);
        } else {
            aliases.insert(requested.clone(), primary);
        }
    }

    pub(super) fn aliases_of(&self, primary: &UnitName) -> Vec<UnitName> {
        let aliases = self.0.lock().expect("aliases lock poisoned");
        aliases.iter().filter(|(_, name)| *name == primary.as_str()).map(|(alias, _)| alias.clone()).collect()
    }
}
