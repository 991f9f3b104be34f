//! Implicit instances of templates. A template with `Replicas=3` stands for instances 1 to 3. They have no stored unit
//! records, so readers add them with [`expand_templates`].

use std::collections::BTreeMap;

use muster_base::ids::UnitName;

use super::options::MAX_REPLICAS;
use super::records::unit::{UnitRecord, UnitVersion};

/// Returns a template's replica count, or `None` if the unit is not a replicated template.
pub fn count(unit: &UnitName, record: &UnitRecord) -> Option<u32> {
    record.replicas_override.or(record.options.replicas).filter(|_| unit.is_template())
}

/// Returns the replica count of an earlier version of `template`. Scaling the template overrides that of all versions.
pub fn count_of_version(template: &UnitRecord, version: &UnitVersion) -> Option<u32> {
    template.replicas_override.or(version.replicas_override).or(version.options.replicas)
}

/// Returns the highest replica count among the versions that a template's update may leave running.
pub fn max_count(unit: &UnitName, record: &UnitRecord) -> Option<u32> {
    let earlier = record.update.iter().flat_map(|update| &update.previous);
    Some(earlier.filter_map(|version| count_of_version(record, version)).fold(count(unit, record)?, u32::max))
}

/// Returns the template whose replicas each get an instance of `unit`: a template without `Replicas=` that has a line such
/// as `MachineOf=web@%i.service`.
pub fn sidecar_target<'a>(unit: &UnitName, record: &'a UnitRecord) -> Option<&'a UnitName> {
    let options = &record.options;
    options
        .machine_of
        .iter()
        .find(|target| target.is_template() && unit.is_template() && options.replicas.is_none())
}

/// Gives each sidecar template the replica count of its target. `total` includes a template's temporary replicas.
pub fn count_sidecars(
    units: &mut BTreeMap<UnitName, UnitRecord>,
    total: impl Fn(&UnitName, &UnitRecord) -> Option<u32>,
) {
    let counts = units.iter().filter_map(|(unit, record)| {
        let target = sidecar_target(unit, record)?;
        let target_record = units.get(target).filter(|it| it.options.replicas.is_some());
        Some((unit.clone(), target_record.and_then(|it| total(target, it))))
    });
    for (unit, count) in counts.collect::<Vec<_>>() {
        units.entry(unit).and_modify(|record| record.replicas_override = count);
    }
}

/// Returns the names of instances 1 to `count`.
pub fn instance_names(template: &UnitName, count: u32) -> impl Iterator<Item = UnitName> {
    let (prefix, suffix) = (template.prefix().to_string(), template.suffix().to_string());
    // Names that exceed the length limit are skipped.
    (1..=count.min(MAX_REPLICAS)).filter_map(move |number| format!("{prefix}@{number}.{suffix}").parse().ok())
}

/// Adds the instances of each template with `Replicas=` to `units`. Each instance gets a copy of the template's record.
/// Instances that are already in `units` are left unchanged.
pub fn expand_templates(units: &mut BTreeMap<UnitName, UnitRecord>) {
    let counted = |(unit, record): (&UnitName, &UnitRecord)| {
        count(unit, record).map(|count| (unit.clone(), record.clone(), count))
    };
    let templates: Vec<(UnitName, UnitRecord, u32)> = units.iter().filter_map(counted).collect();
    for (template, record, count) in templates {
        for name in instance_names(&template, count) {
            units.entry(name).or_insert_with(|| UnitRecord { history: Vec::new(), ..record.clone() });
        }
    }
}

/// Returns the units that may run for a record: a template's replicas, or else the unit itself. An instance for which
/// `has_own_record` is true is no replica.
pub fn copies(
    unit: &UnitName,
    record: Option<&UnitRecord>,
    has_own_record: impl Fn(&UnitName) -> bool,
) -> Vec<UnitName> {
    match record.and_then(|record| max_count(unit, record)) {
        Some(count) => instance_names(unit, count).filter(|it| !has_own_record(it)).collect(),
        None => vec![unit.clone()],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn units(list: &[(&str, &str)]) -> BTreeMap<UnitName, UnitRecord> {
        let record = |more: &str| {
            let text = format!(r#"{{"hash":"h","options":{{{more}}},"desired":"launched","generation":7}}"#);
            serde_json::from_str(&text).unwrap()
        };
        list.iter().map(|(name, more)| (name.parse().unwrap(), record(more))).collect()
    }

    #[test]
    fn template_expands_to_its_replica_count_or_scale() {
        let mut all =
            units(&[("web@.service", r#""replicas":3"#), ("db@.service", ""), ("web@2.service", "")]);
        all.get_mut(&"web@2.service".parse().unwrap()).unwrap().generation = 1;
        expand_templates(&mut all);
        let names: Vec<&str> = all.keys().map(UnitName::as_str).collect();
        assert_eq!(names, ["db@.service", "web@.service", "web@1.service", "web@2.service", "web@3.service"]);
        assert_eq!(all[&"web@2.service".parse().unwrap()].generation, 1, "it has a record of its own");
        let mut fewer = units(&[("web@.service", r#""replicas":3"#)]);
        fewer.values_mut().for_each(|record| record.replicas_override = Some(0));
        expand_templates(&mut fewer);
        assert_eq!(fewer.len(), 1);
    }
}
