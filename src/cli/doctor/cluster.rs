//! The cluster as it is seen from this machine: who can be reached, whose clock differs, who runs another version.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::net::TcpStream;
use tokio::time::timeout;
use url::Url;

use super::{Finding, records};
use crate::cli::cluster::{is_cut_off, is_removed};
use crate::cli::unit::View;
use crate::cli::{Context, status};
use crate::client::{Client, Member};
use crate::clock::wall_time;

const NETWORK: &str = "network";
/// How long a connection may take that a firewall does not swallow.
const PATIENCE: Duration = Duration::from_secs(3);
/// Machines whose agents are called, at most.
const MOST: usize = 64;
/// Certificates and people's notes suffer from more.
const APART: i64 = 5;

/// Looks at it.
pub(super) async fn look(context: &Context) -> Vec<Finding> {
    // What is wrong with the settings was said before.
    // As the machine itself, which may read all this: root has a certificate of its own on members of the store alone.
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
        refused if is_removed(&refused) || is_alone && is_cut_off(&client).await => {
            return vec![Finding::wrong(
                "cluster",
                "does not let this machine in any more: it was removed",
                "muster leave --force, then muster join with a new token",
            )];
        }
        Ok(members) => members,
        Err(error) => {
            let failure = context.advised(crate::cli::Failure::new(error));
            let says = failure.message.lines().next().unwrap_or_default().to_string();
            return vec![Finding::wrong(
                "store",
                says,
                "systemctl status muster-store on its members; muster init or muster join if this machine is in no cluster",
            )];
        }
    };
    let mut found = doors(&members).await;
    found.extend(clocks(&client, &members).await);
    if let Ok(view) = View::of_units(&client).await {
        found.extend(agents(&view).await);
        found.extend(view.machines.values().filter_map(stopped_agent));
        found.push(versions(&view));
    }
    found.extend(records::look(&client).await);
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
            .map(|problem| Finding::wrong("cluster", problem, "muster status shows more"))
            .collect(),
    });
    found
}

/// Whether something answers at an address; what a firewall does looks different from a program that does not run.
async fn call(url: &Url) -> Result<(), String> {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']).to_string();
    let port = url.port_or_known_default().unwrap_or_default();
    match timeout(PATIENCE, TcpStream::connect((host, port))).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => {
            Err(format!("refuses connections: nothing listens on port {port}"))
        }
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(format!("is silent: it is off, or a firewall swallows port {port}")),
    }
}

/// Calls several places at once, and names those that cannot be reached.
async fn call_all(places: Vec<(String, Url)>, mend: &str) -> Vec<Finding> {
    let called = join_all(places.iter().map(async |(name, url)| (name, url, call(url).await))).await;
    let failed = called.into_iter().filter_map(|(name, url, outcome)| Some((name, url, outcome.err()?)));
    failed.map(|(name, url, why)| Finding::wrong(NETWORK, format!("{name} at {url} {why}"), mend)).collect()
}

/// The ports of the store's members, for clients and for each other.
async fn doors(members: &[Member]) -> Vec<Finding> {
    let urls = |member: &Member| {
        let all = member.client_urls.iter().chain(&member.peer_urls);
        let name = if member.name.is_empty() { member.id.clone() } else { member.name.clone() };
        all.filter_map(|url| Url::parse(url).ok()).map(move |url| (name.clone(), url)).collect::<Vec<_>>()
    };
    let places: Vec<_> = members.iter().flat_map(urls).collect();
    let count = places.len();
    let silent =
        call_all(places, "there: systemctl status muster-store, and let the port through (nft list ruleset)")
            .await;
    match silent.is_empty() {
        true => vec![Finding::ok(NETWORK, format!("all {count} addresses of the store's members answer"))],
        false => silent,
    }
}

/// The agents that serve logs and states to other machines.
async fn agents(view: &View) -> Vec<Finding> {
    let place = |info: &crate::model::machine::MachineInfo| {
        Some((info.hostname.clone(), Url::parse(info.api.as_deref()?).ok()?))
    };
    let places = view.machines.values().filter_map(place).take(MOST).collect();
    call_all(places, "there: systemctl status muster-agent, and let the port through; until then its logs are read there alone").await
}

/// Advises a restart rather than a start: a second agent of version 0.1 leaves the mark behind while the service still runs.
fn stopped_agent(info: &crate::model::machine::MachineInfo) -> Option<Finding> {
    let name = &info.hostname;
    info.agent_stopped.then(|| {
        Finding::wrong(
            "cluster",
            format!("the agent of {name} is marked as stopped"),
            format!("run systemctl restart muster-agent on {name}"),
        )
    })
}

/// Members whose clocks differ from this machine's.
async fn clocks(client: &Client, members: &[Member]) -> Vec<Finding> {
    let ask = async |member: &Member| {
        let url = member.client_urls.iter().find_map(|url| Url::parse(url).ok())?;
        let there = timeout(PATIENCE, client.clock(&url)).await.ok()??;
        Some((member.name.clone(), there.as_second() - wall_time().as_second()))
    };
    let told: Vec<_> = join_all(members.iter().map(ask)).await.into_iter().flatten().collect();
    let apart: Vec<Finding> = told
        .iter()
        .filter(|(_, seconds)| seconds.abs() > APART)
        .map(|(name, seconds)| {
            let word = if *seconds > 0 { "ahead of" } else { "behind" };
            let says = format!("that of {name} is {} s {word} this machine's", seconds.abs());
            Finding::wrong("clock", says, "timedatectl set-ntp true on both")
        })
        .collect();
    match (told.is_empty(), apart.is_empty()) {
        (true, _) => Vec::new(),
        (false, true) => vec![Finding::ok("clock", "agrees with those of the store's members")],
        (false, false) => apart,
    }
}

/// Machines with other versions than this program's.
fn versions(view: &View) -> Finding {
    let own = env!("CARGO_PKG_VERSION");
    let mut others: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for info in view.machines.values().filter(|info| info.version != own) {
        others.entry(&info.version).or_default().push(&info.hostname);
    }
    let said: Vec<String> =
        others.iter().map(|(version, names)| format!("{} on {}", version, names.join(", "))).collect();
    match said.is_empty() {
        true => Finding::ok("version", format!("{own} on all machines")),
        false => Finding::wrong(
            "version",
            format!("{own} here, {}", said.join("; ")),
            "upgrade those that are behind (muster help upgrade)",
        ),
    }
}
