//! `muster kv cluster-health`.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use url::Url;

use muster_client::{Client, ClientError, FailedAttempt, FailureKind, MemberInfo};

use super::output::{KvOutput, STORE_ERROR_EXIT_STATUS};
use crate::Failure;

const UNHEALTHY_EXIT_STATUS: u8 = 5;
/// Interval between checks with `--forever`.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Check the health of every member
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Exit status: 0 all members are healthy; 4 the members cannot be listed; 5 not all are healthy."
)]
pub(super) struct ClusterHealth {
    /// Repeat every 10 seconds until interrupted
    #[arg(short, long)]
    forever: bool,
}

impl ClusterHealth {
    pub(crate) async fn run(self, client: &Client, output: &KvOutput) -> Result<(), Failure> {
        print_cluster_health(self.forever, client, output).await
    }
}

/// Prints the members' health. With `forever`, repeats until interrupted.
pub async fn print_cluster_health(forever: bool, client: &Client, output: &KvOutput) -> Result<(), Failure> {
    let members = match client.members().await {
        Ok(members) => members,
        Err(error) => {
            outln!("cluster may be unhealthy: failed to list members");
            return Err(output.report_store_error(error));
        }
    };
    let interrupted = tokio::signal::ctrl_c();
    tokio::select! {
        outcome = run_health_checks(forever, &members, client, output) => outcome,
        outcome = interrupted, if forever => outcome.map_err(|e| Failure::with_code(STORE_ERROR_EXIT_STATUS, e)),
    }
}

async fn run_health_checks(
    forever: bool,
    members: &[MemberInfo],
    client: &Client,
    output: &KvOutput,
) -> Result<(), Failure> {
    loop {
        let mut reports = Vec::new();
        for member in members {
            reports.push(check_member(member, client).await);
        }
        let healthy = reports.iter().filter(|report| report.state == MemberHealthState::Healthy).count();
        let overall_state = cluster_state(healthy, members.len());
        let text: String = reports.iter().map(MemberHealthReport::to_text).collect();
        output.print_text_or_json(
            &format!("{text}cluster is {overall_state}\n"),
            &ClusterHealthReport { cluster: overall_state, members: &reports },
        )?;
        if !forever {
            return if overall_state == "healthy" {
                Ok(())
            } else {
                Err(Failure::with_code(UNHEALTHY_EXIT_STATUS, ""))
            };
        }
        output.print_text_or_json("\nnext check after 10 second...\n\n", &())?;
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

fn cluster_state(healthy: usize, members: usize) -> &'static str {
    match healthy {
        0 => "unavailable",
        _ if healthy == members => "healthy",
        _ => "degraded",
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum MemberHealthState {
    Healthy,
    Unhealthy,
    Unreachable,
}

#[derive(Debug, Serialize)]
struct MemberHealthReport<'a> {
    id: &'a str,
    state: MemberHealthState,
    /// The URL of the endpoint that answered.
    url: Option<&'a str>,
    /// Client URLs whose health check failed, each with its error.
    problems: Vec<(&'a str, String)>,
}

#[derive(Serialize)]
struct ClusterHealthReport<'a> {
    cluster: &'a str,
    members: &'a [MemberHealthReport<'a>],
}

/// Value of the `health` field: a boolean in etcd 2.0, a string in later versions.
#[derive(Deserialize)]
#[serde(untagged)]
enum BoolOrText {
    Text(String),
    Bool(bool),
}

#[derive(Deserialize)]
struct EtcdHealthResponse {
    health: Option<BoolOrText>,
}

async fn check_member<'a>(member: &'a MemberInfo, client: &Client) -> MemberHealthReport<'a> {
    let mut problems = Vec::new();
    for url in &member.client_urls {
        match fetch_health(url, client).await {
            Ok(healthy) => {
                let state = if healthy { MemberHealthState::Healthy } else { MemberHealthState::Unhealthy };
                return MemberHealthReport { id: &member.id, state, url: Some(url), problems };
            }
            Err(problem) => problems.push((url.as_str(), problem)),
        }
    }
    MemberHealthReport { id: &member.id, state: MemberHealthState::Unreachable, url: None, problems }
}

