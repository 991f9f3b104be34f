//! What an operator does to the cluster, through the same functions as the commands.

use std::collections::BTreeMap;
use std::error::Error;

use serde_json::{Value, json};

use muster_base::ids::UnitName;
use muster_client::{Client, DeleteOptions, PutOptions};
use muster_cluster::ClusterView;
use muster_cluster::patch::PatchRecords;
use muster_config::RebootPolicy;
use muster_model::records::patch::UpdateKind;
use muster_model::records::reboot::{RebootGroup, RebootRequest};
use muster_model::records::run::RunId;
use muster_model::records::{adoption, budget};
use muster_model::time::calendar::CalendarSpec;
use muster_model::{self as model, RecordTime};
use muster_ops as ops;
use muster_ops::MachineChange;
use muster_ops::patch::{PatchChange, RolloutOverrides, change_rollout, replace_schedule, set_schedule};
use muster_ops::reboot_policy::set_policy;
use muster_reboot::lock::RebootLock;
use muster_reboot::overview::RebootGroupStatus;
use muster_reboot::records::RebootRecords;
use muster_status::problems::{Problem, host_unit_problems, patch_problems, source_problems};

use crate::faults::Fault;
use crate::machine::id;
use crate::process::{Process, Role};
use crate::services::client;
use crate::systemd::{LOCAL_UNIT, name};
use crate::unit_commands;
use crate::world::{EventKind, World, now, record, seconds, true_time, with};

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum UnitOperation {
    /// Submits the unit if necessary.
    Start,
    /// Submits the unit if necessary, and leaves it loaded.
    Stop,
    Restart,
    /// A restart without `--force`, which goes in steps.
    RestartInSteps,
    Unload,
    Destroy,
    /// `muster unit forget`
    Forget,
    /// Creates the unit under [its other name](crate::groups::other_name) and destroys it, in one plan. The new file may name the home.
    Rename {
        keeps_machine: bool,
    },
    /// An update to a file that names another location.
    Relocate,
    RunNow,
    Scale(u32),
    /// Scaling without `--force`.
    ScaleWithinBudget(u32),
    Update,
    /// An update to a version that never passes its health check.
    BrokenUpdate,
    Resume,
    Rollback,
    /// `muster unit move` to this machine.
    Move(usize),
    /// The same with `--with-data --force`. It does not check the budgets first, as a drain does not.
    MoveWithData(usize),
}

