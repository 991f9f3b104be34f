//! The units that each release has stored mean the same as their files do today. Release 0.1 left no units in `tests/data`.

use std::path::Path;
use std::process::Command;

use muster_client::{Client, PutOptions};
use muster_cluster::Snapshot;
use muster_config::{ClientFragment, ClientSettings};
use muster_keyspace::backup::BackupReader;
use muster_model::options::UnitOptions;
use muster_model::tree::StoredNodes;
use muster_model::{UNIT_FILES_DIR, UNITS_DIR, unit_file_key};
use muster_schedule::migration::{outdated_records, read_migrated, write_migrated};
use muster_store::backup::edited::read_nodes;

use crate::common::store::Cluster;

const BACKUPS: [&str; 4] =
    ["0.2/compat/data.tar.gz", "b3cab169/compat/data.tar.gz", "0.3/compat/data.tar.gz", "0.4/units.backup"];

fn unit_nodes(name: &str) -> StoredNodes {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data").join(name);
    let file = match name.ends_with(".tar.gz") {
        true => Command::new("tar").arg("-xOf").arg(path).arg("backup").output().expect("tar").stdout,
        false => std::fs::read(path).expect(name),
    };
    let mut reader = BackupReader::default();
    reader.push(&file);
    while reader.next_chunk().expect(name).is_some() {}
    read_nodes(&file[..], &reader.finish().expect(name), &[UNITS_DIR, UNIT_FILES_DIR]).expect(name)
}

async fn read_units(client: &Client, nodes: &StoredNodes) -> Snapshot {
    let mut snapshot = Snapshot::default();
    for key in nodes.iter().filter(|(_, node)| node.value.is_some()).map(|(key, _)| key) {
        snapshot.set(key, client.read_value(key).await.expect("a read").as_ref());
    }
    snapshot
}

#[tokio::test]
async fn the_options_in_the_backup_of_each_release_equal_a_new_parse_once_migrated() {
    let cluster = Cluster::start(1, &[]);
    let fragment =
        ClientFragment { endpoints: Some(vec![cluster.nodes[0].url()]), ..ClientFragment::default() };
    let client = Client::new(&ClientSettings::try_from(fragment).expect("valid settings")).expect("a client");
    for name in BACKUPS {
        let nodes = unit_nodes(name);
        for (key, node) in nodes.iter().filter(|(_, node)| node.value.is_some()) {
            let put = PutOptions { value: node.value.clone(), ..PutOptions::default() };
            client.put(key, &put).await.expect("a write");
        }
        let before = read_units(&client, &nodes).await;
        let outdated = outdated_records(&before);
        assert!(!outdated.is_empty() && outdated.len() == before.units.all_valid().count(), "{name}");
        let migrated = read_migrated(&client, outdated).await.expect("the files");
        write_migrated(&client, &migrated).await.expect("the writes");

        let after = read_units(&client, &nodes).await;
        assert!(outdated_records(&after).is_empty(), "{name}");
        for (unit, old) in before.units.all_valid() {
            let parse = |hash: &str| {
                let text = nodes[&unit_file_key(hash)].value.as_deref().expect("a file");
                UnitOptions::parse(unit, text).unwrap_or_else(|error| panic!("{name}: {unit}: {error}"))
            };
            let mut expected = old.clone();
            expected.options = parse(&old.hash);
            for version in expected.update.iter_mut().flat_map(|update| &mut update.previous) {
                version.options = parse(&version.hash);
            }
            let mut record = after.units.stored(unit).expect("the unit").record;
            // Only the record knows under which quoting a check was stored.
            record.options.requoted_checks.clear();
            assert_eq!(record, expected, "{name}: {unit}");
        }
    }
}
