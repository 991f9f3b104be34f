//! The settings `agent.reserve` and `agent.overcommit`, which limit the CPU and memory that units may claim on a
//! machine.

use serde::Deserialize;

use muster_model::options::resources::{Resource, ResourceAmounts, parse_scaled_decimal};

use super::error::ConfigError;

/// Scale of reserve shares and overcommit factors, which are stored in thousandths.
const PER_MILLE_SCALE: u64 = 1000;
const MAX_OVERCOMMIT_FACTOR: u64 = 100;
const DEFAULT_CPU_RESERVE: ReservedCapacity = ReservedCapacity::PerMille(50);
const DEFAULT_MEMORY_RESERVE: ReservedCapacity = ReservedCapacity::PerMille(100);

/// An unvalidated setting with one value for all resources, or a table with the keys `cpu` and `memory`.
#[derive(Clone, Debug, Deserialize)]
#[serde(
    untagged,
    deny_unknown_fields,
    expecting = "expected a number, a percentage or { cpu = …, memory = … }"
)]
pub enum PerResourceSetting {
    All(NumberOrText),
    Each { cpu: Option<NumberOrText>, memory: Option<NumberOrText> },
}

#[derive(Clone, Debug, Deserialize)]
#[serde(untagged)]
pub enum NumberOrText {
    Number(f64),
    #[serde(deserialize_with = "deserialize_amount_text")]
    Text(String),
}

/// Deserializes a resource amount from a string. Rejects a string that starts with `{`. Such a string is a TOML inline
/// table from an environment variable, and the rejection makes the loader parse it as TOML.
fn deserialize_amount_text<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    let text = String::deserialize(deserializer)?;
    if text.starts_with('{') { Err(serde::de::Error::custom("expected an amount")) } else { Ok(text) }
}

impl PerResourceSetting {
    fn value_text_for(&self, resource: Resource) -> Option<String> {
        let value = match (self, resource) {
            (Self::All(value), _) => value,
            (Self::Each { cpu, .. }, Resource::Cpu) => cpu.as_ref()?,
            (Self::Each { memory, .. }, Resource::Memory) => memory.as_ref()?,
        };
        Some(match value {
            NumberOrText::Number(number) => number.to_string(),
            NumberOrText::Text(text) => text.clone(),
        })
    }
}

#[derive(Clone, Copy, Debug)]
enum ReservedCapacity {
    Amount(u64),
    /// A share of the machine's total.
    PerMille(u64),
}

/// Validated `agent.reserve` and `agent.overcommit`. Both arrays are indexed by [`Resource`].
#[derive(Clone, Debug)]
pub struct CapacitySettings {
    reserve: [ReservedCapacity; 2],
    overcommit_per_mille: [u64; 2],
}

impl CapacitySettings {
    pub(super) fn new(
        reserve: Option<PerResourceSetting>,
        overcommit: Option<PerResourceSetting>,
    ) -> Result<Self, ConfigError> {
        let mut settings = Self {
            reserve: [DEFAULT_CPU_RESERVE, DEFAULT_MEMORY_RESERVE],
            overcommit_per_mille: [PER_MILLE_SCALE; 2],
        };
        for resource in Resource::ALL {
            if let Some(given) = &reserve
                && let Some(text) = given.value_text_for(resource)
            {
                settings.reserve[resource as usize] =
                    parse_reserve(given, resource, &text).map_err(|problem| {
                        ConfigError::for_key("agent", "reserve", format!("\"{text}\": {problem}"))
                    })?;
            }
            if let Some(text) = overcommit.as_ref().and_then(|given| given.value_text_for(resource)) {
                let factor = parse_scaled_decimal(&text, PER_MILLE_SCALE).filter(|factor| {
                    (PER_MILLE_SCALE..=MAX_OVERCOMMIT_FACTOR * PER_MILLE_SCALE).contains(factor)
                });
                let problem = format!("\"{text}\": expected a factor from 1 to {MAX_OVERCOMMIT_FACTOR}");
                settings.overcommit_per_mille[resource as usize] =
                    factor.ok_or_else(|| ConfigError::for_key("agent", "overcommit", problem))?;
            }
        }
        Ok(settings)
    }

    /// Returns the CPU and memory that units may claim: the machine's `total` minus the reserve, multiplied by the
    /// overcommit factor.
    pub fn allocatable(&self, total: &ResourceAmounts) -> ResourceAmounts {
        ResourceAmounts::from_fn(|resource| {
            let total = total.get(resource);
            let reserved = match self.reserve[resource as usize] {
                ReservedCapacity::Amount(amount) => amount,
                ReservedCapacity::PerMille(share) => total.saturating_mul(share) / PER_MILLE_SCALE,
            };
            total.saturating_sub(reserved).saturating_mul(self.overcommit_per_mille[resource as usize])
                / PER_MILLE_SCALE
        })
    }
}

fn parse_reserve(
    given: &PerResourceSetting,
    resource: Resource,
    text: &str,
) -> Result<ReservedCapacity, &'static str> {
    match text.strip_suffix('%') {
        Some(percent) => {
            let share = parse_scaled_decimal(percent, PER_MILLE_SCALE / 100)
                .filter(|share| *share <= PER_MILLE_SCALE);
            share.map(ReservedCapacity::PerMille).ok_or("expected a percentage from 0% to 100%")
        }
        None if matches!(given, PerResourceSetting::All(_)) && text != "0" => {
            Err("expected a percentage, or a table such as { cpu = 0.5, memory = \"2G\" }")
        }
        None => resource.parse(text).map(ReservedCapacity::Amount),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{AgentFragment, AgentSettings};

    /// Returns the allocatable amounts of a machine with 4 CPUs and 10G.
    fn allocatable(text: &str) -> Option<String> {
        let settings = AgentSettings::try_from(toml::from_str::<AgentFragment>(text).ok()?).ok()?;
        Some(
            settings
                .capacity
                .allocatable(&ResourceAmounts { cpu_millis: 4000, memory_bytes: 10 << 30 })
                .to_string(),
        )
    }

    #[test]
    fn the_reserve_is_subtracted_before_the_factor_applies() {
        for (text, expected) in [
            ("", "3.8 CPU, 9G"),
            ("reserve = 0", "4 CPU, 10G"),
            ("reserve = '50%'\novercommit = 1.5", "3 CPU, 7.5G"),
            ("reserve = { cpu = 1, memory = '2G' }\novercommit = { cpu = 4 }", "12 CPU, 8G"),
            ("reserve = { memory = '1T' }", "3.8 CPU, 0B"),
        ] {
            assert_eq!(allocatable(text).as_deref(), Some(expected), "{text}");
        }
    }

    #[test]
    fn invalid_reserves_and_factors_are_rejected() {
        for bad in [
            "reserve = '2G'",
            "reserve = '101%'",
            "reserve = { disk = '1G' }",
            "reserve = { cpu = -1 }",
            "overcommit = 0.5",
            "overcommit = 101",
            "overcommit = nan",
        ] {
            assert_eq!(allocatable(bad), None, "{bad}");
        }
    }
}
