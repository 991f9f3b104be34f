//! Settings from files, environment variables and flags, in increasing order of precedence.
//!
//! A *fragment* holds the unvalidated values of one section, with every field optional. Fragments from all sources are
//! merged key by key and then validated once into *settings*.
//!
//! Files are read in the order of [`default_paths`]. Later files override earlier ones, and `MUSTER_SECTION_KEY`
//! variables override files.

mod address;
mod agent;
mod capacity;
mod client;
mod declare;
mod dns;
mod duration;
mod effective;
mod env;
mod error;
mod files;
#[cfg(any(test, feature = "test-hooks"))]
pub mod fuzz;
mod heartbeat;
mod listen;
mod lists;
mod reboot_policy;
mod rebootd;
mod sources;
mod store;
mod tls;

pub use address::{AddressSelector, is_routable};
pub use agent::{
    AgentFragment, AgentSettings, CONTAINER_DNS_ADDRESS, DEFAULT_AGENT_RUN_DIRECTORY,
    DEFAULT_AGENT_STATE_DIRECTORY, DNS_LINK,
};
pub use client::{ClientApi, ClientFragment, ClientSettings, Credentials, require_safe_password_transport};
pub use declare::{EtcdFlagValueKind, SettingDeclaration};
pub use dns::{DnsFragment, DnsSettings, MACHINE_RESOLVER_ADDRESS};
pub use duration::HumanDuration;
pub(crate) use duration::MillisDuration;
pub use effective::{SettingsListing, format_setting_value};
pub use env::{
    SettingAssignment, environment, parse_bool, section_from_assignments, setting_key_for_env_var,
};
pub use error::ConfigError;
pub use files::is_deliberately_unused;
pub use heartbeat::{HeartbeatFragment, HeartbeatSettings};
pub use listen::ListenUrlWithTls;
pub use reboot_policy::RebootPolicy;
pub use rebootd::{RebootStrategy, RebootdFragment, RebootdSettings};
pub use store::urls::{ipv6_syntax_hint, parse_url};
pub use store::{
    AuditScope, AuthTokenSettings, AuthorityFiles, AutoCompaction, BootstrapMethod, ClientApiSettings,
    DiscoveryFallback, EtcdVersion, JournalLimits, JwtSettings, MAX_HTTP2_STREAMS, STORE_SETTINGS,
    SrvDiscovery, StoreFragment, StoreSettings, StoreTlsFlags, V3Settings,
};
pub(crate) use tls::ListenerTlsFragment;
pub use tls::{
    AllowedCertificateName, CertificateSource, ClientCertAuth, ClientTls, ClientTlsFragment, KeyPairFiles,
    ListenerKind, ListenerTls, TlsVersion, is_remote_plain_http,
};

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::de::DeserializeOwned;
use toml::Table;

use muster_base::util::collect::CollectMap;

const MACHINE_CONFIG_FILE: &str = "/etc/muster/muster.toml";
const SYSTEM_PATHS: [&str; 4] = [
    "/usr/lib/muster/muster.toml.d",
    MACHINE_CONFIG_FILE,
    "/etc/muster/muster.toml.d",
    "/run/muster/muster.toml.d",
];

/// Returns the configuration paths in reading order. A directory stands for its `*.toml` files, sorted by name.
pub fn default_paths() -> Vec<PathBuf> {
    let user_paths = user_config_dir()
        .into_iter()
        .flat_map(|path| ["muster.toml", "muster.toml.d"].map(|name| path.join(name)));
    SYSTEM_PATHS.iter().map(PathBuf::from).chain(user_paths).collect()
}

/// Returns `~/.config/muster`, or `None` on a cluster's machine: there, commands and units must not use another cluster.
pub fn user_config_dir() -> Option<PathBuf> {
    let directory =
        |variable| std::env::var_os(variable).map(PathBuf::from).filter(|path| path.is_absolute());
    let base = directory("XDG_CONFIG_HOME").or_else(|| Some(directory("HOME")?.join(".config")))?;
    (!std::path::Path::new(MACHINE_CONFIG_FILE).exists()).then(|| base.join("muster"))
}

/// One table of the configuration, such as `[store]`.
pub trait ConfigSection: DeserializeOwned + Default {
    const NAME: &'static str;
    /// Environment variables of other programs, such as etcd, that set a key of this section. Each pair is `(variable,
    /// key)`.
    const ALIASES: &'static [(&'static str, &'static str)] = &[];
    /// Nested tables whose keys can be set by variables such as `MUSTER_STORE_PEER_TLS_CERT_FILE`.
    const NESTED_TABLES: &'static [&'static str] = &[];

    /// Returns `(environment variable, configuration key)` aliases that are computed at run time. They take precedence
    /// over the constant [`Self::ALIASES`].
    fn computed_aliases() -> impl Iterator<Item = (String, &'static str)> {
        std::iter::empty()
    }
}

