//! Tells which records a reader needs that is interested in a few units. Does no I/O.

use std::collections::BTreeSet;

use muster_base::ids::{MachineId, UnitName};
use muster_model::options::conditions::{ConditionSubject, CopySpecifiers};
use muster_model::providers::tags_and_services;
use muster_model::records::budget::Budget;
use muster_model::records::expectation::EXPECTED_DIR;
use muster_model::records::unit::UnitRecord;
use muster_model::tree::MAX_CONTAINS_BYTES;
use muster_model::{ASSIGNMENTS_DIR, HEARTBEATS_DIR, MACHINES_DIR, PLACEMENTS_DIR, UNITS_DIR};

use crate::Snapshot;

/// The directories that grow with the units. Each of their records names its units in its key or value.
const DIRECTORIES_OF_UNITS: [&str; 6] =
    [UNITS_DIR, PLACEMENTS_DIR, MACHINES_DIR, ASSIGNMENTS_DIR, HEARTBEATS_DIR, EXPECTED_DIR];

/// The end of the key of a machine's info record.
pub(crate) const MACHINE_INFO: &str = "/info";

/// The units that a reader asks about. It also gets the units that those depend on or are tied to, and all machines.
/// Other units may be missing or incomplete, so a plan needs [`Scope::Everything`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scope {
    Everything,
    /// The units with one of these texts in their name or record.
    Mentioning(BTreeSet<String>),
    /// No units and no machines, but the heartbeats and expectations whose names begin with this text.
    Heartbeats(String),
}

impl Scope {
    /// No units.
    pub const MACHINES: Self = Self::Mentioning(BTreeSet::new());

    /// A template comes with its instances.
    pub fn units<'a>(units: impl IntoIterator<Item = &'a UnitName>) -> Self {
        Self::MACHINES.with(units.into_iter().flat_map(texts_of_unit))
    }

    /// The units and heartbeats whose names contain `name`.
    pub fn name(name: &str) -> Self {
        let template = name.split_once('@').map(|(prefix, _)| searchable(&format!("{prefix}@.")));
        Self::MACHINES
            .with(template.into_iter().chain([searchable(name.strip_suffix(".service").unwrap_or(name))]))
    }

    /// The heartbeats and expectations of the service or instance `name`, or all.
    pub fn heartbeats(name: Option<&str>) -> Self {
        let short = name.unwrap_or_default().trim_end_matches(".service").trim_end_matches('@');
        Self::Heartbeats(if searchable(short) == short { short.into() } else { String::new() })
    }

    /// The records of a machine, and those that name it.
    pub fn machines<'a>(ids: impl IntoIterator<Item = &'a MachineId>) -> Self {
        Self::MACHINES.with(ids.into_iter().map(|id| searchable(id.as_str())))
    }

    /// A machine has the claims of the global units that fit it, even before the scheduler has assigned them.
    pub fn with_global_units(self) -> Self {
        self.with(["\"global\":true".into()])
    }

    /// The units whose names match one of these wildcard patterns.
    pub fn patterns<'a>(patterns: impl IntoIterator<Item = &'a String>) -> Self {
        Self::MACHINES.with(patterns.into_iter().map(|it| text_of_pattern(it)))
    }

    /// The states of the copies that were modified on their machines.
    pub fn drifted_copies() -> Self {
        Self::MACHINES.with(["\"drift\"".into()])
    }

    pub fn users_of_secrets() -> Self {
        Self::MACHINES.with(["\"secrets\"".into()])
    }

    pub fn members_of_budgets(budgets: &[(String, Budget)]) -> Self {
        let patterns = budgets.iter().flat_map(|(_, budget)| &budget.units);
        let named = budgets.iter().map(|(name, _)| format!("\"{name}\""));
        Self::MACHINES.with(patterns.map(|it| text_of_pattern(it)).chain(named).chain(["/adopted/".into()]))
    }

    fn with(self, more: impl IntoIterator<Item = String>) -> Self {
        let Self::Mentioning(mut texts) = self else { return self };
        let mut bytes = MACHINE_INFO.len() + texts.iter().map(|text| 1 + text.len()).sum::<usize>();
        for text in more {
            if !texts.iter().any(|known| text.contains(known.as_str())) {
                bytes += 1 + text.len();
                if text.is_empty() || bytes > MAX_CONTAINS_BYTES {
                    return Self::Everything;
                }
                texts.insert(text);
            }
        }
        Self::Mentioning(texts)
    }

    /// Adds the units whose placements, states or assignments are in `found`.
    pub(crate) fn with_units_of_copies(self, found: &Snapshot) -> Self {
        let copies = found.states.names().chain(found.assignments.names()).map(|(unit, _)| unit);
        self.with(found.placements.names().chain(copies).flat_map(texts_of_unit))
    }

    /// Adds the units in `found`, which are those that this scope selects, and what their records refer to.
    pub(crate) fn widened(&self, found: &Snapshot) -> Self {
        let references = found.units.all_valid().flat_map(|(unit, record)| texts_of_references(unit, record));
        self.clone().with(found.units.names().flat_map(texts_of_unit).chain(references))
    }

    /// Returns the texts that select the records in `directory`; none if all are needed.
    pub(crate) fn texts_for(&self, directory: &str) -> Vec<String> {
        match self {
            Self::Mentioning(texts) if DIRECTORIES_OF_UNITS.contains(&directory) => {
                texts.iter().cloned().chain([MACHINE_INFO.into()]).collect()
            }
            Self::Heartbeats(start) if DIRECTORIES_OF_UNITS.contains(&directory) => {
                ["beats", "expected", ".receipts"].map(|parent| format!("{parent}/{start}")).into()
            }
            _ => Vec::new(),
        }
    }
}

