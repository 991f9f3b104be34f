//! The checks at submit for units that follow keys, heartbeats or other units.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use muster_base::ids::UnitName;
use muster_base::util::collect::CollectMap;
use muster_client::{Client, ClientError};
use muster_cluster::{ClusterView, Snapshot, expand_units};
use muster_model::options::conditions::{
    ConditionOptions, ConditionSubject, CopySpecifiers, MAX_KEY_WATCHES, grant_command, watch_root,
};
use muster_model::providers::Providers;
use muster_model::records::unit::UnitRecord;
use muster_model::tree::DirectoryTree;
use muster_model::{
    HEARTBEATS_DIR, MACHINE_SETTINGS_DIR, MACHINES_DIR, PLACEMENTS_DIR, UNITS_DIR, timer_services,
};
use muster_schedule::conditions::{ConditionFacts, KeyValues, ReportTrust};

use super::error::OpsError;

/// Units with the records that a plan gives them.
pub(crate) type SubmittedUnits<'a> = [(&'a UnitName, &'a UnitRecord)];

/// Refuses cycles. Returns warnings about unknown names and missing rights.
pub(crate) async fn check_conditions(
    client: &Client,
    submitted: &SubmittedUnits<'_>,
) -> Result<Vec<String>, OpsError> {
    let Some((first, _)) = with_conditions(submitted).next() else { return Ok(Vec::new()) };
    let outlook = match Outlook::load(client, submitted).await {
        Err(error) if error.is_denied() => {
            return Ok(vec![format!("cannot check the conditions of {first}: {error}")]);
        }
        outlook => outlook?,
    };
    let mut warnings = outlook.check(submitted)?;
    let paths = with_conditions(submitted)
        .flat_map(|(unit, it)| it.key_paths().map(move |path| (watch_root(path), (unit, path))));
    for (root, (unit, path)) in paths.collect_map() {
        if client.may_machines_watch(root).await? == Some(false) {
            warnings.push(format!(
                "{unit} cannot start until machines may read {path}; run `{}`",
                grant_command(path)
            ));
        }
    }
    Ok(warnings)
}

/// Returns a note for a dry run about each unit that would wait. If that cannot be told, it lists the options.
pub(crate) async fn describe_waits(
    client: &Client,
    submitted: &SubmittedUnits<'_>,
) -> Result<Vec<(UnitName, String)>, ClientError> {
    if with_conditions(submitted).next().is_none() {
        return Ok(Vec::new());
    }
    let (outlook, mut trees) = (Outlook::load(client, submitted).await?, BTreeMap::new());
    for root in
        with_conditions(submitted).flat_map(|(_, it)| it.key_paths().map(watch_root)).collect::<BTreeSet<_>>()
    {
        trees.insert(root.to_string(), client.read_keys_if_permitted(root).await?);
    }
    let facts = outlook.facts(&trees);
    let lines = with_conditions(submitted).filter_map(|(unit, options)| {
        let (condition, verdict) = facts.start_blocker(options, &CopySpecifiers::without_machine(unit))?;
        let is_per_copy = condition.has_specifier("Hm")
            || unit.is_template() && options.start_conditions().any(|it| it.has_specifier("inN"));
        Some((
            unit.clone(),
            match verdict.holds.is_none() || is_per_copy {
                true => format!("depends on {}", options.to_unit_file_lines().join(", ")),
                false => format!("waits for {condition} ({})", verdict.reason),
            },
        ))
    });
    Ok(lines.collect())
}

/// Returns for each unit the length of the longest chain of submitted units that its conditions name. Writing the units in
/// that order keeps a migration's previous run from counting for a new file that waits for it.
/// A service also starts before its standby.
pub(crate) fn dependency_depths<'a>(submitted: &SubmittedUnits<'a>) -> BTreeMap<&'a UnitName, usize> {
    let providers = Providers::new(submitted.iter().copied());
    let mut remaining: BTreeMap<_, Vec<_>> = with_conditions(submitted)
        .map(|(unit, options)| {
            (
                unit,
                options
                    .start_conditions()
                    .flat_map(|it| providers.of(&it.expand(&CopySpecifiers::without_machine(unit)).subject))
                    .filter(|it| *it != unit)
                    .collect(),
            )
        })
        .collect_map();
    let mut depths: BTreeMap<_, _> = submitted.iter().map(|(unit, _)| (*unit, 0)).collect_map();
    remaining.retain(|_, needed| !needed.is_empty());
    for depth in 1..=remaining.len() {
        let names: BTreeSet<_> = remaining.keys().copied().collect();
        depths.extend(names.iter().map(|unit| (*unit, depth)));
        remaining.retain(|_, needed| needed.iter().any(|it| names.contains(it)));
    }
    depths
}

fn with_conditions<'a>(
    units: &SubmittedUnits<'a>,
) -> impl Iterator<Item = (&'a UnitName, &'a ConditionOptions)> {
    units.iter().filter_map(|(unit, record)| Some((*unit, record.options.conditions.as_deref()?)))
}

/// Returns the subjects that must be present for `unit` to start.
fn required_subjects(unit: &UnitName, options: &ConditionOptions) -> impl Iterator<Item = ConditionSubject> {
    let required = options.start_conditions().filter(|it| !it.is_negated);
    required.map(|it| it.expand(&CopySpecifiers::without_machine(unit)).subject)
}

/// The cluster as it would be with the submitted units.
struct Outlook {
    cluster: ClusterView,
}

