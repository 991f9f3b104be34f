//! Client for the membership API.
//!
//! Listing, adding, removing and updating members works with any etcd v2 server. Read replicas, promotion and leadership
//! transfer are Muster extensions.

use std::time::Duration;

use reqwest::Method;
use serde::Serialize;
use tokio_util::task::AbortOnDropHandle;
use url::{Host, Url};

use muster_base::process;

use crate::Client;
use crate::error::ClientError;
use crate::request::{EndpointRequest, HttpReply};
use crate::response::{MemberInfo, MemberStatuses, ReportedMemberRole};

const ENDPOINT_REFRESH_INTERVAL: Duration = Duration::from_secs(60);

fn is_local(url: &Url) -> bool {
    match url.host() {
        Some(Host::Ipv4(address)) => address.is_loopback() || address.is_unspecified(),
        Some(Host::Ipv6(address)) => address.is_loopback() || address.is_unspecified(),
        Some(Host::Domain(name)) => name == "localhost",
        None => true,
    }
}

/// The body of `POST` and `PUT /v2/members`.
#[derive(Serialize)]
struct MemberChangeBody<'a> {
    #[serde(rename = "peerURLs")]
    peer_urls: &'a [String],
    /// Adds the member as a read replica. This is a Muster extension, which etcd's v2 API ignores.
    #[serde(rename = "isLearner", skip_serializing_if = "std::ops::Not::not")]
    is_learner: bool,
}

/// A reason why a store may expire a key before its TTL has passed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EarlyExpiryRisk {
    /// A jump of the wall clock can expire keys early, because etcd measures v2 TTLs with that clock.
    ClockJump,
    /// Before etcd 3.4.31 and 3.5.13, a stalled former leader can revoke leases that the new leader has renewed. The
    /// string names a member that may be affected.
    StalledLeader(String),
}

impl Client {
    pub async fn members(&self) -> Result<Vec<MemberInfo>, ClientError> {
        self.backend().list_members().await
    }

    /// Returns whether the member at `endpoint` responds and is part of a quorum.
    pub async fn is_member_healthy(&self, endpoint: &Url) -> bool {
        self.backend().check_health(endpoint).await
    }

    /// Returns why the store could expire a key before its TTL has passed, or `None` if it cannot.
    pub async fn early_expiry_risk(&self) -> Result<Option<EarlyExpiryRisk>, ClientError> {
        Ok(match &self.v3_backend {
            Some(backend) => {
                backend.find_member_with_lease_expiry_bug().await?.map(EarlyExpiryRisk::StalledLeader)
            }
            None => self.member_statuses().await?.is_none().then_some(EarlyExpiryRisk::ClockJump),
        })
    }

    /// Starts a task that periodically adds the members' URLs to the endpoint list. A daemon can then reach the store
    /// even if all configured endpoints are down. Dropping the returned handle stops the task.
    ///
    /// Also calls [`Client::choose_preferred_endpoint`]. Needs a tokio runtime.
    pub fn spawn_endpoint_refresh(&self) -> AbortOnDropHandle<()> {
        self.choose_preferred_endpoint();
        let client = self.clone();
        AbortOnDropHandle::new(process::spawn(async move {
            loop {
                // A failed refresh is retried in the next round.
                let _ = client.refresh_endpoints().await;
                tokio::time::sleep(ENDPOINT_REFRESH_INTERVAL).await;
            }
        }))
    }

    /// Fetches the member list and adds the members' client URLs to this client's endpoint list.
    ///
    /// A URL is skipped if its scheme differs from that of the first configured endpoint. This prevents a downgrade from
    /// TLS. Loopback URLs are added only if the first configured endpoint is also a loopback URL.
    pub async fn refresh_endpoints(&self) -> Result<Vec<MemberInfo>, ClientError> {
        let configured = self.endpoints.url(0).clone();
        let members = self.members().await?;
        let urls =
            members.iter().flat_map(|member| &member.client_urls).filter_map(|url| Url::parse(url).ok());
        let is_usable =
            |url: &Url| url.scheme() == configured.scheme() && (!is_local(url) || is_local(&configured));
        self.endpoints.add_missing_urls(urls.filter(is_usable));
        self.return_to_initial_endpoint(&members).await;
        Ok(members)
    }

