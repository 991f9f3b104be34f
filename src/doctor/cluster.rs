//! Checks the cluster from this machine: reachability, clock skew and versions.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;
use url::Url;

use muster_base::clock::wall_time;
use muster_base::util::duration::format_duration;
use muster_client::{Client, MemberInfo, MemberStatus, MemberStatuses, Reachability};
use muster_cluster::{ClusterView, Snapshot};
use muster_enrollment::certificates::{indicates_machine_removed, is_rejected_by_members};
use muster_format::CURRENT_VERSION;
use muster_heartbeat::expected::{ExpectationStatus, expectation_statuses};
use muster_model::REBOOT_DIR;
use muster_model::journal::{JournalQuery, JournalSelector, STORE_TOPIC};
use muster_model::records::patch::PATCH_DIR;
use muster_model::records::reboot::{RebootGroup, parse_group_from_key, parse_rebootd_info_key};
use muster_setup::address::{UPDATE_ADDRESS_COMMAND, describe_lost_address};
use muster_status::members::describe_address_change;
use muster_status::problems::{Problem, abridge, reboot_request_command_line};
use muster_status::report::fetch;
use muster_status::report::health::{OverallHealth, assess_health};

use super::{Finding, SettingsSource, placements, records};

const NETWORK_CHECK_NAME: &str = "network";
const MEMBER_PORT_FIX: &str =
    "on that machine, run `systemctl status muster-store` and check the firewall (`nft list ruleset`)";
/// Timeout for probing a host. A host that does not respond in time is reported as down or blocked by a firewall.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_PROBED_AGENTS: usize = 64;
/// Largest accepted difference between this machine's clock and a store member's clock. A larger difference disturbs
/// certificate validation and makes timestamps misleading.
const MAX_CLOCK_SKEW_SECONDS: i64 = 5;

pub(super) async fn check_cluster(source: &impl SettingsSource) -> Vec<Finding> {
    if let Some(loss) = describe_lost_address() {
        return vec![Finding::failed(NETWORK_CHECK_NAME, loss, UPDATE_ADDRESS_COMMAND)];
    }
    // Connect with the machine's certificate, which grants all reads needed here; the `root` user has a certificate only
    // on store members. Invalid settings were already reported by the configuration check.
    let Ok(settings) = source.machine_client_settings() else { return Vec::new() };
    let client = match Client::new(&settings) {
        Ok(client) => client,
        Err(error) => {
            let message = format!("skipped the cluster, network, clock and version checks: {error}");
            return vec![Finding::unknown("cluster", message)];
        }
    };
    let listed = client.members().await;
    let has_no_leader = listed.is_ok() && client.leader().await.is_err();
    let members = match listed {
        refused
            if indicates_machine_removed(&refused)
                || has_no_leader && is_rejected_by_members(&client).await =>
        {
            return vec![Finding::failed(
                "cluster",
                "access denied because this machine was removed",
                "muster leave --force, then muster join with a new token",
            )];
        }
        Ok(members) => members,
        Err(error) => {
            let message = error.to_string().lines().next().unwrap_or_default().to_string();
            return vec![Finding::failed(
                "store",
                message,
                "run `systemctl status muster-store` on the store members, or `muster init` or `muster join` if this \
                 machine is not in a cluster",
            )];
        }
    };
    check_with_store(source, client, members).await
}

