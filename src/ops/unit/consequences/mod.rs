//! Finds what a plan costs beyond its own units: data that it separates from a unit, other units that it breaks, and services
//! that it takes down.

mod data;

use std::collections::{BTreeMap, BTreeSet};

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::collect::CollectMap;
use muster_base::util::text::abridged_list;
use muster_client::Client;
use muster_cluster::view::placement_notes::split_networks;
use muster_cluster::{ClusterView, Directories, Snapshot};
use muster_model::groups::with_dependents;
use muster_model::homes::MOVES_DIR;
use muster_model::records::unit::{DesiredUnitState, UnitRecord};
use muster_model::withdrawal::PlannedStepKind;
use muster_schedule::disruption::{PlannedStep, ServiceGate};

use self::data::{drops_location, may_change_data, may_change_group};
use super::admission::ChangeOrigin;
use super::change::{UnitCommand, UnitEffect, simulate_effects};
use super::dropped_ports::dropped_port_notes;
use crate::OpsError;

#[derive(Debug, Default)]
pub struct Consequences {
    /// Each text follows the name of its unit.
    pub notes: Vec<(UnitName, String)>,
    /// The units that may start away from their newest data.
    pub empty_starts: Vec<UnitName>,
    /// The plan may cause such a start, but the user may not read the homes or the requests to move.
    pub is_data_unchecked: bool,
    /// The services and units that clients lose, although the user has not asked to stop them.
    pub(crate) outages: BTreeSet<String>,
    other_questions: Vec<String>,
    /// Why a group could not run after the plan.
    split_group: Option<String>,
}

/// Returns the question before `units` start away from their data.
pub fn empty_start_question(units: &[UnitName]) -> Option<String> {
    let names = Vec::from_iter(BTreeSet::from_iter(units.iter().map(UnitName::as_str))).join(", ");
    (!units.is_empty()).then(|| format!("Start {names} without its newest data?"))
}

impl Consequences {
    pub(crate) async fn read(
        client: &Client,
        effects: &[UnitEffect],
        caller: &ChangeOrigin,
    ) -> Result<Self, OpsError> {
        let mut found = Self::read_from_cluster(client, effects, caller).await?;
        if let Some(reason) = found.split_group {
            return Err(OpsError::Refused(reason));
        }
        for (unit, text) in dropped_port_notes(client, effects).await? {
            found.other_questions.push(format!("Announce {unit} without a port?"));
            found.notes.push((unit, text));
        }
        for effect in effects.iter().filter(|effect| effect.drops_replicas()) {
            let (unit, count) = (&effect.change.unit, effect.surplus.len());
            found.notes.push((
                unit.clone(),
                format!("no longer has Replicas=, which removes its {count} replica(s)"),
            ));
            found.outages.insert(unit.to_string());
        }
        Ok(found)
    }

    pub(super) fn questions(&self) -> impl Iterator<Item = String> {
        let names = abridged_list(self.outages.iter().map(String::as_str));
        let outage = (!names.is_empty()).then(|| format!("Leave {names} without a serving copy?"));
        empty_start_question(&self.empty_starts).into_iter().chain(outage).chain(self.other_questions.clone())
    }

    async fn read_from_cluster(
        client: &Client,
        effects: &[UnitEffect],
        caller: &ChangeOrigin,
    ) -> Result<Self, OpsError> {
        let matters = |effect: &UnitEffect| {
            let is_sticky = effect.before.iter().chain(&effect.after).any(|it| it.options.is_sticky());
            let has_heartbeat = effect.before.as_ref().is_some_and(|record| record.options.has_heartbeat);
            is_removal(effect)
                || is_sticky && effect.new_file().is_some()
                || has_heartbeat && interrupted_copies(effect).next().is_some()
                || abandoned_service(effect).is_some()
                || restarts_at_once(effect)
                || !effect.surplus.is_empty()
                || may_change_data(effect)
                || new_networks(effect).next().is_some()
        };
        // The scheduler changes a home before it deletes the request, so this order of reads misses no move.
        let moves = match effects.iter().any(may_change_group) {
            true => read_requested_moves(client).await?,
            false => Some(BTreeMap::new()),
        };
        let is_data_unchecked = moves.is_none() && effects.iter().any(may_change_data);
        let moves = moves.unwrap_or_default();
        if moves.is_empty() && !effects.iter().any(matters) {
            return Ok(Self::default());
        }
        let cluster = match ClusterView::load_for_planning(client).await {
            // The user's rights cover only some units.
            Err(error) if error.is_denied() => {
                return Ok(Self {
                    empty_starts: effects
                        .iter()
                        .filter(|it| drops_location(it))
                        .map(|it| it.change.unit.clone())
                        .collect(),
                    is_data_unchecked: effects.iter().any(may_change_data),
                    ..Self::default()
                });
            }
            cluster => ClusterView { moves, ..cluster? },
        };
        Ok(Self { is_data_unchecked, ..Self::new(&cluster, effects, caller) })
    }

