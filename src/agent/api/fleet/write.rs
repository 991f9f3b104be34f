//! Write operations of fleet's API: create, update and delete units.

use hyper::StatusCode;

use super::entity::{self, FleetApiUnit};
use super::error::AgentApiError;
use crate::client::{Client, DeleteOptions};
use crate::clock::wall_time;
use crate::ids::UnitName;
use crate::model::records::budget::{BudgetSlot, DisruptionCause};
use crate::model::records::unit::{DesiredUnitState, UnitRecord};
use crate::model::unitfile::reserved_units::reserved_name_reason;
use crate::model::{self, RecordTime, replicas};
use crate::ops::{self, ParsedUnit, RegistryError, StoredUnit};
use crate::schedule::budget::{self, BudgetError};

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
pub fn parse_unit_name(text: &str) -> Result<UnitName, AgentApiError> {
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
pub async fn put_unit(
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
    if unit.as_str().starts_with('_') {
        return Err(AgentApiError::bad_request(
            "unit name cannot start with \"_\": the store hides such keys from listings",
        ));
    }
    if let Some(reason) = reserved_name_reason(&unit) {
        return Err(AgentApiError::bad_request(format!("{unit} is refused: {reason}")));
    }
    ops::require_not_adopted(client, std::slice::from_ref(&unit)).await?;
    let desired = parse_desired_state(requested.desired_state.as_deref())?;
    let stored = ops::read_record(client, &unit).await?;
    let options = requested.options.unwrap_or_default();
    let text = match options.is_empty() {
        true => None,
        false => {
            let text = entity::format_options(&options).map_err(AgentApiError::bad_request)?;
            Some(ops::parse_unit(&unit, text).map_err(to_fleet_error)?)
        }
    };
    let has_replicas = {
        let records = [stored.as_ref().map(|stored| &stored.record), text.as_ref().map(|text| &text.record)];
        records.into_iter().flatten().any(|record| replicas::count(&unit, record).is_some())
    };
    if unit.is_template()
        && !has_replicas
        && desired.is_some_and(|desired| desired > DesiredUnitState::Inactive)
    {
        return Err(AgentApiError::bad_request(format!("cannot activate template \"{unit}\"")));
    }
    match (stored, text) {
        (None, None) => Err(conflict_error("unit does not exist and options field empty")),
        (None, Some(mut text)) => {
            text.record.desired = desired.unwrap_or(DesiredUnitState::Inactive);
            match ops::create_unit(client, &unit, text).await? {
                Some(_) => Ok(StatusCode::CREATED),
                None => Err(conflict_error("unit was created concurrently by another client")),
            }
        }
        (Some(stored), text) => update_unit(client, &unit, &stored, text, desired).await,
    }
}

async fn update_unit(
    client: &Client,
    unit: &UnitName,
    stored: &StoredUnit,
    text: Option<ParsedUnit>,
    desired: Option<DesiredUnitState>,
) -> Result<StatusCode, AgentApiError> {
    let text = match text {
        Some(text) if text.record.hash != stored.record.hash => {
            // A new file that differs from the stored one only in comments does not count as a change.
            let before = ops::read_stored_unit_file(client, unit, &stored.record.hash).await?;
            Some(text).filter(|text| entity::parse_options(&before) != entity::parse_options(&text.text))
        }
        _ => None,
    };
    if text.is_none() && desired.is_none() {
        return Err(conflict_error("must provide DesiredState to update existing unit"));
    }
    let state_changes = desired.is_some_and(|desired| desired != stored.record.desired);
    if state_changes && stored.record.desired == DesiredUnitState::Launched {
        reserve_budget_slots(client, unit, &stored.record).await?;
    }
    // Change only what the request specifies, because the unit may have been stopped concurrently.
    let set_desired = |record: &mut UnitRecord| record.desired = desired.unwrap_or(record.desired);
    if let Some(text) = text {
        ops::replace_unit_file(client, unit, &text, set_desired).await?;
        return Ok(StatusCode::CREATED);
    }
    if state_changes {
        ops::update_unit_record(client, unit, set_desired).await?;
    }
    Ok(StatusCode::NO_CONTENT)
}

/// Deletes a unit, which also stops it.
///
/// # Errors
/// The unit does not exist, or stopping it would exceed a disruption budget.
pub async fn delete_unit(client: &Client, unit: &UnitName) -> Result<StatusCode, AgentApiError> {
    let stored =
        ops::read_raw_record(client, unit).await?.ok_or_else(|| RegistryError::UnknownUnit(unit.clone()))?;
    if let Ok(record) = serde_json::from_str::<UnitRecord>(&stored.0)
        && record.desired == DesiredUnitState::Launched
    {
        reserve_budget_slots(client, unit, &record).await?;
    }
    let mut texts = std::collections::BTreeSet::new();
    for (_, hash) in ops::delete_unit_records(client, std::slice::from_ref(unit), &Default::default()).await {
        texts.extend(hash?);
    }
    ops::delete_unused_unit_files(client, texts).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Counts the stop of a unit against its disruption budgets by reserving slots in them. For a template, reserves slots
/// for all replicas. Fails if a budget is exhausted.
async fn reserve_budget_slots(
    client: &Client,
    unit: &UnitName,
    record: &UnitRecord,
) -> Result<(), AgentApiError> {
    // Test write permission first, with a delete whose condition never holds. Otherwise an unauthorized caller could
    // use up budget slots.
    let never_matches =
        DeleteOptions { prev_value: Some("nobody writes this".into()), ..DeleteOptions::default() };
    match client.delete(&model::unit_record_key(unit), &never_matches).await {
        Err(error) if !error.is_compare_failed() && !error.is_not_found() => return Err(error.into()),
        _ => {}
    }
    let units: Vec<UnitName> = match replicas::count(unit, record) {
        Some(count) => replicas::instance_names(unit, count).collect(),
        None => vec![unit.clone()],
    };
    let slot = |unit: &UnitName| BudgetSlot {
        unit_or_machine: unit.to_string(),
        cause: DisruptionCause::Stop,
        machine: None,
        since: RecordTime::new(wall_time()),
        reason: "stopped through fleet's API".into(),
    };
    let slots: Vec<BudgetSlot> = units.iter().map(slot).collect();
    budget::reserve_slots(client, &slots).await.map_err(|error| match error {
        BudgetError::Exhausted { .. } => conflict_error(format!(
            "nothing was changed: {error}; run `muster unit stop --force` to override the budget"
        )),
        BudgetError::Store(error) => error.into(),
        error => AgentApiError::internal(error.to_string()),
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

/// Rewords an error about mutually exclusive options to match fleet's message.
fn to_fleet_error(error: RegistryError) -> AgentApiError {
    let api_error = AgentApiError::from(error);
    let exclusive = api_error.message.split_once("[X-Fleet]: ").and_then(|(_, rest)| {
        let (one, other) = rest.strip_suffix("= cannot be combined")?.split_once("= and ")?;
        let peers = |name: &str| if name == "MachineOf" { "Peers".to_string() } else { name.into() };
        Some(format!("{} cannot be used with {}", peers(one), peers(other)))
    });
    match exclusive {
        Some(message) => AgentApiError { message, ..api_error },
        None => api_error,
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
            to_fleet_error(checked.unwrap_err()).message
        };
        assert_eq!(refused("Global=true\nMachineID=m1"), "MachineID cannot be used with Global");
        assert_eq!(refused("Global=true\nMachineOf=b.service"), "Global cannot be used with Peers");
        assert!(refused("Nope=1").contains("Nope"));
    }
}
