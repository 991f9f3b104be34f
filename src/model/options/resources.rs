//! CPU and memory that units claim, and the `[X-Muster]` options `CPU=`, `Memory=`, `Priority=` and `Preempt=`.
//!
//! A claim is a number for the scheduler. It sets no limit in systemd.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::unitfile::{self, UnitFileEntry, UnitFileError, quadlet};

const MILLICORES_PER_CORE: u64 = 1000;

/// The `CPUWeight=` value that counts as a claim of one CPU. It is systemd's default weight.
const CPU_WEIGHT_PER_CORE: u64 = 100;

/// Largest `CPUWeight=` that counts as a claim. A weight is relative, and higher ones are meant as a priority.
const MAX_CLAIMING_CPU_WEIGHT: u64 = 400;

/// Sections in which systemd reads `CPUWeight=`, `MemoryMax=` and `MemoryHigh=` for a unit's own processes.
const CGROUP_SECTIONS: [&str; 4] = ["Service", "Socket", "Mount", "Swap"];

/// Size suffixes in ascending order. Each is 1024 times the previous one, as in systemd.resource-control(5).
const SIZE_SUFFIXES: [&str; 6] = ["", "K", "M", "G", "T", "P"];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resource {
    Cpu,
    Memory,
}

impl Resource {
    pub const ALL: [Self; 2] = [Self::Cpu, Self::Memory];

    /// Returns the name of the `[X-Muster]` option that claims this resource.
    pub fn option(self) -> &'static str {
        match self {
            Self::Cpu => "CPU",
            Self::Memory => "Memory",
        }
    }

    /// Parses a number of CPUs (`2`, `0.5`, `500m`, `50%`) into thousandths, or a size (`512M`, `1.5G`) into bytes.
    pub fn parse(self, text: &str) -> Result<u64, &'static str> {
        let digits = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
        let (number, suffix) = (&text[..digits], text[digits..].trim_start());
        let scale = match (self, suffix) {
            (Self::Cpu, "") => Some(MILLICORES_PER_CORE),
            (Self::Cpu, "%") => Some(MILLICORES_PER_CORE / 100),
            (Self::Cpu, "m") => Some(1),
            (Self::Cpu, _) => None,
            (Self::Memory, _) => {
                SIZE_SUFFIXES.iter().position(|known| *known == suffix).map(|power| 1 << (10 * power))
            }
        };
        scale.and_then(|scale| parse_scaled_decimal(number, scale)).ok_or(match self {
            Self::Cpu => "expected a number of CPUs, such as 2, 0.5 or 500m",
            Self::Memory => "expected bytes with an optional suffix K, M, G or T, such as 512M or 1.5G",
        })
    }

    /// Formats an amount in the syntax of [`Self::parse`]. Sizes are rounded to two decimals.
    pub fn format(self, amount: u64) -> String {
        let power = (amount.max(1).ilog2() as usize / 10).min(SIZE_SUFFIXES.len() - 1);
        let (number, suffix) = match self {
            Self::Cpu => (format!("{:.3}", amount as f64 / MILLICORES_PER_CORE as f64), ""),
            Self::Memory => {
                (format!("{:.2}", amount as f64 / (1_u64 << (10 * power)) as f64), SIZE_SUFFIXES[power])
            }
        };
        format!("{}{suffix}", number.trim_end_matches('0').trim_end_matches('.'))
    }
}

/// Multiplies a decimal number such as `1.5` by `scale`, rounding up. Returns `None` for other text and on overflow.
pub fn parse_scaled_decimal(number: &str, scale: u64) -> Option<u64> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits = format!("{whole}{fraction}");
    let value: u128 = digits.parse().ok().filter(|_| digits.bytes().all(|byte| byte.is_ascii_digit()))?;
    let divisor = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
    value.checked_mul(scale.into())?.div_ceil(divisor).try_into().ok()
}

/// An amount of each resource.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct ResourceAmounts {
    /// Thousandths of a CPU.
    pub cpu_millis: u64,
    pub memory_bytes: u64,
}

