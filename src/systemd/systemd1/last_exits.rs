//! Remembers how the last process of a service ended, and whether a job stopped it.
//!
//! systemd resets a service's result when it starts the next process, which can be sooner than any query, and it keeps no
//! trace of a stop job. Only its signals reliably have both.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use zbus::{OwnedObjectPath, OwnedVariant};

use muster_base::ids::UnitName;
use muster_model::records::unit_event::describe_exit;

type Properties = BTreeMap<String, OwnedVariant>;

#[derive(Default)]
struct LastExit {
    description: Option<String>,
    /// A job or a signal has ended the last run, and not the service itself.
    was_stopped: bool,
    /// Whether the last run that has ended left the service failed.
    has_failed: Option<bool>,
    /// The id of the latest start job. That of a oneshot service lasts through its `ExecStop=` and `ExecStopPost=`.
    start_job: u32,
    is_activating: bool,
}

impl LastExit {
    /// `job` is 0 if the unit has none. A unit that is active has a job only if somebody has asked for a change.
    fn observe_state(&mut self, state: &str, job: u32) {
        let was_activating = std::mem::replace(&mut self.is_activating, state == "activating");
        match state {
            "active" => self.was_stopped = job != 0,
            "activating" if !was_activating => (self.was_stopped, self.start_job) = (false, job),
            "activating" => self.was_stopped = false,
            "deactivating" => self.was_stopped |= job != 0 && job != self.start_job,
            _ => {}
        }
    }
}

/// Has an entry for each service that was running, had restarted or had been stopped when it was last queried.
#[derive(Clone, Default)]
pub(super) struct LastExits(Arc<Mutex<BTreeMap<UnitName, LastExit>>>);

impl LastExits {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<UnitName, LastExit>> {
        self.0.lock().expect("last exits lock poisoned")
    }

    /// Follows the unit's signals from now on, and returns the last exit that they have reported.
    pub(crate) fn follow(&self, unit: &UnitName) -> Option<String> {
        self.lock().entry(unit.clone()).or_default().description.clone()
    }

    /// Notes a start job that a query has found, because its signal may have come before the service was followed.
    pub(crate) fn record_start_job(&self, unit: &UnitName, job: u32) {
        let mut exits = self.lock();
        let last = exits.entry(unit.clone()).or_default();
        (last.start_job, last.is_activating) = (job, true);
    }

    /// Returns how the last run of a followed service ended.
    pub(crate) fn previous_run(&self, unit: &UnitName) -> Option<Result<(), String>> {
        let exits = self.lock();
        let LastExit { description, has_failed, .. } = exits.get(unit)?;
        Some(if (*has_failed)? {
            Err(description.clone().unwrap_or_else(|| "see its log".into()))
        } else {
            Ok(())
        })
    }

    /// Returns whether something stopped a service that has ended. Otherwise forgets the service.
    pub(crate) fn was_stopped_or_forget(&self, unit: &UnitName) -> bool {
        let mut exits = self.lock();
        let was_stopped = exits.remove(unit).is_some_and(|exit| exit.was_stopped);
        if was_stopped {
            exits.insert(unit.clone(), LastExit { was_stopped, ..LastExit::default() });
        }
        was_stopped
    }

    pub(crate) fn forget(&self, unit: &UnitName) {
        self.lock().remove(unit);
    }

    pub(crate) fn handle_properties_changed(&self, unit: &UnitName, message: &zbus::Message) {
        if let Some(last) = self.lock().get_mut(unit)
            && let Ok((_, mut values, _)) = message.body().deserialize::<(String, Properties, Vec<String>)>()
        {
            if let Some(state) = values.remove("ActiveState").and_then(|state| String::try_from(state).ok()) {
                if let Some(Ok((job, _))) = values.remove("Job").map(<(u32, OwnedObjectPath)>::try_from) {
                    last.observe_state(&state, job);
                }
                let has_ended = matches!(state.as_str(), "inactive" | "failed");
                last.has_failed = has_ended.then(|| state == "failed").or(last.has_failed);
            }
            if let Some(exit) = parse_exit(values) {
                last.was_stopped |= !exit.starts_with("exit status");
                last.description = Some(exit);
            }
        }
    }
}

fn parse_exit(mut values: Properties) -> Option<String> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_job_than_the_start_stops_a_oneshot_service() {
        for (job, expected) in [(7, false), (8, true)] {
            let mut last = LastExit::default();
            for (state, job) in
                [("activating", 7), ("activating", job), ("deactivating", job), ("inactive", 0)]
            {
                last.observe_state(state, job);
            }
            assert_eq!(last.was_stopped, expected);
        }
    }
}
