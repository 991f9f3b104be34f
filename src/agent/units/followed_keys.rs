//! The agent's reads of the keys that units follow. It writes the variables of `KeyEnvironment=` to a file that systemd
//! reads at each start of the unit.
//!
//! The agent reads the keys itself, because any machine can forge an assignment and every viewer can read one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::collect::CollectMap;
use muster_base::util::error_chain::format_error_chain;
use muster_client::{Client, Mirror};
use muster_model::options::conditions::{ConditionOptions, CopySpecifiers, unusable_value_reason};
use muster_model::options::credentials::environment_file_line;
use muster_model::records::conditions::key_digest;
use muster_model::records::machine::MachineInfo;
use muster_model::records::unit::{AssignmentRecord, DesiredUnitState, UnitJobType};
use muster_model::tree::DirectoryTree;
use muster_model::{self as model, Key};

use super::files::AgentFiles;
use super::unit_text::fetch_unit_file;
use crate::steps::UnitRequest;

const RETRY_DELAY: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub(crate) struct FollowedKeys {
    client: Client,
    files: AgentFiles,
    me: MachineId,
    /// Held from reading keys to writing them, so that older values never replace newer ones.
    write_lock: Arc<tokio::sync::Mutex<()>>,
}

impl FollowedKeys {
    pub(crate) fn new(client: &Client, files: &AgentFiles, me: &MachineId) -> Self {
        Self { client: client.clone(), files: files.clone(), me: me.clone(), write_lock: Arc::default() }
    }

    /// Brings the variables of an installed unit up to date. The error is a message for the unit's state.
    ///
    /// Refuses a restart or reload whose keys have changed again, as they may while the machine is away. The scheduler's next
    /// request covers all changes, and would otherwise be carried out in addition.
    pub(crate) async fn prepare_job(
        &self,
        unit: &UnitName,
        request: UnitRequest,
        job: UnitJobType,
    ) -> Result<(), String> {
        // systemd reports a missing unit file itself.
        let source = self.files.read_unit_source(unit).unwrap_or_default();
        let options = ConditionOptions::of_unit_file(unit, &source);
        let (paths, expected) = match job {
            UnitJobType::Start => (Vec::new(), 0),
            UnitJobType::Restart => (options.restart_on, request.conditions.restart_digest),
            UnitJobType::Reload => (options.reload_on, request.conditions.reload_digest),
        };
        let mut digest = 0;
        for path in &paths {
            let (path, tree) = self.read(unit, path).await?;
            digest += key_digest(&tree, &path);
        }
        if expected != 0 && digest != expected {
            return Err("its keys have changed again; waiting for the scheduler".into());
        }
        // A reload starts no main process, so it does not wait for a missing variable.
        let written = self.write(unit, &source).await;
        if job == UnitJobType::Reload { Ok(()) } else { written }
    }

    /// Returns `path` with its specifiers expanded, and the keys there.
    async fn read(&self, unit: &UnitName, path: &str) -> Result<(String, DirectoryTree), String> {
        let mut hostname = String::new();
        if path.contains("%H") {
            let info =
                self.client.read_record(&Key::<MachineInfo>::new(model::machine_info_key(&self.me))).await;
            let info = info.map_err(|error| error.to_string())?.ok_or("this machine is not registered")?;
            hostname = info.record.hostname;
        }
        let path = CopySpecifiers { unit, machine_id: self.me.as_str(), hostname: &hostname }.expand(path);
        let tree = self.client.read_keys_at(&path).await;
        Ok((path.to_string(), tree.map_err(|error| format!("cannot read key {path}: {error}"))?))
    }

    async fn write(&self, unit: &UnitName, source: &str) -> Result<(), String> {
        let variables = ConditionOptions::of_unit_file(unit, source).environment;
        if variables.is_empty() {
            return Ok(());
        }
        let (_guard, mut text) = (self.write_lock.lock().await, String::new());
        for (name, path) in &variables {
            let (path, tree) = self.read(unit, path).await?;
            let value =
                &tree.files.get(&*path).ok_or_else(|| format!("key {path} for {name} is missing"))?.value;
            if let Some(problem) = unusable_value_reason(value) {
                return Err(format!("key {path} for {name} {problem}"));
            }
            text += &environment_file_line(name, value);
        }
        self.files.write_environment(unit, &text).map_err(|error| format_error_chain(&error))
    }

    /// Rewrites a unit's variables whenever its assignment has a new digest of them. This serves the starts that the
    /// agent does not make, such as those of `Restart=` and timers. Never returns.
    pub(crate) async fn follow_assignments(self, mut assignments: Mirror) {
        let mut written = BTreeMap::new();
        loop {
            let wanted = assignments.read(hashes_and_digests).unwrap_or_default();
            written.retain(|unit, version| wanted.get(unit) == Some(version));
            for (unit, version) in &wanted {
                if written.contains_key(unit) {
                    continue;
                }
                match async {
                    self.write(unit, &fetch_unit_file(&self.client, unit, &version.0).await?).await
                }
                .await
                {
                    Ok(()) => drop(written.insert(unit.clone(), version.clone())),
                    Err(error) => {
                        tracing::debug!(%unit, %error, "cannot update the unit's variables from their keys; retrying")
                    }
                }
            }
            tokio::select! {
                () = assignments.changed() => {}
                () = tokio::time::sleep(RETRY_DELAY), if written != wanted => {}
            }
        }
    }
}

/// Returns the file hash and the digest of the variables of each assigned unit that has variables.
fn hashes_and_digests(assignments: &DirectoryTree) -> BTreeMap<UnitName, (String, u64)> {
    let units = crate::assignments::valid_records(assignments);
    let versions = units.filter_map(|(unit, AssignmentRecord { hash, desired, conditions, .. })| {
        let digest = conditions?.digests.environment;
        (digest != 0 && desired > DesiredUnitState::Inactive).then_some((unit, (hash, digest)))
    });
    versions.collect_map()
}
