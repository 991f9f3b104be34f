//! Reads etcd's YAML configuration file (`--config-file`) as a list of flags.

use muster_base::util::limited_read::{self, MAX_SMALL_FILE_BYTES};

use super::args::{FlagSource, ParsedFlag, parse_value};
use super::flags::{EtcdFlag, find_etcd_flag};
use super::yaml::{self, YamlValue};

/// Returns the flags that the file sets, and a warning for each unknown key.
pub(super) fn read(path: &str) -> Result<(Vec<ParsedFlag>, Vec<String>), String> {
    let text = limited_read::text_file(path, MAX_SMALL_FILE_BYTES)
        .map_err(|error| format!("cannot read the config-file {path}: {error}"))?;
    parse(path, &text)
}

pub(super) fn parse(path: &str, text: &str) -> Result<(Vec<ParsedFlag>, Vec<String>), String> {
    // The parser would take a NUL for the end of the file.
    if text.contains('\0') {
        return Err(format!("{path}: contains a NUL byte; save the file as UTF-8"));
    }
    let (mut flags, mut warnings) = (Vec::new(), Vec::new());
    let values = yaml::flatten(text).map_err(|error| format!("{path}:{error}"))?;
    for (keys, YamlValue { line, text }) in values.into_iter().filter(|(_, value)| !value.text.is_empty()) {
        let place = format!("{path}:{line}: {}", keys.join("."));
        let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
        match (flag_for_keys(&keys), keys.first()) {
            (Some(flag), _) => {
                let text = parse_value(flag, &to_flag_syntax(flag, &text))
                    .map_err(|reason| format!("{place}: invalid value \"{text}\": {reason}"))?;
                flags.push(ParsedFlag { flag, text, source: FlagSource::ConfigFile(place) });
            }
            (None, Some(first)) if find_etcd_flag(first).is_some() => {
                return Err(format!("{place}: {first} takes a value, not further keys"));
            }
            (None, Some(first)) if first.ends_with("-transport-security") => {
                return Err(format!(
                    "{place} is not a TLS setting; ignoring it could leave a port unprotected"
                ));
            }
            (None, _) => warnings.push(format!("{place} is ignored: unknown key")),
        }
    }
    Ok((flags, warnings))
}

fn flag_for_keys(keys: &[&str]) -> Option<&'static EtcdFlag> {
    let (prefixes, key): (&[&str], _) = match *keys {
        [key] => (&[""], key),
        ["client-transport-security", key] => (&["", "client-", "client-cert-"], key),
        ["peer-transport-security", key] => (&["peer-", "peer-cert-"], key),
        ["socket-options", key] => (&["socket-"], key),
        ["discovery-config", .., key] => (&["discovery-", ""], key),
        _ => return None,
    };
    prefixes.iter().find_map(|prefix| find_etcd_flag(&format!("{prefix}{key}")))
}

/// Converts the values that the file spells differently from the command line.
fn to_flag_syntax(flag: &EtcdFlag, text: &str) -> String {
    match text.to_lowercase().as_str() {
        "yes" | "y" | "on" if flag.is_boolean_flag() => "true".into(),
        "no" | "n" | "off" if flag.is_boolean_flag() => "false".into(),
        "0" if flag.name == "self-signed-cert-validity" => "1".into(),
        // Go reads a number as nanoseconds.
        _ if flag.name.ends_with("notify-interval") && text.parse::<u64>().is_ok() => format!("{text}ns"),
        _ => text.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flags(text: &str) -> Result<String, String> {
        let (flags, warnings) = parse("f", text)?;
        let flags = flags.iter().map(|parsed| format!("{}={}", parsed.flag.name, parsed.text));
        Ok(flags.chain(warnings).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn yaml_spellings_become_flags() {
        for (text, expected) in [
            ("# nothing", ""),
            ("\u{feff}---\r\nName: 007\r\ndata-dir:\r\ncors: null\r\n---\r\n", "name=007"),
            (r#"{"name": "a", "name": "null"}"#, "name=null"),
            ("proxy: off\nenable-v2: No", "enable-v2=false proxy=off"),
            ("cipher-suites:\n- A\n- B", "cipher-suites=A,B"),
            ("watch-progress-notify-interval: 5000", "watch-progress-notify-interval=5000ns"),
            ("discovery-config: {token: t}", "discovery-token=t"),
            ("\nnaem: a", "f:2: naem is ignored: unknown key"),
            (
                "client-transport-security: &t {cert-file: a, key-file: k}\n\
                 peer-transport-security: {cert-file: b, <<: *t, allowed-cn: [c, d]}",
                "cert-file=a key-file=k peer-cert-allowed-cn=c,d peer-cert-file=b peer-key-file=k",
            ),
        ] {
            assert_eq!(flags(text).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn errors_name_the_line_and_the_cause() {
        let doubling: String = (1..40).map(|n| format!("k{n}: &{n} [*{0}, *{0}]\n", n - 1)).collect();
        for (text, expected) in [
            ("ETCD_NAME=a", "name: value"),
            ("name: a\n  b: c", "f:2: invalid YAML"),
            ("\nsnapshot-count: many", "f:2: snapshot-count: invalid value"),
            ("initial-cluster: {a: b}", "takes a value"),
            ("client-transport-security: {trusted-ca: a}", "not a TLS setting"),
            ("name: a\n---\nname: b", "one YAML document"),
            ("name: a\0", "NUL"),
            (&"- ".repeat(50), "levels deep"),
            (&format!("k: &0 a\n{doubling}"), "aliases repeat"),
        ] {
            let error = flags(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
