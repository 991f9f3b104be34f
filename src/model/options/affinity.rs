//! Placement preferences in `[X-Muster]`: `MaxPerMachine=`, `Spread=`, `Prefer=` and `Avoid=`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::values::unquote;

const DEFAULT_WEIGHT: i64 = 10;
/// Largest weight of a `Prefer=` or `Avoid=` rule. It exceeds the number of units on any machine, so a rule can outweigh
/// any difference in load.
const MAX_WEIGHT: i64 = 100_000;

/// Criteria for choosing among eligible machines.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Affinity {
    /// Maximum number of instances of the template on one machine.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_per_machine: Option<u32>,
    /// Metadata keys, such as `rack`, in order of priority. Instances are spread evenly across the values of each key.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "spread")]
    pub spread_keys: Vec<String>,
    /// `Prefer=` and `Avoid=` rules.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "wishes")]
    pub rules: Vec<AffinityRule>,
}

/// A `Prefer=` or `Avoid=` rule, which applies to machines that have the metadata `key=value`. The scheduler subtracts
/// `weight` from the unit count of such a machine when it looks for the least loaded machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AffinityRule {
    pub key: String,
    pub value: String,
    /// Positive for `Prefer=`, negative for `Avoid=`.
    pub weight: i64,
}

impl Affinity {
    /// Returns whether no affinity option is set.
    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }

    /// Applies one of `AFFINITY_OPTIONS`. An empty value resets the option. Errors are human-readable.
    pub fn set_option(&mut self, option: &str, value: &str) -> Result<(), String> {
        match (option, value) {
            ("MaxPerMachine", "") => self.max_per_machine = None,
            ("MaxPerMachine", _) => {
                let count = value.parse().ok().filter(|count| *count > 0);
                self.max_per_machine = Some(count.ok_or("expected a positive integer")?);
            }
            ("Spread", "") => self.spread_keys.clear(),
            ("Spread", _) if value.split(',').map(unquote).all(is_metadata_key) => {
                self.spread_keys.extend(value.split(',').map(|key| unquote(key).into()));
            }
            ("Spread", _) => return Err("expected a machine metadata key, such as rack".into()),
            ("Prefer", "") => self.rules.retain(|rule| rule.weight < 0),
            ("Avoid", "") => self.rules.retain(|rule| rule.weight > 0),
            _ => {
                let AffinityRule { key, value, weight } = parse_rule(value)?;
                let weight = if option == "Avoid" { -weight } else { weight };
                self.rules.push(AffinityRule { key, value, weight });
            }
        }
        Ok(())
    }

    /// Formats the options as unit file lines.
    pub fn to_unit_file_lines(&self) -> Vec<String> {
        let max_per_machine = self.max_per_machine.map(|count| format!("MaxPerMachine={count}"));
        let spread = self.spread_keys.iter().map(|key| format!("Spread={key}"));
        let rules = self.rules.iter().map(|AffinityRule { key, value, weight }| {
            let option = if *weight < 0 { "Avoid" } else { "Prefer" };
            format!("{option}={key}={value}:{}", weight.abs())
        });
        max_per_machine.into_iter().chain(spread).chain(rules).collect()
    }

    /// Returns the penalty that the `Prefer=` and `Avoid=` rules give a machine with this `metadata`. The scheduler
    /// adds it to the machine's unit count when it compares loads. It is negative for preferred machines.
    pub fn load_penalty(&self, metadata: &BTreeMap<String, String>) -> i64 {
        let applies = |rule: &&AffinityRule| metadata.get(&rule.key) == Some(&rule.value);
        -self.rules.iter().filter(applies).map(|rule| rule.weight).sum::<i64>()
    }
}

fn is_metadata_key(text: &str) -> bool {
    !text.is_empty() && !text.contains(['=', ':', ' '])
}

/// Parses `KEY=VALUE` or `KEY=VALUE:WEIGHT`.
fn parse_rule(text: &str) -> Result<AffinityRule, String> {
    let expected = || format!("expected KEY=VALUE or KEY=VALUE:WEIGHT, with a weight from 1 to {MAX_WEIGHT}");
    let (key, rest) =
        text.split_once('=').filter(|(key, _)| is_metadata_key(unquote(key))).ok_or_else(expected)?;
    let (value, weight) = match rest.rsplit_once(':') {
        Some((value, weight)) => (value, weight.parse().map_err(|_| expected())?),
        None => (rest, DEFAULT_WEIGHT),
    };
    let (key, value) = (unquote(key), unquote(value));
    if value.is_empty() || value.contains('=') || !(1..=MAX_WEIGHT).contains(&weight) {
        return Err(expected());
    }
    Ok(AffinityRule { key: key.into(), value: value.into(), weight })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_affinity(lines: &[&str]) -> Result<Affinity, String> {
        let mut affinity = Affinity::default();
        for line in lines {
            let (option, value) = line.split_once('=').unwrap();
            affinity.set_option(option, value)?;
        }
        Ok(affinity)
    }

    #[test]
    fn options_round_trip_and_can_be_reset() {
        let lines =
            ["MaxPerMachine=2", "Spread=zone", "Spread=rack", "Prefer=disk=ssd:5", "Avoid=spot=yes:20"];
        let all = parse_affinity(&lines).unwrap();
        assert_eq!(all.to_unit_file_lines(), lines);
        assert_eq!(parse_affinity(&["Prefer=a=b"]).unwrap().to_unit_file_lines(), ["Prefer=a=b:10"]);
        let back = [&lines[..], &["MaxPerMachine=", "Spread=", "Prefer="]].concat();
        assert_eq!(parse_affinity(&back).unwrap().to_unit_file_lines(), ["Avoid=spot=yes:20"]);
    }

    #[test]
    fn quotes_blanks_and_commas_are_not_part_of_metadata() {
        let affinity = parse_affinity(&["Spread=zone, rack", "Prefer=disk = \"ssd\":5"]).unwrap();
        assert_eq!(affinity.to_unit_file_lines(), ["Spread=zone", "Spread=rack", "Prefer=disk=ssd:5"]);
    }

    #[test]
    fn penalties_are_summed() {
        let affinity = parse_affinity(&["Prefer=disk=ssd:5", "Avoid=spot=yes:20"]).unwrap();
        let on = |pairs: &[(&str, &str)]| {
            affinity.load_penalty(&pairs.iter().map(|(k, v)| (k.to_string(), v.to_string())).collect())
        };
        assert_eq!(on(&[]), 0);
        assert_eq!(on(&[("disk", "ssd")]), -5);
        assert_eq!(on(&[("disk", "ssd"), ("spot", "yes")]), 15);
    }

    #[test]
    fn invalid_options_are_rejected() {
        for bad in [
            "MaxPerMachine=0",
            "MaxPerMachine=x",
            "Spread=a=b",
            "Prefer=rack",
            "Prefer==7",
            "Prefer=rack=",
            "Prefer=rack=7:0",
            "Prefer=rack=7:x",
            "Avoid=rack=7:-1",
            "Avoid=rack=7=8",
        ] {
            assert!(parse_affinity(&[bad]).is_err(), "{bad}");
        }
    }
}