async fn check_with_store(
    source: &impl SettingsSource,
    client: Client,
    members: Vec<MemberInfo>,
) -> Vec<Finding> {
    let statuses = client.member_statuses().await.ok().flatten();
    let user_client = source.client_settings().ok().and_then(|settings| Client::new(&settings).ok());
    // A machine may read less than its operator, and an operator with a narrow role less than a machine.
    let view = match &user_client {
        Some(user_client) => records::read_all_records(user_client).await.ok(),
        None => None,
    };
    let is_users_view = view.is_some();
    let view = match view {
        Some(view) => Ok(view),
        None => records::read_all_records(&client).await,
    };
    let mut findings =
        check_machines(&client, view.as_ref().ok(), members, statuses, source.is_workstation()).await;
    findings.extend(check_timeline_reach(&client).await);
    findings.extend(records::check_records(view.as_ref()));
    if let Ok(view) = &view {
        findings.extend(placements::check_placements(view));
        findings.extend(check_rebootd_reports(&view.snapshot));
        findings.extend(check_expected_heartbeats(&view.snapshot));
    }
    let mut view = view.ok();
    let problems = match &user_client {
        Some(user_client) => fetch_problems(user_client, view.take_if(|_| is_users_view)).await,
        None => None,
    };
    if problems.is_none() {
        findings.extend(problem_findings(&Box::pin(fetch_problems(&client, view)).await.unwrap_or_default()));
    }
    findings.extend(match problems {
        None => vec![Finding::unknown(
            "cluster",
            "other machines and their certificates not checked: run `muster doctor` as root on a store member",
        )],
        Some(problems) if problems.is_empty() => vec![Finding::ok("cluster", "healthy")],
        Some(problems) => problem_findings(&problems),
    });
    findings
}

/// Checks the ports, clocks and versions. A member whose address has changed is a problem of the cluster, and not probed.
async fn check_machines(
    client: &Client,
    view: Option<&ClusterView>,
    mut members: Vec<MemberInfo>,
    statuses: Option<MemberStatuses>,
    is_workstation: bool,
) -> Vec<Finding> {
    members.retain(|member| {
        let mut machines = view.iter().flat_map(|view| view.machine_infos().map(|(_, info)| info));
        !machines
            .any(|it| it.hostname == member.name && describe_address_change(&member.peer_urls, it).is_some())
    });
    let mut findings = check_member_ports(client, &members, is_workstation).await;
    findings.extend(
        statuses.iter().filter(|_| is_workstation).flat_map(|it| check_peer_reachability(it, &members)),
    );
    findings.extend(check_clocks(client, &members).await);
    if let Some(view) = view {
        findings.extend(check_agent_ports(client, view).await);
        findings.push(check_versions(view, statuses));
    }
    findings
}

/// Opens a TCP connection to `url`. The error distinguishes a closed port from dropped packets.
async fn probe_port(client: &Client, url: &Url) -> Result<(), String> {
    let port = url.port_or_known_default().unwrap_or_default();
    match timeout(PROBE_TIMEOUT, client.connect(url)).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => {
            Err(format!("refuses connections: nothing listens on port {port}"))
        }
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(format!("does not respond (the host is down, or a firewall blocks port {port})")),
    }
}

/// Probes the URLs concurrently and reports the unreachable ones.
async fn probe_ports(client: &Client, targets: Vec<(String, Url)>, fix: &str) -> Vec<Finding> {
    let results =
        join_all(targets.iter().map(async |(name, url)| (name, url, probe_port(client, url).await))).await;
    let failed = results.into_iter().filter_map(|(name, url, outcome)| Some((name, url, outcome.err()?)));
    failed
        .map(|(name, url, reason)| {
            Finding::failed(NETWORK_CHECK_NAME, format!("{name} at {url} {reason}"), fix)
        })
        .collect()
}

/// Reports the peer ports that the answering member cannot reach.
fn check_peer_reachability(
    statuses: &MemberStatuses,
    probed: &[MemberInfo],
) -> impl Iterator<Item = Finding> {
    let unreached = statuses
        .members
        .iter()
        .filter(|status| probed.iter().any(|member| member.id == status.member.id))
        .filter(|status| status.reachability.is_some_and(|found| found != Reachability::Reachable));
    unreached.map(|MemberStatus { member, .. }| {
        let message =
            format!("{} at {} does not answer another member", member.name, member.peer_urls.join(", "));
        Finding::failed(NETWORK_CHECK_NAME, message, MEMBER_PORT_FIX)
    })
}