    pub fn warnings(&self) -> impl Iterator<Item = String> {
        self.notes.iter().map(|(unit, text)| format!("{unit}: {text}"))
    }

    fn new(cluster: &ClusterView, effects: &[UnitEffect], caller: &ChangeOrigin) -> Self {
        let mut found = Self::default();
        found.add_data_notes(cluster, effects, &caller.retired);
        found.add_broken_dependents(cluster, effects, caller);
        found.add_split_networks(cluster, effects);
        found.add_released_units(cluster, effects);
        found.add_outages(cluster, effects);
        found.add_outages_of_dependents(cluster, effects);
        found.add_abandoned_services(cluster, effects);
        found
    }

    fn add_outages(&mut self, cluster: &ClusterView, effects: &[UnitEffect]) {
        let gate = ServiceGate::default();
        let step = PlannedStep::of_units(
            cluster,
            PlannedStepKind::Stop,
            effects.iter().flat_map(interrupted_copies),
        );
        if let Some(wait) = gate.check(cluster, &step) {
            let (unit, service) = (&wait.unit, &wait.service);
            let text = format!(
                "is the last serving copy of {service}, and stops; that leaves {} {}",
                wait.awaited, wait.state
            );
            self.notes.push((unit.clone(), text));
            self.outages.insert(wait.service);
        }
        let mut listed: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        cluster.services.iter().for_each(|(copy, service)| listed.entry(service).or_default().push(copy));
        // An operator who only stops a service knows that it will be down.
        for effect in effects {
            let (unit, is_started) =
                (&effect.change.unit, |record: &&UnitRecord| record.desired == DesiredUnitState::Launched);
            let Some(options) = effect.after.as_ref().filter(is_started).map(|record| &record.options) else {
                continue;
            };
            let service = options.heartbeat_service.as_deref().unwrap_or(unit.prefix());
            let copies = listed.remove(service).filter(|_| options.has_heartbeat).unwrap_or_default();
            if copies.len() < 2
                || !copies.iter().all(|copy| step.copies.contains(*copy))
                || self.outages.contains(service)
            {
                continue;
            }
            let count = copies.len();
            let text = format!(
                "all {count} serving copies of {service} stop together; to keep one serving, change them in turn"
            );
            self.notes.push((unit.clone(), text));
            // The copies of one unit stop together only with `Update=replace` or `--force`.
            if !copies.iter().all(|(copy, _)| effect.copies.contains(copy)) {
                self.outages.insert(service.into());
            }
        }
    }

    /// Notes the services whose copies all stop because they depend on a unit that restarts.
    fn add_outages_of_dependents(&mut self, cluster: &ClusterView, effects: &[UnitEffect]) {
        for effect in effects.iter().filter(|effect| restarts_at_once(effect)) {
            let owner = &effect.change.unit;
            let instances = cluster
                .units
                .keys()
                .filter(|unit| owner.is_template() && unit.template().as_ref() == Some(owner));
            let own = Vec::from_iter(instances.chain([owner]).cloned());
            let dependents =
                BTreeSet::from_iter(with_dependents(&cluster.units, own.clone()).split_off(own.len()));
            let (stopping, staying): (Vec<_>, Vec<_>) =
                cluster.services.iter().partition(|((unit, _), _)| dependents.contains(unit));
            for service in BTreeSet::from_iter(stopping.iter().map(|(_, service)| *service)) {
                let [stop, stay] = [&stopping, &staying]
                    .map(|copies| copies.iter().filter(|(_, name)| *name == service).count());
                if stop > 1 && stay == 0 {
                    let text =
                        format!("all {stop} serving copies of {service} depend on it and stop together");
                    self.notes.push((owner.clone(), text));
                }
            }
        }
    }

