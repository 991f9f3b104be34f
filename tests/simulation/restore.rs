//! Backups and restores of the model's store, with the merge of `muster restore`. Unlike the command, it is atomic.

use std::time::Duration;

use muster_cluster::restore::{MERGED_DIRS, RestoreMerge};
use muster_keyspace::backup::{BackupEncoder, BackupInfo, BackupReader, BackupSummary};
use muster_keyspace::{Command, RestoreStep};
use muster_model::tree::StoredNodes;
use muster_store::backup::edited::{EditedBackup, read_nodes};

use crate::faults::Fault;
use crate::operations::UnitOperation;
use crate::world::{World, seconds};

/// Time for which the machines reach no store while a lost one is replaced.
const REPLACEMENT_TIME: Duration = seconds(10);

fn decode(file: &[u8]) -> (BackupSummary, Vec<Vec<u8>>) {
    let (mut reader, mut chunks) = (BackupReader::default(), Vec::new());
    reader.push(file);
    while let Some(chunk) = reader.next_chunk().expect("a valid backup") {
        chunks.push(chunk.to_vec());
    }
    (reader.finish().expect("a complete backup"), chunks)
}

fn merged_nodes(file: &[u8]) -> StoredNodes {
    read_nodes(file, &decode(file).0, &MERGED_DIRS).expect("a readable backup")
}

impl World {
    pub fn back_up(&mut self) -> Vec<u8> {
        let (clock, snapshot) = (self.store.clock_nanos(), self.store.keyspace.snapshot_for_backup());
        let info = BackupInfo {
            cluster_id: 1,
            member_id: 1,
            created_unix_nanos: 0,
            version: String::new(),
            secret_keys: Vec::new(),
        };
        let (mut encoder, start) = BackupEncoder::begin(&info, snapshot.version()).expect("a short header");
        let mut file = start.to_vec();
        for record in snapshot.backup_records(clock) {
            file.extend(encoder.push(&record).expect("a short record").unwrap_or_default());
        }
        file.extend(encoder.finish().expect("a short frame"));
        file
    }

    /// With `is_store_lost`, the machines find a store that has nothing but the backup.
    pub fn restore(&mut self, file: &[u8], is_store_lost: bool) {
        let live = (!is_store_lost).then(|| self.back_up());
        self.restore_over(file, live.as_deref());
    }

    /// Restores `file`, and keeps what the command has read of the cluster in `live` before its upload.
    pub fn restore_over(&mut self, file: &[u8], live: Option<&[u8]>) {
        let (is_store_lost, live) = (live.is_none(), live.map(merged_nodes).unwrap_or_default());
        let merge = RestoreMerge {
            backup: merged_nodes(file),
            live,
            live_index: self.store.keyspace.index(),
            is_same_cluster: !is_store_lost,
        };
        // The operator confirms the plan of the restore.
        for (_, location, _) in merge.effects().lacks_data {
            self.history.data.consent(location, None);
        }
        self.history.data.renamed.clear();
        let mut edited = Vec::new();
        std::io::copy(
            &mut EditedBackup::new(file, &decode(file).0, merge.edits()).expect("a header"),
            &mut edited,
        )
        .expect("a valid backup");
        let ((summary, chunks), id) = (decode(&edited), self.store.keyspace.index());
        let chunks = chunks.into_iter().zip(0..).map(|(records, number)| RestoreStep::Chunk {
            id,
            number,
            records: records.into(),
        });
        let begin = RestoreStep::Begin { id, version: summary.required_version };
        let commit = RestoreStep::Commit { id, chunks: summary.chunks, chain: summary.chunks_checksum };
        for step in [begin].into_iter().chain(chunks).chain([commit]) {
            self.commit(&Command::Restore(step), None).expect("the store accepts the backup");
        }
        self.update_topology();
        // A restore is an order for every unit, and a fault for the services, whose watches it ends.
        for unit in self.operator.files.keys() {
            self.history.services.note_operation(unit, UnitOperation::Restart, "");
        }
        self.history.services.note_fault(None, None, self.faults.last_for(Default::default()));
        self.note_restore_in_timeline();
        // The backup may have been taken in the middle of a command.
        self.operator.unfinished_unit_commands += 1;
        // A command whose unacknowledged write the restore has undone rightly repeats it.
        for (unit, _) in self.operator.unit_commands.iter().filter(|(_, command)| command.is_alive()) {
            self.history.note_request(unit);
        }
        // A request that the backup brings back has been carried out.
        self.history.requested_at.values_mut().for_each(|time| *time = Default::default());
        if is_store_lost {
            self.history.forget_generations();
            self.inject(0, Fault::Outage(REPLACEMENT_TIME));
        }
    }
}
