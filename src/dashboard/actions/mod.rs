//! `/ui/api/action`: changes, each of which is first shown as a dry run.
//!
//! The page sends each action twice: as a dry run, and then to confirm it. Both requests compute the plan in the same
//! way, and the confirmation applies the change only if the plan still matches the dry run's.

mod keys;
mod machines;
mod units;

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use serde_json::json;

use muster_base::ids::{MachineId, UnitName};
use muster_client::Client;
use muster_ops::preview::{PlanPreview, plan_id};
use muster_ops::{MachineChange, OpsError, UnitCommand};

use super::account::Account;
use super::error::ApiError;
use super::{ApiCall, ApiResult, Dashboard, json_response};

/// Maximum number of lines shown in the preview of an action.
const MAX_PLAN_LINES: usize = 1000;

/// `seen_index` identifies the value that the page showed; 0 stands for no key.
#[derive(Debug, Deserialize)]
#[serde(tag = "action", rename_all = "snake_case")]
enum Action {
    Start { unit: UnitName },
    Stop { unit: UnitName },
    Restart { unit: UnitName },
    Scale { unit: UnitName, replicas: u32 },
    Update { unit: UnitName, text: String },
    Rollback { unit: UnitName, revision: Option<u64> },
    RunNow { unit: UnitName },
    PauseUpdate { unit: UnitName },
    ResumeUpdate { unit: UnitName },
    RequestReboot { machine: MachineId, reason: String, now: Option<bool> },
    CancelReboot { group: String, machine: MachineId },
    Drain { machine: MachineId },
    Undrain { machine: MachineId },
    Cordon { machine: MachineId },
    Uncordon { machine: MachineId },
    PauseReboots { group: String, reason: String },
    ResumeReboots { group: String, machine: Option<MachineId> },
    FreeLock { group: String, machine: MachineId },
    SetKey { key: String, value: String, seen_index: Option<u64> },
    DeleteKey { key: String, seen_index: Option<u64> },
}

#[derive(Deserialize)]
struct DryRunOptions {
    #[serde(default)]
    dry_run: bool,
    if_plan: Option<String>,
    /// The user has answered the questions of the dry run.
    #[serde(default)]
    yes: bool,
}

#[derive(Clone, Copy)]
struct ActionContext<'a> {
    dashboard: &'a Dashboard,
    client: &'a Client,
    account: &'a Account,
}

/// The unit file or value that a change replaces, as it is now, and what replaces it.
#[derive(Debug, Serialize)]
struct Replacement {
    before: Option<String>,
    after: String,
}

/// A change that has been checked but not made.
#[derive(Default)]
struct PreparedChange<'a> {
    lines: Vec<String>,
    warnings: Vec<String>,
    questions: Vec<String>,
    replacement: Option<Replacement>,
    /// Future that makes the change and returns any additional warnings; `None` if there is nothing to change.
    apply: Option<BoxFuture<'a, Result<Vec<String>, ApiError>>>,
}

impl<'a> PreparedChange<'a> {
    fn new(line: String, apply: impl Future<Output = Result<Vec<String>, ApiError>> + Send + 'a) -> Self {
        Self { lines: vec![line], apply: Some(Box::pin(apply)), ..Self::default() }
    }

    fn with_warning(mut self, is_needed: bool, warning: &str) -> Self {
        self.warnings.extend(is_needed.then(|| warning.into()));
        self
    }

    fn with_preview(mut self, preview: PlanPreview) -> Self {
        self.lines.extend(preview.lines);
        self.with_warning(preview.has_unplaceable_unit, "At least one unit fits on no machine.")
    }
}

fn prepare_change(
    context: ActionContext<'_>,
    action: Action,
) -> BoxFuture<'_, Result<PreparedChange<'_>, ApiError>> {
    let on_unit = |unit, request| Box::pin(units::prepare_request(context, unit, request));
    let on_machine = |id, change| Box::pin(machines::prepare_settings_change(context, id, change));
    match action {
        Action::Start { unit } => on_unit(unit, UnitCommand::Start),
        Action::Stop { unit } => on_unit(unit, UnitCommand::Stop),
        Action::Restart { unit } => on_unit(unit, UnitCommand::Restart),
        Action::Scale { unit, replicas } => on_unit(unit, UnitCommand::Scale(replicas)),
        Action::Update { unit, text } => Box::pin(units::prepare_update(context, unit, text)),
        Action::Rollback { unit, revision } => Box::pin(units::prepare_rollback(context, unit, revision)),
        Action::RunNow { unit } => Box::pin(units::prepare_run(context, unit)),
        Action::PauseUpdate { unit } => Box::pin(units::prepare_update_change(context, unit, true)),
        Action::ResumeUpdate { unit } => Box::pin(units::prepare_update_change(context, unit, false)),
        Action::RequestReboot { machine, reason, now } => {
            Box::pin(machines::prepare_reboot(context, machine, reason, now.unwrap_or_default()))
        }
        Action::CancelReboot { group, machine } => {
            Box::pin(machines::prepare_reboot_cancellation(context, group, machine))
        }
        Action::Drain { machine } => on_machine(machine, MachineChange::Drain(true)),
        Action::Undrain { machine } => on_machine(machine, MachineChange::Drain(false)),
        Action::Cordon { machine } => on_machine(machine, MachineChange::Cordon(true)),
        Action::Uncordon { machine } => on_machine(machine, MachineChange::Cordon(false)),
        Action::PauseReboots { group, reason } => Box::pin(machines::pause_reboots(context, group, reason)),
        Action::ResumeReboots { group, machine } => {
            Box::pin(machines::resume_reboots(context, group, machine))
        }
        Action::FreeLock { group, machine } => {
            Box::pin(machines::prepare_lock_release(context, group, machine))
        }
        Action::SetKey { key, value, seen_index } => {
            Box::pin(keys::prepare_set(context, key, value, seen_index))
        }
        Action::DeleteKey { key, seen_index } => Box::pin(keys::prepare_delete(context, key, seen_index)),
    }
}

pub(crate) async fn handle_action(call: &ApiCall, client: &Client, account: &Account) -> ApiResult {
    let (action, DryRunOptions { dry_run, if_plan, yes }) = (call.json_body::<Action>()?, call.json_body()?);
    if dry_run == if_plan.is_some() {
        return Err(ApiError::bad_request("send either dry_run, or if_plan with the plan of a dry run"));
    }
    let request = format!("{action:?}");
    let context = ActionContext { dashboard: &call.dashboard, client, account };
    let PreparedChange { mut lines, mut warnings, questions, replacement, apply } =
        prepare_change(context, action).await?;
    let plan = plan_id(&format!("{request}{lines:?}{questions:?}{replacement:?}"));
    if if_plan.is_some_and(|expected| expected != plan) {
        return Err(ApiError::conflict(
            "nothing was changed: the cluster has changed since the dry run; review it again",
        ));
    }
    if !dry_run && !yes && !questions.is_empty() {
        return Err(OpsError::Unconfirmed(questions).into());
    }
    let applied = !dry_run && apply.is_some();
    if let Some(apply) = apply.filter(|_| applied) {
        warnings.extend(apply.await?);
    }
    if lines.len() > MAX_PLAN_LINES {
        let omitted = lines.split_off(MAX_PLAN_LINES).len();
        lines.push(format!("and {omitted} more"));
    }
    json_response(json!({
        "lines": lines,
        "warnings": warnings,
        "questions": questions,
        "replacement": replacement,
        "plan": plan,
        "applied": applied,
    }))
}
