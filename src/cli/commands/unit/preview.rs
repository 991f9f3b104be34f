//! `--dry-run` and `--if-plan`.

use muster_ops::preview::PlanPreview;

use crate::context::OutputFlag;
use crate::{Failure, Format};

/// Exit status of a dry run that finds changes.
pub(super) const CHANGES_FOUND_EXIT_STATUS: u8 = 2;

/// Options to preview a change, or to apply it only if it matches a preview.
#[derive(clap::Args, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DryRunArgs {
    /// Print the plan without applying it; status 0: no changes, 2: changes, 1: not possible
    #[arg(long, conflicts_with = "if_plan")]
    pub dry_run: bool,

    /// Proceed only if the plan still has this number, as printed by --dry-run
    #[arg(long, value_name = "NUMBER")]
    pub if_plan: Option<String>,

    #[arg(from_global)]
    output: OutputFlag,
}

impl DryRunArgs {
    pub(crate) fn format(&self) -> Format {
        if self.output == OutputFlag::Json { Format::Json } else { Format::Simple }
    }

    pub(crate) fn needs_plan(&self) -> bool {
        self.dry_run || self.if_plan.is_some()
    }

    /// Fails if `--if-plan` names another plan than `id`.
    pub(crate) fn require_plan(&self, id: &str) -> Result<(), Failure> {
        let Some(expected) = self.if_plan.as_ref().filter(|expected| *expected != id) else { return Ok(()) };
        Err(Failure::new(format!(
            "nothing was changed: plan {expected} is out of date (the current plan is {id}); review it with --dry-run"
        )))
    }

    /// Applies `--dry-run` and `--if-plan` to the plan that `preview` computes. Returns whether the caller should go on and
    /// make the changes.
    ///
    /// # Errors
    /// Fails if the plan has changed. A dry run that finds changes also returns an error, which carries the exit status.
    pub(crate) async fn print_or_verify_plan(
        &self,
        preview: impl AsyncFnOnce() -> Result<PlanPreview, Failure>,
    ) -> Result<bool, Failure> {
        if !self.needs_plan() {
            return Ok(true);
        }
        let preview = preview().await?;
        let plan_id = preview.id();
        if !self.dry_run {
            return self.require_plan(&plan_id).map(|()| true);
        }
        let lines = [preview.lines, preview.details].concat();
        let has_changes = !lines.is_empty();
        if self.output == OutputFlag::Json {
            let document = serde_json::json!({"plan": plan_id, "changes": has_changes, "lines": lines});
            jsonln!(serde_json::to_string_pretty(&document)?);
        } else if has_changes {
            outln!("{}", lines.join("\n"));
            outln!("plan {plan_id}: use --if-plan {plan_id} to apply exactly these changes");
        } else {
            outln!("nothing would change");
        }
        if !has_changes {
            return Ok(false);
        }
        Err(Failure::with_code(if preview.has_unplaceable_unit { 1 } else { CHANGES_FOUND_EXIT_STATUS }, ""))
    }
}