    /// Asks before a container joins a network whose other containers may run on other machines.
    fn add_split_networks(&mut self, cluster: &ClusterView, effects: &[UnitEffect]) {
        let joining = Vec::from_iter(effects.iter().filter(|effect| new_networks(effect).next().is_some()));
        if joining.is_empty() || cluster.machines.len() < 2 {
            return;
        }
        let mut after = cluster.clone();
        simulate_effects(effects, &mut after);
        for effect in joining {
            let (unit, networks) = (&effect.change.unit, Vec::from_iter(new_networks(effect)));
            for (network, others) in
                split_networks(&after.units, unit).filter(|(it, _)| networks.contains(it))
            {
                self.other_questions.push(format!(
                    "Let {unit} run apart from {others}, whose names in {network} resolve only on their own machine? \
                     Requires= would tie them."
                ));
            }
        }
    }

    /// Notes the services that lose all their copies to another heartbeat name.
    fn add_abandoned_services(&mut self, cluster: &ClusterView, effects: &[UnitEffect]) {
        for (effect, service) in
            effects.iter().filter_map(|effect| Some((effect, abandoned_service(effect)?)))
        {
            let mut copies = cluster.services.iter().filter(|(_, name)| name.as_str() == service).peekable();
            if copies.peek().is_some() && copies.all(|((unit, _), _)| effect.copies.contains(unit)) {
                let text =
                    format!("changes Heartbeat=, so the clients of the service {service} will find no copy");
                self.notes.push((effect.change.unit.clone(), text));
                self.outages.insert(service.into());
            }
        }
    }

    /// Notes the started units that require one which the plan takes off its machine, directly or through others.
    fn add_broken_dependents(
        &mut self,
        cluster: &ClusterView,
        effects: &[UnitEffect],
        caller: &ChangeOrigin,
    ) {
        let removals = effects.iter().filter(|effect| is_removal(effect));
        let mut gone: BTreeSet<&UnitName> =
            removals.flat_map(|it| it.copies.iter().chain([&it.change.unit])).collect();
        let surplus = BTreeSet::from_iter(effects.iter().flat_map(|effect| &effect.surplus));
        // The instance of a sidecar template is removed with its replica.
        let sidecars = cluster.units.iter().filter(|(unit, UnitRecord { options, .. })| {
            unit.template().is_some()
                && options.replicas.is_none()
                && options.machine_of.iter().any(|other| surplus.contains(other))
        });
        gone.extend(sidecars.map(|(unit, _)| unit).chain(surplus.iter().copied()));
        let changed: BTreeMap<_, _> = effects.iter().filter_map(UnitEffect::new_record).collect_map();
        loop {
            let started = cluster
                .units_to_schedule()
                .filter(|(unit, it)| it.desired == DesiredUnitState::Launched && !gone.contains(unit));
            let broken = Vec::from_iter(started.filter_map(|(unit, record)| {
                let options = &changed.get(unit).copied().unwrap_or(record).options;
                Some((
                    unit,
                    options.ties.requires.iter().chain(&options.machine_of).find(|it| gone.contains(it))?,
                ))
            }));
            if broken.is_empty() {
                return;
            }
            for (unit, needed) in broken {
                gone.insert(unit);
                if !(caller.is_fleet_client && cluster.units[unit].options.machine_of.contains(needed)) {
                    self.outages.insert(unit.to_string());
                }
                self.notes.push((unit.clone(), format!("stops, and cannot start again without {needed}")));
            }
        }
    }
}

/// Returns the target of each request to move a unit, or `None` if the user may not read them.
async fn read_requested_moves(client: &Client) -> Result<Option<BTreeMap<UnitName, MachineId>>, OpsError> {
    let snapshot =
        Snapshot::load_permitted(client, Directories { required: &[], optional: &[MOVES_DIR] }).await?;
    Ok(snapshot.has_loaded(MOVES_DIR).then(|| ClusterView::new(snapshot).moves))
}

