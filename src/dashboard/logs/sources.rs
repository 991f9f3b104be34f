//! Finds the machines and units whose logs a request selects, and checks the user's right to read them.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;

use muster_base::ids::{MachineId, UnitName};
use muster_base::util::collect::CollectMap;
use muster_client::{AgentClient, Client};
use muster_cluster::{ClusterView, Scope};
use muster_model::builtin_roles::parse_machine_or_store_user;
use muster_model::unit_record_key;
use muster_ops as ops;
use muster_status::logs::LogQuery;
use muster_timeline::{self as timeline, TimelineError, TimelineQuery};

use crate::ApiCall;
use crate::details::require_present_machine;
use crate::error::ApiError;
use crate::sign_in::Session;
use crate::stream::ACCESS_CHECK_INTERVAL;

/// Muster's own services, whose logs the dashboard shows when a machine is selected without a unit.
const MUSTER_SERVICES: [&str; 3] = ["muster-agent.service", "muster-rebootd.service", "muster-store.service"];
const MAX_MERGED_MACHINES: usize = 256;
/// Number of a unit's latest events in which its former machines are looked up.
const MAX_SEARCHED_EVENTS: usize = 500;

pub(crate) struct LogSources {
    pub agents: AgentClient,
    pub queries: BTreeMap<MachineId, LogQuery>,
    /// Selected machines whose lines are missing, with the reason.
    pub errors: BTreeMap<MachineId, String>,
    hostnames: BTreeMap<MachineId, String>,
    session: Session,
    /// The units that the request names. A template stands for its instances.
    named_units: Vec<UnitName>,
    is_cluster_unit: bool,
}

/// Fails unless the user may read the logs of `units`. This requires write permission on each unit. For cluster units,
/// read permission is enough, unless the user is the account of a machine or store node.
pub(crate) async fn require_access(
    session: &Session,
    units: &[UnitName],
    is_cluster_unit: bool,
) -> Result<(), ApiError> {
    session.require_active()?;
    let user = session.account.name().unwrap_or("guest");
    for unit in units {
        let permissions = session.account.permissions(&unit_record_key(unit)).await;
        let may_read = permissions.read && is_cluster_unit && parse_machine_or_store_user(user).is_none();
        if !permissions.write && !may_read {
            return Err(ApiError::forbidden(format!("user {user} may not read the log of {unit}")));
        }
    }
    Ok(())
}

/// Returns the copies of `unit` or its instances on each machine: the present ones, and those that have had an event
/// since `since`.
async fn find_copies(
    client: &Client,
    view: &ClusterView,
    unit: &UnitName,
    since: Option<Timestamp>,
) -> Result<BTreeMap<MachineId, BTreeSet<UnitName>>, ApiError> {
    let query = TimelineQuery {
        unit: Some(unit.to_string()),
        since,
        limit: Some(MAX_SEARCHED_EVENTS),
        ..TimelineQuery::default()
    };
    let events = match Box::pin(timeline::fetch(client, &query)).await {
        Err(TimelineError::NoJournal(_)) => Vec::new(),
        timeline => timeline?.events,
    };
    let mut all: Vec<(UnitName, MachineId)> = events
        .into_iter()
        .filter_map(|it| Some((it.unit?.parse().ok()?, it.machine?.parse().ok()?)))
        .collect();
    // A machine that has left the cluster has taken its log with it.
    all.retain(|(_, id)| view.machines.contains_key(id) || view.absent_machines.contains_key(id));
    all.extend(view.snapshot.states.names().cloned());
    all.extend(view.placements.iter().filter_map(|(name, it)| Some((name.clone(), it.machine.clone()?))));
    all.extend(view.adoptions_of(unit).map(|it| (it.unit.clone(), it.machine.clone())));
    let mut copies = BTreeMap::<_, BTreeSet<_>>::new();
    for (name, id) in all {
        if !name.is_template() && (name == *unit || name.template().as_ref() == Some(unit)) {
            copies.entry(id).or_default().insert(name);
        }
    }
    Ok(copies)
}