/// Probes the client and peer URLs of all store members. A workstation need not reach the peer ports.
async fn check_member_ports(client: &Client, members: &[MemberInfo], is_workstation: bool) -> Vec<Finding> {
    let urls = |member: &MemberInfo| {
        let all = member.client_urls.iter().chain(member.peer_urls.iter().filter(|_| !is_workstation));
        let name = if member.name.is_empty() { member.id.clone() } else { member.name.clone() };
        all.filter_map(|url| Url::parse(url).ok()).map(move |url| (name.clone(), url)).collect::<Vec<_>>()
    };
    let targets: Vec<_> = members.iter().flat_map(urls).collect();
    let count = targets.len();
    let unreachable = probe_ports(client, targets, MEMBER_PORT_FIX).await;
    match unreachable.is_empty() {
        true => {
            vec![Finding::ok(NETWORK_CHECK_NAME, format!("all {count} store member addresses are reachable"))]
        }
        false => unreachable,
    }
}

/// Checks that this machine can connect to the HTTP API of the cluster's agents.
async fn check_agent_ports(client: &Client, view: &ClusterView) -> Vec<Finding> {
    let probe_target = |info: &muster_model::records::machine::MachineInfo| {
        Some((info.hostname.clone(), Url::parse(info.api_url.as_deref()?).ok()?))
    };
    let targets =
        view.machine_infos().map(|(_, info)| info).filter_map(probe_target).take(MAX_PROBED_AGENTS).collect();
    probe_ports(client, targets, "on that machine, run `systemctl status muster-agent` and check the firewall; until then, its logs can only be \
     read locally").await
}

fn problem_findings(problems: &[Problem]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (listed, omitted) in abridge(problems) {
        findings.extend(listed.iter().map(|problem| {
            let command = if problem.command.is_empty() { "muster status" } else { &problem.command };
            Finding::failed("cluster", problem.text_with_time(), format!("run `{command}`"))
        }));
        findings.extend((omitted > 0).then(|| {
            Finding::failed("cluster", format!("{omitted} more like this"), "run `muster status --all`")
        }));
    }
    findings
}

/// Reports members whose clocks differ from this machine's.
async fn check_clocks(client: &Client, members: &[MemberInfo]) -> Vec<Finding> {
    let measure_skew = async |member: &MemberInfo| {
        let url = member.client_urls.iter().find_map(|url| Url::parse(url).ok())?;
        let remote_time = timeout(PROBE_TIMEOUT, client.server_time(&url)).await.ok()??;
        Some((member.name.clone(), remote_time.as_second() - wall_time().as_second()))
    };
    let skews: Vec<_> = join_all(members.iter().map(measure_skew)).await.into_iter().flatten().collect();
    let findings: Vec<Finding> = skews
        .iter()
        .filter(|(_, seconds)| seconds.abs() > MAX_CLOCK_SKEW_SECONDS)
        .map(|(name, seconds)| {
            let direction = if *seconds > 0 { "ahead of" } else { "behind" };
            let message = format!("{name} is {}s {direction} this machine", seconds.abs());
            Finding::failed("clock", message, "run `timedatectl set-ntp true` on both machines")
        })
        .collect();
    match (skews.is_empty(), findings.is_empty()) {
        (true, _) => Vec::new(),
        (false, true) => vec![Finding::ok("clock", "in sync with the store members")],
        (false, false) => findings,
    }
}

/// Warns if the journal of the member that answers is too small for its age limit.
async fn check_timeline_reach(client: &Client) -> Option<Finding> {
    let query = JournalQuery::new(JournalSelector::Topics(vec![STORE_TOPIC.into()]));
    let page = client.read_journal(&JournalQuery { limit: 1, newest_first: true, ..query }).await.ok()?;
    let [reach, configured] =
        page.short_reach.map(|reach| [reach.seconds, reach.configured_seconds])?.map(format_duration);
    Some(Finding {
        suggested_fix: Some(
            "look for a restarting unit or a frequent job in `muster timeline`, or raise store.journal_bytes"
                .into(),
        ),
        ..Finding::warning(
            "timeline",
            format!("at its present rate, the timeline reaches back {reach} instead of {configured}"),
        )
    })
}

