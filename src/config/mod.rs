//! Settings from files, the environment and flags, in that order of rising weight.
//!
//! Three stages: a *fragment* is what one source says (every field optional), fragments merge key by key, and the
//! *settings* of a command are built from the merged fragment by checks that run once. Files are read in the order
//! of [`DEFAULT_PATHS`]; a later file wins over an earlier one, `MUSTER_SECTION_KEY` variables win over files.

mod agent;
mod client;
mod dns;
#[cfg(test)]
mod documented_test;
mod env;
mod error;
mod files;
#[cfg(any(test, fuzzing))]
pub mod fuzz_test;
mod heartbeat;
mod listen;
mod rebootd;
mod several;
mod sources;
mod span;
mod store;
mod tls;

pub use agent::{AgentFragment, AgentSettings};
pub use client::{ClientFragment, ClientSettings, Credentials};
pub use dns::{DnsFragment, DnsSettings};
pub use env::{boolean, own_key, section_of};
pub use error::ConfigError;
pub use heartbeat::{HeartbeatFragment, HeartbeatSettings};
pub use listen::Place;
pub use rebootd::{RebootdFragment, RebootdSettings, Strategy};
pub use span::{Millis, Span};
pub use store::urls::{missing_brackets, parse_url};
pub use store::{
    AuditScope, AuthorityFiles, AuthorityFragment, Bootstrap, Registry, Srv, StoreFragment, StoreSettings,
    Surplus,
};
pub use tls::{
    Allowed, CertAuth, ClientTls, ClientTlsFragment, Identity, KeyPairFiles, Listener, ListenerTls,
    ListenerTlsFragment, MinVersion, is_open,
};

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::de::DeserializeOwned;
use toml::Table;

/// Where configuration is read from, in order: a file, or a folder whose `*.toml` files are read by name.
pub const DEFAULT_PATHS: [&str; 4] = [
    "/usr/lib/muster/muster.toml.d",
    "/etc/muster/muster.toml",
    "/etc/muster/muster.toml.d",
    "/run/muster/muster.toml.d",
];

/// One table of the configuration, such as `[store]`.
pub trait Section: DeserializeOwned + Default {
    /// The table's name.
    const NAME: &'static str;
    /// Variables of other programs that set a key of this table: `(variable, key)`.
    const ALIASES: &'static [(&'static str, &'static str)] = &[];
    /// Tables inside of this one, whose keys variables name as well (`MUSTER_STORE_PEER_TLS_CERT_FILE`).
    const TABLES: &'static [&'static str] = &[];
}

/// Every source read and merged; sections are taken out of it by type.
#[derive(Debug, Default)]
pub struct Config {
    merged: Table,
    sources: sources::KeySources,
    /// What is wrong with sections that cannot be used.
    faults: BTreeMap<&'static str, ConfigError>,
}

impl Config {
    /// Reads what a program reads that has no flag for it: what `MUSTER_CONFIG` names, or the usual files.
    ///
    /// # Errors
    /// See [`Config::load`].
    pub fn usual() -> Result<Self, ConfigError> {
        let paths: Vec<PathBuf> = match std::env::var("MUSTER_CONFIG") {
            Ok(text) if !text.is_empty() => text.split(':').map(PathBuf::from).collect(),
            _ => DEFAULT_PATHS.iter().map(PathBuf::from).collect(),
        };
        Self::load(&paths, std::env::vars())
    }

