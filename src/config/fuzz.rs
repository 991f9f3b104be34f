//! Fuzz target for configuration; see `tests/fuzz`.

use std::path::Path;

use toml::Table;

use super::{
    AgentFragment, AgentSettings, ClientFragment, ClientSettings, Config, ConfigSection, HeartbeatFragment,
    HeartbeatSettings, RebootdFragment, RebootdSettings, StoreFragment, StoreSettings, env, files,
};

/// Parses `input` as environment variables if it starts with `MUSTER_` or `ETCD_`, otherwise as a file.
pub fn config(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    if let Ok(policy) =
        super::RebootPolicy::from_toml(&text).or_else(|_| super::RebootPolicy::from_json(&text))
    {
        super::RebootPolicy::from_json(&policy.to_json()).expect("a valid policy can be read back");
    }
    let merged = if text.starts_with("MUSTER_") || text.starts_with("ETCD_") {
        parse_variables(&text)
    } else {
        files::parse(Path::new("muster.toml"), &text).ok().map(|read| read.tables)
    };
    let Some(merged) = merged else { return };
    let config = Config { merged, ..Config::default() };
    let _ = StoreSettings::try_from(section::<StoreFragment>(&config));
    let _ = AgentSettings::try_from(section::<AgentFragment>(&config));
    let _ = RebootdSettings::try_from(section::<RebootdFragment>(&config));
    let _ = HeartbeatSettings::try_from(section::<HeartbeatFragment>(&config));
    // The fuzzer must not read files.
    let client = ClientFragment { password_file: None, ..section(&config) };
    let _ = ClientSettings::try_from(client);
}

fn parse_variables(text: &str) -> Option<Table> {
    let pairs = text.lines().filter_map(|line| line.split_once('='));
    let environment: Vec<_> = pairs.map(|(name, value)| (name.into(), value.into())).collect();
    let mut merged = Table::new();
    env::apply_environment_variables::<StoreFragment>(&mut merged, &mut Default::default(), &environment)
        .ok()?;
    env::apply_environment_variables::<AgentFragment>(&mut merged, &mut Default::default(), &environment)
        .ok()?;
    env::apply_environment_variables::<RebootdFragment>(&mut merged, &mut Default::default(), &environment)
        .ok()?;
    env::apply_environment_variables::<HeartbeatFragment>(&mut merged, &mut Default::default(), &environment)
        .ok()?;
    env::apply_environment_variables::<ClientFragment>(&mut merged, &mut Default::default(), &environment)
        .ok()?;
    Some(merged)
}

fn section<T: ConfigSection>(config: &Config) -> T {
    config.section().expect("an accepted section deserializes")
}