async fn fetch_health(url: &str, client: &Client) -> Result<bool, String> {
    let endpoint = Url::parse(url).map_err(|error| error.to_string())?;
    let (_, body) = client.get_raw(&endpoint, "/health").await.map_err(|error| match error {
        ClientError::Unavailable { attempts } if attempts.len() == 1 => {
            format_go_http_error(url, &attempts[0])
        }
        error => error.to_string(),
    })?;
    let health: EtcdHealthResponse = serde_json::from_str(&body).map_err(|error| error.to_string())?;
    Ok(match health.health {
        Some(BoolOrText::Text(text)) => text == "true",
        Some(BoolOrText::Bool(healthy)) => healthy,
        None => false,
    })
}

/// Formats a failed request like Go's HTTP client, because etcdctl prints that text to standard output.
fn format_go_http_error(url: &str, attempt: &FailedAttempt) -> String {
    let endpoint = &attempt.endpoint;
    let host = endpoint.host_str().unwrap_or_default().replace("localhost", "127.0.0.1");
    let port = endpoint.port_or_known_default().unwrap_or_default();
    let problem = if attempt.kind == FailureKind::Refused {
        format!("dial tcp {host}:{port}: connect: connection refused")
    } else {
        attempt.message.to_string()
    };
    format!("Get \"{url}/health\": {problem}")
}

impl MemberHealthReport<'_> {
    fn to_text(&self) -> String {
        let Self { id, url, problems, .. } = self;
        if problems.is_empty() && url.is_none() {
            return format!("member {id} is unreachable: no available published client urls\n");
        }
        let mut text: String = problems
            .iter()
            .map(|(url, problem)| format!("failed to check the health of member {id} on {url}: {problem}\n"))
            .collect();
        let url = url.unwrap_or_default();
        text.push_str(&match self.state {
            MemberHealthState::Healthy => format!("member {id} is healthy: got healthy result from {url}\n"),
            MemberHealthState::Unhealthy => {
                format!("member {id} is unhealthy: got unhealthy result from {url}\n")
            }
            MemberHealthState::Unreachable => {
                let urls: Vec<&str> = problems.iter().map(|(url, _)| *url).collect();
                format!("member {id} is unreachable: [{}] are all unreachable\n", urls.join(" "))
            }
        });
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_without_members_is_not_healthy() {
        let states =
            [(0, 0), (0, 3), (2, 3), (3, 3)].map(|(healthy, members)| cluster_state(healthy, members));
        assert_eq!(states, ["unavailable", "unavailable", "degraded", "healthy"]);
    }

    #[test]
    fn member_health_text_matches_etcdctl() {
        let report = |state, url, problems| MemberHealthReport { id: "8e", state, url, problems };
        assert_eq!(
            report(MemberHealthState::Healthy, Some("http://a:1"), vec![]).to_text(),
            "member 8e is healthy: got healthy result from http://a:1\n"
        );
        assert_eq!(
            report(MemberHealthState::Unreachable, None, vec![]).to_text(),
            "member 8e is unreachable: no available published client urls\n"
        );
        assert_eq!(
            report(
                MemberHealthState::Unreachable,
                None,
                vec![("http://a:1", "x".into()), ("http://b:2", "y".into())]
            )
            .to_text(),
            "failed to check the health of member 8e on http://a:1: x\n\
             failed to check the health of member 8e on http://b:2: y\n\
             member 8e is unreachable: [http://a:1 http://b:2] are all unreachable\n"
        );
    }

    #[test]
    fn health_parses_from_string_or_bool() {
        let health = |text| serde_json::from_str::<EtcdHealthResponse>(text).expect("health").health;
        assert!(matches!(health(r#"{"health": "true"}"#), Some(BoolOrText::Text(text)) if text == "true"));
        assert!(matches!(health(r#"{"health":true}"#), Some(BoolOrText::Bool(true))));
        assert!(health("{}").is_none());
    }
}
