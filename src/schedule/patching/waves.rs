//! Divides the machines that have updates into waves.
//!
//! The update of a service must soak on one machine before a second gets it. No package manager knows which packages a service
//! depends on, so an update counts as a service's if most machines that run the service get it. Those machines form a *trial
//! group*, of which one goes first. A library or an interpreter so counts for every service, and a tool on a few machines for none.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::MachineId;
use muster_model::records::patch::{FrozenPackages, PENDING_UPDATES, PatchExclusion, RolloutProgress};

#[derive(Clone, Debug)]
pub(crate) struct WaveCandidate {
    pub id: MachineId,
    pub platform: String,
    pub packages: FrozenPackages,
    /// Whether the machine has the metadata of `--canary`.
    pub is_selected: bool,
    pub runs_units: bool,
    pub has_adopted_units: bool,
    /// The services of the host that run.
    pub services: BTreeSet<String>,
    pub has_broken_units: bool,
    pub keeps_updates_back: bool,
    pub owes_reboot: bool,
    pub is_store_member: bool,
}

/// Fills in the waves, and holds each machine that would install another version than one before it, or on
/// schedule a version that has stopped a rollout.
pub(crate) fn assign_waves(progress: &mut RolloutProgress, mut candidates: Vec<WaveCandidate>) {
    candidates.retain(|candidate| !progress.excluded.contains_key(&candidate.id));
    let incomplete = candidates.iter().filter(|candidate| candidate.keeps_updates_back);
    progress.kept_back = incomplete.map(|candidate| candidate.id.clone()).collect();
    candidates.retain(|candidate| candidate.owes_reboot || !candidate.packages.is_empty());
    // The versions of the machine that goes first count, so the order is settled before any machine is held.
    let groups = trial_groups(&candidates);
    let mut ranked = Vec::from_iter(candidates.into_iter().zip(groups));
    ranked.sort_by_key(|(it, groups)| {
        let preference = (!it.is_selected, it.has_broken_units, !it.runs_units);
        (
            preference,
            Reverse(groups.len()),
            !it.has_adopted_units,
            it.is_store_member,
            Reverse(it.packages.len()),
        )
    });
    let mut candidates = Vec::from_iter(ranked.into_iter().map(|(candidate, _)| candidate));
    hold_differing_machines(progress, &candidates);
    candidates.retain(|candidate| !progress.excluded.contains_key(&candidate.id));
    fill_waves(progress, &candidates);
}

fn hold_differing_machines(progress: &mut RolloutProgress, candidates: &[WaveCandidate]) {
    let mut versions: BTreeMap<&str, BTreeMap<&String, &String>> = BTreeMap::new();
    for candidate in candidates {
        let known = versions.entry(&candidate.platform).or_default();
        let updates =
            candidate.packages.iter().map(|(package, version)| (package.as_str(), version.as_str()));
        let stopped =
            updates.chain(candidate.owes_reboot.then_some(PENDING_UPDATES)).find(|(package, version)| {
                progress.order.scheduled
                    && progress.stopped_versions.contains(&format!("{package} {version}"))
            });
        let stopped = stopped.map(|(package, version)| PatchExclusion::Held {
            package: package.into(),
            version: version.into(),
            expected: String::new(),
        });
        let difference = candidate.packages.iter().find_map(|(package, version)| {
            let expected = known.get(package).filter(|expected| **expected != version)?.to_string();
            Some(PatchExclusion::Held { package: package.clone(), version: version.clone(), expected })
        });
        match stopped.or(difference) {
            Some(held) => drop(progress.excluded.insert(candidate.id.clone(), held)),
            None => known.extend(&candidate.packages),
        }
    }
}

/// Returns the numbers of each candidate's trial groups.
fn trial_groups(candidates: &[WaveCandidate]) -> Vec<BTreeSet<usize>> {
    // Most services and packages are on the same machines, so only the distinct sets of machines are compared.
    let machine_sets = |names: fn(&WaveCandidate) -> Vec<&str>| {
        let mut sets = BTreeMap::<_, Vec<usize>>::new();
        for (index, candidate) in candidates.iter().enumerate() {
            for name in names(candidate) {
                sets.entry((&candidate.platform, name)).or_default().push(index);
            }
        }
        BTreeSet::from_iter(sets.into_values().filter(|machines| machines.len() > 1))
    };
    let updates = machine_sets(|candidate| {
        let packages = candidate.packages.keys().map(String::as_str);
        packages.chain(candidate.owes_reboot.then_some(PENDING_UPDATES.0)).collect()
    });
    let mut groups = BTreeSet::new();
    for running in machine_sets(|candidate| candidate.services.iter().map(String::as_str).collect()) {
        for updated in &updates {
            let both =
                Vec::from_iter(running.iter().copied().filter(|index| updated.binary_search(index).is_ok()));
            groups.extend((2 * both.len() > running.len()).then_some(both));
        }
    }
    let mut by_candidate = vec![BTreeSet::new(); candidates.len()];
    for (number, group) in groups.into_iter().enumerate() {
        for index in group {
            by_candidate[index].insert(number);
        }
    }
    by_candidate
}