impl LogSources {
    /// Resolves the parameters `unit`, `machine`, `since` and `until`. `lines` limits the lines of each machine.
    pub(crate) async fn select(
        call: &ApiCall,
        client: &Client,
        session: Session,
        lines: Option<u32>,
    ) -> Result<Self, ApiError> {
        let (since, until) =
            (call.optional_param::<Timestamp>("since")?, call.optional_param::<Timestamp>("until")?);
        if since.zip(until).is_some_and(|(since, until)| since > until) {
            return Err(ApiError::bad_request("the time range ends before it begins"));
        }
        let unit = call.optional_param::<UnitName>("unit")?;
        let (is_cluster_unit, named_units) = match &unit {
            Some(unit) => (ops::is_cluster_unit(client, unit).await?, vec![unit.clone()]),
            None => (false, MUSTER_SERVICES.iter().filter_map(|name| name.parse().ok()).collect()),
        };
        require_access(&session, &named_units, is_cluster_unit).await?;
        let (copies, mut machines, absent) = match (call.optional_param::<MachineId>("machine")?, &unit) {
            (Some(id), _) => {
                let machines = [(id.clone(), require_present_machine(client, &id).await?)].collect_map();
                ([(id, BTreeSet::from_iter(named_units.clone()))].collect_map(), machines, BTreeMap::new())
            }
            (None, Some(unit)) => {
                let view = ClusterView::load_scope(client, Scope::units([unit])).await?;
                (
                    find_copies(client, &view, unit, since).await?,
                    view.snapshot.machines.to_map(),
                    view.absent_machines,
                )
            }
            (None, None) => return Err(ApiError::bad_request("expected the parameter unit or machine")),
        };
        if copies.len() > MAX_MERGED_MACHINES {
            return Err(ApiError::bad_request(format!(
                "the logs of at most {MAX_MERGED_MACHINES} machines can be merged; choose one copy, or run `muster unit logs`"
            )));
        }
        machines.retain(|id, _| copies.contains_key(id));
        // journalctl accepts no time before 1970.
        let [since, until] = [since, until].map(|time| time.map(|time| time.as_microsecond().max(0)));
        let (mut queries, mut errors) = (BTreeMap::new(), BTreeMap::new());
        for (id, units) in copies {
            let units = Vec::from_iter(units);
            require_access(&session, &units, is_cluster_unit).await?;
            match machines.contains_key(&id) {
                true => drop(queries.insert(id, LogQuery { units, lines, since, until, grep: None })),
                false => drop(errors.insert(id, "the machine is unreachable".into())),
            }
        }
        let agents = call.dashboard.agent_client(&machines)?;
        let absent = absent.into_iter().filter_map(|(id, name)| Some((id, name?)));
        let hostnames =
            machines.into_iter().map(|(id, info)| (id, info.hostname)).chain(absent).collect_map();
        Ok(Self { agents, queries, errors, hostnames, session, named_units, is_cluster_unit })
    }

    pub(crate) fn hostname<'a>(&'a self, id: &'a MachineId) -> &'a str {
        self.hostnames.get(id).map_or(id.short(), String::as_str)
    }

    pub(crate) fn describe_errors(&self, errors: &BTreeMap<MachineId, String>) -> Vec<String> {
        let all = self.errors.iter().chain(errors);
        all.map(|(id, reason)| format!("cannot read the log on {}: {reason}", self.hostname(id))).collect()
    }

    pub(crate) async fn wait_until_access_is_lost(&self) -> ApiError {
        loop {
            tokio::time::sleep(ACCESS_CHECK_INTERVAL).await;
            if let Err(error) = require_access(&self.session, &self.named_units, self.is_cluster_unit).await {
                return error;
            }
        }
    }
}