    /// Reads the files at `paths` (those that exist) and then `environment`.
    ///
    /// Whoever does not need a section is not stopped by what is wrong with it: [`Config::section`] tells the others.
    ///
    /// # Errors
    /// A file that cannot be read, or is no TOML, or has a section that there is not.
    pub fn load(
        paths: &[PathBuf],
        environment: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Self, ConfigError> {
        let mut config = Self::default();
        for file in files::expand(paths)? {
            let read = files::read(&file)?;
            config.sources.record_table("", &read.tables, &file.display().to_string());
            config.add(read);
        }
        let environment: Vec<_> = environment.into_iter().collect();
        config.apply::<StoreFragment>(&environment);
        config.apply::<AgentFragment>(&environment);
        config.apply::<RebootdFragment>(&environment);
        config.apply::<HeartbeatFragment>(&environment);
        config.apply::<DnsFragment>(&environment);
        config.apply::<ClientFragment>(&environment);
        Ok(config)
    }

    fn add(&mut self, read: files::Read) {
        merge(&mut self.merged, read.tables);
        for (section, fault) in read.faults {
            self.faults.entry(section).or_insert(fault);
        }
    }

    fn apply<T: Section>(&mut self, environment: &[(String, String)]) {
        if let Err(fault) = env::apply::<T>(&mut self.merged, &mut self.sources, environment) {
            self.faults.entry(T::NAME).or_insert(fault);
        }
    }

    /// Says which files or variables set a dotted `key`, as in "set in /etc/muster/muster.toml".
    pub fn describe_source(&self, key: &str) -> Option<String> {
        self.sources.describe(key)
    }

    /// What all sources together say of one section.
    ///
    /// # Errors
    /// An unknown key or a bad value; the message names the source, the key and what was expected.
    pub fn section<T: Section>(&self) -> Result<T, ConfigError> {
        if let Some(fault) = self.faults.get(T::NAME) {
            return Err(ConfigError::Value { origin: format!("[{}]", T::NAME), message: fault.to_string() });
        }
        match self.merged.get(T::NAME) {
            None => Ok(T::default()),
            Some(value) => value.clone().try_into().map_err(|e: toml::de::Error| ConfigError::Value {
                origin: format!("[{}]", T::NAME),
                message: e.message().to_string(),
            }),
        }
    }
}

/// Lays `over` above `base`: tables merge key by key, anything else is replaced.
fn merge(base: &mut Table, over: Table) {
    for (key, value) in over {
        match (base.get_mut(&key), value) {
            (Some(toml::Value::Table(below)), toml::Value::Table(above)) => merge(below, above),
            (_, value) => {
                base.insert(key, value);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(files: &[(&str, &str)], env: &[(&str, &str)]) -> Result<Config, ConfigError> {
        let folder = tempfile::tempdir().unwrap();
        for (name, text) in files {
            std::fs::write(folder.path().join(name), text).unwrap();
        }
        let env = env.iter().map(|(k, v)| (k.to_string(), v.to_string()));
        Config::load(&[folder.path().to_path_buf()], env)
    }

    /// Why a section cannot be used.
    fn refused<T: Section>(files: &[(&str, &str)], env: &[(&str, &str)]) -> String {
        load(files, env).unwrap().section::<T>().map(drop).unwrap_err().to_string()
    }

    #[test]
    fn later_files_win_and_the_environment_wins_over_files() {
        let config = load(
            &[
                ("10-a.toml", "[store]\nname = \"a\"\nsnapshot_count = 5"),
                ("20-b.toml", "[store]\nname = \"b\""),
                ("ignored.txt", "nonsense"),
            ],
            &[("MUSTER_STORE_SNAPSHOT_COUNT", "7"), ("ETCD_NAME", "etcd-name"), ("MUSTER_LAB", "x")],
        )
        .unwrap();
        let store: StoreFragment = config.section().unwrap();
        assert_eq!(store.name.as_deref(), Some("etcd-name"));
        assert_eq!(store.snapshot_count, Some(7));
    }

    #[test]
    fn every_section_has_its_variables() {
        let config =
            load(&[], &[("MUSTER_DNS_DOMAIN", "example.org"), ("MUSTER_HEARTBEAT_TTL", "5s")]).unwrap();
        assert_eq!(config.section::<DnsFragment>().unwrap().domain.as_deref(), Some("example.org"));
        assert!(config.section::<HeartbeatFragment>().unwrap().ttl.is_some());
        assert!(refused::<DnsFragment>(&[], &[("MUSTER_DNS_BOGUS", "1")]).contains("MUSTER_DNS_BOGUS"));
    }

    #[test]
    fn muster_variables_win_over_etcd_ones() {
        let config = load(&[], &[("MUSTER_STORE_NAME", "m"), ("ETCD_NAME", "e")]).unwrap();
        assert_eq!(config.section::<StoreFragment>().unwrap().name.as_deref(), Some("m"));
    }

    #[test]
    fn an_unknown_key_names_file_and_key() {
        let error = refused::<StoreFragment>(&[("a.toml", "[store]\nnaem = \"a\"")], &[]);
        assert!(error.contains("a.toml:2") && error.contains("naem"), "{error}");
    }

    #[test]
    fn an_error_shows_no_password() {
        for text in [
            "[client]\npassword = 271828",
            "[client]\npassword = \"271828",
            "[client]\npassword=271828\n",
            "client.password = 271828",
            "[store]\njoin = [\"http://root:271828@h:1\", 5]",
        ] {
            let config = load(&[("a.toml", text)], &[]);
            let told = config.and_then(|config| {
                config.section::<ClientFragment>()?;
                config.section::<StoreFragment>()
            });
            let error = told.map(drop).unwrap_err().to_string();
            assert!(error.contains("a.toml:") && !error.contains("271828"), "{text}: {error}");
        }
    }

    #[test]
    fn what_is_wrong_with_a_section_stops_nobody_else() {
        let config = load(
            &[("a.toml", "[store]\nnaem = \"a\"\n[client]\nusername = \"u\"")],
            &[("MUSTER_AGENT_ENGINE", "perhaps")],
        );
        let config = config.unwrap();
        assert_eq!(config.section::<ClientFragment>().unwrap().username.as_deref(), Some("u"));
        assert!(config.section::<StoreFragment>().is_err() && config.section::<AgentFragment>().is_err());
    }

    #[test]
    fn an_unknown_section_is_an_error() {
        let error = load(&[("a.toml", "[sotre]\nname = \"a\"")], &[]).unwrap_err().to_string();
        assert!(error.contains("sotre"), "{error}");
    }

    #[test]
    fn a_bad_value_says_what_was_expected() {
        let error = refused::<StoreFragment>(&[("a.toml", "[store]\nsnapshot_count = \"many\"")], &[]);
        assert!(error.contains("snapshot_count") && error.contains("u64"), "{error}");
    }

    #[test]
    fn an_unknown_or_bad_variable_is_named() {
        let error = refused::<StoreFragment>(&[], &[("MUSTER_STORE_NAEM", "a")]);
        assert!(error.contains("MUSTER_STORE_NAEM"), "{error}");
        let error = refused::<StoreFragment>(&[], &[("MUSTER_STORE_SNAPSHOT_COUNT", "many")]);
        assert!(error.contains("MUSTER_STORE_SNAPSHOT_COUNT"), "{error}");
    }

    #[test]
    fn lists_come_from_the_environment_with_commas() {
        let config = load(&[], &[("MUSTER_CLIENT_ENDPOINTS", "http://a:1,http://b:2")]).unwrap();
        let client: ClientFragment = config.section().unwrap();
        assert_eq!(client.endpoints.unwrap().len(), 2);
    }
}
