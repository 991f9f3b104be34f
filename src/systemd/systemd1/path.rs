//! Decodes the D-Bus object paths of units. A path is `/org/freedesktop/systemd1/unit/` followed by the unit name. Each
//! byte that is not a letter or digit is written as `_` and two hex digits (sd_bus_path_encode(3)).

use muster_base::ids::UnitName;

pub(crate) const UNIT_OBJECT_PATH_PREFIX: &str = "/org/freedesktop/systemd1/unit";

/// Extracts the unit name from a systemd D-Bus object path. Returns `None` if the path does not encode a valid unit
/// name.
pub(crate) fn parse_unit_path(path: &str) -> Option<UnitName> {
    let escaped = path.strip_prefix(UNIT_OBJECT_PATH_PREFIX)?.strip_prefix('/')?;
    let mut bytes = Vec::with_capacity(escaped.len());
    let mut rest = escaped.as_bytes();
    while let Some((&byte, tail)) = rest.split_first() {
        rest = tail;
        if byte != b'_' {
            bytes.push(byte);
            continue;
        }
        let digits = std::str::from_utf8(rest.get(..2)?).ok()?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        rest = &rest[2..];
    }
    String::from_utf8(bytes).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The path of a unit's object.
    fn path_of(unit: &UnitName) -> String {
        let mut path = format!("{UNIT_OBJECT_PATH_PREFIX}/");
        for (position, byte) in unit.as_str().bytes().enumerate() {
            if byte.is_ascii_alphabetic() || (byte.is_ascii_digit() && position > 0) {
                path.push(byte.into());
            } else {
                path.push_str(&format!("_{byte:02x}"));
            }
        }
        path
    }

    #[test]
    fn escaped_as_systemd_does_it() {
        let unit: UnitName = "web@1.service".parse().unwrap();
        assert_eq!(path_of(&unit), "/org/freedesktop/systemd1/unit/web_401_2eservice");
    }

    #[test]
    fn a_leading_digit_is_escaped_too() {
        let unit: UnitName = "1a.service".parse().unwrap();
        assert_eq!(path_of(&unit), "/org/freedesktop/systemd1/unit/_31a_2eservice");
    }

    #[test]
    fn unit_paths_round_trip() {
        for name in ["a.service", "web@a-b_c.timer", "x\\x2dy.mount", "0.socket"] {
            let unit: UnitName = name.parse().unwrap();
            assert_eq!(parse_unit_path(&path_of(&unit)), Some(unit));
        }
    }

    #[test]
    fn other_paths_do_not_parse_as_units() {
        for path in [
            "/org/freedesktop/systemd1",
            "/org/freedesktop/systemd1/unit/",
            "/x",
            "/org/freedesktop/systemd1/unit/a_2",
        ] {
            assert_eq!(parse_unit_path(path), None);
        }
    }
}
