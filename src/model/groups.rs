//! Groups: units that are placed and moved together. Readers of unit records call [`link_units`]; the stored records do
//! not change.
//!
//! Units form a group if their [ties](super::options::ties::Ties) connect them. `MachineOf=` adds its units to a group, and
//! forms one around a sticky unit. Otherwise it only makes one unit follow another.

use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::UnitName;
use muster_base::util::collect::CollectMap;

use super::options::UnitOptions;
use super::options::ties::UnitGroup;
use super::records::unit::{DesiredUnitState, PartitionPolicy, UnitRecord};

type Units = BTreeMap<UnitName, UnitRecord>;

/// Replaces the names of templates in the dependencies of instances by the same instance of those templates.
pub fn resolve_instance_names(units: &mut Units) {
    for (unit, record) in units {
        let UnitOptions { machine_of, ties, .. } = &mut record.options;
        let lists = [
            machine_of,
            &mut ties.requires,
            &mut ties.wants,
            &mut ties.part_of,
            &mut ties.stopped_by,
            &mut ties.stops,
        ];
        for name in lists.into_iter().flatten().filter(|name| name.is_template()) {
            let instance = unit.instance().unwrap_or_default();
            if let Ok(resolved) = format!("{}@{instance}.{}", name.prefix(), name.suffix()).parse() {
                *name = resolved;
            }
        }
    }
}

/// Sets the fields of [`UnitOptions`] that are derived from other units.
pub fn link_units(units: &mut Units) {
    stick_sockets_to_their_services(units);
    let mut groups = find_groups(units);
    let mut handlers: BTreeMap<UnitName, Vec<UnitName>> = BTreeMap::new();
    for (unit, record) in units.iter().filter(|(_, record)| !record.options.ties.handlers.is_empty()) {
        let stored = record.options.ties.handlers.iter().filter_map(|name| stored_handler(units, name));
        handlers.insert(unit.clone(), stored.collect());
    }
    let followed = BTreeSet::from_iter(units.values().flat_map(|record| record.options.machine_of.clone()));
    for (unit, record) in units.iter_mut() {
        record.options.has_followers = followed.contains(unit);
        record.options.dependents.clear();
        record.options.group = groups.remove(unit);
        record.options.loaded_handlers = handlers.remove(unit).unwrap_or_default();
    }
    link_dependents(units);
}

fn link_dependents(units: &mut Units) {
    let edges = units.iter().filter(|(unit, _)| !unit.is_template()).flat_map(|(unit, record)| {
        let ties = &record.options.ties;
        ties.stops_with()
            .map(move |needed| (needed, unit))
            .chain(ties.stops.iter().map(move |dependent| (unit, dependent)))
    });
    let local = edges.filter(|(needed, dependent)| share_a_machine(units, needed, dependent));
    for (needed, dependent) in
        BTreeSet::from_iter(local.map(|(needed, dependent)| (needed.clone(), dependent.clone())))
    {
        units.entry(dependent.clone()).and_modify(|record| {
            let ties = &mut record.options.ties;
            if ties.stops_with().all(|known| *known != needed) {
                ties.stopped_by.push(needed.clone());
            }
        });
        units.entry(needed).and_modify(|record| record.options.dependents.push(dependent));
    }
}

/// Returns whether the options of two units put a copy of `needed` beside `dependent`.
fn share_a_machine(units: &Units, needed: &UnitName, dependent: &UnitName) -> bool {
    let [Some(first), Some(second)] =
        [needed, dependent].map(|unit| units.get(unit).map(|record| &record.options))
    else {
        return false;
    };
    first.global
        || first.group.is_some() && first.group == second.group
        || first.machine_id.is_some() && first.machine_id == second.machine_id
        || !second.global && (first.machine_of.contains(dependent) || second.machine_of.contains(needed))
}

/// Makes a socket with `Accept=yes` sticky if its template is, which is never placed itself.
fn stick_sockets_to_their_services(units: &mut Units) {
    let sockets = units.iter().filter(|(_, socket)| {
        let template = socket.service_template.as_ref().and_then(|template| units.get(template));
        socket.options.sticky.is_none()
            && !socket.options.global
            && template.is_some_and(|template| template.options.is_sticky())
    });
    for socket in Vec::from_iter(sockets.map(|(socket, _)| socket.clone())) {
        units.entry(socket).and_modify(|record| record.options.sticky = Some(true));
    }
}

/// Returns the stored unit or template that systemd needs to start the handler `name`, if any machine may load it.
fn stored_handler(units: &Units, name: &UnitName) -> Option<UnitName> {
    let (unit, record) = units.get_key_value(name).or_else(|| units.get_key_value(&name.template()?))?;
    let runs_anywhere = record.on_partition == PartitionPolicy::Keep && !record.options.job.is_scheduled();
    (runs_anywhere && !(record.options.global && record.desired > DesiredUnitState::Inactive))
        .then(|| unit.clone())
}