/// Reports machines and store members that run a different version than this binary.
fn check_versions(view: &ClusterView, members: Option<MemberStatuses>) -> Finding {
    let own_version = env!("CARGO_PKG_VERSION");
    let mut others: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for info in view.machine_infos().map(|(_, info)| info).filter(|info| info.version != own_version) {
        others.entry(&info.version).or_default().push(&info.hostname);
    }
    let mut descriptions: Vec<String> =
        others.iter().map(|(version, names)| format!("{} on {}", version, names.join(", "))).collect();
    // A member reports only the version of its data format, which not every release raises.
    descriptions.extend(members.iter().flat_map(|it| &it.members).filter_map(|status| {
        let series = status.version.as_ref().filter(|format| **format != CURRENT_VERSION.to_string())?;
        Some(format!("{series} on store member {}", status.member.name))
    }));
    match descriptions.is_empty() {
        true => Finding::ok("version", format!("{own_version} on all machines")),
        false => Finding::failed(
            "version",
            format!("{own_version} here, {}", descriptions.join("; ")),
            "upgrade the machines with older versions (see `muster help install`)",
        ),
    }
}

/// Finds needed reboots without a request, ignored hooks, other installers and services that are not enabled, in all reboot groups.
fn check_rebootd_reports(snapshot: &Snapshot) -> Vec<Finding> {
    if !snapshot.has_loaded(REBOOT_DIR) {
        return vec![Finding::unknown("reboot", format!("not checked: you may not read {REBOOT_DIR}"))];
    }
    let ignored = snapshot.monitor_settings().ignored_units();
    let mut findings = Vec::new();
    for (key, mut member) in snapshot.rebootd_infos.to_map() {
        let Some((id, group)) = parse_rebootd_info_key(&key).zip(parse_group_from_key(&key)) else {
            continue;
        };
        member.host.leave_out(&ignored);
        let name = format!("{}/{}", member.hostname, id.short());
        if let Some(required) =
            member.required_reboot.filter(|_| !snapshot.indexes.contains_key(&group.request_key(&id)))
        {
            let message = format!("{name} needs a reboot: {}", required.reason);
            findings.push(Finding::failed(
                "reboot",
                message,
                reboot_request_command_line(group.as_str(), &name),
            ));
        }
        findings.extend(member.host.describe_unenabled_services().map(|warning| Finding {
            suggested_fix: Some("run `systemctl enable` for each, give a program a unit, or stop it".into()),
            ..Finding::warning("reboot", format!("{name}: {warning}"))
        }));
        for path in member.ignored_hooks {
            findings.push(Finding::failed(
                "reboot",
                format!("{name} ignores a hook that is not executable"),
                format!("chmod +x {path}"),
            ));
        }
        for installer in member.other_installers {
            let message = format!("{name} gets updates from {installer}, which bypasses `muster patch`");
            findings.push(
                match snapshot.keys_below(&format!("{PATCH_DIR}/{}", group.key_component())).next().is_some()
                {
                    true => Finding::failed("patch", message, "switch it off"),
                    false => Finding::ok("patch", message),
                },
            );
        }
    }
    findings
}

/// Returns the cluster's problems, or `None` if access is denied. `view` saves reading the records again.
async fn fetch_problems(client: &Client, view: Option<ClusterView>) -> Option<Vec<Problem>> {
    let report = fetch::complete_report(client, &RebootGroup::default(), view).await;
    let (health, problems) = assess_health(&report, wall_time());
    (health != OverallHealth::Refused && !report.is_access_denied).then_some(problems)
}

/// Warns of jobs that run on more machines than are expected.
fn check_expected_heartbeats(snapshot: &Snapshot) -> Vec<Finding> {
    let warning =
        |status: &ExpectationStatus| Some(format!("{}: {}", status.name, status.surplus_warning()?));
    expectation_statuses(snapshot)
        .iter()
        .filter_map(warning)
        .map(|text| Finding::warning("heartbeats", text))
        .collect()
}