/// Merged configuration from files and the environment.
#[derive(Debug, Default)]
pub struct Config {
    merged: Table,
    /// Files in configuration directories whose names do not end in `.toml`.
    ignored_files: Vec<PathBuf>,
    sources: sources::SettingSources,
    /// First error of each invalid section.
    errors: BTreeMap<&'static str, ConfigError>,
}

impl Config {
    /// Loads the configuration from the paths in `MUSTER_CONFIG`, or from [`default_paths`] if that variable is unset.
    /// Used by programs that have no flag for the configuration path.
    pub fn load_default() -> Result<Self, ConfigError> {
        let paths: Vec<PathBuf> = match std::env::var("MUSTER_CONFIG") {
            Ok(text) if !text.is_empty() => text.split(':').map(PathBuf::from).collect(),
            _ => default_paths(),
        };
        Self::load(&paths, environment())
    }

    /// Loads the configuration from the files in `paths`, and then applies the variables in `environment`. Missing files
    /// are skipped. An invalid section is reported later, by [`Config::section`].
    ///
    /// # Errors
    /// A file is unreadable, is not valid TOML, or has an unknown section.
    pub fn load(
        paths: &[PathBuf],
        environment: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Self, ConfigError> {
        let mut config = Self::default();
        for file in files::expand_directories(paths, &mut config.ignored_files)? {
            let parsed = files::read_config_file(&file)?;
            config.sources.record_table("", &parsed.tables, &file.display().to_string());
            config.merge_file(parsed);
        }
        let environment: Vec<_> = environment.into_iter().collect();
        config.apply_environment::<StoreFragment>(&environment);
        config.apply_environment::<AgentFragment>(&environment);
        config.apply_environment::<RebootdFragment>(&environment);
        config.apply_environment::<HeartbeatFragment>(&environment);
        config.apply_environment::<DnsFragment>(&environment);
        config.apply_environment::<ClientFragment>(&environment);
        Ok(config)
    }

    fn merge_file(&mut self, parsed: files::ParsedConfigFile) {
        merge_tables(&mut self.merged, parsed.tables);
        for (section, error) in parsed.errors {
            self.errors.entry(section).or_insert(error);
        }
    }

    fn apply_environment<T: ConfigSection>(&mut self, environment: &[(String, String)]) {
        if let Err(error) =
            env::apply_environment_variables::<T>(&mut self.merged, &mut self.sources, environment)
        {
            self.errors.entry(T::NAME).or_insert(error);
        }
    }

    /// Describes the files or variables that set the dotted `key`, such as "set in /etc/muster/muster.toml".
    pub fn describe_source(&self, key: &str) -> Option<String> {
        self.sources.describe(key)
    }

    pub fn ignored_file_warnings(&self) -> Vec<String> {
        self.ignored_files
            .iter()
            .map(|path| format!("{} is ignored, because its name does not end in .toml", path.display()))
            .collect()
    }

    /// Returns the sections that their services would refuse, each with its error.
    fn invalid_sections(&self) -> BTreeMap<&'static str, ConfigError> {
        let errors = [
            self.section_error(StoreSettings::try_from as fn(StoreFragment) -> _),
            self.section_error(AgentSettings::try_from as fn(AgentFragment) -> _),
            self.section_error(RebootdSettings::try_from as fn(RebootdFragment) -> _),
            self.section_error(HeartbeatSettings::try_from as fn(HeartbeatFragment) -> _),
            self.section_error(DnsSettings::try_from as fn(DnsFragment) -> _),
            // The services may be allowed to read a password file that this user is not.
            self.section_error(|client| {
                ClientSettings::try_from(ClientFragment { password_file: None, ..client })
            }),
        ];
        errors.into_iter().flatten().collect_map()
    }

    fn section_error<Fragment: ConfigSection, Settings>(
        &self,
        validate: fn(Fragment) -> Result<Settings, ConfigError>,
    ) -> Option<(&'static str, ConfigError)> {
        Some((Fragment::NAME, self.section().and_then(validate).err()?))
    }

    /// Returns one merged section.
    ///
    /// # Errors
    /// The section has an unknown key or an invalid value. The message names the source and the key.
    pub fn section<T: ConfigSection>(&self) -> Result<T, ConfigError> {
        if let Some(error) = self.errors.get(T::NAME) {
            return Err(ConfigError::Value { origin: format!("[{}]", T::NAME), message: error.to_string() });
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

/// Merges `overrides` into `base`. Tables merge key by key; other values are replaced.
fn merge_tables(base: &mut Table, overrides: Table) {
    for (key, value) in overrides {
        match (base.get_mut(&key), value) {
            (Some(toml::Value::Table(below)), toml::Value::Table(above)) => merge_tables(below, above),
            (_, value) => {
                base.insert(key, value);
            }
        }
    }
}

#[cfg(test)]
mod tests;