/// Returns the units in the group of `unit`, or only `unit` if it is in none.
pub fn group_members<'a>(units: &'a Units, unit: &'a UnitName) -> Vec<&'a UnitName> {
    match units.get(unit).and_then(|record| record.options.group.as_ref()) {
        Some(group) => units
            .iter()
            .filter(|(_, it)| it.options.group.as_ref() == Some(group))
            .map(|(unit, _)| unit)
            .collect(),
        None => vec![unit],
    }
}

/// Returns `roots`, and the units that systemd stops with them.
pub fn with_dependents(units: &Units, roots: impl IntoIterator<Item = UnitName>) -> Vec<UnitName> {
    let mut stopped = Vec::from_iter(roots);
    let (mut known, mut next) = (BTreeSet::from_iter(stopped.iter().cloned()), 0);
    while let Some(unit) = stopped.get(next) {
        next += 1;
        let dependents = units.get(unit).into_iter().flat_map(|record| &record.options.dependents);
        stopped.extend(dependents.filter(|other| known.insert((*other).clone())).cloned());
    }
    stopped
}

fn find_groups(units: &Units) -> BTreeMap<UnitName, UnitGroup> {
    let is_linked = |it: &UnitOptions| it.is_sticky() || it.ties.tied_units().next().is_some();
    if !units.values().any(|record| is_linked(&record.options)) {
        return BTreeMap::new();
    }
    let placed = units.iter().filter(|(unit, record)| {
        record.desired > DesiredUnitState::Inactive && !record.options.global && !unit.is_template()
    });
    let (names, options): (Vec<&UnitName>, Vec<&UnitOptions>) =
        placed.map(|(unit, it)| (unit, &it.options)).unzip();
    let index_of = |name: &UnitName| names.binary_search(&name).ok();
    let mut sets = UnitSets::new(&options);
    for (unit, own) in options.iter().enumerate() {
        own.machine_of.iter().filter_map(index_of).for_each(|other| sets.join(unit, other, false));
        own.ties.requires.iter().filter_map(index_of).for_each(|other| sets.join(unit, other, true));
    }
    // These units also work on different machines, so their placement options take precedence.
    for (unit, own) in options.iter().enumerate() {
        for other in own.ties.wants.iter().chain(&own.ties.part_of).filter_map(index_of) {
            if !asks_for_distance(own)
                && !asks_for_distance(options[other])
                && sets.may_share_machine(unit, other)
            {
                sets.join(unit, other, true);
            }
        }
    }
    let mut groups = BTreeMap::new();
    for (unit, name) in names.iter().enumerate() {
        let leader = sets.root(unit);
        let UnitSet { size, is_tied, is_sticky, .. } = sets.sets[leader];
        if size > 1 && (is_tied || is_sticky) {
            groups.insert((*name).clone(), UnitGroup { name: names[leader].clone(), is_sticky });
        }
    }
    groups
}

fn asks_for_distance(options: &UnitOptions) -> bool {
    !options.conflicts.is_empty()
        || options.affinity.max_per_machine.is_some()
        || !options.affinity.spread_keys.is_empty()
}

/// A union-find structure over units. The root of a set is its lowest index.
struct UnitSets<'a> {
    parents: Vec<usize>,
    /// Valid for roots only.
    sets: Vec<UnitSet<'a>>,
}

#[derive(Default)]
struct UnitSet<'a> {
    size: usize,
    is_tied: bool,
    is_sticky: bool,
    machine_id: Option<&'a String>,
    /// The values of each metadata key that all units accept.
    metadata: BTreeMap<&'a String, Vec<&'a String>>,
}

impl<'a> UnitSets<'a> {
    fn new(units: &[&'a UnitOptions]) -> Self {
        let set = |options: &&'a UnitOptions| UnitSet {
            size: 1,
            is_tied: false,
            is_sticky: options.is_sticky(),
            machine_id: options.machine_id.as_ref(),
            metadata: options
                .machine_metadata
                .iter()
                .map(|(key, it)| (key, it.iter().collect()))
                .collect_map(),
        };
        Self { parents: (0..units.len()).collect(), sets: units.iter().map(set).collect() }
    }

    fn root(&mut self, mut unit: usize) -> usize {
        while self.parents[unit] != unit {
            self.parents[unit] = self.parents[self.parents[unit]];
            unit = self.parents[unit];
        }
        unit
    }

