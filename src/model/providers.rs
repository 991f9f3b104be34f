//! Finds the units that a `unit:` or `heartbeat:` condition depends on.

use std::collections::BTreeMap;

use muster_base::ids::UnitName;

use crate::options::conditions::ConditionSubject;
use crate::records::unit::UnitRecord;

/// Units by the names that conditions use for them.
#[derive(Default)]
pub struct Providers<'a> {
    by_prefix: BTreeMap<&'a str, Vec<&'a UnitName>>,
    by_heartbeat: BTreeMap<&'a str, Vec<&'a UnitName>>,
}

impl<'a> Providers<'a> {
    pub fn new(units: impl IntoIterator<Item = (&'a UnitName, &'a UnitRecord)>) -> Self {
        let mut providers = Self::default();
        for (unit, UnitRecord { options, .. }) in units {
            providers.by_prefix.entry(unit.prefix()).or_default().push(unit);
            if options.has_heartbeat {
                for name in heartbeat_aliases(unit.as_str(), options.heartbeat_service.as_deref()) {
                    providers.by_heartbeat.entry(name).or_default().push(unit);
                }
            }
        }
        providers
    }

    /// Returns the units that can make `subject` true. A template comes with its instances. Tags are ignored.
    pub fn of(&self, subject: &ConditionSubject) -> Vec<&'a UnitName> {
        match subject {
            ConditionSubject::Key { .. } => Vec::new(),
            ConditionSubject::Heartbeat { name, .. } => {
                let found = tags_and_services(name).find_map(|(_, service)| self.by_heartbeat.get(service));
                found.cloned().unwrap_or_default()
            }
            ConditionSubject::Unit(name) => {
                let Ok(wanted) = name.parse::<UnitName>() else { return Vec::new() };
                let similar = self.by_prefix.get(wanted.prefix()).into_iter().flatten().copied();
                similar.filter(|unit| is_named_by(unit, &wanted)).collect()
            }
        }
    }
}

pub fn is_named_by(unit: &UnitName, wanted: &UnitName) -> bool {
    unit == wanted || wanted.is_template() && unit.template().as_ref() == Some(wanted)
}

fn short_name(name: &str) -> &str {
    name.strip_suffix(".service").unwrap_or(name).trim_end_matches('@')
}

/// Returns the distinct names by which a condition can refer to a heartbeat, such as `web@1`, `web` and `http`.
pub fn heartbeat_aliases<'a>(name: &'a str, service: Option<&'a str>) -> impl Iterator<Item = &'a str> {
    let short = short_name(name);
    let template = short.split_once('@').map(|(prefix, _)| prefix);
    [Some(short), template, service.filter(|it| *it != short && Some(*it) != template)].into_iter().flatten()
}

/// Returns the readings of a name in a `heartbeat:` condition: a plain service first, then each `TAG.SERVICE`.
pub fn tags_and_services(name: &str) -> impl Iterator<Item = (Option<&str>, &str)> {
    let name = short_name(name);
    let tagged = name.match_indices('.').map(move |(dot, _)| (Some(&name[..dot]), &name[dot + 1..]));
    std::iter::once((None, name)).chain(tagged)
}
