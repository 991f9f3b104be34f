//! Write operations of fleet's API: create, update and delete units.

use hyper::StatusCode;

use muster_base::ids::UnitName;
use muster_client::{Client, DeleteOptions};
use muster_model as model;
use muster_model::records::unit::{DesiredUnitState, UnitRecord};
use muster_ops::{
    self as ops, ChangeOrigin, ChangeRequest, OpsError, ParsedUnit, Plan, Replaces, UnitCommand,
};

use super::entity::{self, FleetApiUnit};
use super::error::AgentApiError;

/// Maximum length of a unit name, the same as in fleet.
const MAX_UNIT_NAME_BYTES: usize = 256;
/// Unit types that fleet's name validation accepts.
const UNIT_TYPES: [&str; 12] = [
    "automount",
    "busname",
    "device",
    "mount",
    "path",
    "scope",
    "service",
    "slice",
    "snapshot",
    "socket",
    "swap",
    "timer",
];

/// Validates a unit name with fleet's rules and error messages.
pub(crate) fn parse_unit_name(text: &str) -> Result<UnitName, AgentApiError> {
    let refuse = |reason: String| Err(AgentApiError::bad_request(reason));
    if text.is_empty() {
        return refuse("unit name cannot be empty".into());
    }
    if text.len() > MAX_UNIT_NAME_BYTES {
        return refuse(format!("unit name exceeds maximum length ({MAX_UNIT_NAME_BYTES})"));
    }
    let Some((_, suffix)) = text.rsplit_once('.') else {
        return refuse("unit name must contain \".\"".into());
    };
    if suffix.is_empty() {
        return refuse("unit name cannot end in \".\"".into());
    }
    if !UNIT_TYPES.contains(&suffix) && suffix != "target" {
        return refuse(format!("invalid unit type: \"{suffix}\""));
    }
    if let Some(bad) = text.chars().find(|c| !c.is_ascii_alphanumeric() && !":-_.\\@".contains(*c)) {
        return refuse(format!("invalid character '{bad}' in unit name"));
    }
    if text.starts_with('@') {
        return refuse("unit name cannot start in \"@\"".into());
    }
    text.parse().map_err(|error| AgentApiError::bad_request(format!("{error}")))
}

/// Creates a unit, replaces its unit file or changes its desired state. Returns 201 if a unit file was stored, otherwise
/// 204.
///
/// # Errors
/// fleet would reject the request, or the change would exceed a disruption budget.
pub(crate) async fn put_unit(
    client: &Client,
    path: &str,
    requested: FleetApiUnit,
) -> Result<StatusCode, AgentApiError> {
    let name = requested.name.as_deref().filter(|name| !name.is_empty()).unwrap_or(path);
    if name != path {
        return Err(AgentApiError::bad_request(format!(
            "name in URL \"{path}\" differs from unit name in request body \"{name}\""
        )));
    }
    let unit = parse_unit_name(name)?;
    ops::require_allowed_names(std::slice::from_ref(&unit))?;
    ops::require_not_adopted(client, std::slice::from_ref(&unit)).await?;
    let desired = parse_desired_state(requested.desired_state.as_deref())?;
    let stored = ops::read_record(client, &unit).await?.map(|stored| stored.record);
    let file = changed_file(client, &unit, stored.as_ref(), &requested.options.unwrap_or_default()).await?;
    let current = stored.as_ref().map_or(DesiredUnitState::Inactive, |record| record.desired);
    // A request for the state that the unit has is no new request to its machine.
    let request = match desired.filter(|desired| *desired != current) {
        None => UnitCommand::Submit,
        Some(DesiredUnitState::Inactive) => UnitCommand::Unload,
        Some(DesiredUnitState::Loaded) if current == DesiredUnitState::Launched => UnitCommand::Stop,
        Some(DesiredUnitState::Loaded) => UnitCommand::Load,
        Some(DesiredUnitState::Launched) => UnitCommand::Start,
    };
    let activates_template = unit.is_template() && request != UnitCommand::Submit;
    let status = match (&stored, &file) {
        (_, Some(_)) => StatusCode::CREATED,
        (None, None) if !activates_template => {
            return Err(match ops::require_record(client, &unit).await {
                Err(OpsError::Refused(is_replica)) => conflict_error(is_replica),
                _ => conflict_error("unit does not exist and options field empty"),
            });
        }
        _ if desired.is_none() => {
            return Err(conflict_error("must provide DesiredState to update existing unit"));
        }
        _ => StatusCode::NO_CONTENT,
    };
    // fleet stores any options for a new unit, which takes no service down.
    if let Some(file) = file.as_ref().filter(|_| stored.is_some()) {
        ops::verify_units(&[(unit.clone(), file.text.clone())]).await?;
    }
    let replaces = if stored.is_some() { Replaces::Anything } else { Replaces::Seen(None) };
    apply(client, ChangeRequest { unit, request, file, replaces }).await.map(|()| status)
}