    fn may_share_machine(&mut self, one: usize, other: usize) -> bool {
        let [one, other] = [self.root(one), self.root(other)].map(|root| &self.sets[root]);
        let has_common_value = |(key, values): (&&String, &Vec<&String>)| {
            other.metadata.get(key).is_none_or(|accepted| values.iter().any(|it| accepted.contains(it)))
        };
        one.machine_id.zip(other.machine_id).is_none_or(|(a, b)| a == b)
            && one.metadata.iter().all(has_common_value)
    }

    fn join(&mut self, one: usize, other: usize, is_tie: bool) {
        let (one, other) = (self.root(one), self.root(other));
        let (root, child) = (one.min(other), one.max(other));
        let joined = if root == child { UnitSet::default() } else { std::mem::take(&mut self.sets[child]) };
        self.parents[child] = root;
        let set = &mut self.sets[root];
        set.size += joined.size;
        set.is_tied |= is_tie || joined.is_tied;
        set.is_sticky |= joined.is_sticky;
        set.machine_id = set.machine_id.or(joined.machine_id);
        for (key, values) in joined.metadata {
            set.metadata.entry(key).and_modify(|own| own.retain(|it| values.contains(it))).or_insert(values);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replicas;

    /// Links started units, each given as a name and a file with `; ` for a line break.
    fn linked(files: &[(&str, &str)]) -> Units {
        let unit = |(name, text): &(&str, &str)| {
            let name: UnitName = name.parse().unwrap();
            let options = UnitOptions::parse(&name, &text.replace("; ", "\n")).unwrap();
            let record = r#"{"hash":"h","options":{},"desired":"launched","generation":1}"#;
            (name, UnitRecord { options, ..serde_json::from_str(record).unwrap() })
        };
        let mut units = files.iter().map(unit).collect();
        replicas::expand_templates(&mut units);
        resolve_instance_names(&mut units);
        link_units(&mut units);
        units
    }

    fn groups(files: &[(&str, &str)]) -> Vec<String> {
        let units = linked(files);
        let leaders =
            units.iter().filter(|(unit, it)| it.options.group.as_ref().is_some_and(|it| it.name == **unit));
        let stems =
            |(unit, _)| group_members(&units, unit).iter().map(|it| it.stem()).collect::<Vec<_>>().join(" ");
        leaders.map(stems).collect()
    }

    #[test]
    fn ties_in_either_direction_form_one_group() {
        let files = [
            ("app.target", "[Unit]; Wants=web.service"),
            ("cache.service", "[Unit]; PartOf=app.target"),
            ("db.service", ""),
            ("exporter.service", "[Unit]; Requires=everywhere.service docker.service"),
            ("everywhere.service", "[X-Fleet]; Global=true"),
            ("logs.service", "[X-Fleet]; MachineOf=db.service"),
            ("web.service", "[Unit]; BindsTo=db.service"),
        ];
        assert_eq!(groups(&files), ["app cache db logs web"]);
    }

    #[test]
    fn machine_of_forms_a_group_only_around_a_sticky_unit() {
        let follower = ("logs.service", "[X-Fleet]; MachineOf=db.service");
        assert_eq!(groups(&[("db.service", ""), follower]), [""; 0]);
        let units = linked(&[("db.service", "[X-Muster]; Sticky=yes"), follower]);
        assert!(units.values().all(|record| record.options.stays_with_data()));
    }

    #[test]
    fn placement_options_keep_the_parts_of_a_target_apart() {
        let files = [
            ("a.service", "[Unit]; PartOf=t.target; [X-Fleet]; MachineMetadata=role=db"),
            ("b.service", "[Unit]; PartOf=t.target; [X-Fleet]; MachineMetadata=role=web"),
            ("c@.service", "[Unit]; PartOf=t.target; [X-Muster]; Replicas=2; MaxPerMachine=1"),
            ("t.target", ""),
        ];
        assert_eq!(groups(&files), ["a t"]);
    }

    #[test]
    fn each_replica_forms_a_group_with_the_same_instance_of_another_template() {
        let files = [
            ("db@.service", "[X-Muster]; Replicas=2"),
            ("web@.service", "[Unit]; Requires=db@%i.service; [X-Muster]; Replicas=2"),
        ];
        assert_eq!(groups(&files), ["db@1 web@1", "db@2 web@2"]);
    }

    #[test]
    fn a_handler_is_found_by_its_name_or_its_template() {
        let backup = "[Unit]; OnFailure=mail@%n.service page.service local.service";
        let units = linked(&[("backup.service", backup), ("mail@.service", ""), ("page.service", "")]);
        let options = &units.values().next().unwrap().options;
        assert_eq!(
            options.loaded_handlers.iter().map(UnitName::as_str).collect::<Vec<_>>(),
            ["mail@.service", "page.service"]
        );
        assert_eq!(options.group, None);
    }
}