#[derive(Clone, Debug)]
pub enum Operation {
    Unit(UnitName, UnitOperation),
    Drain(usize, bool),
    Cordon(usize, bool),
    /// Gives or takes the metadata `role=edge`, which every machine has at first.
    SetEdge(usize, bool),
    Adopt(usize, bool),
    Reboot(usize),
    CancelReboot(usize),
    /// `muster reboot unlock`
    Unlock(usize),
    SetRebootSlots(i64),
    /// Limits how many of the units with this stem may be unavailable.
    SetBudget(UnitName, u32),
    /// Lifts the built-in budget of a unit, as a blocked step advises.
    AcceptOutage(UnitName),
    Rebalance,
    Backup,
    /// Restores the last backup, if there is one. With `true`, the store has been lost and replaced.
    Restore(bool),
    /// `muster machine remove`. The machine is cut off meanwhile, and then joins again.
    RemoveMachine(usize),
    /// Deletes a location on a machine, and restores it after this time.
    DeleteData(usize, std::time::Duration),
    /// `muster run` on all machines, optionally within the budgets.
    RunCommand(bool),
    /// Sets a key to a number, with an optional TTL.
    SetFlag(&'static str, u64, Option<u64>),
    /// Removes a key or directory.
    Remove(&'static str),
    /// Puts the next version into the package repository.
    Publish,
    Patch(PatchChange),
    /// A calendar expression, and the soak in seconds.
    SchedulePatching(&'static str, u64, UpdateKind),
    RemovePatchSchedule(UpdateKind),
    /// Reads the problems of patching into [`Operator::patch_problems`], as `muster status` does.
    /// Reads the problems of patching, and those of the hosts.
    ReadPatchProblems,
    /// `muster reboot lock`
    Lock(usize),
    SetPolicy(&'static str),
    /// `muster kv set`
    Write(&'static str, String),
}

impl Operation {
    pub fn soak(seconds: u64) -> RolloutOverrides {
        RolloutOverrides { soak: Some(crate::world::seconds(seconds)), ..Default::default() }
    }

    pub fn start_patching(soak_seconds: u64) -> Self {
        Self::Patch(PatchChange::Start(Self::soak(soak_seconds), None))
    }
}

#[derive(Default)]
pub struct Operator {
    pub files: BTreeMap<UnitName, String>,
    /// The latest command for each unit. An operator waits for it before giving the next one.
    pub unit_commands: BTreeMap<UnitName, Process>,
    command_count: u32,
    backup: Option<Vec<u8>>,
    pub patch_problems: Option<Vec<Problem>>,
    /// When the operator last changed the machines of the global units.
    pub edges_changed_at: Option<std::time::Duration>,
    /// Number of commands that store or delete a unit's file, and that have failed, were killed or still run.
    pub unfinished_unit_commands: u32,
}

impl World {
    /// Starts a command and returns its process. A command may fail, as it does for a person.
    pub fn begin(&mut self, operation: Operation) -> Process {
        let process = Process::new(None, Role::Operator);
        if let Operation::Unit(unit, command) = &operation {
            if let Some(earlier) = self.operator.unit_commands.get(unit).filter(|it| it.is_alive()) {
                return earlier.clone();
            }
            self.operator.unit_commands.insert(unit.clone(), process.clone());
            self.history.note_request(unit);
            let file = self.operator.files.get(unit).map_or("", String::as_str);
            self.history.services.note_operation(unit, *command, file);
        }
        record(EventKind::Change, format!("OPERATION {operation:?}"));
        self.operator.command_count += 1;
        let serial = self.operator.command_count;
        let changes_files = matches!(
            operation,
            Operation::Unit(
                _,
                UnitOperation::Start
                    | UnitOperation::Stop
                    | UnitOperation::Update
                    | UnitOperation::BrokenUpdate
                    | UnitOperation::Rollback
                    | UnitOperation::Relocate
                    | UnitOperation::Rename { .. }
                    | UnitOperation::Destroy
            )
        );
        self.operator.unfinished_unit_commands += u32::from(changes_files);
        process.start(Box::pin(async move {
            match execute(&client(None), &operation, serial).await {
                Ok(()) => with(|world| world.operator.unfinished_unit_commands -= u32::from(changes_files)),
                Err(error) => record(EventKind::Change, format!("OPERATION {operation:?} failed: {error}")),
            }
        }));
        process
    }
}

async fn execute_patch_command(records: &PatchRecords, operation: &Operation) -> Result<(), Box<dyn Error>> {
    match *operation {
        Operation::Patch(ref change) => drop(change_rollout(records, change).await?),
        Operation::SchedulePatching(times, soak, updates) => {
            let calendar = CalendarSpec::parse(times, jiff::tz::TimeZone::UTC, |_| None)?;
            set_schedule(records, &calendar, &RolloutOverrides { updates, ..Operation::soak(soak) }).await?;
        }
        Operation::RemovePatchSchedule(kind) => drop(replace_schedule(records, kind, None).await?),
        _ => {
            let status = RebootGroupStatus::read(&records.client, &records.group).await?;
            let view = muster_cluster::ClusterView::load_all(&records.client).await?;
            let problems =
                [patch_problems(&status, true_time()), host_unit_problems(&view), source_problems(&view)];
            with(|world| world.operator.patch_problems = Some(problems.concat()));
        }
    }
    Ok(())
}

async fn execute(client: &Client, operation: &Operation, serial: u32) -> Result<(), Box<dyn Error>> {
    let since = RecordTime::new(true_time());
    let put = async |key: &str, value: Value| {
        client.put(key, &PutOptions { value: Some(value.to_string()), ..Default::default() }).await.map(drop)
    };
    let set = async |number: usize, change: MachineChange| change.apply(client, &id(number)).await.map(drop);
    let reboots = RebootRecords::new(client.clone(), RebootGroup::default());
    let adoption_key = |number| adoption::record_key(&id(number), &name(LOCAL_UNIT));
    let patches = PatchRecords::new(client, &RebootGroup::default());
    match *operation {
        Operation::Unit(ref unit, operation) => {
            unit_commands::execute(client, unit, operation, serial).await?
        }
        Operation::Drain(number, is_on) => set(number, MachineChange::Drain(is_on)).await?,
        Operation::Cordon(number, is_on) => set(number, MachineChange::Cordon(is_on)).await?,
        Operation::SetEdge(number, is_on) => {
            with(|world| world.operator.edges_changed_at = Some(now()));
            let role = ("role".into(), Some(if is_on { "edge" } else { "" }.into()));
            set(number, MachineChange::Metadata([role].into())).await?
        }
        Operation::Adopt(number, true) => put(&adoption_key(number), json!({ "since": since })).await?,
        Operation::Adopt(number, false) => {
            drop(client.delete(&adoption_key(number), &DeleteOptions::default()).await?)
        }
        Operation::Reboot(number) => {
            let request =
                RebootRequest { since: Some(since), reason: "simulated".into(), ..Default::default() };
            reboots.put_request(&id(number), &request).await?;
        }
        Operation::CancelReboot(number) => reboots.remove_request(&id(number), None).await?,
        Operation::Unlock(number) => {
            drop(RebootLock::new(client.clone(), &RebootGroup::default()).release(&id(number)).await?)
        }
        Operation::SetRebootSlots(count) => {
            drop(RebootLock::new(client.clone(), &RebootGroup::default()).set_max(count).await?)
        }
        Operation::SetBudget(ref template, limit) => {
            put(
                &budget_key(template),
                json!({ "units": [format!("{}*", template.stem())], "max_unavailable": limit }),
            )
            .await?;
        }
        Operation::SetFlag(key, value, ttl) => drop(
            client
                .put(key, &PutOptions { value: Some(value.to_string()), ttl, ..Default::default() })
                .await?,
        ),
        Operation::Remove(key) => {
            drop(client.delete(key, &DeleteOptions { recursive: true, ..Default::default() }).await?)
        }
        Operation::Publish => with(|world| world.machines.iter_mut().for_each(|it| it.packages.offered += 1)),
        Operation::Patch(_)
        | Operation::SchedulePatching(..)
        | Operation::RemovePatchSchedule(_)
        | Operation::ReadPatchProblems => execute_patch_command(&patches, operation).await?,
        Operation::Lock(number) => {
            drop(RebootLock::new(client.clone(), &patches.group).acquire(&id(number)).await?)
        }
        Operation::SetPolicy(text) => {
            set_policy(client, &patches.group, &RebootPolicy::from_toml(text)?).await?
        }
        Operation::Write(key, ref value) => drop(
            client
                .put(key, &muster_client::PutOptions { value: Some(value.clone()), ..Default::default() })
                .await?,
        ),
        Operation::AcceptOutage(ref unit) => {
            let name = format!("{}-outage", unit.stem().replace('@', "-"));
            put(&budget::record_key(&name), json!({ "units": [unit], "max_unavailable": "100%" })).await?
        }
        Operation::Backup => with(|world| world.operator.backup = Some(world.back_up())),
        Operation::Restore(is_store_lost) => with(|world| {
            let file = world.operator.backup.clone().filter(|_| world.store.leader.is_some());
            file.inspect(|file| world.restore(file, is_store_lost));
        }),
        Operation::DeleteData(number, time) => with(|world| world.delete_data(number, time)),
        Operation::RemoveMachine(number) => remove_machine(client, number).await?,
        Operation::Rebalance => put(model::REBALANCE_REQUEST_KEY, json!({ "since": since })).await?,
        Operation::RunCommand(is_disruptive) => {
            let machines: Vec<_> = (0..with(|world| world.machines.len())).map(id).collect();
            put(
                &RunId::new(serial).key(),
                json!({ "command": ["/root/work", "0-5"], "machines": machines, "careful": is_disruptive, "since": since }),
            )
            .await?;
        }
    }
    Ok(())
}

async fn remove_machine(client: &Client, number: usize) -> Result<(), ops::OpsError> {
    /// The revocation outlasts the command, which waits for the stop deadlines of the machine's units.
    const REMOVAL_TIMEOUT: std::time::Duration = seconds(60);
    let is_cut_off = with(|world| {
        let is_idle = world.machines[number].is_on()
            && world.store.keys(model::REBOOT_DIR).iter().all(|key| !key.contains("/holders/"));
        is_idle.then(|| world.inject(number, Fault::Partition(REMOVAL_TIMEOUT + seconds(10)))).is_some()
    });
    let remove = async {
        let cluster = ClusterView::load_for_planning(client).await?;
        ops::removal::delete_machine(client, &id(number), "", |_| {}).await?;
        ops::left_behind::forget_machine(client, &cluster, &id(number)).await
    };
    if is_cut_off { tokio::time::timeout(REMOVAL_TIMEOUT, remove).await.unwrap_or(Ok(())) } else { Ok(()) }
}

/// Returns the key of the budget that covers a unit.
pub fn budget_key(unit: &UnitName) -> String {
    budget::record_key(unit.as_str().split(['@', '.']).next().unwrap_or_default())
}
