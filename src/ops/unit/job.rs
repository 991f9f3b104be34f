//! Rules for running a scheduled job on request.

use muster_base::clock::wall_time;
use muster_base::ids::UnitName;
use muster_base::util::duration::format_duration;
use muster_client::Client;
use muster_cluster::ClusterView;
use muster_cluster::view::job_status::{job_state, run_machine_name};
use muster_model::records::unit::UnitRecord;

use super::change::{ChangeRequest, UnitCommand};
use crate::OpsError;

/// Returns the record of the scheduled job `unit`, or an error that says what the unit is instead.
pub fn require_job<'a>(view: &'a ClusterView, unit: &UnitName) -> Result<&'a UnitRecord, OpsError> {
    if let Some(error) = view.snapshot.unit_error(unit) {
        return Err(OpsError::Refused(format!("{unit}: {error}")));
    }
    let record = view.units.get(unit).ok_or_else(|| OpsError::UnknownUnit(unit.clone()))?;
    if record.options.job.is_scheduled() && unit.is_template() {
        return Err(OpsError::Usage(format!("{unit} is a template: specify an instance")));
    }
    if record.options.job.is_scheduled() {
        return Ok(record);
    }
    let service = record.options.job.service.as_ref().or(view.timers_by_service.get(unit).map(|_| unit));
    let hint = service.map(|service| {
        format!("; `muster unit start {service}` runs a timer's service, and `muster unit logs {service}` shows its runs")
    });
    Err(OpsError::Refused(format!(
        "{unit} is not a scheduled job: it has no Schedule= in [X-Muster]{}",
        hint.unwrap_or_default()
    )))
}

/// Returns the change that runs the job `unit` once. Fails while a run is in progress.
pub async fn run_now_change(client: &Client, unit: &UnitName) -> Result<ChangeRequest, OpsError> {
    let view = ClusterView::load(client).await?;
    require_job(&view, unit)?;
    if let Some(run) = job_state(&view, unit).and_then(|job| job.current.as_ref()) {
        return Err(OpsError::Refused(format!(
            "{unit} is already running: run {} started on {} {} ago; follow it with `muster unit logs -f {unit}`",
            run.start.number,
            run_machine_name(&run.start),
            format_duration(run.start.started.age_seconds(wall_time()))
        )));
    }
    Ok(ChangeRequest::new(unit.clone(), UnitCommand::RunNow))
}
