//! Checks the cluster from this machine: reachability, clock skew and versions.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::net::TcpStream;
use tokio::time::timeout;
use url::Url;

use super::{Finding, records};
use crate::cli::cluster::{is_rejected_by_members, is_removed};
use crate::cli::unit::ClusterView;
use crate::cli::{Context, status};
use crate::client::{Client, MemberInfo};
use crate::clock::wall_time;

const NETWORK: &str = "network";
/// Time after which a probed host counts as off or firewalled.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_PROBED_AGENTS: usize = 64;
/// A larger skew affects certificate validity and makes recorded times misleading.
const MAX_CLOCK_SKEW_SECONDS: i64 = 5;

pub(super) async fn check(context: &Context) -> Vec<Finding> {
    // The configuration check has already reported invalid settings. Use the machine's certificate, which may read
    // everything needed here; root has a certificate only on store members.
    let Ok(settings) = context.machine_settings() else { return Vec::new() };
    let client = match Client::new(&settings) {
        Ok(client) => client,
        Err(error) => {
            let says = format!("not looked at, nor the network, clocks and versions: {error}");
            return vec![Finding::unknown("cluster", says)];
        }
    };
    let listed = client.members().await;
    let is_alone = listed.is_ok() && client.leader().await.is_err();
    let members = match listed {
        refused if is_removed(&refused) || is_alone && is_rejected_by_members(&client).await => {
            return vec![Finding::failed(
                "cluster",
                "does not let this machine in any more: it was removed",
                "muster leave --force, then muster join with a new token",
            )];
        }
        Ok(members) => members,
        Err(error) => {
            let failure = context.with_hint(crate::cli::Failure::new(error));
            let says = failure.message.lines().next().unwrap_or_default().to_string();
            return vec![Finding::failed(
                "store",
                says,
                "systemctl status muster-store on its members; muster init or muster join if this machine is in no cluster",
            )];
        }
    };
    let mut found = check_member_ports(&members).await;
    found.extend(check_clocks(&client, &members).await);
    if let Ok(view) = ClusterView::load_units(&client).await {
        found.extend(check_agent_ports(&view).await);
        found.extend(view.machines.values().filter_map(stopped_agent));
        found.push(check_versions(&view));
    }
    found.extend(records::check(&client).await);
    found.extend(super::reboots::check(&client).await);
    let person = context.client_settings().ok().and_then(|settings| Client::new(&settings).ok());
    let problems = match &person {
        Some(person) => status::problems(person).await,
        None => None,
    };
    found.extend(match problems {
        None => vec![Finding::unknown(
            "cluster",
            "units and reboots are not looked at: root may read all of it on members of the store",
        )],
        Some(problems) if problems.is_empty() => vec![Finding::ok("cluster", "all is well in it")],
        Some(problems) => problems
            .into_iter()
            .map(|problem| Finding::failed("cluster", problem, "muster status shows more"))
            .collect(),
    });
    found
}

/// Opens a TCP connection to `url`. The error distinguishes a closed port from dropped packets.
async fn probe(url: &Url) -> Result<(), String> {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']).to_string();
    let port = url.port_or_known_default().unwrap_or_default();
    match timeout(PROBE_TIMEOUT, TcpStream::connect((host, port))).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => {
            Err(format!("refuses connections: nothing listens on port {port}"))
        }
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(format!("is silent: it is off, or a firewall swallows port {port}")),
    }
}

/// Probes the URLs concurrently and reports the unreachable ones.
async fn probe_all(places: Vec<(String, Url)>, mend: &str) -> Vec<Finding> {
    let called = join_all(places.iter().map(async |(name, url)| (name, url, probe(url).await))).await;
    let failed = called.into_iter().filter_map(|(name, url, outcome)| Some((name, url, outcome.err()?)));
    failed.map(|(name, url, why)| Finding::failed(NETWORK, format!("{name} at {url} {why}"), mend)).collect()
}

/// Probes the client and peer URLs of all store members.
async fn check_member_ports(members: &[MemberInfo]) -> Vec<Finding> {
    let urls = |member: &MemberInfo| {
        let all = member.client_urls.iter().chain(&member.peer_urls);
        let name = if member.name.is_empty() { member.id.clone() } else { member.name.clone() };
        all.filter_map(|url| Url::parse(url).ok()).map(move |url| (name.clone(), url)).collect::<Vec<_>>()
    };
    let places: Vec<_> = members.iter().flat_map(urls).collect();
    let count = places.len();
    let silent = probe_all(
        places,
        "there: systemctl status muster-store, and let the port through (nft list ruleset)",
    )
    .await;
    match silent.is_empty() {
        true => vec![Finding::ok(NETWORK, format!("all {count} addresses of the store's members answer"))],
        false => silent,
    }
}

/// Probes the agents that serve logs and unit states to other machines.
async fn check_agent_ports(view: &ClusterView) -> Vec<Finding> {
    let place = |info: &crate::model::machine::MachineInfo| {
        Some((info.hostname.clone(), Url::parse(info.api.as_deref()?).ok()?))
    };
    let places = view.machines.values().filter_map(place).take(MAX_PROBED_AGENTS).collect();
    probe_all(places, "there: systemctl status muster-agent, and let the port through; until then its logs are read there alone").await
}

/// Advises a restart rather than a start: a second agent of version 0.1 leaves the mark behind while the service still runs.
fn stopped_agent(info: &crate::model::machine::MachineInfo) -> Option<Finding> {
    let name = &info.hostname;
    info.agent_stopped.then(|| {
        Finding::failed(
            "cluster",
            format!("the agent of {name} is marked as stopped"),
            format!("run systemctl restart muster-agent on {name}"),
        )
    })
}

/// Reports members whose clocks differ from this machine's.
async fn check_clocks(client: &Client, members: &[MemberInfo]) -> Vec<Finding> {
    let ask = async |member: &MemberInfo| {
        let url = member.client_urls.iter().find_map(|url| Url::parse(url).ok())?;
        let there = timeout(PROBE_TIMEOUT, client.clock(&url)).await.ok()??;
        Some((member.name.clone(), there.as_second() - wall_time().as_second()))
    };
    let told: Vec<_> = join_all(members.iter().map(ask)).await.into_iter().flatten().collect();
    let apart: Vec<Finding> = told
        .iter()
        .filter(|(_, seconds)| seconds.abs() > MAX_CLOCK_SKEW_SECONDS)
        .map(|(name, seconds)| {
            let word = if *seconds > 0 { "ahead of" } else { "behind" };
            let says = format!("that of {name} is {} s {word} this machine's", seconds.abs());
            Finding::failed("clock", says, "timedatectl set-ntp true on both")
        })
        .collect();
    match (told.is_empty(), apart.is_empty()) {
        (true, _) => Vec::new(),
        (false, true) => vec![Finding::ok("clock", "agrees with those of the store's members")],
        (false, false) => apart,
    }
}

/// Reports machines that run a different version than this binary.
fn check_versions(view: &ClusterView) -> Finding {
    let own = env!("CARGO_PKG_VERSION");
    let mut others: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for info in view.machines.values().filter(|info| info.version != own) {
        others.entry(&info.version).or_default().push(&info.hostname);
    }
    let said: Vec<String> =
        others.iter().map(|(version, names)| format!("{} on {}", version, names.join(", "))).collect();
    match said.is_empty() {
        true => Finding::ok("version", format!("{own} on all machines")),
        false => Finding::failed(
            "version",
            format!("{own} here, {}", said.join("; ")),
            "upgrade those that are behind (muster help upgrade)",
        ),
    }
}