/// Returns a text that the name of every unit contains that matches the wildcard `pattern`, and that of its template.
pub fn text_of_pattern(pattern: &str) -> String {
    let start = pattern.split(['*', '?', '[', '\\']).next().unwrap_or_default();
    searchable(start.split_inclusive('@').next().unwrap_or_default())
}

/// Returns the longest part of `name` that no key and no JSON escapes.
fn searchable(name: &str) -> String {
    let is_escaped = |character: char| !character.is_ascii_alphanumeric() && !":-_.@".contains(character);
    name.trim_start_matches(['.', '_'])
        .split(is_escaped)
        .max_by_key(|part| part.len())
        .unwrap_or_default()
        .into()
}

/// These texts also select the records that refer to the unit.
fn texts_of_unit(unit: &UnitName) -> Vec<String> {
    match unit.is_template() {
        true => vec![searchable(&format!("{}@", unit.prefix()))],
        false => [Some(unit), unit.template().as_ref()]
            .into_iter()
            .flatten()
            .map(|it| searchable(it.as_str()))
            .collect(),
    }
}

/// These texts select only keys where they can, since most units name the same units of their hosts.
fn texts_of_references(unit: &UnitName, record: &UnitRecord) -> Vec<String> {
    let earlier = record.update.iter().flat_map(|update| &update.previous).map(|version| &version.options);
    let (mut units, mut texts) = (Vec::from_iter(record.service_template.clone()), Vec::new());
    for options in earlier.chain([&record.options]) {
        units.extend(options.linked_units().chain(&options.job.service).cloned());
        for condition in options.conditions.iter().flat_map(|it| it.start_conditions()) {
            match condition.expand(&CopySpecifiers::without_machine(unit)).subject {
                ConditionSubject::Key { .. } => {}
                ConditionSubject::Unit(name) => units.extend(name.parse().ok()),
                ConditionSubject::Heartbeat { name, .. } => {
                    let prefix =
                        |(_, service): (_, &str)| searchable(service.split('@').next().unwrap_or_default());
                    texts.extend(tags_and_services(&name).map(prefix));
                }
            }
        }
    }
    for unit in units {
        let as_key = |text: String| if text.starts_with(unit.prefix()) { format!("/{text}") } else { text };
        texts.extend(texts_of_unit(&unit).into_iter().map(as_key));
    }
    texts
}

#[cfg(test)]
mod tests {
    use muster_model::options::UnitOptions;
    use muster_model::unit_record_key;
    use proptest::prelude::*;

    use super::*;
    use crate::ClusterView;

    const NAMES: [&str; 12] = [
        "a.service",
        "a.timer",
        "b.service",
        "ab.service",
        "_c.service",
        r"d\x2de.service",
        "f@.service",
        "f@1.service",
        "g@.service",
        "g@7.service",
        "h@1.service",
        "h@2.service",
    ];

