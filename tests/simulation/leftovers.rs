//! The property L5: once everything is removed, the store and the machines hold nothing but a bounded list.

use std::path::Path;

use muster_model as model;
use muster_model::records::budget::BUDGETS_DIR;
use muster_model::records::run::RUNS_DIR;

use crate::liveness::settle;
use crate::operations::{Operation, UnitOperation};
use crate::script::run;
use crate::world::{World, fail, with};

/// The keys that may remain. `*` is a machine or a reboot group, and `**` anything.
const LASTING_KEYS: &[&str] = &[
    "/muster/machines/*/info",
    "/muster/machines/*/units",
    "/muster/machines/*/beats",
    "/muster/machines/*/adopted",
    "/muster/machines/*/stops",
    "/muster/assignments/*",
    "/muster/assignments/*/permits",
    "/muster/settings/**",
    "/muster/reboot/**",
    "/muster/patch/**",
    "/muster/lease/engine",
    "/muster/files/_history",
    "/muster/schedule/updates",
    "/muster/schedule/images",
    "/muster/schedule/transfers",
    "/muster/schedule/waits",
    "/muster/balance/moves",
    "/muster/balance/orders",
    "/muster/balance/reports",
    "/muster/balance/reports/*",
    // Empty directories, which a real store member removes.
    "/muster/heartbeats/*",
    // One key for each machine, which a write that takes effect late can bring back.
    "/muster/heartbeats/.serving/*",
    // Until `muster unit forget`, because they name data on a machine.
    "/muster/balance/reports/*/old-data",
    "/muster/schedule/homes",
    "/muster/schedule/homes/**",
];

/// Removes all units, flags, runs and budgets of a settled cluster, and checks what is left.
pub async fn remove_everything() {
    let units = with(|world| world.store.keys(model::UNITS_DIR));
    run(Operation::Remove(BUDGETS_DIR)).await;
    for unit in units.iter().filter_map(|key| model::parse_unit_key(key)) {
        run(Operation::Unit(unit, UnitOperation::Destroy)).await;
    }
    run(Operation::Remove(model::FLAGS_DIR)).await;
    run(Operation::Remove(RUNS_DIR)).await;
    for number in 0..with(|world| world.machines.len()) {
        run(Operation::Adopt(number, false)).await;
    }
    settle().await;
    let leftovers = with(|world| world.leftovers());
    if !leftovers.is_empty() {
        fail(format!("L5: {leftovers:?} remain"));
    }
}

impl World {
    fn leftovers(&self) -> Vec<String> {
        let nodes = Vec::from_iter(self.store.keyspace.descendants(model::ROOT.as_bytes()));
        let key =
            |node: &muster_keyspace::TreeNode| String::from_utf8_lossy(node.key.as_bytes()).into_owned();
        let expiring =
            Vec::from_iter(nodes.iter().filter(|node| node.deadline.is_some()).map(|node| key(node)));
        // A machine's directory is refreshed, and the progress of a move with data goes with its expiring order.
        let will_expire = |key: &str| {
            let key = key.replace("/schedule/transfers/", "/balance/orders/");
            let is_inside =
                |dir: &String| !dir.starts_with("/muster/machines") && key.starts_with(&format!("{dir}/"));
            expiring.iter().any(|other| *other == key || is_inside(other))
        };
        let is_lasting = |key: &str| {
            key.matches('/').count() == 2 || LASTING_KEYS.iter().any(|pattern| matches(pattern, key))
        };
        let mut found = Vec::from_iter(
            nodes.iter().map(|node| key(node)).filter(|key| !is_lasting(key) && !will_expire(key)),
        );
        // A command writes a unit's file before its record, and deletes it afterwards.
        found.retain(|key| {
            self.operator.unfinished_unit_commands == 0 || !key.starts_with(model::UNIT_FILES_DIR)
        });
        for (number, machine) in self.machines.iter().enumerate() {
            let units = machine.manager.links.keys().chain(&machine.manager.slices).map(ToString::to_string);
            let mut files = Vec::new();
            list_files(&machine.root, &mut files);
            let is_of_a_unit =
                |path: &String| self.operator.files.keys().any(|unit| path.contains(unit.stem()));
            let files = files
                .into_iter()
                .map(|path| path[machine.root.as_os_str().len()..].to_string())
                .filter(is_of_a_unit);
            found.extend(units.chain(files).map(|what| format!("{what} on m{number}")));
        }
        found
    }
}

fn matches(pattern: &str, key: &str) -> bool {
    let mut parts = key.split('/');
    pattern.split('/').all(|wanted| match wanted {
        "**" => parts.by_ref().count() > 0,
        _ => parts.next().is_some_and(|part| wanted == "*" || wanted == part),
    }) && parts.next().is_none()
}

fn list_files(directory: &Path, found: &mut Vec<String>) {
    for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
        found.push(entry.path().display().to_string());
        list_files(&entry.path(), found);
    }
}