/// Response of an agent's route `unit-usage`. Two responses give the unit's CPU load.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitUsage {
    /// CPU time since the unit's start.
    pub cpu_us: u64,
    pub memory_bytes: u64,
    /// Time of the measurement on the machine's monotonic clock.
    pub measured_at_us: u64,
}

impl ResourceAmounts {
    pub fn from_fn(amount: impl Fn(Resource) -> u64) -> Self {
        Self { cpu_millis: amount(Resource::Cpu), memory_bytes: amount(Resource::Memory) }
    }

    pub fn get(&self, resource: Resource) -> u64 {
        match resource {
            Resource::Cpu => self.cpu_millis,
            Resource::Memory => self.memory_bytes,
        }
    }

    pub fn is_zero(&self) -> bool {
        *self == Self::default()
    }

    /// Returns whether any resource has a larger amount here than in `other`.
    pub fn exceeds(&self, other: &Self) -> bool {
        Resource::ALL.into_iter().any(|resource| self.get(resource) > other.get(resource))
    }
}

impl fmt::Display for ResourceAmounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [cpus, memory] = Resource::ALL.map(|resource| resource.format(self.get(resource)));
        write!(f, "{cpus} CPU, {memory}{}", if self.memory_bytes < 1024 { "B" } else { "" })
    }
}

/// A unit's resource options.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ResourceOptions {
    /// CPU and memory to reserve for the unit, from `CPU=` and `Memory=`. These default to values derived from the
    /// unit's `CPUWeight=`, `MemoryHigh=` and `MemoryMax=`.
    #[serde(skip_serializing_if = "ResourceAmounts::is_zero")]
    pub claim: ResourceAmounts,
    /// Whether the unit's CPU and memory claim is binding. It is if the unit file sets `CPU=`, `Memory=`, `Priority=`
    /// or `Preempt=`. Only then can the unit be preempted, or stay pending for lack of resources.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub enforced: bool,
    /// `Priority=`: units with a higher value are placed first.
    #[serde(skip_serializing_if = "is_default_priority")]
    pub priority: i32,
    /// `Preempt=`: whether units of lower priority are stopped if no machine has room.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub preempt: bool,
}

fn is_default_priority(priority: &i32) -> bool {
    *priority == 0
}

impl ResourceOptions {
    /// Parses the options from all entries of a unit file. The last assignment wins, and an empty one resets the option.
    pub fn parse(entries: &[UnitFileEntry]) -> Result<Self, UnitFileError> {
        let given = |resource: Resource| {
            parse_last_option_value(entries, resource.option(), |text| resource.parse(text))
        };
        let (cpu, memory) = (given(Resource::Cpu)?, given(Resource::Memory)?);
        let priority = parse_last_option_value(entries, "Priority", |text| {
            text.parse().map_err(|_| "expected an integer, such as 100 or -10")
        })?;
        let claim = ResourceAmounts {
            cpu_millis: cpu.or_else(|| default_cpu_millis(entries)).unwrap_or(0),
            memory_bytes: memory.or_else(|| default_memory_bytes(entries)).unwrap_or(0),
        };
        let preempt = parse_last_option_value(entries, "Preempt", |text| match unitfile::parse_bool(text) {
            Some(true) if claim.is_zero() => Err("has no effect without CPU= or Memory="),
            value => value.ok_or("expected yes or no"),
        })?;
        let enforced = cpu.is_some() || memory.is_some() || priority.is_some() || preempt.is_some();
        Ok(Self { claim, enforced, priority: priority.unwrap_or(0), preempt: preempt.unwrap_or(false) })
    }

    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }

    /// Returns whether the unit may be placed only on machines with enough free CPU and memory for its claim.
    pub fn requires_free_resources(&self) -> bool {
        self.enforced && !self.claim.is_zero()
    }

    /// Formats the options as unit file lines. Unless `enforced` is set, `CPU=` and `Memory=` are omitted, because
    /// parsing either line would set `enforced`.
    pub fn to_unit_file_lines(&self) -> Vec<String> {
        let claimed = Resource::ALL.into_iter().filter(|it| self.enforced && self.claim.get(*it) > 0);
        let mut lines: Vec<String> =
            claimed.map(|it| format!("{}={}", it.option(), it.format(self.claim.get(it)))).collect();
        lines.extend((self.priority != 0).then(|| format!("Priority={}", self.priority)));
        lines.extend(self.preempt.then(|| "Preempt=yes".into()));
        lines
    }
}