    fn record(name: &str, text: &str) -> Option<(String, String)> {
        let unit: UnitName = name.parse().unwrap();
        let options = UnitOptions::parse(&unit, text).ok()?;
        let record =
            serde_json::json!({"hash": "h", "options": options, "desired": "launched", "generation": 1});
        Some((unit_record_key(&unit), record.to_string()))
    }

    /// Reads as a store that filters would answer.
    fn read(records: &[(String, String)], mut scope: Scope) -> ClusterView {
        loop {
            let texts = scope.texts_for(UNITS_DIR);
            let is_selected = |(key, value): &(String, String)| {
                texts.is_empty() || texts.iter().any(|it| key.contains(it) || value.contains(it))
            };
            let found = Snapshot::from_values(records.iter().filter(|it| is_selected(it)).cloned());
            let wider = scope.widened(&found);
            if std::mem::replace(&mut scope, wider) == scope {
                return ClusterView::new(found);
            }
        }
    }

    fn names(view: &ClusterView) -> Vec<&str> {
        view.units.keys().map(UnitName::as_str).collect()
    }

    fn file() -> impl Strategy<Value = String> {
        let other = prop::sample::select(&NAMES[..]).prop_map(|name| name.replace("@.", "@%i."));
        let option = prop::sample::select(
            &["[Unit]\nRequires", "[Unit]\nWants", "[Unit]\nOnFailure", "[X-Fleet]\nMachineOf"][..],
        );
        let link = (option, other).prop_map(|(option, other)| format!("{option}={other}\n"));
        let own = prop::sample::select(&["", "", "[X-Muster]\nReplicas=2\n", "[X-Muster]\nSticky=yes\n"][..]);
        (prop::option::weighted(0.4, link), own).prop_map(|(link, own)| link.unwrap_or_default() + own)
    }

    proptest! {
        #[test]
        fn a_unit_is_derived_as_in_the_whole_cluster(files in prop::collection::vec(prop::option::weighted(0.8, file()), NAMES.len())) {
            let records = Vec::from_iter(NAMES.iter().zip(&files).filter_map(|(name, text)| record(name, text.as_ref()?)));
            let whole = read(&records, Scope::Everything);
            for (unit, record) in &whole.units {
                let part = read(&records, Scope::units([unit]));
                prop_assert_eq!(part.units.get(unit), Some(record), "{}", unit);
                prop_assert_eq!(part.timers_by_service.get(unit), whole.timers_by_service.get(unit));
            }
        }
    }

    #[test]
    fn a_unit_of_the_host_does_not_connect_the_units_that_want_it() {
        let text = "[Unit]\nWants=network-online.target\n";
        let records =
            ["one.service", "web@1.service", "web@2.service"].map(|name| record(name, text).unwrap());
        assert_eq!(
            names(&read(&records, Scope::units([&"web@1.service".parse().unwrap()]))),
            ["web@1.service"]
        );
        assert_eq!(names(&read(&records, Scope::MACHINES)), [""; 0]);
    }

    #[test]
    fn a_waiting_unit_comes_with_those_that_it_waits_for() {
        let records = [
            record("app.service", "[X-Muster]\nWaitFor=heartbeat:sql\n").unwrap(),
            record("db.service", "[X-Muster]\nHeartbeat=sql\nWaitFor=unit:disk.service\n").unwrap(),
            record("disk.service", "").unwrap(),
            record("other.service", "").unwrap(),
        ];
        assert_eq!(names(&read(&records, Scope::name("app"))), ["app.service", "db.service", "disk.service"]);
    }

    #[test]
    fn a_pattern_selects_its_units_and_their_template() {
        let texts = ["web@1*", "web-?.service", "*.timer", "db.service"].map(text_of_pattern);
        assert_eq!(texts, ["web@", "web-", "", "db.service"]);
        assert_eq!(Scope::MACHINES.with([String::new()]), Scope::Everything);
        assert_eq!(
            Scope::MACHINES.with((0..MAX_CONTAINS_BYTES).map(|it| format!("<{it}>"))),
            Scope::Everything
        );
    }
}
