//! `/ui/api/action`: changes, each of which is first shown as a dry run.
//!
//! The page sends each action twice: as a dry run, and then to confirm it. Both requests compute the plan in the same
//! way, and the confirmation applies the change only if the plan still matches the dry run's.

mod keys;
mod machines;
mod units;

use futures_util::future::BoxFuture;
use serde::Deserialize;
use serde_json::json;

use super::account::Account;
use super::error::ApiError;
use super::{ApiCall, ApiResult, Dashboard, json_response};
use crate::client::Client;
use crate::ids::{MachineId, UnitName};
use crate::model::unitfile;
use crate::schedule::ClusterState;
use crate::status::preview::{PlanPreview, actions_caused_by_change, load_cluster};

const PLAN_ID_DIGITS: usize = 16;
/// Maximum number of lines shown in the preview of an action.
const MAX_PLAN_LINES: usize = 1000;

#[derive(Debug, Deserialize)]
#[serde(tag = "action", rename_all = "snake_case")]
enum Action {
    Start { unit: UnitName },
    Stop { unit: UnitName },
    Restart { unit: UnitName },
    Scale { unit: UnitName, replicas: u32 },
    Update { unit: UnitName, text: String },
    Rollback { unit: UnitName, revision: Option<u64> },
    Drain { machine: MachineId },
    Undrain { machine: MachineId },
    Cordon { machine: MachineId },
    Uncordon { machine: MachineId },
    PauseReboots { group: String, reason: String },
    ResumeReboots { group: String },
    FreeLock { group: String, machine: MachineId },
    SetKey { key: String, value: String },
    DeleteKey { key: String },
}

#[derive(Deserialize)]
struct DryRunOptions {
    #[serde(default)]
    dry_run: bool,
    if_plan: Option<String>,
}

#[derive(Clone, Copy)]
struct ActionContext<'a> {
    dashboard: &'a Dashboard,
    client: &'a Client,
    account: &'a Account,
}

/// A change that has been checked but not made.
#[derive(Default)]
struct PreparedChange<'a> {
    lines: Vec<String>,
    warnings: Vec<String>,
    /// Future that makes the change and returns any additional warnings; `None` if there is nothing to change.
    apply: Option<BoxFuture<'a, Result<Vec<String>, ApiError>>>,
}

impl<'a> PreparedChange<'a> {
    fn new(line: String, apply: impl Future<Output = Result<Vec<String>, ApiError>> + Send + 'a) -> Self {
        Self { lines: vec![line], warnings: Vec::new(), apply: Some(Box::pin(apply)) }
    }

    fn with_warning(mut self, is_needed: bool, warning: &str) -> Self {
        self.warnings.extend(is_needed.then(|| warning.into()));
        self
    }

    /// Simulates the scheduler on the cluster state as modified by `change`, and adds the resulting placement changes
    /// to the preview.
    async fn with_placement_preview(
        mut self,
        context: ActionContext<'_>,
        change: impl FnOnce(&mut ClusterState) + Send + 'static,
    ) -> Result<Self, ApiError> {
        let cluster = load_cluster(context.client).await?;
        let plan = move || PlanPreview::new(&cluster, &actions_caused_by_change(&cluster, change));
        let preview = context.dashboard.run_blocking(plan).await?;
        self.lines.extend(preview.lines);
        Ok(self.with_warning(preview.has_unplaceable_unit, "At least one unit fits on no machine."))
    }
}

fn prepare_change(
    context: ActionContext<'_>,
    action: Action,
) -> BoxFuture<'_, Result<PreparedChange<'_>, ApiError>> {
    use machines::MachineFlag;
    use units::UnitCommand;
    match action {
        Action::Start { unit } => Box::pin(units::prepare_state_change(context, unit, UnitCommand::Start)),
        Action::Stop { unit } => Box::pin(units::prepare_state_change(context, unit, UnitCommand::Stop)),
        Action::Restart { unit } => {
            Box::pin(units::prepare_state_change(context, unit, UnitCommand::Restart))
        }
        Action::Scale { unit, replicas } => Box::pin(units::prepare_scale(context, unit, replicas)),
        Action::Update { unit, text } => Box::pin(units::prepare_update(context, unit, text)),
        Action::Rollback { unit, revision } => Box::pin(units::prepare_rollback(context, unit, revision)),
        Action::Drain { machine } => {
            Box::pin(machines::prepare_flag_change(context, machine, MachineFlag::Drain, true))
        }
        Action::Undrain { machine } => {
            Box::pin(machines::prepare_flag_change(context, machine, MachineFlag::Drain, false))
        }
        Action::Cordon { machine } => {
            Box::pin(machines::prepare_flag_change(context, machine, MachineFlag::Cordon, true))
        }
        Action::Uncordon { machine } => {
            Box::pin(machines::prepare_flag_change(context, machine, MachineFlag::Cordon, false))
        }
        Action::PauseReboots { group, reason } => Box::pin(machines::pause_reboots(context, group, reason)),
        Action::ResumeReboots { group } => Box::pin(machines::resume_reboots(context, group)),
        Action::FreeLock { group, machine } => {
            Box::pin(machines::prepare_lock_release(context, group, machine))
        }
        Action::SetKey { key, value } => Box::pin(keys::prepare_set(context, key, value)),
        Action::DeleteKey { key } => Box::pin(keys::prepare_delete(context, key)),
    }
}

pub async fn handle_action(call: &ApiCall, client: &Client, account: &Account) -> ApiResult {
    let (action, DryRunOptions { dry_run, if_plan }) = (call.json_body::<Action>()?, call.json_body()?);
    if dry_run == if_plan.is_some() {
        return Err(ApiError::bad_request("send either dry_run, or if_plan with the plan of a dry run"));
    }
    let request = format!("{action:?}");
    let context = ActionContext { dashboard: &call.dashboard, client, account };
    let PreparedChange { mut lines, mut warnings, apply } = prepare_change(context, action).await?;
    let plan: String = unitfile::hash(&format!("{request}{lines:?}")).chars().take(PLAN_ID_DIGITS).collect();
    if if_plan.is_some_and(|expected| expected != plan) {
        return Err(ApiError::conflict(
            "nothing was changed: the cluster has changed since the dry run; review it again",
        ));
    }
    let applied = !dry_run && apply.is_some();
    if let Some(apply) = apply.filter(|_| applied) {
        warnings.extend(apply.await?);
    }
    if lines.len() > MAX_PLAN_LINES {
        let omitted = lines.split_off(MAX_PLAN_LINES).len();
        lines.push(format!("and {omitted} more"));
    }
    json_response(json!({ "lines": lines, "warnings": warnings, "plan": plan, "applied": applied }))
}