    /// Returns the leader. Fails with [`ClientError::Unavailable`] if there is none, or if etcd does not name it to
    /// this user.
    pub async fn leader(&self) -> Result<MemberInfo, ClientError> {
        self.backend().find_leader().await
    }

    /// Returns the members with their replication status. Returns `None` if the server is not Muster or if this client
    /// uses the v3 API.
    pub async fn member_statuses(&self) -> Result<Option<MemberStatuses>, ClientError> {
        if self.v3_backend.is_some() {
            return Ok(None);
        }
        let (reply, endpoint) = self.send_idempotent(&EndpointRequest::get("/muster/v1/members")).await?;
        if reply.status == 404 {
            return Ok(None);
        }
        reply.parse(&endpoint).map(Some)
    }

    /// Returns the members that count toward the quorum. Prefers Muster's roles, because the plain member list does not
    /// mark a new member that is still catching up.
    pub async fn voters(&self) -> Result<Vec<MemberInfo>, ClientError> {
        let Some(statuses) = self.member_statuses().await? else {
            return Ok(self.members().await?.into_iter().filter(|member| !member.is_learner).collect());
        };
        let voters = statuses.members.into_iter().filter(|status| status.role == ReportedMemberRole::Voter);
        Ok(voters.map(|status| status.member).collect())
    }

    /// Adds a member to the cluster. The caller must start the new member afterwards. With `read_replica` (Muster only),
    /// the member receives the log and serves clients but never votes.
    ///
    /// # Errors
    /// - 400 for an invalid URL.
    /// - 409 if a URL is in use.
    /// - [`ClientError::UnknownOutcome`] if the server refuses because the cluster is unhealthy.
    pub async fn add_member(
        &self,
        peer_urls: &[String],
        read_replica: bool,
    ) -> Result<MemberInfo, ClientError> {
        let body = to_json(&MemberChangeBody { peer_urls, is_learner: read_replica });
        let (reply, endpoint) =
            self.send_at_most_once(&EndpointRequest::with_json(Method::POST, "/v2/members", body)).await?;
        reply.parse(&endpoint)
    }

    /// Removes the member with the hexadecimal `id`. `force` decides what happens if the removal would lose quorum:
    ///
    /// - `Some(true)`: the member is removed anyway.
    /// - `Some(false)`: the server refuses and explains why.
    /// - `None`: the server refuses with etcd's generic error.
    ///
    /// # Errors
    /// 404 for an unknown member, 410 if it was already removed, 409 if quorum would be lost.
    pub async fn remove_member(&self, id: &str, force: Option<bool>) -> Result<(), ClientError> {
        let mut request = EndpointRequest::without_body(Method::DELETE, &format!("/v2/members/{id}"));
        if let Some(force) = force {
            request.query = format!("force={force}");
        }
        self.send_member_change(&request, false).await
    }

    /// Replaces a member's peer URLs.
    ///
    /// # Errors
    /// 400 for an invalid URL, 404 for an unknown member, 409 if another member uses one of the URLs.
    pub async fn update_member(&self, id: &str, peer_urls: &[String]) -> Result<(), ClientError> {
        let body = to_json(&MemberChangeBody { peer_urls, is_learner: false });
        self.send_member_change(
            &EndpointRequest::with_json(Method::PUT, &format!("/v2/members/{id}"), body),
            true,
        )
        .await
    }

    /// Promotes a read replica to a voter once it has caught up.
    ///
    /// # Errors
    /// 404 if the member is unknown or the server is not Muster; 409 if the member is already a voter.
    pub async fn promote_member(&self, id: &str) -> Result<(), ClientError> {
        let request =
            EndpointRequest::without_body(Method::POST, &format!("/muster/v1/members/{id}/promote"));
        self.send_member_change(&request, false).await.map_err(explain_unsupported_route)
    }