/// Validates every assignment of an `[X-Muster]` option and returns the last value.
fn parse_last_option_value<T>(
    entries: &[UnitFileEntry],
    key: &str,
    parse: impl Fn(&str) -> Result<T, &'static str>,
) -> Result<Option<T>, UnitFileError> {
    let mut last = None;
    for entry in entries.iter().filter(|entry| &*entry.section == "X-Muster" && entry.key == key) {
        let value = Some(entry.value.as_str()).filter(|value| !value.is_empty());
        last = value.map(&parse).transpose().map_err(|problem| entry.error(problem.into()))?;
    }
    Ok(last)
}

/// Returns the values of a systemd option, the last one first.
fn cgroup_settings<'a>(entries: &'a [UnitFileEntry], key: &'a str) -> impl Iterator<Item = &'a str> {
    let is_match =
        move |entry: &&UnitFileEntry| CGROUP_SECTIONS.contains(&&*entry.section) && entry.key == key;
    entries.iter().rev().filter(is_match).map(|entry| entry.value.as_str())
}

fn cpu_weight(entries: &[UnitFileEntry]) -> Option<u64> {
    // systemd ignores a weight outside this range.
    cgroup_settings(entries, "CPUWeight").next()?.parse().ok().filter(|weight| (1..=10_000).contains(weight))
}

fn default_cpu_millis(entries: &[UnitFileEntry]) -> Option<u64> {
    let weight = cpu_weight(entries).filter(|weight| *weight <= MAX_CLAIMING_CPU_WEIGHT)?;
    Some(weight * MILLICORES_PER_CORE / CPU_WEIGHT_PER_CORE)
}

/// Returns a warning if a unit without `CPU=` has a `CPUWeight=` that is too high to count as a claim.
pub fn unclaimed_weight_warning(entries: &[UnitFileEntry]) -> Option<String> {
    let has_claim = entries.iter().any(|entry| &*entry.section == "X-Muster" && entry.key == "CPU");
    let weight = cpu_weight(entries).filter(|weight| *weight > MAX_CLAIMING_CPU_WEIGHT && !has_claim)?;
    Some(format!("CPUWeight={weight} counts as a priority and reserves no CPU; set CPU= in [X-Muster]"))
}

/// Returns the default for `Memory=`: the lowest of `MemoryHigh=`, `MemoryMax=` and a container's limit. Percentages and
/// `infinity` are ignored.
fn default_memory_bytes(entries: &[UnitFileEntry]) -> Option<u64> {
    let is_no_size = |text: &str| matches!(text, "" | "infinity") || text.ends_with(['%', '‰', '‱']);
    // systemd ignores an invalid value, so the previous assignment stays in effect.
    let limit =
        |key| cgroup_settings(entries, key).take_while(|it| !is_no_size(it)).find_map(parse_systemd_size);
    let container = quadlet::run_option(entries, "Memory", &["--memory", "-m"]).and_then(|text| {
        let text = text.to_ascii_uppercase();
        Resource::Memory
            .parse(text.trim_end_matches('B').trim_end_matches('I'))
            .ok()
            .filter(|bytes| *bytes > 0)
    });
    ["MemoryHigh", "MemoryMax"].into_iter().filter_map(limit).chain(container).min()
}

