//! Checks the declared defaults against the validation, and the manual and the example against the declarations.

use serde::de::DeserializeOwned;

use crate::effective::TABLES;
use crate::store::AuthorityFragment;
use crate::*;

/// Asserts that setting a key to its declared default changes nothing.
#[track_caller]
fn assert_defaults_match<T: DeserializeOwned + Default, S: std::fmt::Debug>(
    table: &str,
    settings: impl Fn(T) -> S,
) {
    let defaults = format!("{:?}", settings(T::default()));
    let mut checked = 0;
    let (_, declared) = TABLES.into_iter().find(|(name, _)| *name == table).expect("a table");
    for SettingDeclaration { name: key, default, .. } in
        declared.iter().filter(|setting| setting.is_key() && !setting.default.is_empty())
    {
        // This key is refused without a discovery URL, which changes other defaults.
        if *key == "discovery_fallback" {
            continue;
        }
        let explicit = toml::from_str::<T>(&format!("{key} = {default}"))
            .or_else(|_| toml::from_str::<T>(&format!("{key} = \"{default}\"")))
            .unwrap_or_else(|error| panic!("{table} {key} = {default}: {error}"));
        assert_eq!(
            format!("{:?}", settings(explicit)),
            defaults,
            "{table} {key} is not {default} by default"
        );
        checked += 1;
    }
    assert!(checked > 0, "{table}: no default was looked at");
}

/// Turns the help text of a flag into a cell of the manual, which names keys instead of flags.
fn meaning(setting: &SettingDeclaration) -> String {
    let as_key = |word: &str| match word.strip_prefix("--") {
        Some(rest) => {
            let flag = rest.trim_end_matches(':');
            format!("`{}`{}", flag.replace('-', "_"), &rest[flag.len()..])
        }
        None => word.into(),
    };
    let help = setting.help.split(' ').map(as_key).collect::<Vec<_>>().join(" ");
    let help = match help.split_once(" [default: ") {
        Some((help, default)) => format!("{help}. Default: {}", default.trim_end_matches(']')),
        None => help,
    };
    if setting.note.is_empty() { help } else { format!("{help}. {}", setting.note) }
}

#[test]
fn the_manual_lists_the_declared_settings() {
    for (table, settings) in TABLES {
        let mut rows = vec![["key", "default", "meaning"].map(String::from)];
        let is_listed =
            |key: &&SettingDeclaration| key.is_key() && !StoreFragment::NESTED_TABLES.contains(&key.name);
        for setting in settings.iter().filter(is_listed) {
            let default =
                if setting.default.is_empty() { "–".into() } else { format!("`{}`", setting.default) };
            rows.push([format!("`{}`", setting.name), default, meaning(setting)]);
        }
        let heading = if table == "rebootd.windows" { format!("[[{table}]]") } else { format!("[{table}]") };
        muster_base::manual::assert_table("settings.md", &heading, &rows);
    }
}

#[test]
fn declared_defaults_match_the_validation() {
    assert_defaults_match("client", |fragment: ClientFragment| ClientSettings::try_from(fragment).unwrap());
    assert_defaults_match("store", |fragment: StoreFragment| StoreSettings::try_from(fragment).unwrap());
    assert_defaults_match("store.authority", |fragment: AuthorityFragment| AuthorityFiles::from(fragment));
    assert_defaults_match("agent", |fragment: AgentFragment| AgentSettings::try_from(fragment).unwrap());
    assert_defaults_match("rebootd", |fragment: RebootdFragment| {
        RebootdSettings::try_from(fragment).unwrap()
    });
    assert_defaults_match("heartbeat", |fragment: HeartbeatFragment| {
        HeartbeatSettings::try_from(fragment).unwrap()
    });
    assert_defaults_match("dns", |fragment: DnsFragment| DnsSettings::try_from(fragment).unwrap());
    assert_defaults_match("store.tls", |fragment: ListenerTlsFragment| {
        // The other TLS settings apply only with a certificate.
        let shown =
            ListenerTlsFragment { cert_file: Some("/c".into()), key_file: Some("/k".into()), ..fragment };
        shown.validate(ListenerKind::Clients, "/f".into()).unwrap()
    });
}

#[test]
fn example_config_is_valid_also_when_uncommented() {
    let example = include_str!("../../../packaging/muster.toml");
    let uncommented: String = example
        .lines()
        .map(|line| {
            line.strip_prefix('#').filter(|rest| !rest.starts_with(' ')).unwrap_or(line).to_string() + "\n"
        })
        .collect();
    assert_ne!(uncommented, example);
    for text in [example, &uncommented] {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("muster.toml"), text).unwrap();
        let config = Config::load(&[directory.path().into()], []).unwrap();
        AgentSettings::try_from(config.section::<AgentFragment>().unwrap()).unwrap();
        RebootdSettings::try_from(config.section::<RebootdFragment>().unwrap()).unwrap();
        DnsSettings::try_from(config.section::<DnsFragment>().unwrap()).unwrap();
    }
}