    /// Transfers leadership to member `to`, or to the most up-to-date voter if `None`. Returns the new leader.
    ///
    /// # Errors
    /// 404 if the member is unknown or the server is not Muster; 409 if the member cannot lead.
    pub async fn move_leader(&self, to: Option<&str>) -> Result<MemberInfo, ClientError> {
        let mut request = EndpointRequest::without_body(Method::POST, "/muster/v1/leader");
        request.query = to.map_or_else(String::new, |id| format!("to={id}"));
        let (reply, endpoint) = self.send_at_most_once(&request).await?;
        reply.parse(&endpoint).map_err(explain_unsupported_route)
    }

    async fn send_member_change(
        &self,
        request: &EndpointRequest,
        is_idempotent: bool,
    ) -> Result<(), ClientError> {
        let (reply, endpoint) = if is_idempotent {
            self.send_idempotent(request).await?
        } else {
            self.send_at_most_once(request).await?
        };
        let HttpReply { status: 200..300, .. } = reply else { return Err(reply.to_error(&endpoint)) };
        Ok(())
    }
}

/// Replaces a `Malformed` error with a 404 error that says that the server is not Muster. Use it for Muster-only
/// routes, which other servers answer with a body that is not JSON.
fn explain_unsupported_route(error: ClientError) -> ClientError {
    match error {
        ClientError::Malformed { attempt } => {
            let message = format!(
                "the server at {} is not Muster and does not support this operation",
                attempt.endpoint
            );
            ClientError::Http { status: 404, message }
        }
        error => error,
    }
}

fn to_json(body: &MemberChangeBody<'_>) -> String {
    // Serializing a struct of strings cannot fail.
    serde_json::to_string(body).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::scripted_server::{ScriptedReply, ScriptedServer};

    async fn client(script: impl IntoIterator<Item = ScriptedReply>) -> (Client, ScriptedServer) {
        let server = ScriptedServer::start(script).await;
        let settings = muster_config::ClientSettings {
            endpoints: vec![server.url.clone()],
            ..muster_config::ClientSettings::try_from(muster_config::ClientFragment::default())
                .expect("defaults")
        };
        (Client::new(&settings).expect("a client"), server)
    }

    #[tokio::test]
    async fn add_member_sends_etcd_body_and_learner_flag() {
        let response = r#"{"id":"a1","name":"","peerURLs":["http://h:1"],"clientURLs":[]}"#;
        let (client, server) = client([
            ScriptedReply::Respond(201, 0, response.into()),
            ScriptedReply::Respond(201, 0, response.into()),
        ])
        .await;
        let urls = ["http://h:1".to_string()];
        assert_eq!(client.add_member(&urls, false).await.expect("added").id, "a1");
        client.add_member(&urls, true).await.expect("added");
        assert_eq!(
            server.requests(),
            [
                r#"POST /v2/members {"peerURLs":["http://h:1"]}"#,
                r#"POST /v2/members {"peerURLs":["http://h:1"],"isLearner":true}"#,
            ]
        );
    }

    #[tokio::test]
    async fn error_keeps_the_server_message() {
        let (client, server) =
            client([ScriptedReply::Respond(404, 0, r#"{"message":"No such member: b2"}"#.into())]).await;
        let error = client.remove_member("b2", None).await.expect_err("an error response");
        std::assert_matches!(&error, ClientError::Http { status: 404, .. });
        assert_eq!(error.to_string(), "No such member: b2");
        assert_eq!(server.requests(), ["DELETE /v2/members/b2"]);
    }

    #[tokio::test]
    async fn missing_route_returns_http_404() {
        let (client, _server) = client([ScriptedReply::Respond(404, 0, "404 page not found\n".into())]).await;
        let error = client.move_leader(None).await.expect_err("an error response");
        std::assert_matches!(&error, ClientError::Http { status: 404, .. });
    }
}