impl Outlook {
    async fn load(client: &Client, submitted: &SubmittedUnits<'_>) -> Result<Self, ClientError> {
        let directories = [UNITS_DIR, PLACEMENTS_DIR, MACHINE_SETTINGS_DIR, MACHINES_DIR, HEARTBEATS_DIR];
        let snapshot = Snapshot::load(client, &directories).await?;
        let mut units = snapshot.units.to_map();
        units.extend(submitted.iter().map(|(unit, record)| ((*unit).clone(), (*record).clone())));
        // Replicas end up with their template's newest file.
        units.values_mut().for_each(|record| record.update = None);
        expand_units(&mut units, &BTreeMap::new(), &BTreeMap::new());
        Ok(Self { cluster: ClusterView { units, ..ClusterView::new(snapshot) } })
    }

    fn facts<'a>(&'a self, keys: &'a BTreeMap<String, Option<DirectoryTree>>) -> ConditionFacts<'a> {
        ConditionFacts::new(&self.cluster, ReportTrust::Complete, KeyValues::default().with(keys))
    }

    fn check(&self, submitted: &SubmittedUnits<'_>) -> Result<Vec<String>, OpsError> {
        let (units, no_keys) = (&self.cluster.units, BTreeMap::new());
        let (facts, providers, timers) =
            (self.facts(&no_keys), Providers::new(units), timer_services::timers_by_service(units));
        let all_paths = units.values().flat_map(|it| &it.options.conditions).flat_map(|it| it.key_paths());
        let watches = all_paths.map(watch_root).collect::<BTreeSet<_>>().len();
        let mut warnings = Vec::new();
        for (unit, options) in with_conditions(submitted) {
            let refuse = |reason: String| Err(OpsError::refused(unit, reason));
            if watches > MAX_KEY_WATCHES && options.key_paths().next().is_some() {
                return refuse(format!(
                    "units would follow more than {MAX_KEY_WATCHES} keys; keys below /muster/flags count as one"
                ));
            }
            if let Some(cycle) =
                self.find_cycle(&providers, unit).or_else(|| self.find_mutual_stop(&providers, unit))
            {
                return refuse(format!("the conditions form a cycle: {}", cycle.join(" -> ")));
            }
            let named = options
                .start_conditions()
                .filter(|it| !it.has_specifier(if unit.is_template() { "HminN" } else { "Hm" }));
            for condition in named.map(|it| it.expand(&CopySpecifiers::without_machine(unit))) {
                if !facts.is_known(&condition.subject) {
                    warnings.push(format!(
                        "{unit}: {condition} names nothing that the cluster knows yet; check the spelling"
                    ));
                }
            }
            if let Some(timer) = timers.get(unit).filter(|_| options.start_conditions().next().is_some()) {
                return refuse(format!(
                    "{timer} would start it regardless of its conditions; move them to the timer"
                ));
            }
        }
        Ok(warnings)
    }

    /// Returns a unit that would stop itself, or two that would keep starting together and stopping each other.
    fn find_mutual_stop<'a>(&self, providers: &Providers<'a>, start: &'a UnitName) -> Option<Vec<&'a str>> {
        let stoppers = |unit: &UnitName| -> Vec<&'a UnitName> {
            let options = self.cluster.units.get(unit).and_then(|it| it.options.conditions.as_deref());
            let negated = options.into_iter().flat_map(|it| &it.run_while).filter(|it| it.is_negated);
            let subjects = negated.map(|it| it.expand(&CopySpecifiers::without_machine(unit)).subject);
            // With a tag or a count, one sender need not make the heartbeat present.
            let is_partial = |it: &ConditionSubject| matches!(it, ConditionSubject::Heartbeat { name, min_count } if *min_count > 1 || name.contains('.'));
            subjects.filter(|it| !is_partial(it)).flat_map(|it| providers.of(&it)).collect()
        };
        let other = stoppers(start).into_iter().find(|other| stoppers(other).contains(&start))?;
        Some(
            [start, other, start][usize::from(other == start)..]
                .iter()
                .map(|it| UnitName::as_str(it))
                .collect(),
        )
    }

    /// Returns a chain of conditions from `start` back to itself that no unit outside the chain can fulfil.
    fn find_cycle<'a>(&'a self, providers: &Providers<'a>, start: &'a UnitName) -> Option<Vec<&'a str>> {
        let needs = |unit: &'a UnitName| -> Vec<Vec<&'a UnitName>> {
            let options = self.cluster.units.get(unit).and_then(|it| it.options.conditions.as_deref());
            let subjects = options.into_iter().flat_map(|it| required_subjects(unit, it));
            subjects.map(|it| providers.of(&it)).filter(|it| !it.is_empty()).collect()
        };
        let (mut stuck, mut queue) = (BTreeMap::new(), VecDeque::from([start]));
        while let Some(unit) = queue.pop_front() {
            stuck.entry(unit).or_insert_with(|| {
                let alternatives = needs(unit);
                queue.extend(alternatives.iter().flatten());
                alternatives
            });
        }
        loop {
            let names: BTreeSet<_> = stuck.keys().copied().collect();
            stuck
                .values_mut()
                .for_each(|needs| needs.retain(|any_of| any_of.iter().all(|it| names.contains(it))));
            stuck.retain(|_, needs| !needs.is_empty());
            if stuck.len() == names.len() {
                break;
            }
        }
        let mut chain = vec![start];
        loop {
            let next = *stuck.get(chain.last()?)?.first()?.first()?;
            if let Some(first) = chain.iter().position(|it| *it == next) {
                return Some(chain[first..].iter().chain([&next]).map(|it| it.as_str()).collect());
            }
            chain.push(next);
        }
    }
}