/// Each wave takes its canaries, and then further machines up to its size. Only with `adds_waves` does a machine wait for its
/// canary, or a canary exceed the size. `candidates` has the preferred machines first.
fn fill_waves(progress: &mut RolloutProgress, candidates: &[WaveCandidate]) {
    let total = candidates.len();
    let sizes = progress.order.options.waves.iter().map(|size| size.to_count(total));
    let mut ends = sizes.chain(std::iter::repeat(total));
    let mut waiting = Vec::from_iter(candidates.iter().zip(trial_groups(candidates)));
    (progress.waves, progress.later_canaries) = Default::default();
    while !waiting.is_empty() {
        let (is_first, patched) = (progress.waves.is_empty(), total - waiting.len());
        let size = ends.find(|end| is_first || *end > patched).unwrap_or(total) - patched;
        let (mut platforms, mut tried) = (BTreeSet::new(), BTreeSet::new());
        let mut places = 0..if progress.order.options.adds_waves { total } else { size };
        let mut has_room = || places.next().is_some();
        let mut wave = Vec::from_iter(waiting.extract_if(.., |(candidate, untried)| {
            let is_canary = match is_first {
                true => platforms.insert(&candidate.platform),
                false => !untried.is_empty() && untried.is_disjoint(&tried) && has_room(),
            };
            if is_canary {
                tried.extend(untried.iter().copied());
            }
            is_canary
        }));
        if !is_first {
            progress.later_canaries.extend(wave.iter().map(|(candidate, _)| candidate.id.clone()));
        }
        // With a larger first wave, the operator has chosen to try the updates on several machines at once.
        let others = waiting.extract_if(.., |(candidate, untried)| match is_first {
            true => candidate.is_selected,
            false => untried.is_empty() || !progress.order.options.adds_waves,
        });
        wave.extend(others.take(size.saturating_sub(wave.len())));
        tried.extend(wave.iter().flat_map(|(_, groups)| groups));
        waiting.iter_mut().for_each(|(_, untried)| untried.retain(|group| !tried.contains(group)));
        progress.waves.push(wave.into_iter().map(|(candidate, _)| candidate.id.clone()).collect());
    }
}

#[cfg(test)]
mod tests {
    use muster_model::records::patch::{DesiredRolloutState, RolloutOptions, RolloutOrder, RolloutStage};

    use super::*;

    fn candidate(name: char) -> WaveCandidate {
        WaveCandidate {
            id: name.to_string().parse().unwrap(),
            platform: "debian 12".into(),
            packages: [("app".into(), "2".into())].into(),
            is_selected: true,
            runs_units: true,
            has_adopted_units: false,
            services: ["ssh".into()].into(),
            has_broken_units: false,
            keeps_updates_back: false,
            owes_reboot: false,
            is_store_member: false,
        }
    }

    /// Returns the waves of the machines `a` to `j`, and the number of held machines.
    fn waves(sizes: &str, change: impl Fn(&mut [WaveCandidate])) -> (String, usize) {
        waves_with(sizes, true, change)
    }

    fn waves_with(sizes: &str, adds_waves: bool, change: impl Fn(&mut [WaveCandidate])) -> (String, usize) {
        let mut candidates: Vec<_> = ('a'..='j').map(candidate).collect();
        change(&mut candidates);
        let options = RolloutOptions {
            waves: sizes.split(',').map(|it| it.parse().unwrap()).collect(),
            adds_waves,
            ..Default::default()
        };
        let order = RolloutOrder::new(1, jiff::Timestamp::UNIX_EPOCH, DesiredRolloutState::Running, options);
        let mut progress = RolloutProgress::new(order, None);
        assign_waves(&mut progress, candidates);
        let names = progress.waves.iter().map(|wave| wave.iter().map(MachineId::as_str).collect::<String>());
        (names.collect::<Vec<_>>().join(" "), progress.excluded.len())
    }