/// Returns the copies that a change stops or restarts at once.
fn interrupted_copies(effect: &UnitEffect) -> impl Iterator<Item = &UnitName> {
    let surplus = effect.surplus.iter().filter(|_| !effect.starts_rolling_update());
    effect.stopped_copies().0.iter().chain(effect.interrupted_copies()).chain(surplus)
}

/// Returns the service that a unit announces, unless its new file does so too.
fn abandoned_service(effect: &UnitEffect) -> Option<&str> {
    let [before, after] = [effect.before.as_ref()?, effect.after.as_ref()?].map(|record| {
        let service = record.options.heartbeat_service.as_deref().unwrap_or(effect.change.unit.prefix());
        record.options.has_heartbeat.then_some(service)
    });
    before.filter(|_| before != after)
}

/// Returns the podman networks that a change puts a unit into.
fn new_networks(effect: &UnitEffect) -> impl Iterator<Item = &String> {
    let [before, after] = [&effect.before, &effect.after].map(|record| {
        let placed = record.as_ref().filter(|record| record.desired > DesiredUnitState::Inactive);
        placed.map(|record| &record.options.ties.networks)
    });
    after.into_iter().flatten().filter(move |network| before.is_none_or(|it| !it.contains(*network)))
}

fn restarts_at_once(effect: &UnitEffect) -> bool {
    effect.was_started()
        && (effect.change.request == UnitCommand::Restart
            || effect.replaces_file() && !effect.starts_rolling_update())
}

fn is_removal(effect: &UnitEffect) -> bool {
    let was_placed = effect.before.as_ref().is_some_and(|it| it.desired > DesiredUnitState::Inactive);
    effect.after.is_none() || effect.change.request == UnitCommand::Unload && was_placed
}

#[cfg(test)]
mod tests {
    use muster_cluster::MachineState;
    use muster_model::homes::Home;

    use super::*;
    use crate::{ChangeRequest, parse_unit};

    const DB: &str = "[Container]\nImage=a\nVolume=./data:/data\n[X-Muster]\nSticky=yes\n";

    fn name(unit: &str) -> UnitName {
        format!("{unit}.service").parse().unwrap()
    }

    fn effect(unit: &str, before: Option<&str>, after: Option<&str>) -> UnitEffect {
        let [before, file] = [before, after].map(|text| Some(parse_unit(&name(unit), text?.into()).unwrap()));
        let request = if file.is_some() { UnitCommand::Start } else { UnitCommand::Destroy };
        let (before, after) = (before.map(|it| it.record), file.clone().map(|it| it.record));
        let change = ChangeRequest { file, ..ChangeRequest::new(name(unit), request) };
        UnitEffect { change, before, after, copies: vec![name(unit)], surplus: Vec::new() }
    }

    /// Returns a cluster with these started units, in which `db` has its data on m2.
    fn cluster(units: &[(&str, &str)]) -> ClusterView {
        let mut cluster = ClusterView::default();
        for (unit, text) in units {
            let mut record = parse_unit(&name(unit), text.to_string()).unwrap().record;
            record.desired = DesiredUnitState::Launched;
            cluster.units.insert(name(unit), record);
        }
        let home = Home { data: ["muster-db_data".into()].into(), ..Home::new("m2".parse().unwrap(), "m2") };
        cluster.machines.insert(home.machine.clone(), MachineState::default());
        cluster.homes.insert(name("db"), home);
        cluster
    }

    fn retiring<const N: usize>(units: [UnitName; N]) -> ChangeOrigin {
        ChangeOrigin { retired: units.into(), ..ChangeOrigin::default() }
    }

    fn questions(cluster: &ClusterView, effects: &[UnitEffect]) -> Vec<String> {
        Consequences::new(cluster, effects, &retiring([])).questions().collect()
    }

    fn notes(cluster: &ClusterView, effects: &[UnitEffect]) -> Vec<String> {
        let found = Consequences::new(cluster, effects, &retiring([]));
        found
            .notes
            .iter()
            .map(|(unit, text)| format!("{} {}", unit.stem(), text.split(';').next().unwrap()))
            .collect()
    }