/// Parses a size as systemd does: a sum of terms with descending suffixes, such as `1G 512M`.
fn parse_systemd_size(text: &str) -> Option<u64> {
    let (mut total, mut previous_scale) = (0_u64, u64::MAX);
    for term in text.split_inclusive(char::is_alphabetic).map(str::trim) {
        let number = term.trim_end_matches(char::is_alphabetic);
        let scale = match &term[number.len()..] {
            "B" => 1,
            suffix => 1 << (10 * SIZE_SUFFIXES.iter().position(|known| *known == suffix)?),
        };
        if scale >= std::mem::replace(&mut previous_scale, scale) {
            return None;
        }
        total = total.checked_add(parse_scaled_decimal(number.trim_end(), scale)?)?;
    }
    Some(total)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(service: &str, muster: &str) -> Result<ResourceOptions, UnitFileError> {
        ResourceOptions::parse(
            &unitfile::parse(&format!("[Service]\n{service}\n[X-Muster]\n{muster}")).unwrap(),
        )
    }

    #[test]
    fn amounts_are_parsed_and_formatted() {
        for (text, millis, shown) in
            [("2", 2000, "2"), ("0.25", 250, "0.25"), ("500m", 500, "0.5"), ("150%", 1500, "1.5")]
        {
            assert_eq!((Resource::Cpu.parse(text), &*Resource::Cpu.format(millis)), (Ok(millis), shown));
        }
        for (text, bytes) in
            [("0", 0), ("100", 100), ("512M", 512 << 20), ("1.5G", 3 << 29), ("10T", 10 << 40)]
        {
            assert_eq!((Resource::Memory.parse(text), &*Resource::Memory.format(bytes)), (Ok(bytes), text));
        }
    }

    #[test]
    fn systemd_settings_give_a_claim_that_is_not_enforced() {
        let options = parse("CPUWeight=50\nMemoryMax=2G\nMemoryHigh=1G", "").unwrap();
        assert_eq!(options.claim, ResourceAmounts { cpu_millis: 500, memory_bytes: 1 << 30 });
        assert!(!options.requires_free_resources() && options.to_unit_file_lines().is_empty());
        for ignored in ["MemoryMax=50%", "MemoryMax=infinity", "MemoryMax=1G\nMemoryMax=", "CPUWeight=idle"] {
            assert!(parse(ignored, "").unwrap().is_none(), "{ignored}");
        }
    }

    #[test]
    fn limits_are_read_as_by_systemd_and_podman() {
        for (lines, bytes) in [
            ("MemoryMax=1G 512M", 3 << 29),
            ("MemoryMax=1G512M 4096B", (3 << 29) + 4096),
            ("MemoryMax=1G\nMemoryMax=2g", 1 << 30),
            ("MemoryMax=1G\nMemoryMax=512M 1G", 1 << 30),
            ("MemoryMax=1G\nMemoryMax=infinity", 0),
            ("MemoryMax=4G\n[Container]\nMemory=2g", 2 << 30),
            ("[Container]\nPodmanArgs=-m 512MiB", 512 << 20),
            ("[Container]\nMemory=1g\nPodmanArgs=--memory=1.5gb", 3 << 29),
        ] {
            assert_eq!(parse(lines, "").unwrap().claim.memory_bytes, bytes, "{lines}");
        }
        assert_eq!(parse("CPUWeight=400", "").unwrap().claim.cpu_millis, 4000);
        assert!(parse("CPUWeight=10000", "").unwrap().is_none());
    }

    #[test]
    fn any_resource_option_enforces_the_whole_claim() {
        let lines =
            |muster| parse("CPUWeight=50\nMemoryMax=2G", muster).unwrap().to_unit_file_lines().join(" ");
        assert_eq!(lines("Priority=-3\nPreempt=yes"), "CPU=0.5 Memory=2G Priority=-3 Preempt=yes");
        assert_eq!(lines("CPU=0\nMemory=4G\nMemory=1G"), "Memory=1G");
        assert_eq!(lines("Memory=1G\nMemory="), "");
    }

    #[test]
    fn invalid_values_name_their_line() {
        let overflow = "Memory=99999999999999P";
        for bad in [
            "CPU=-1",
            "CPU=1G",
            "CPU=.",
            "Memory=1.2.3",
            "Memory=5%",
            overflow,
            "Priority=high",
            "Preempt=yes",
        ] {
            let error = parse("", bad).unwrap_err().to_string();
            assert!(error.starts_with(&format!("line 4: {bad}: ")), "{error}");
        }
        assert!(parse("", "CPU=1\nPreempt=maybe").is_err());
    }
}
