//! Divides the machines that have updates into waves.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::{MachineId, UnitName};
use muster_model::records::patch::{FrozenPackages, PatchExclusion, RolloutProgress};

#[derive(Clone, Debug)]
pub(crate) struct WaveCandidate {
    pub id: MachineId,
    pub platform: String,
    pub packages: FrozenPackages,
    /// Whether the machine has the metadata of `--canary`.
    pub is_selected: bool,
    pub runs_units: bool,
    pub adopted: BTreeSet<UnitName>,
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
    candidates.sort_by_key(|it| {
        (!it.is_selected, it.has_broken_units, !it.runs_units, it.is_store_member, Reverse(it.packages.len()))
    });
    let mut versions: BTreeMap<&str, BTreeMap<&String, &String>> = BTreeMap::new();
    let (mut canaries, mut others) = (Vec::new(), Vec::new());
    for candidate in &candidates {
        let known = versions.entry(&candidate.platform).or_default();
        let stopped = candidate.packages.iter().find(|(package, version)| {
            progress.order.scheduled && progress.stopped_versions.contains(&format!("{package} {version}"))
        });
        let stopped = stopped.map(|(package, version)| PatchExclusion::Held {
            package: package.clone(),
            version: version.clone(),
            expected: String::new(),
        });
        let difference = candidate.packages.iter().find_map(|(package, version)| {
            let expected = known.get(package).filter(|expected| **expected != version)?.to_string();
            Some(PatchExclusion::Held { package: package.clone(), version: version.clone(), expected })
        });
        if let Some(held) = stopped.or(difference) {
            progress.excluded.insert(candidate.id.clone(), held);
            continue;
        }
        let list = if known.is_empty() || has_untried_service(candidate, &canaries) {
            &mut canaries
        } else {
            &mut others
        };
        list.push(candidate);
        known.extend(&candidate.packages);
    }
    let (min_first, max_first) =
        (canaries.len(), canaries.len() + others.iter().filter(|it| it.is_selected).count());
    let machines: Vec<MachineId> = canaries.iter().chain(&others).map(|it| it.id.clone()).collect();
    let total = machines.len();
    let ends = progress.order.options.waves.iter().map(|size| size.to_count(total).min(total)).chain([total]);
    let mut start = 0;
    progress.waves.clear();
    for end in ends {
        let end = if start == 0 { end.clamp(min_first, max_first) } else { end };
        if end > start {
            progress.waves.push(machines[start..end].to_vec());
            start = end;
        }
    }
}

/// Returns whether a machine has both an adopted unit and an update that no canary of its platform has.
fn has_untried_service(candidate: &WaveCandidate, canaries: &[&WaveCandidate]) -> bool {
    let peers = || canaries.iter().filter(|canary| canary.platform == candidate.platform);
    candidate.is_selected
        && candidate.adopted.iter().any(|unit| peers().all(|canary| !canary.adopted.contains(unit)))
        && candidate
            .packages
            .keys()
            .any(|package| peers().all(|canary| !canary.packages.contains_key(package)))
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
            adopted: BTreeSet::new(),
            has_broken_units: false,
            keeps_updates_back: false,
            owes_reboot: false,
            is_store_member: false,
        }
    }

    /// Returns the waves of the machines `a` to `j`, and the number of held machines.
    fn waves(sizes: &str, change: impl Fn(&mut [WaveCandidate])) -> (String, usize) {
        let mut candidates: Vec<_> = ('a'..='j').map(candidate).collect();
        change(&mut candidates);
        let options = RolloutOptions {
            waves: sizes.split(',').map(|it| it.parse().unwrap()).collect(),
            ..Default::default()
        };
        let order = RolloutOrder::new(1, jiff::Timestamp::UNIX_EPOCH, DesiredRolloutState::Running, options);
        let mut progress = RolloutProgress::new(order, None);
        assign_waves(&mut progress, candidates);
        let names = progress.waves.iter().map(|wave| wave.iter().map(MachineId::as_str).collect::<String>());
        (names.collect::<Vec<_>>().join(" "), progress.excluded.len())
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

    #[test]
    fn an_adopted_service_with_its_own_update_gets_one_canary() {
        let change = |all: &mut [WaveCandidate]| {
            for machine in &mut all[8..] {
                (machine.adopted, machine.packages) =
                    (["nsd.service".parse().unwrap()].into(), [("nsd".into(), "2".into())].into());
            }
        };
        assert_eq!(waves("1", change).0, "ai bcdefghj");
    }
}