    #[test]
    fn a_removal_names_the_data_and_every_unit_that_it_breaks() {
        let needs = |unit| format!("[Unit]\nRequires={unit}.service\n[Service]\nExecStart=/a");
        let cluster = cluster(&[("db", DB), ("cache", &needs("db")), ("app", &needs("cache"))]);
        let expected = [
            "db leaves the data in muster-db_data on m2",
            "cache stops, and cannot start again without db.service",
            "app stops, and cannot start again without cache.service",
        ];
        assert_eq!(notes(&cluster, &[effect("db", Some(DB), None)]), expected);
        assert_eq!(
            questions(&cluster, &[effect("db", Some(DB), None)]),
            ["Leave app.service, cache.service without a serving copy?"]
        );
    }

    #[test]
    fn a_file_that_drops_its_location_is_a_question_unless_it_gives_the_data_up() {
        let running = cluster(&[("db", DB)]);
        let changed = |from, to| questions(&running, &[effect("db", Some(DB), Some(&DB.replace(from, to)))]);
        assert_eq!(changed("./data", "./dta"), ["Start db.service without its newest data?"]);
        assert_eq!(changed("Volume=./data:/data\n[X-Muster]\nSticky=yes", "").len(), 1);
        assert!(changed("Sticky=yes", "Sticky=no").is_empty() && changed("Image=a", "Image=b").is_empty());
    }

    #[test]
    fn a_new_file_says_whether_it_finds_the_data() {
        let data = "the data in muster-db_data on m2";
        assert_eq!(notes(&cluster(&[]), &[effect("db", None, Some(DB))]), [format!("db returns to {data}")]);
        let running = cluster(&[("db", DB)]);
        let changed = |from, to| notes(&running, &[effect("db", Some(DB), Some(&DB.replace(from, to)))]);
        assert_eq!(changed("./data", "./other"), [format!("db no longer uses {data}")]);
        assert_eq!(
            changed("Sticky=yes", "Sticky=no"),
            [format!("db is not sticky, so a move leaves {data} behind")]
        );
        assert_eq!(changed("Volume=./data:/data\n[X-Muster]\nSticky=yes", ""), [format!("db leaves {data}")]);
        assert!(changed("Sticky=yes", "").is_empty());
        assert!(changed("Image=a", "Image=b").is_empty());
    }

    #[test]
    fn a_renamed_unit_starts_empty_but_a_second_one_is_no_surprise() {
        let (running, created) = (cluster(&[("db", DB)]), [effect("main", None, Some(DB))]);
        assert!(notes(&running, &created).is_empty());
        let renamed = Consequences::new(&running, &created, &retiring([name("db")]));
        assert_eq!(renamed.empty_starts, [name("main")]);
        assert!(renamed.notes[0].1.contains("use Volume=muster-db_data:PATH and set [X-Fleet] MachineID=m2"));
    }

    #[test]
    fn only_a_possible_successor_of_a_destroyed_unit_is_a_question() {
        let file = |name: &str| format!("[Service]\nExecStart=/a\nStateDirectory={name}");
        let mut cluster = cluster(&[]);
        cluster.homes.values_mut().for_each(|home| home.data = ["/var/lib/db".into()].into());
        let count =
            |unit, directory| questions(&cluster, &[effect(unit, None, Some(&file(directory)))]).len();
        assert_eq!([count("main", "db"), count("main", "%p"), count("loki", "loki")], [1, 1, 0]);
    }

    #[test]
    fn a_rename_does_not_hide_that_a_unit_has_left_its_data() {
        let mut cluster = cluster(&[("db", DB)]);
        let home = cluster.homes.get_mut(&name("db")).unwrap();
        let newest = Home { machine: "m9".parse().unwrap(), hostname: "m9".into(), ..home.clone() };
        (home.not_copied_from, home.earlier) = (Some(newest.machine.clone()), vec![newest]);
        let file = DB.replace("./data", "muster-db_data") + "[X-Fleet]\nMachineID=m2";
        let found =
            Consequences::new(&cluster, &[effect("main", None, Some(&file))], &retiring([name("db")]));
        assert!(!found.empty_starts.is_empty() && found.notes[0].1.contains("on m9"), "{:?}", found.notes);
    }

