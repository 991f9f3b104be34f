//! Sets up the heartbeat and the checks of each unit from its file.

use std::collections::BTreeSet;
use std::time::Duration;

use muster_base::ids::UnitName;
use muster_client::ClientError;
use muster_heartbeat::probe::{HealthChecker, HealthMonitor, HealthThresholds};
use muster_model::options::UnitOptions;
use muster_model::options::heartbeat::{self, HeartbeatOptions};
use muster_model::records::unit::UnitState;

use super::health_history::HealthHistory;
use super::unit_heartbeat::{UnitHeartbeat, announced_address, current_invocation};
use super::{UnitHeartbeatSender, UnitHeartbeats, stored_options};
use crate::presence::UnitStates;

impl UnitHeartbeatSender {
    /// Reads the heartbeat options from new or changed unit files. Returns false if some could not be read.
    pub(super) async fn load_unit_options(
        &self,
        states: &UnitStates,
        heartbeats: &mut UnitHeartbeats,
    ) -> bool {
        let mut is_complete = true;
        let host_units: BTreeSet<&UnitName> = self.host_units.iter().collect();
        heartbeats.retain(|unit, _| states.contains_key(unit) || host_units.contains(unit));
        for (unit, state) in states {
            if let Some((_, Some(heartbeat))) = heartbeats.get_mut(unit) {
                self.reset_health_of_new_run(unit, state, heartbeat);
            }
            let is_known = heartbeats.get(unit).is_some_and(|(hash, _)| *hash == state.hash);
            if is_known || state.hash.is_empty() || state.refused {
                continue;
            }
            let read = self.run_blocking_file_io(unit, |files, unit| {
                Ok((std::fs::read_to_string(files.unit_path(unit))?, files.read_health_history(unit)))
            });
            let (text, history) = match read.await {
                Ok(texts) => texts,
                Err(error) => {
                    // The driver may have removed the unit meanwhile.
                    if self.states.borrow().contains_key(unit) {
                        tracing::warn!(%unit, %error, "cannot read the unit's heartbeat options; retrying");
                    }
                    is_complete = false;
                    continue;
                }
            };
            let Ok(heartbeat) = self.parse_heartbeat(unit, state, &text, &history).await else {
                is_complete = false;
                continue;
            };
            heartbeats.insert(unit.clone(), (state.hash.clone(), heartbeat));
        }
        for unit in host_units {
            heartbeats.entry(unit.clone()).or_insert_with(|| {
                (String::new(), Some(self.new_heartbeat(unit, HeartbeatOptions::default())))
            });
        }
        is_complete
    }

    /// Returns the heartbeat that a unit's file asks for. Needs the store if a command has quotes.
    async fn parse_heartbeat(
        &self,
        unit: &UnitName,
        state: &UnitState,
        text: &str,
        history: &str,
    ) -> Result<Option<UnitHeartbeat>, ClientError> {
        let mut options = UnitOptions::parse(unit, text).unwrap_or_default();
        if options.has_quoted_commands {
            options =
                stored_options::read_options(&self.client, unit, &state.hash, text).await?.unwrap_or(options);
        }
        let config = match heartbeat::parse_with_checks(unit, text, &options.requoted_checks) {
            Ok(Some(config)) => config,
            // No recovery action can repair the file.
            Err(error) if options.has_heartbeat => {
                options.on_heartbeat_lost = Default::default();
                HeartbeatOptions::never_healthy(&error)
            }
            Ok(None) | Err(_) => return Ok(None),
        };
        let mut history: HealthHistory = serde_json::from_str(history).unwrap_or_default();
        let failures =
            stored_options::failures_elsewhere(&self.client, unit, state, &options.on_heartbeat_lost);
        history.failed_starts = history.failed_starts.max(failures.await);
        Ok(Some(UnitHeartbeat {
            checked_run: Some(current_invocation(state)),
            on_lost: options.on_heartbeat_lost,
            gives_up_on_failure: options.on_failure.leaves_unit_failed(),
            history,
            ..self.new_heartbeat(unit, config)
        }))
    }

    /// Keeps a new process from inheriting the passed checks of the previous one, and with them losing its start period.
    fn reset_health_of_new_run(&self, unit: &UnitName, state: &UnitState, heartbeat: &mut UnitHeartbeat) {
        let run = current_invocation(state);
        if state.active.is_running() && heartbeat.checked_run.replace(run) != Some(run) {
            heartbeat.health = self.new_heartbeat(unit, heartbeat.options.clone()).health;
        }
    }

    fn new_heartbeat(&self, unit: &UnitName, config: HeartbeatOptions) -> UnitHeartbeat {
        let ttl = config.ttl.map_or(self.presence_ttl, Duration::from_secs);
        let checker = config.is_monitored().then(|| HealthChecker {
            systemd: Some((self.systemd.clone(), unit.clone())),
            uses_transient_units: true,
            checks: config.checks.clone(),
            options: config.check_options.clone(),
            interval: ttl / 3,
            thresholds: HealthThresholds::default(),
            announced: announced_address(&self.directory, &self.me, &config),
        });
        let (on_lost, gives_up_on_failure, history, statistics, status_text) = Default::default();
        UnitHeartbeat {
            options: config,
            on_lost,
            gives_up_on_failure,
            history,
            statistics,
            status_text,
            health: checker.map(HealthMonitor::spawn),
            checked_run: None,
        }
    }
}
