//! Counts of successful and failed operations, compatible with etcd's store statistics.

use serde::{Deserialize, Serialize};

use crate::{Command, KeyError};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperationCount {
    pub success: u64,
    pub fail: u64,
}

impl OperationCount {
    pub fn count(&mut self, success: bool) {
        self.success += u64::from(success);
        self.fail += u64::from(!success);
    }
}

/// Counts of the operations applied from the log. They are identical on all members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperationCounters {
    /// Number of internal reads that etcd would perform when changing users, roles or members. These reads are counted
    /// only so that the statistics match etcd's.
    pub gets: OperationCount,
    pub sets: OperationCount,
    /// Unconditional deletes.
    pub deletes: OperationCount,
    pub updates: OperationCount,
    /// Creates, including in-order keys.
    pub creates: OperationCount,
    #[serde(rename = "swaps")]
    pub compare_and_swaps: OperationCount,
    pub conditional_deletes: OperationCount,
    pub expired: u64,
}

impl OperationCounters {
    /// Counts `command` as a success or a failure. To match etcd's statistics, some errors count as successes (see etcd
    /// `store/store.go`).
    pub(crate) fn count_command(&mut self, command: &Command, error: Option<&KeyError>) {
        match command {
            Command::Set { .. } => self.sets.count(error.is_none()),
            Command::Create { .. } | Command::CreateInOrder { .. } => {
                self.creates.count(error.is_none());
                if matches!(error, Some(KeyError::NotDirectory { .. })) {
                    self.sets.fail += 1;
                }
            }
            Command::Update { .. } => {
                let counts_as_success =
                    matches!(error, Some(KeyError::RootReadOnly | KeyError::NotFile { .. }));
                self.updates.count(error.is_none() || counts_as_success);
            }
            Command::CompareAndSwap { .. } => {
                self.compare_and_swaps.count(matches!(error, None | Some(KeyError::RootReadOnly)));
            }
            Command::Delete { .. } => {
                self.deletes.count(matches!(error, None | Some(KeyError::RootReadOnly)));
            }
            Command::CompareAndDelete { .. } => {
                let missing =
                    matches!(error, Some(KeyError::NotFound { .. } | KeyError::NotDirectory { .. }));
                self.conditional_deletes.count(!missing);
            }
            // Rejected membership changes never reach etcd's store.
            Command::UpdateMember { .. } => self.updates.success += u64::from(error.is_none()),
            Command::RemoveMember { .. } => {
                self.deletes.success += u64::from(error.is_none());
                self.creates.success += u64::from(error.is_none());
            }
            // `Expire`, `Publish` and `Auth` are counted where they are applied. `AddMember` is counted when the new
            // member publishes its attributes. The other commands do not exist in etcd.
            Command::Expire
            | Command::Publish { .. }
            | Command::Auth(_)
            | Command::AddMember { .. }
            | Command::PromoteMember { .. }
            | Command::KeepOnlyMember { .. }
            | Command::Found { .. }
            | Command::Introduce { .. }
            | Command::Restore(_)
            | Command::V3(_)
            | Command::Author { .. }
            | Command::RaiseIndex { .. }
            | Command::RaiseRevision { .. }
            | Command::RaiseVersion { .. } => {}
            #[cfg(feature = "test-hooks")]
            Command::Remark { .. } => {}
        }
    }

    /// Adds two reads to the statistics if `command` adds, updates or removes a member.
    ///
    /// This imitates etcd, which first reads the list of current members and the list of removed members
    /// (`membersFromStore` in `membership/cluster.go`). In etcd the second read fails if no member was ever removed, so
    /// it counts as a success only if `any_removed` is set.
    pub(crate) fn count_member_lookup(&mut self, command: &Command, any_removed: bool) {
        if let Command::AddMember { .. } | Command::UpdateMember { .. } | Command::RemoveMember { .. } =
            command
        {
            self.gets.count(true);
            self.gets.count(any_removed);
        }
    }

    /// Updates the statistics as etcd does when a member publishes its name and URLs:
    ///
    /// - One `set` operation is always counted.
    /// - One `create` is counted if this member has not published before (`new`).
    /// - A second `set` is counted if no member has published before (`first`), because etcd then writes the cluster
    ///   version.
    pub(crate) fn count_member_publish(&mut self, new: bool, first: bool) {
        self.sets.success += 1 + u64::from(first);
        self.creates.success += u64::from(new);
    }
}