    #[test]
    fn each_replica_of_a_renamed_template_is_judged() {
        let file = "[Service]\nExecStart=/a\nStateDirectory=shard-%i\n[X-Muster]\nReplicas=2\nSticky=yes";
        let mut cluster = cluster(&[("old@", file), ("old@2", file)]);
        let home = Home { data: ["/var/lib/shard-2".into()].into(), ..cluster.homes[&name("db")].clone() };
        cluster.homes.insert(name("old@2"), home);
        let found =
            Consequences::new(&cluster, &[effect("new@", None, Some(file))], &retiring([name("old@")]));
        assert_eq!(found.empty_starts, [name("new@")]);
    }

    #[test]
    fn a_new_unit_names_the_retired_one_whose_directory_it_shares() {
        let file = DB.replace("./data", "muster-db_data") + "[X-Fleet]\nMachineID=m2";
        let mut cluster = cluster(&[("db", DB)]);
        cluster.machines.values_mut().for_each(|machine| machine.has_quadlet = true);
        let found =
            Consequences::new(&cluster, &[effect("main", None, Some(&file))], &retiring([name("db")]));
        assert!(
            found.empty_starts.is_empty()
                && found.notes[0].1.contains("shares muster-db_data with db.service")
        );
    }

    #[test]
    fn a_new_heartbeat_name_is_noted_if_it_leaves_a_service_without_copies() {
        let file = |heartbeat: &str| format!("[Service]\nExecStart=/a\n[X-Muster]\nHeartbeat={heartbeat}\n");
        let mut cluster = cluster(&[("web", &file("yes"))]);
        let is_noted = |cluster: &ClusterView, heartbeat: &str| {
            let found = notes(cluster, &[effect("web", Some(&file("yes")), Some(&file(heartbeat)))]);
            found.iter().any(|note| note.contains("the service web will find no copy"))
        };
        cluster.services.insert((name("web"), "m2".parse().unwrap()), "web".into());
        assert_eq!(["ture", "no", "web"].map(|heartbeat| is_noted(&cluster, heartbeat)), [true, true, false]);
        cluster.services.insert((name("other"), "m2".parse().unwrap()), "web".into());
        assert!(!is_noted(&cluster, "ture"));
    }

    #[test]
    fn the_removal_of_a_sticky_unit_names_the_units_that_it_has_kept_in_place() {
        let db = format!("{DB}[Unit]\nRequires=files.service");
        let mut cluster = cluster(&[("db", &db), ("files", "[Service]\nExecStart=/a")]);
        muster_model::groups::link_units(&mut cluster.units);
        assert_eq!(
            notes(&cluster, &[effect("db", Some(&db), None)])[1],
            "files is no longer kept on m2 by db.service"
        );
    }

    #[test]
    fn a_unit_in_a_sticky_group_names_the_data_that_it_drops_or_has_left_elsewhere() {
        let app =
            |name| format!("[Unit]\nRequires=db.service\n[Service]\nExecStart=/a\nStateDirectory={name}");
        let mut cluster =
            cluster(&[("db", "[Service]\nExecStart=/a\n[X-Muster]\nSticky=yes"), ("app", &app("new"))]);
        cluster.machines.values_mut().for_each(|machine| machine.hostname = "m2".into());
        let mut other = Home::new("m1".parse().unwrap(), "m1");
        other.group_data.insert(name("app"), ["/var/lib/old".into()].into());
        let (mut moved, mut regrouped) = (cluster.clone(), cluster);
        moved.homes.get_mut(&name("db")).unwrap().earlier.push(other.clone());
        regrouped.homes.insert(name("former"), other);
        let expected = [
            "app no longer uses the data in /var/lib/new on m2",
            "app starts on m2 with an empty or old /var/lib/old, because its data is on m1",
        ];
        for cluster in [moved, regrouped] {
            let mut change = effect("app", Some(&app("new")), Some(&app("old")));
            change.after.as_mut().unwrap().desired = DesiredUnitState::Launched;
            assert_eq!(notes(&cluster, &[change]), expected);
        }
    }

