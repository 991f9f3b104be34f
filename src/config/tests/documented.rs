//! Checks that the settings reference lists every key with its actual default.

use std::collections::{BTreeMap, BTreeSet};

use serde::de::value::Error;
use serde::de::{DeserializeOwned, Deserializer, Error as _, Visitor};
use serde::forward_to_deserialize_any;

use crate::rebootd::RebootWindowFragment;
use crate::store::AuthorityFragment;
use crate::*;

const SETTINGS_REFERENCE: &str = include_str!("../../../contrib/doc/settings.md");

/// Deserializer that captures a struct's field names.
struct Fields<'a>(&'a mut &'static [&'static str]);

impl<'de> Deserializer<'de> for Fields<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(Error::custom("no struct"))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        _: V,
    ) -> Result<V::Value, Error> {
        *self.0 = fields;
        Err(Error::custom("that is all there is to know"))
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

fn fields<T: DeserializeOwned>() -> BTreeSet<String> {
    let mut fields: &[&str] = &[];
    let _ = T::deserialize(Fields(&mut fields));
    fields.iter().map(|name| name.to_string()).collect()
}

/// Returns the documented keys of `table`, each with its default if that is a literal value.
fn documented(table: &str) -> BTreeMap<String, Option<String>> {
    let (_, section) = SETTINGS_REFERENCE
        .split_once(&format!("\n## {table}\n"))
        .unwrap_or_else(|| panic!("{table} has no section"));
    let section = section.split_once("\n## ").map_or(section, |(section, _)| section);
    let rows = section.lines().filter_map(|line| line.strip_prefix("| `"));
    let row = |row: &str| {
        let (key, rest) = row.split_once("` | ").expect("one key in each row");
        let default = rest.strip_prefix('`').and_then(|text| Some(text.split_once("` | ")?.0.to_string()));
        (key.to_string(), default)
    };
    rows.map(row).collect()
}

/// Asserts that the documented keys are exactly the fields of `T`, apart from the nested `tables`.
#[track_caller]
fn assert_keys_documented<T: DeserializeOwned>(table: &str, tables: &[&str]) {
    let keys: BTreeSet<String> = documented(table).into_keys().collect();
    let expected: BTreeSet<String> =
        fields::<T>().into_iter().filter(|key| !tables.contains(&key.as_str())).collect();
    assert!(
        !expected.is_empty() && keys == expected,
        "{table}: the page has {keys:?}, the code {expected:?}"
    );
}

/// Asserts that setting a key to its documented default changes nothing.
#[track_caller]
fn assert_defaults_match<T: DeserializeOwned + Default, S: std::fmt::Debug>(
    table: &str,
    settings: impl Fn(T) -> S,
) {
    let defaults = format!("{:?}", settings(T::default()));
    let mut checked = 0;
    for (key, default) in documented(table) {
        let Some(default) = default else { continue };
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

#[test]
fn reference_lists_exactly_the_existing_keys() {
    assert_keys_documented::<ClientFragment>("[client]", ClientFragment::NESTED_TABLES);
    assert_keys_documented::<ClientTlsFragment>("[client.tls]", &[]);
    assert_keys_documented::<StoreFragment>("[store]", StoreFragment::NESTED_TABLES);
    assert_keys_documented::<AuthorityFragment>("[store.authority]", &[]);
    assert_keys_documented::<ListenerTlsFragment>("[store.tls]", &[]);
    assert_keys_documented::<AgentFragment>("[agent]", AgentFragment::NESTED_TABLES);
    assert_keys_documented::<RebootdFragment>("[rebootd]", RebootdFragment::NESTED_TABLES);
    assert_keys_documented::<RebootWindowFragment>("[[rebootd.windows]]", &[]);
    assert_keys_documented::<HeartbeatFragment>("[heartbeat]", &[]);
    assert_keys_documented::<DnsFragment>("[dns]", &[]);
}

#[test]
fn documented_defaults_match_the_code() {
    assert_defaults_match("[client]", |fragment: ClientFragment| ClientSettings::try_from(fragment).unwrap());
    assert_defaults_match("[store]", |fragment: StoreFragment| StoreSettings::try_from(fragment).unwrap());
    assert_defaults_match("[store.authority]", |fragment: AuthorityFragment| AuthorityFiles::from(fragment));
    assert_defaults_match("[agent]", |fragment: AgentFragment| AgentSettings::try_from(fragment).unwrap());
    assert_defaults_match("[rebootd]", |fragment: RebootdFragment| {
        RebootdSettings::try_from(fragment).unwrap()
    });
    assert_defaults_match("[heartbeat]", |fragment: HeartbeatFragment| {
        HeartbeatSettings::try_from(fragment).unwrap()
    });
    assert_defaults_match("[dns]", |fragment: DnsFragment| DnsSettings::try_from(fragment).unwrap());
    assert_defaults_match("[store.tls]", |fragment: ListenerTlsFragment| {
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
