//! The operator's commands for one unit. The operator agrees whenever a plan asks whether to start without data.

use tokio::time::sleep;

use muster_base::ids::UnitName;
use muster_client::Client;
use muster_cluster::ClusterView;
use muster_ops::placement::UnitMove;
use muster_ops::placement::transfer::GroupTransfer;
use muster_ops::{
    self as ops, ChangeOrigin, ChangeRequest, OpsError, Plan, Replaces, UnitCommand, left_behind,
};

use crate::groups::other_name;
use crate::machine::{id, number_of};
use crate::operations::UnitOperation::{self, *};
use crate::world::{EventKind, millis, record, with};

pub async fn execute(
    client: &Client,
    unit: &UnitName,
    operation: UnitOperation,
    serial: u32,
) -> Result<(), OpsError> {
    let text = with(|world| world.operator.files.get(unit).cloned().unwrap_or_default());
    let file_for = |unit: &UnitName, extra: &str| {
        let text = format!("{text}[Service]\nEnvironment=VERSION={serial}\n{extra}");
        Some(ops::parse_unit(unit, text).expect("a valid unit file"))
    };
    let file = |extra: &str| file_for(unit, extra);
    let mut changes = Vec::new();
    let (request, file) = match operation {
        Start => (UnitCommand::Start, file("")),
        Stop if ops::read_record(client, unit).await?.is_none() => (UnitCommand::Load, file("")),
        Stop => (UnitCommand::Stop, None),
        Resume => return ops::UpdateChange::resume(client, unit).await?.apply(client).await,
        Rollback => (UnitCommand::Submit, ops::rollback_change(client, unit, None).await?.0.file),
        Restart | RestartInSteps => (UnitCommand::Restart, None),
        Move(number) => return move_without_data(client, unit, number).await,
        MoveWithData(number) => return move_with_data(client, unit, number).await,
        Forget => return forget(client, unit).await,
        RunNow => (UnitCommand::RunNow, None),
        Unload => (UnitCommand::Unload, None),
        Destroy => (UnitCommand::Destroy, None),
        Scale(count) | ScaleWithinBudget(count) => (UnitCommand::Scale(count), None),
        Update => (UnitCommand::Submit, file("")),
        BrokenUpdate => (UnitCommand::Submit, file("Environment=WARM_UP=never\n")),
        Relocate => {
            let location = text.lines().find(|line| line.starts_with("StateDirectory=")).expect("a location");
            (UnitCommand::Submit, file(&format!("StateDirectory=\n{location}-2\n")))
        }
        Rename { keeps_machine } => {
            let (new, home) = (other_name(unit), with(|world| world.group_home(unit)));
            let pin = home.filter(|_| keeps_machine).map(|home| format!("[X-Fleet]\nMachineID=m{home}\n"));
            ops::require_record(client, unit).await?;
            with(|world| {
                world.operator.files.insert(new.clone(), text.clone());
                world.history.note_request(&new);
            });
            let file = file_for(&new, &pin.unwrap_or_default());
            changes.push(ChangeRequest { file, ..ChangeRequest::new(new, UnitCommand::Start) });
            (UnitCommand::Destroy, None)
        }
    };
    let replaces = match request {
        UnitCommand::Submit => Replaces::Seen(Some(ops::require_record(client, unit).await?.hash)),
        _ => Replaces::Nothing,
    };
    let caller = ChangeOrigin {
        name: Some("operator".into()),
        ignores_budgets: !matches!(operation, RestartInSteps | ScaleWithinBudget(_)),
        has_confirmed: true,
        is_fleet_client: true,
        retired: Vec::new(),
    };
    changes.insert(0, ChangeRequest { unit: unit.clone(), request, file, replaces });
    let plan = Plan::all_or_nothing(client, changes, caller).await?;
    note_plan(&plan);
    plan.apply(client).await?.into_iter().try_for_each(|(_, outcome)| outcome.map(drop))
}

/// Tells S10 of the plan's rename, and of the starts without data to which the operator agrees.
fn note_plan(plan: &Plan) {
    let destroyed =
        plan.effects.iter().find(|effect| effect.after.is_none()).map(|effect| &effect.change.unit);
    for effect in &plan.effects {
        let (unit, Some(after)) = (&effect.change.unit, &effect.after) else { continue };
        with(|world| match destroyed.filter(|_| effect.before.is_none()) {
            Some(former) => {
                world.history.data.renamed.insert(unit.clone(), former.clone());
                world.abandon(former, |_| true);
            }
            None if effect.before.is_none() => drop(world.history.data.renamed.remove(unit)),
            None => {}
        });
        let notes = plan.consequences.notes.iter().filter(|(subject, _)| subject == unit);
        // A change of the new name before its first start is a rename in two commands, which only warns.
        if !plan.consequences.empty_starts.contains(unit)
            && !notes.clone().any(|(_, text)| text.starts_with("may start empty"))
        {
            continue;
        }
        let machine = notes.into_iter().find_map(|(_, text)| {
            text.strip_prefix("starts on ")?.split_once(" with an empty")?.0.parse().ok()
        });
        record(EventKind::Change, format!("the operator lets {unit} start without its data on {machine:?}"));
        for location in after.options.data.iter().cloned().chain(machine.iter().map(|_| unit.to_string())) {
            with(|world| world.history.data.consent(location, machine.as_ref().map(number_of)));
        }
    }
}

async fn move_without_data(client: &Client, unit: &UnitName, number: usize) -> Result<(), OpsError> {
    let change = UnitMove::new(client, unit, &id(number)).await?;
    if !change.units.is_empty() || change.calls_off {
        change.apply(client).await?;
    }
    Ok(())
}

async fn move_with_data(client: &Client, unit: &UnitName, number: usize) -> Result<(), OpsError> {
    let mut transfer =
        GroupTransfer::new(client, &ClusterView::load_for_planning(client).await?, unit, &id(number), true)
            .await?;
    let named = transfer.order.data.clone();
    if !with(|world| world.measure_data(&mut transfer.order)) {
        return Err(OpsError::Refused("the data has vanished, or there is none".into()));
    }
    // The plan says that it copies no location which does not exist yet.
    for location in named.iter().filter(|location| !transfer.order.data.contains(location)) {
        with(|world| world.history.data.consent(location.to_string(), Some(number)));
    }
    transfer.apply(client).await
}

async fn forget(client: &Client, unit: &UnitName) -> Result<(), OpsError> {
    let all = left_behind::list(&ClusterView::load_for_planning(client).await?);
    for left in all.iter().filter(|left| left.unit == *unit || left.unit.template().as_ref() == Some(unit)) {
        let (key, _) = left_behind::forget(client, &left.unit, &left.machine).await?;
        while with(|world| world.store.text(&key).is_some()) {
            sleep(millis(100)).await;
        }
    }
    Ok(())
}