    #[test]
    fn a_new_file_is_also_judged_on_the_target_of_a_requested_move() {
        let current = DB.replace("./data", "./current");
        let mut cluster = cluster(&[("db", &current)]);
        cluster.machines.values_mut().for_each(|machine| machine.hostname = "m2".into());
        cluster.homes.get_mut(&name("db")).unwrap().data.insert("muster-db_current".into());
        let placement = serde_json::json!({"machine": "m2", "generation": 1, "reason": "", "since": ""});
        cluster.placements.insert(name("db"), serde_json::from_value(placement).unwrap());
        let judge = |cluster: &ClusterView, file: &str| {
            let mut change = effect("db", Some(&current), Some(file));
            change.after.as_mut().unwrap().desired = DesiredUnitState::Launched;
            Consequences::new(cluster, &[change], &retiring([]))
        };
        assert!(judge(&cluster, DB).warnings().all(|warning| !warning.contains("under way")));
        cluster.moves.insert(name("db"), "m3".parse().unwrap());
        let found = judge(&cluster, DB);
        assert_eq!(found.empty_starts, [name("db")]);
        assert_eq!(
            found.notes.last().unwrap().1,
            "may start with an empty or old muster-db_data, because its data is on m2 and a move to m3 is under way"
        );
        assert_eq!(judge(&cluster, &current.replace("Image=a", "Image=b")).empty_starts, []);
    }

    #[test]
    fn a_file_that_ties_a_sticky_unit_to_a_moving_one_names_its_data() {
        let plain = "[Service]\nExecStart=/a\n";
        let mut cluster = cluster(&[("db", DB), ("app", plain)]);
        cluster.moves.insert(name("app"), "m3".parse().unwrap());
        let mut change = effect("app", Some(plain), Some(&format!("{plain}[Unit]\nRequires=db.service")));
        change.after.as_mut().unwrap().desired = DesiredUnitState::Launched;
        let found = Consequences::new(&cluster, &[change], &retiring([]));
        assert_eq!(found.empty_starts, [name("db")]);
        let expected =
            "app.service: is tied to db.service, which may start with an empty or old muster-db_data,";
        assert!(found.warnings().any(|warning| warning.starts_with(expected)), "{:?}", found.notes);
    }

    #[test]
    fn a_restart_names_the_service_that_stops_with_it() {
        let (side, web) =
            ("[Service]\nExecStart=/a", "[Unit]\nRequires=side@%i.service\n[Service]\nExecStart=/a");
        let mut cluster = cluster(&[("side@1", side), ("side@2", side), ("web@1", web), ("web@2", web)]);
        muster_model::groups::link_units(&mut cluster.units);
        cluster
            .services
            .extend(["web@1", "web@2"].map(|unit| ((name(unit), "m2".parse().unwrap()), "web".into())));
        for (unit, count) in [("side@", 1), ("side@1", 0)] {
            let mut change = effect(unit, Some(side), Some("[Service]\nExecStart=/b"));
            change.before.as_mut().unwrap().desired = DesiredUnitState::Launched;
            assert_eq!(
                notes(&cluster, &[change])
                    .iter()
                    .filter(|note| note.contains("2 serving copies of web"))
                    .count(),
                count
            );
        }
    }

    #[test]
    fn scaling_down_names_the_units_that_it_breaks_but_no_sidecar() {
        let file = |lines: &str| format!("[Service]\nExecStart=/a\n{lines}");
        let cluster = cluster(&[
            ("cache@2", &file("")),
            ("web@2", &file("[Unit]\nRequires=cache@%i.service")),
            ("log@2", &file("[X-Fleet]\nMachineOf=cache@%i.service")),
        ]);
        let scaled = UnitEffect {
            surplus: vec![name("cache@2")],
            ..effect("cache@", Some(&file("")), Some(&file("")))
        };
        assert_eq!(
            notes(&cluster, &[scaled]),
            ["web@2 stops, and cannot start again without cache@2.service"]
        );
    }

    #[test]
    fn after_a_revert_a_new_file_is_compared_with_the_one_that_runs() {
        let failed = DB.replace("./data", "./other");
        let repair = effect("db", Some(&failed), Some(&failed.replace("Image=a", "Image=b")));
        assert_eq!(
            notes(&cluster(&[("db", DB)]), &[repair]),
            ["db no longer uses the data in muster-db_data on m2"]
        );
    }
}
