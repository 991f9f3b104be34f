//! Remembers how the last process of a restarting service ended.
//!
//! systemd resets a service's result when it starts the next process, which can be sooner than any query. Only its
//! signals reliably have the result.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use zbus::OwnedVariant;

use muster_base::ids::UnitName;
use muster_model::records::unit_event::describe_exit;

/// Has an entry for each service that was running or had restarted when it was last queried.
#[derive(Clone, Default)]
pub(super) struct LastExits(Arc<Mutex<BTreeMap<UnitName, Option<String>>>>);

impl LastExits {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<UnitName, Option<String>>> {
        self.0.lock().expect("last exits lock poisoned")
    }

    /// Follows the unit's signals from now on, and returns the last exit that they have reported.
    pub(crate) fn follow(&self, unit: &UnitName) -> Option<String> {
        self.lock().entry(unit.clone()).or_default().clone()
    }

    pub(crate) fn forget(&self, unit: &UnitName) {
        self.lock().remove(unit);
    }

    pub(crate) fn handle_properties_changed(&self, unit: &UnitName, message: &zbus::Message) {
        if let Some(last) = self.lock().get_mut(unit) {
            *last = parse_exit(message).or(last.take());
        }
    }
}

fn parse_exit(message: &zbus::Message) -> Option<String> {
    let (_, mut values, _): (String, BTreeMap<String, OwnedVariant>, Vec<String>) =
        message.body().deserialize().ok()?;
    let result = String::try_from(values.remove("Result")?).ok()?;
    let mut number = |name: &str| i32::try_from(values.remove(name)?).ok();
    let (code, status) = (number("ExecMainCode")?, number("ExecMainStatus")?);
    // `ExecMainCode` is the `si_code` of waitid(2), or 0 while the process runs.
    match (result.as_str(), code) {
        ("success", 0) => None,
        ("success", 1) => Some(format!("exit status {status}")),
        ("success", _) => describe_exit("signal", status.into()),
        _ => describe_exit(&result, status.into()).or_else(|| Some(format!("result {result}"))),
    }
}
