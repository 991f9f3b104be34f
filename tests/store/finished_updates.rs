//! Retirement of the unit file that an update has replaced. The test writes the scheduler's records itself.

use std::process::Command;

use serde_json::json;

use muster_model::records::unit::UnitRecord;

use crate::common::lab::binary;
use crate::common::store::Cluster;

#[test]
fn only_a_successful_update_retires_the_replaced_file() {
    let cluster = Cluster::start(1, &[]);
    let node = &cluster.nodes[0];
    let run = |line: &str| {
        let mut command = Command::new(binary());
        command.current_dir(cluster.directory()).args(["--endpoints", &node.url(), "--timeout", "60s"]);
        command.args(line.split(' ')).output().expect("muster runs")
    };
    let record = || -> UnitRecord {
        serde_json::from_slice(&run("kv get /muster/units/web@.service").stdout).expect("a record")
    };
    let submit = |number: usize| {
        let text =
            format!("[Service]\nExecStart=/bin/sleep {number}\n[X-Muster]\nReplicas=2\nUpdate=rolling\n");
        std::fs::write(cluster.directory().join("web@.service"), text).expect("a unit file");
        let output = run("unit start --replace --no-block web@.service");
        assert!(output.status.success(), "{output:?}");
    };
    submit(1);
    for (number, command) in [(2, "unit update web@.service"), (3, "unit update web@.service --watch")] {
        let old_hash = record().hash;
        submit(number);
        let request = record().update.expect("an update");
        for (phase, stable, is_kept) in
            [("reverted", request.oldest_version(), true), ("done", request.id, false)]
        {
            let progress = json!({"target": request.id, "stable": stable, "phase": phase});
            run(&format!("kv set /muster/schedule/updates/web@.service {progress}"));
            let output = run(command);
            assert_eq!(record().file_hashes_in_use().any(|hash| *hash == old_hash), is_kept, "{output:?}");
            assert_eq!(run(&format!("kv get /muster/files/{old_hash}")).status.success(), is_kept);
        }
    }
    let output = run("unit rollback web@.service --to 1 --no-block");
    assert!(output.status.success(), "{output:?}");
}