    #[test]
    fn given_or_stored_sizes_are_kept_although_services_lack_a_canary() {
        let stored: RolloutOptions = serde_json::from_str(r#"{"waves":[1],"soak_seconds":1}"#).unwrap();
        assert!(!stored.adds_waves && !stored.reboots_outdated);
        let pairs = |all: &mut [WaveCandidate]| {
            all.iter_mut().enumerate().for_each(|(index, it)| it.services = [(index / 2).to_string()].into());
        };
        assert_eq!(waves_with("1,100%", true, pairs).0, "a cegib dfhj");
        assert_eq!(waves_with("1,100%", false, pairs).0, "a cegibdfhj");
        assert_eq!(waves_with("1,3", false, pairs).0, "a ce gibdfhj");
    }

    #[test]
    fn sizes_are_cumulative_and_the_rest_is_a_last_wave() {
        assert_eq!(waves("1,10%,50%", |_| {}).0, "a bcde fghij");
        assert_eq!(waves("99", |all| all[0].packages.clear()).0, "bcdefghij");
        assert_eq!(waves("1", |all| all.iter_mut().for_each(|it| it.packages.clear())).0, "");
    }

    #[test]
    fn a_schedule_holds_back_a_stopped_version_until_an_operators_rollout_is_done() {
        let mut progress: Option<RolloutProgress> = None;
        let mut is_installed = |scheduled: bool, version: &str| {
            let order = RolloutOrder::new(
                1,
                jiff::Timestamp::UNIX_EPOCH,
                DesiredRolloutState::Running,
                Default::default(),
            );
            let mut next = RolloutProgress::new(RolloutOrder { scheduled, ..order }, progress.as_ref());
            next.stopped_versions.extend(progress.is_none().then(|| "app 2".into()));
            let packages = [("app".into(), version.into())].into();
            assign_waves(&mut next, vec![WaveCandidate { packages, ..candidate('a') }]);
            !progress.insert(RolloutProgress { stage: RolloutStage::Done, ..next }).waves.is_empty()
        };
        let rollouts = [(true, "2"), (true, "3"), (true, "2"), (false, "2"), (true, "2")];
        assert_eq!(
            rollouts.map(|(scheduled, version)| is_installed(scheduled, version)),
            [false, true, false, true, true]
        );
    }

    #[test]
    fn each_platform_has_a_canary_that_runs_units_and_no_member() {
        let change = |all: &mut [WaveCandidate]| {
            (all[0].runs_units, all[1].is_store_member, all[9].platform) = (false, true, "debian 13".into());
            all[9].packages.insert("app".into(), "3".into());
        };
        assert_eq!(waves("1", change), ("cj defghiba".into(), 0));
    }

    #[test]
    fn the_first_wave_is_not_filled_with_unselected_machines() {
        assert_eq!(
            waves("5", |all| all[..8].iter_mut().for_each(|it| it.is_selected = false)).0,
            "ij abcdefgh"
        );
    }

    #[test]
    fn a_machine_with_another_version_is_held() {
        assert_eq!(
            waves("1", |all| drop(all[1].packages.insert("app".into(), "3".into()))),
            ("a cdefghij".into(), 1)
        );
    }

    fn give(machines: &mut [WaveCandidate], service: &str, package: &str) {
        for machine in machines {
            machine.services.insert(service.into());
            machine.packages.insert(package.into(), "2".into());
        }
    }

    #[test]
    fn each_shared_service_gets_one_canary() {
        assert_eq!(waves("1", |all| give(&mut all[8..], "nginx", "nginx")).0, "i jabcdefgh");
        let roles = |all: &mut [WaveCandidate]| {
            give(&mut all[..2], "postgres", "app");
            give(&mut all[2..5], "nginx", "app");
            give(&mut all[5..8], "postfix", "app");
        };
        assert_eq!(waves("1,10%,100%", roles).0, "a cfbij degh");
        assert_eq!(waves("100%", roles).0, "abcdefghij");
    }

    #[test]
    fn a_tool_or_a_service_of_one_machine_needs_no_canary() {
        let change = |all: &mut [WaveCandidate]| {
            give(&mut all[..3], "ssh", "vim");
            give(&mut all[3..6], "ssh", "nano");
            give(&mut all[9..], "postgres", "postgres");
        };
        assert_eq!(waves("1", change).0.split(' ').count(), 2);
    }

    #[test]
    fn no_two_machines_get_the_untried_update_of_a_service() {
        // Each machine of four runs any of two services, and gets any of two updates.
        for bits in 0..1_u32 << 16 {
            let has = |machine: usize, feature: usize| bits >> (4 * machine + feature) & 1 == 1;
            let candidates = ('a'..='d').enumerate().map(|(machine, name)| WaveCandidate {
                services: (0..2).filter(|it| has(machine, *it)).map(|it| it.to_string()).collect(),
                packages: has(machine, 2).then(|| ("app".into(), "2".into())).into_iter().collect(),
                owes_reboot: has(machine, 3),
                ..candidate(name)
            });
            let order = RolloutOrder::new(
                1,
                jiff::Timestamp::UNIX_EPOCH,
                DesiredRolloutState::Running,
                Default::default(),
            );
            let mut progress = RolloutProgress::new(order, None);
            assign_waves(&mut progress, candidates.collect());
            let wave_of = |machine: usize| {
                progress
                    .waves
                    .iter()
                    .position(|wave| wave.iter().any(|id| id.as_str() == &"abcd"[machine..=machine]))
            };
            assert!((0..4).all(|machine| wave_of(machine).is_some() == (has(machine, 2) || has(machine, 3))));
            for (service, update) in [(0, 2), (0, 3), (1, 2), (1, 3)] {
                let running = Vec::from_iter((0..4).filter(|it| has(*it, service) && wave_of(*it).is_some()));
                let mut waves =
                    Vec::from_iter(running.iter().filter(|it| has(**it, update)).map(|it| wave_of(*it)));
                waves.sort();
                if waves.len() > 1 && 2 * waves.len() > running.len() {
                    assert_ne!(waves[0], waves[1], "{bits:016b}: {:?}", progress.waves);
                }
            }
        }
    }
}
