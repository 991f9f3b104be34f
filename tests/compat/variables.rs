//! Checks the environment variables that stand for settings.
//!
//! The binary ignores an unknown `ETCD_*` variable, so running it proves nothing. These tests compare the loaded
//! configuration instead.

use std::path::PathBuf;

use muster_config::{
    AgentFragment, ClientFragment, Config, DnsFragment, HeartbeatFragment, RebootdFragment, StoreFragment,
};

fn loaded_settings(files: &[PathBuf], variable: Option<(&str, &str)>) -> String {
    let environment = variable.map(|(name, value)| (name.to_string(), value.to_string()));
    let config = Config::load(files, environment).expect("a valid configuration");
    let sections = (
        config.section::<AgentFragment>().expect("[agent]"),
        config.section::<ClientFragment>().expect("[client]"),
        config.section::<DnsFragment>().expect("[dns]"),
        config.section::<HeartbeatFragment>().expect("[heartbeat]"),
        config.section::<RebootdFragment>().expect("[rebootd]"),
        config.section::<StoreFragment>().expect("[store]"),
    );
    format!("{sections:?}")
}

#[test]
fn released_variables_set_the_same_keys() {
    let directory = tempfile::tempdir().unwrap();
    let files = [directory.path().join("muster.toml")];
    let defaults = loaded_settings(&[], None);
    let variables = crate::read_data(&format!("{}/variables.txt", crate::LAST_RELEASE));
    for line in variables.lines().filter(|line| !line.starts_with('#')) {
        let (variable, keys) = line.split_once(" | ").unwrap();
        std::fs::write(&files[0], keys.replace(" | ", "\n")).unwrap();
        let from_file = loaded_settings(&files, None);
        assert_ne!(from_file, defaults, "{line}");
        assert_eq!(loaded_settings(&[], variable.split_once('=')), from_file, "{line}");
    }
}
