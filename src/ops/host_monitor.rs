//! Switches the monitoring of the hosts' own units on and off, and changes which units are ignored.

use muster_client::Client;
use muster_model::records::host::{HostMonitorSettings, MAX_IGNORE_PATTERNS};

use crate::OpsError;

#[derive(Clone, Debug, Default)]
pub struct MonitorChange {
    /// `None` leaves monitoring on or off.
    pub enabled: Option<bool>,
    pub ignore: Vec<String>,
    pub unignore: Vec<String>,
}

impl MonitorChange {
    fn apply(&self, mut settings: HostMonitorSettings) -> Result<HostMonitorSettings, OpsError> {
        for pattern in &self.ignore {
            HostMonitorSettings::check_pattern(pattern)
                .map_err(|reason| OpsError::Usage(format!("cannot ignore \"{pattern}\": {reason}")))?;
        }
        if let Some(unknown) = self.unignore.iter().find(|pattern| !settings.ignore.contains(*pattern)) {
            return Err(OpsError::Refused(format!(
                "\"{unknown}\" is not among the ignored patterns; see `muster machine monitor --show`"
            )));
        }
        settings.enabled = self.enabled.unwrap_or(settings.enabled);
        settings.ignore.retain(|pattern| !self.unignore.contains(pattern));
        settings.ignore.extend(self.ignore.iter().cloned());
        if settings.ignore.len() > MAX_IGNORE_PATTERNS {
            return Err(OpsError::Refused(format!("at most {MAX_IGNORE_PATTERNS} patterns can be ignored")));
        }
        Ok(settings)
    }
}

/// Writes nothing if the settings stay the same, because each agent confirms a write.
pub async fn change_monitoring(client: &Client, change: &MonitorChange) -> Result<(), OpsError> {
    let update = |stored: Option<HostMonitorSettings>| {
        let before = stored.unwrap_or_default();
        Ok(Some(change.apply(before.clone())?).filter(|settings| *settings != before))
    };
    client.update_record(&HostMonitorSettings::key(), update).await.map(drop)
}
