//! Lists the settings of a machine with their values and sources.

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::Config;
use super::agent::AgentFragment;
use super::client::ClientFragment;
use super::declare::SettingDeclaration;
use super::dns::DnsFragment;
use super::heartbeat::HeartbeatFragment;
use super::reboot_policy::RebootPolicy;
use super::rebootd::{RebootWindowFragment, RebootdFragment};
use super::store::urls::redact_userinfo;
use super::store::{AuthorityFragment, STORE_SETTINGS};
use super::tls::{ClientTlsFragment, ListenerTlsFragment};

/// The tables of the configuration, with the declarations of their keys.
pub(crate) const TABLES: [(&str, &[SettingDeclaration]); 10] = [
    ("client", ClientFragment::SETTINGS),
    ("client.tls", ClientTlsFragment::SETTINGS),
    ("store", STORE_SETTINGS),
    ("store.authority", AuthorityFragment::SETTINGS),
    ("store.tls", ListenerTlsFragment::SETTINGS),
    ("agent", AgentFragment::SETTINGS),
    ("rebootd", RebootdFragment::SETTINGS),
    ("rebootd.windows", RebootWindowFragment::SETTINGS),
    ("heartbeat", HeartbeatFragment::SETTINGS),
    ("dns", DnsFragment::SETTINGS),
];
const SECRET_KEYS: [&str; 3] = ["client.password", "rebootd.listen_secret", "store.discovery"];

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingValue {
    pub value: Value,
    /// A file, an environment variable, the reboot policy or `default`.
    pub source: String,
}

/// Settings by dotted key, without secrets and without those that have no value.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SettingsListing {
    pub settings: BTreeMap<String, SettingValue>,
    pub warnings: Vec<String>,
    /// Sections that their services refuse. No default takes effect in them, and `warnings` has their errors.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub invalid_sections: Vec<String>,
}

impl SettingsListing {
    /// Lists the defaults, overridden by `policy` and then by `config`.
    pub fn new(config: &Config, policy: &RebootPolicy) -> Self {
        let invalid = config.invalid_sections();
        let mut listing = Self {
            settings: declared_defaults(),
            warnings: config.ignored_file_warnings(),
            invalid_sections: invalid.keys().map(ToString::to_string).collect(),
        };
        listing.warnings.extend(invalid.values().map(ToString::to_string));
        let overridden = policy.overridden_keys(&config.section().unwrap_or_default());
        for (key, value) in policy.values().iter().filter(|(key, _)| !overridden.contains(key)) {
            listing.settings.insert(
                format!("rebootd.{key}"),
                SettingValue { value: json!(value), source: "reboot policy".into() },
            );
        }
        listing.settings.retain(|key, _| !invalid.contains_key(section_of(key)));
        for (section, value) in &config.merged {
            listing.add(config, section, &json!(value));
        }
        listing
    }

    /// Keeps only the section or the setting `key`.
    pub fn select(&mut self, key: &str) {
        self.settings.retain(|name, _| name == key || name.starts_with(&format!("{key}.")));
        self.invalid_sections.retain(|section| section == section_of(key));
    }

    fn add(&mut self, config: &Config, key: &str, value: &Value) {
        match value {
            Value::Object(table) => {
                // A table that is set in part keeps the defaults of its other keys.
                if let Some(SettingValue { value: Value::Object(defaults), source }) =
                    self.settings.remove(key)
                {
                    let entry = |(name, value)| {
                        (format!("{key}.{name}"), SettingValue { value, source: source.clone() })
                    };
                    self.settings.extend(defaults.into_iter().map(entry));
                }
                table.iter().for_each(|(name, value)| self.add(config, &format!("{key}.{name}"), value));
            }
            _ => {
                let file = value.as_str().filter(|_| key.ends_with("_file")).map(Path::new);
                if let Some(file) =
                    file.filter(|file| file.is_absolute() && matches!(file.try_exists(), Ok(false)))
                {
                    self.warnings.push(format!("{key}: {} does not exist", file.display()));
                }
                let value =
                    if SECRET_KEYS.contains(&key) { "…".into() } else { without_passwords(key, value) };
                self.settings.insert(
                    key.into(),
                    SettingValue { value, source: config.sources.source_of(key).unwrap_or_default().into() },
                );
            }
        }
    }
}

fn section_of(key: &str) -> &str {
    key.split_once('.').map_or(key, |(section, _)| section)
}

fn without_passwords(key: &str, value: &Value) -> Value {
    match value {
        Value::Array(items) => items.iter().map(|item| without_passwords(key, item)).collect(),
        Value::String(text) if text.contains("://") || matches!(key, "client.endpoints" | "store.join") => {
            redact_userinfo(text).into()
        }
        other => other.clone(),
    }
}

fn declared_defaults() -> BTreeMap<String, SettingValue> {
    let mut defaults = BTreeMap::new();
    for (table, settings) in TABLES {
        for setting in settings.iter().filter(|setting| setting.is_key() && !setting.default.is_empty()) {
            let text = setting.default;
            let literal = text.parse::<toml::Value>().ok().filter(|literal| !literal.is_float());
            let value = literal.map_or_else(|| text.into(), |literal| json!(literal));
            defaults.insert(
                format!("{table}.{}", setting.name),
                SettingValue { value, source: "default".into() },
            );
        }
    }
    defaults
}

/// Formats a value as one line of TOML.
pub fn format_setting_value(value: &Value) -> String {
    match value {
        Value::Array(items) => {
            format!("[{}]", items.iter().map(format_setting_value).collect::<Vec<_>>().join(", "))
        }
        Value::Object(table) => {
            let entries = table.iter().map(|(key, value)| format!("{key} = {}", format_setting_value(value)));
            format!("{{ {} }}", entries.collect::<Vec<_>>().join(", "))
        }
        scalar => scalar.to_string(),
    }
}
