//! The specifiers that systemd expands in unit names, such as those in `[Install]`; see systemd.unit(5).

use std::collections::BTreeMap;

use muster_base::ids::UnitName;

use super::UnitFileEntry;

/// Values of the specifiers that depend on the machine, by letter.
pub type HostSpecifiers = BTreeMap<char, String>;

/// Expands the specifiers in `text` as the system manager does for `unit`.
///
/// # Errors
/// A specifier is not valid in unit names, or `host` lacks its value.
pub fn expand(text: &str, unit: &UnitName, host: &HostSpecifiers) -> Result<String, String> {
    let (mut expanded, mut rest) = (String::new(), text);
    while let Some((before, after)) = rest.split_once('%') {
        let mut chars = after.chars();
        expanded.push_str(before);
        expanded.push_str(match chars.next().unwrap_or('%') {
            'n' => unit.as_str(),
            'N' => unit.stem(),
            'p' => unit.prefix(),
            'i' => unit.instance().unwrap_or_default(),
            'j' => unit.prefix().rsplit('-').next().unwrap_or_default(),
            'u' | 'g' => "root",
            'U' | 'G' => "0",
            '%' => "%",
            other => host.get(&other).ok_or_else(|| format!("cannot expand %{other} in a unit name"))?,
        });
        rest = chars.as_str();
    }
    Ok(expanded + rest)
}

/// Expands the specifiers in the location of a unit's data that have the same value on every machine. The others stay.
pub fn expand_location(unit: &UnitName, location: &str) -> String {
    let (mut expanded, mut chars) = (String::new(), location.chars());
    while let Some(next) = chars.next() {
        let Some(letter) = (next == '%').then(|| chars.next()).flatten() else {
            expanded.push(next);
            continue;
        };
        let value = |letter: char| expand(&format!("%{letter}"), unit, &HostSpecifiers::new()).ok();
        let known = match letter {
            'I' | 'J' | 'P' => value(letter.to_ascii_lowercase()).and_then(|escaped| unescape_name(&escaped)),
            '%' => None,
            _ => value(letter),
        };
        expanded += &known.unwrap_or_else(|| format!("%{letter}"));
    }
    expanded
}

/// Reverses systemd-escape(1).
fn unescape_name(escaped: &str) -> Option<String> {
    let path = escaped.replace('-', "/");
    let mut parts = path.split("\\x");
    let mut bytes = Vec::from(parts.next()?);
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend(rest.bytes());
    }
    String::from_utf8(bytes).ok()
}

/// Returns the unit names that the `[Install]` setting `key` lists, with specifiers expanded.
///
/// # Errors
/// A value does not expand to a unit name.
pub fn install_section_units(
    entries: &[UnitFileEntry],
    key: &str,
    unit: &UnitName,
    host: &HostSpecifiers,
) -> Result<Vec<UnitName>, String> {
    let mut words = Vec::new();
    for entry in entries.iter().filter(|entry| &*entry.section == "Install" && entry.key == key) {
        // An empty assignment resets the list.
        if entry.value.is_empty() {
            words.clear();
        }
        words.extend(entry.value.split_whitespace());
    }
    let resolve = |word: &str| -> Result<UnitName, String> {
        let mut name = expand(&word.replace(['"', '\''], ""), unit, host)?;
        // If an alias is a template name, add the unit's instance name to it.
        if let ("Alias", Some(instance)) = (key, unit.instance())
            && let Some(template) = name.parse::<UnitName>().ok().filter(UnitName::is_template)
        {
            name = format!("{}@{instance}.{}", template.prefix(), template.suffix());
        }
        name.parse::<UnitName>().map_err(|error| error.to_string())
    };
    words.into_iter().map(|word| resolve(word).map_err(|error| format!("{key}={word}: {error}"))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::unitfile;

    fn aliases(value: &str) -> Result<String, String> {
        let entries = unitfile::parse(&format!("[Install]\nAlias={value}")).unwrap();
        let host = HostSpecifiers::from([('H', "m1".into())]);
        let names = install_section_units(&entries, "Alias", &"my-web@1.service".parse().unwrap(), &host)?;
        Ok(names.iter().map(UnitName::as_str).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn install_names_are_expanded_as_by_systemd() {
        for (value, expected) in [
            ("%N-main.service", "my-web@1-main.service"),
            ("%p.service \"x-%n\"", "my-web.service x-my-web@1.service"),
            ("%j-%H-%u%U@%i.service", "web-m1-root0@1.service"),
            ("other@.service", "other@1.service"),
            ("%Z.service\nAlias=\nAlias=b.service", "b.service"),
        ] {
            assert_eq!(aliases(value).as_deref(), Ok(expected));
        }
        assert_eq!(aliases("%t.service").unwrap_err(), "Alias=%t.service: cannot expand %t in a unit name");
        assert!(aliases("%%p.service").is_err());
    }

    #[test]
    fn a_location_keeps_only_the_specifiers_of_a_machine() {
        let unit = r"my-db@a-b\x2dc.service".parse().unwrap();
        for (location, expected) in
            [("x/%I", "x/a/b-c"), ("%P_%j_%p", "my/db_db_my-db"), ("%H-%%i%", "%H-%%i%")]
        {
            assert_eq!(expand_location(&unit, location), expected);
        }
    }
}