/// Returns the unit file that `options` stand for, unless there are none or the stored file differs only in comments.
async fn changed_file(
    client: &Client,
    unit: &UnitName,
    stored: Option<&UnitRecord>,
    options: &[entity::UnitOption],
) -> Result<Option<ParsedUnit>, AgentApiError> {
    if options.is_empty() {
        return Ok(None);
    }
    let file = ops::parse_unit(unit, entity::format_options(options).map_err(AgentApiError::bad_request)?)?;
    let (before, after) = match stored {
        None => return Ok(Some(file)),
        Some(stored) if stored.hash == file.record.hash => return Ok(None),
        Some(stored) => (
            ops::read_stored_unit_file(client, unit, &stored.hash).await?,
            ops::text_with_stored_versions(&file, stored),
        ),
    };
    Ok((entity::parse_options(&before) != entity::parse_options(&after)).then_some(file))
}

/// Deletes a unit, which also stops it.
///
/// # Errors
/// The unit does not exist, or stopping it would exceed a disruption budget.
pub(crate) async fn delete_unit(client: &Client, unit: &UnitName) -> Result<StatusCode, AgentApiError> {
    // fleet knows no adopted units, so they are as missing as any other name.
    if !ops::is_cluster_unit(client, unit).await? {
        return Err(OpsError::UnknownUnit(unit.clone()).into());
    }
    apply(client, ChangeRequest::new(unit.clone(), UnitCommand::Destroy))
        .await
        .map(|()| StatusCode::NO_CONTENT)
}

async fn apply(client: &Client, change: ChangeRequest) -> Result<(), AgentApiError> {
    let (key, verb) = (model::unit_record_key(&change.unit), change.request.words().0);
    let replaces =
        change.file.is_some() && matches!(change.request, UnitCommand::Submit | UnitCommand::Start);
    let command = format!("muster unit {verb}{}", if replaces { " --replace" } else { "" });
    let caller = ChangeOrigin { is_fleet_client: true, ..ChangeOrigin::default() };
    let plan = Plan::all_or_nothing(client, vec![change], caller).await?;
    if !plan.budget_slots().is_empty() {
        // Test write permission first, with a delete whose condition never holds. Otherwise an unauthorized caller could
        // use up budget slots.
        let never_matches =
            DeleteOptions { prev_value: Some("nobody writes this".into()), ..DeleteOptions::default() };
        client.delete(&key, &never_matches).await.err().filter(|it| !it.is_conflict()).map_or(Ok(()), Err)?;
    }
    let apply = async {
        plan.check_budgets(client).await?;
        plan.apply_one(client).await
    };
    apply.await.map(drop).map_err(|error| match error {
        OpsError::OverBudget(_) => {
            conflict_error(format!("{error}; run `{command} --force` to override the budget"))
        }
        OpsError::Unconfirmed(_) => conflict_error(format!("{error} `{command} --yes` answers yes")),
        error => error.into(),
    })
}

fn conflict_error(reason: impl Into<String>) -> AgentApiError {
    AgentApiError::new(StatusCode::CONFLICT, reason)
}

fn parse_desired_state(text: Option<&str>) -> Result<Option<DesiredUnitState>, AgentApiError> {
    match text {
        None | Some("") => Ok(None),
        Some(text) => match text.parse() {
            Ok(desired) => Ok(Some(desired)),
            Err(_) => Err(AgentApiError::bad_request(format!(
                "invalid desired state \"{text}\": expected inactive, loaded or launched"
            ))),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_names_give_fleet_errors() {
        for (text, reason) in [
            ("a", "unit name must contain \".\""),
            ("a.foo", "invalid unit type: \"foo\""),
            ("a b.service", "invalid character ' ' in unit name"),
            ("a.", "unit name cannot end in \".\""),
            ("@a.service", "unit name cannot start in \"@\""),
        ] {
            let api_error = parse_unit_name(text).unwrap_err();
            assert_eq!((api_error.status.as_u16(), api_error.message.as_str()), (400, reason), "{text}");
        }
        assert_eq!(parse_unit_name("web@1.service").unwrap().as_str(), "web@1.service");
    }

    #[test]
    fn conflicting_options_give_fleet_errors() {
        let refused = |lines: &str| {
            let text = format!("[Service]\nExecStart=/bin/true\n[X-Fleet]\n{lines}\n");
            let checked = ops::parse_unit(&"a.service".parse().unwrap(), text);
            AgentApiError::from(checked.unwrap_err()).message
        };
        assert_eq!(refused("Global=true\nMachineID=m1"), "MachineID cannot be used with Global");
        assert_eq!(refused("Global=true\nMachineOf=b.service"), "Global cannot be used with Peers");
        assert!(refused("Nope=1").contains("Nope"));
    }
}
