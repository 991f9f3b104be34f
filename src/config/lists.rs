//! Deserializers for lists that may also be given as one string, as in flags and environment variables.

use serde::{Deserialize, Deserializer};

/// Deserializes a list from `["a", "b"]` or `"a,b"`.
pub(crate) fn deserialize_string_list<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Vec<String>>, D::Error> {
    deserialize_list_or_string(deserializer, |text| {
        text.split(',').map(|part| part.trim().to_string()).collect()
    })
}

/// Deserializes a list of calendar dates from an array or a comma-separated string. A comma inside a date expression, as
/// in `12-24,31` or `Sat,Sun`, is not treated as a separator.
pub(crate) fn deserialize_date_list<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Vec<String>>, D::Error> {
    deserialize_list_or_string(deserializer, split_dates)
}

fn split_dates(text: &str) -> Vec<String> {
    let has_date = |text: &str| text.contains(['-', '~']);
    let continues = |last: &str, part: &str| match part.starts_with(char::is_alphabetic) {
        true => last.ends_with(char::is_alphabetic) && !has_date(last),
        false => last.ends_with(char::is_numeric) && !(has_date(last) && has_date(part)),
    };
    let mut entries: Vec<String> = Vec::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        match entries.last_mut() {
            Some(last) if continues(last, part) => last.extend([",", part]),
            _ => entries.push(part.into()),
        }
    }
    entries
}

fn deserialize_list_or_string<'de, D: Deserializer<'de>>(
    deserializer: D,
    split: fn(&str) -> Vec<String>,
) -> Result<Option<Vec<String>>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a string or a list of strings")]
    enum StringOrList {
        One(String),
        Many(Vec<String>),
    }
    Ok(Some(match StringOrList::deserialize(deserializer)? {
        StringOrList::One(text) => split(&text),
        StringOrList::Many(all) => all,
    }))
}

/// Deserializes a command from `["/bin/true", "a b"]`, or from `"/bin/true a"`, which is split at white space. No shell
/// is involved.
pub(crate) fn deserialize_command<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Vec<String>>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a command as a string or a list of strings")]
    enum StringOrList {
        One(String),
        Many(Vec<String>),
    }
    Ok(Some(match StringOrList::deserialize(deserializer)? {
        StringOrList::One(text) => text.split_whitespace().map(Into::into).collect(),
        StringOrList::Many(all) => all,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Deserialize)]
    struct Lists {
        #[serde(default, deserialize_with = "deserialize_string_list")]
        list: Option<Vec<String>>,
    }

    #[derive(Deserialize)]
    struct Commands {
        #[serde(deserialize_with = "deserialize_command")]
        command: Option<Vec<String>>,
    }

    #[test]
    fn command_parses_from_string_or_list() {
        let read = |text: &str| toml::from_str::<Commands>(text).unwrap().command.unwrap();
        assert_eq!(read("command = '/bin/a  b,c'"), ["/bin/a", "b,c"]);
        assert_eq!(read("command = ['/bin/a', 'b c']"), ["/bin/a", "b c"]);
    }

    #[test]
    fn comma_separated_string_parses_as_a_list() {
        let read = |text: &str| toml::from_str::<Lists>(text).map(|lists| lists.list);
        let ab = Some(vec!["a".to_string(), "b".to_string()]);
        assert_eq!(read("list = ['a', 'b']").unwrap(), ab);
        assert_eq!(read("list = 'a, b'").unwrap(), ab);
        assert_eq!(read("").unwrap(), None);
        let error = read("list = 5").map(drop).unwrap_err();
        assert!(error.message().contains("a string or a list of strings"), "{error}");
    }

    #[test]
    fn dates_are_split_only_between_expressions() {
        for entries in
            [["12-24,31", "01-01"], ["01-01", "05-01"], ["01,07-01", "Sat,Sun 12-*"], ["Sun", "12-24"]]
        {
            assert_eq!(split_dates(&entries.join(",")), entries);
        }
    }
}
