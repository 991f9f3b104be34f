//! The `[rebootd]` settings that a reboot group can keep in the store.

use serde_json::json;

use super::{ConfigError, RebootdFragment, RebootdSettings};

/// Keys that a policy may set. Commands, paths and TLS settings are missing, because permission to write the policy
/// must not allow running programs.
pub(crate) const POLICY_KEYS: [&str; 10] = [
    "strategy",
    "schedule",
    "windows",
    "blackout_dates",
    "users_wait",
    "jobs_wait",
    "drain_timeout",
    "health_timeout",
    "settle",
    "lost_after",
];
const MAX_POLICY_BYTES: usize = 64 << 10;

/// A validated policy, stored as JSON at `/muster/reboot/GROUP/policy`.
#[derive(Clone, Debug, Default)]
pub struct RebootPolicy {
    table: toml::Table,
    fragment: RebootdFragment,
}

impl RebootPolicy {
    /// Parses a policy file. Its keys are either in `[rebootd]` or outside any table.
    pub fn from_toml(text: &str) -> Result<Self, ConfigError> {
        let mut table: toml::Table = toml::from_str(text).map_err(|error| {
            let line = text
                .bytes()
                .take(error.span().map_or(0, |span| span.start))
                .filter(|byte| *byte == b'\n')
                .count();
            policy_error(format!("line {}: {}", line + 1, error.message()))
        })?;
        if let Some(section) = table.get("rebootd").and_then(toml::Value::as_table).cloned() {
            if let Some(key) = section.keys().find(|key| table.contains_key(*key)) {
                return Err(policy_error(format!("\"{key}\" is set twice")));
            }
            table.remove("rebootd");
            table.extend(section);
        }
        table.iter_mut().for_each(|(_, value)| quote_dates(value));
        Self::validate(table)
    }

    pub fn from_json(text: &str) -> Result<Self, ConfigError> {
        Self::validate(serde_json::from_str(text).map_err(policy_error)?)
    }

    fn validate(table: toml::Table) -> Result<Self, ConfigError> {
        if let Some(key) = table.keys().find(|key| !POLICY_KEYS.contains(&key.as_str())) {
            return Err(policy_error(format!(
                "\"{key}\" is unknown, or may only be set locally; expected {}",
                POLICY_KEYS.join(", ")
            )));
        }
        let policy = Self { fragment: table.clone().try_into().map_err(policy_error)?, table };
        if policy.to_json().len() > MAX_POLICY_BYTES {
            return Err(policy_error(format!("longer than {MAX_POLICY_BYTES} bytes")));
        }
        policy.apply(&RebootdFragment::default()).map_err(policy_error)?;
        Ok(policy)
    }

    pub fn to_json(&self) -> String {
        json!(self.table).to_string()
    }

    pub fn values(&self) -> &toml::Table {
        &self.table
    }

    /// Returns the settings of a machine whose own configuration is `local`. A local setting wins.
    pub fn apply(&self, local: &RebootdFragment) -> Result<RebootdSettings, ConfigError> {
        let (local, policy) = (local.clone(), self.fragment.clone());
        RebootdSettings::try_from(RebootdFragment {
            strategy: local.strategy.or(policy.strategy),
            schedule: local.schedule.or(policy.schedule),
            windows: local.windows.or(policy.windows.filter(|_| local.window_start.is_none())),
            blackout_dates: local.blackout_dates.or(policy.blackout_dates),
            users_wait: local.users_wait.or(policy.users_wait),
            jobs_wait: local.jobs_wait.or(policy.jobs_wait),
            drain_timeout: local.drain_timeout.or(policy.drain_timeout),
            health_timeout: local.health_timeout.or(policy.health_timeout),
            settle: local.settle.or(policy.settle),
            lost_after: local.lost_after.or(policy.lost_after),
            ..local
        })
    }

    /// Returns the keys of this policy that `local` overrides.
    pub fn overridden_keys(&self, local: &RebootdFragment) -> Vec<String> {
        let is_local: [bool; POLICY_KEYS.len()] = [
            local.strategy.is_some(),
            local.schedule.is_some(),
            local.windows.is_some() || local.window_start.is_some(),
            local.blackout_dates.is_some(),
            local.users_wait.is_some(),
            local.jobs_wait.is_some(),
            local.drain_timeout.is_some(),
            local.health_timeout.is_some(),
            local.settle.is_some(),
            local.lost_after.is_some(),
        ];
        let overridden = POLICY_KEYS
            .into_iter()
            .zip(is_local)
            .filter(|(key, is_local)| *is_local && self.table.contains_key(*key));
        overridden.map(|(key, _)| key.into()).collect()
    }
}

fn policy_error(error: impl std::fmt::Display) -> ConfigError {
    ConfigError::Value {
        origin: "invalid reboot policy".into(),
        message: error.to_string().split_whitespace().collect::<Vec<_>>().join(" "),
    }
}

/// Turns TOML's dates and times into strings, because JSON has no such type.
fn quote_dates(value: &mut toml::Value) {
    match value {
        toml::Value::Datetime(date) => *value = date.to_string().into(),
        toml::Value::Array(items) => items.iter_mut().for_each(quote_dates),
        toml::Value::Table(table) => table.iter_mut().for_each(|(_, value)| quote_dates(value)),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_applies_unless_it_is_set_locally() {
        let values = |key| match key {
            "strategy" => ["'lock'", "'off'"],
            "schedule" => ["'Sun'", "'Mon'"],
            "windows" => ["[{ start = 'Sun', length = '1h' }]", "[]"],
            "blackout_dates" => ["['12-24']", "[]"],
            _ => ["'7s'", "'8s'"],
        };
        let fragment = |line: &str| {
            toml::from_str::<RebootdFragment>(&format!("on_lost_holder = 'release'\n{line}")).unwrap()
        };
        for key in POLICY_KEYS {
            let [stored, local] = values(key).map(|value| format!("{key} = {value}"));
            let policy =
                RebootPolicy::from_json(&RebootPolicy::from_toml(&stored).unwrap().to_json()).unwrap();
            for (own, effective) in [("", &stored), (&local, &local)] {
                assert_eq!(
                    format!("{:?}", policy.apply(&fragment(own))),
                    format!("{:?}", RebootdSettings::try_from(fragment(effective)))
                );
            }
            assert_eq!(policy.overridden_keys(&fragment(&local)), [key]);
        }
    }

    #[test]
    fn bare_dates_and_keys_in_and_outside_the_section_are_accepted() {
        let policy =
            RebootPolicy::from_toml("blackout_dates = [2027-01-01]\n[rebootd]\nsettle = '1s'").unwrap();
        assert_eq!(policy.to_json(), r#"{"blackout_dates":["2027-01-01"],"settle":"1s"}"#);
    }

    #[test]
    fn commands_paths_and_invalid_values_are_refused() {
        for text in [
            "health_command = '/bin/true'",
            "[rebootd]\nhooks = '/x'",
            "[tls]",
            "strategy = 'x'",
            "settle = 1",
        ] {
            assert!(RebootPolicy::from_toml(text).is_err(), "{text}");
        }
        assert!(RebootPolicy::from_json(r#"{"patch_driver":"/bin/true"}"#).is_err());
    }
}
