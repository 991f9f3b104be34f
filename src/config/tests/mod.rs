mod documented;

use super::*;

fn load(files: &[(&str, &str)], env: &[(&str, &str)]) -> Result<Config, ConfigError> {
    let directory = tempfile::tempdir().unwrap();
    for (name, text) in files {
        std::fs::write(directory.path().join(name), text).unwrap();
    }
    let env = env.iter().map(|(k, v)| (k.to_string(), v.to_string()));
    Config::load(&[directory.path().to_path_buf()], env)
}

/// Returns the error message for an invalid section.
fn section_error<T: ConfigSection>(files: &[(&str, &str)], env: &[(&str, &str)]) -> String {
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
    let config = load(&[], &[("MUSTER_DNS_DOMAIN", "example.org"), ("MUSTER_HEARTBEAT_TTL", "5s")]).unwrap();
    assert_eq!(config.section::<DnsFragment>().unwrap().domain.as_deref(), Some("example.org"));
    assert!(config.section::<HeartbeatFragment>().unwrap().ttl.is_some());
    assert!(section_error::<DnsFragment>(&[], &[("MUSTER_DNS_BOGUS", "1")]).contains("MUSTER_DNS_BOGUS"));
}

#[test]
fn muster_variables_win_over_etcd_ones() {
    let config = load(&[], &[("MUSTER_STORE_NAME", "m"), ("ETCD_NAME", "e")]).unwrap();
    assert_eq!(config.section::<StoreFragment>().unwrap().name.as_deref(), Some("m"));
}

#[test]
fn an_unknown_key_names_file_and_key() {
    let error = section_error::<StoreFragment>(&[("a.toml", "[store]\nnaem = \"a\"")], &[]);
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
        let result = config.and_then(|config| {
            config.section::<ClientFragment>()?;
            config.section::<StoreFragment>()
        });
        let error = result.map(drop).unwrap_err().to_string();
        assert!(error.contains("a.toml:") && !error.contains("271828"), "{text}: {error}");
    }
}

#[test]
fn invalid_section_does_not_affect_other_sections() {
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
    let error = section_error::<StoreFragment>(&[("a.toml", "[store]\nsnapshot_count = \"many\"")], &[]);
    assert!(error.contains("snapshot_count") && error.contains("u64"), "{error}");
}

#[test]
fn an_unknown_or_bad_variable_is_named() {
    let error = section_error::<StoreFragment>(&[], &[("MUSTER_STORE_NAEM", "a")]);
    assert!(error.contains("MUSTER_STORE_NAEM"), "{error}");
    let error = section_error::<StoreFragment>(&[], &[("MUSTER_STORE_SNAPSHOT_COUNT", "many")]);
    assert!(error.contains("MUSTER_STORE_SNAPSHOT_COUNT"), "{error}");
}

#[test]
fn lists_come_from_the_environment_with_commas() {
    let config = load(&[], &[("MUSTER_CLIENT_ENDPOINTS", "http://a:1,http://b:2")]).unwrap();
    let client: ClientFragment = config.section().unwrap();
    assert_eq!(client.endpoints.unwrap().len(), 2);
}
