//! Queries the member list and each member's health and version through the v3 API.

use futures_util::future::join_all;
use reqwest::Method;
use url::Url;

use muster_proto::{AuthenticateRequest, Code, MemberListRequest, RangeRequest, StatusRequest, V3Error};

use super::V3Backend;
use super::path::{self, MUSTER_ROOT};
use crate::api::one_off::send_json_request;
use crate::error::ClientError;
use crate::grpc::V3ClientError;
use crate::response::MemberInfo;

impl V3Backend {
    pub(super) async fn members(&self) -> Result<Vec<MemberInfo>, ClientError> {
        let listed = self.calls.call(MemberListRequest::default()).await;
        let mut members = listed.map_err(|error| self.translate_error(error, "list the members"))?.members;
        members.sort_by_key(|member| member.id);
        let members = members.into_iter().map(|member| MemberInfo {
            id: format!("{:x}", member.id),
            name: member.name,
            peer_urls: member.peer_urls,
            client_urls: member.client_urls,
            is_learner: member.is_learner,
        });
        Ok(members.collect())
    }

    pub(super) async fn leader(&self) -> Result<MemberInfo, ClientError> {
        let id = match self.calls.call(StatusRequest {}).await {
            Ok(status) => format!("{:x}", status.leader),
            Err(error) if error.is(&V3Error::PermissionDenied) => {
                return Err(self.unavailable_error("etcd names its leader only to users with the role root"));
            }
            Err(error) => return Err(self.translate_error(error, "find the leader")),
        };
        let leader = self.members().await?.into_iter().find(|member| member.id == id);
        leader.ok_or_else(|| self.unavailable_error(&V3Error::NoLeader.to_string()))
    }

    /// Returns whether the member at `endpoint` reports no errors and serves a linearizable read. A learner cannot
    /// serve such reads, so only its reported errors count.
    pub(super) async fn is_healthy(&self, endpoint: &Url) -> bool {
        let member = self.calls.with_endpoint(endpoint.clone());
        let read =
            RangeRequest { key: path::dir_marker_key(MUSTER_ROOT), count_only: true, ..Default::default() };
        let (read, status) = tokio::join!(member.call(read), member.call(StatusRequest {}));
        match status {
            // `status.errors` includes a missing leader and alarms, such as a full database.
            Ok(status) => status.errors.is_empty() && (read.is_ok() || status.is_learner),
            // Some etcd versions allow only root to request the status, so rely on the read alone.
            Err(_) => read.is_ok(),
        }
    }

    /// Returns whether authentication is enabled. etcd 3.4 has no request for this, so the method attempts a login with
    /// empty credentials and inspects the error.
    pub(crate) async fn is_auth_enabled(&self) -> Result<bool, ClientError> {
        match self.calls.call_idempotent(AuthenticateRequest::default()).await {
            Err(V3ClientError::Server(V3Error::AuthNotEnabled)) => Ok(false),
            Err(V3ClientError::Server(error)) if error.code() == Code::InvalidArgument => Ok(true),
            Err(error) => Err(self.translate_error(error, "authenticate")),
            Ok(_) => Ok(true),
        }
    }

    /// Describes a member whose version may lack [`has_lease_expiry_fix`]; `None` if there is no such member.
    pub(crate) async fn find_member_with_lease_expiry_bug(&self) -> Result<Option<String>, ClientError> {
        let members = self.members().await?;
        if members.len() == 1 {
            return Ok(None);
        }
        let versions = join_all(members.iter().map(|member| self.version_of(member))).await;
        let risk =
            members.iter().zip(versions).find_map(|(MemberInfo { name, .. }, version)| match version {
                Some(version) if has_lease_expiry_fix(&version) => None,
                Some(version) => Some(format!("member {name} runs {version}")),
                None => Some(format!("member {name} does not report its version")),
            });
        Ok(risk)
    }

    async fn version_of(&self, member: &MemberInfo) -> Option<String> {
        for url in member.client_urls.iter().filter_map(|url| Url::parse(url).ok()) {
            if let Ok(status) = self.calls.with_endpoint(url.clone()).call(StatusRequest {}).await {
                return Some(status.version);
            }
            // Recent etcd releases give the status only to root. `/version` comes second, because Muster's own store
            // reports the version of its v2 API there.
            if let Some(version) = self.read_version_page(&url).await {
                return Some(version);
            }
        }
        None
    }

    async fn read_version_page(&self, endpoint: &Url) -> Option<String> {
        let url = endpoint.join("/version").ok()?;
        let request = send_json_request(Method::GET, &url, None, &self.settings.tls, String::new());
        let (_, body) = tokio::time::timeout(self.settings.request_timeout, request).await.ok()?.ok()?;
        Some(serde_json::from_str::<serde_json::Value>(&body).ok()?["etcdserver"].as_str()?.into())
    }
}

/// Returns whether etcd `version` ignores lease revocations that come from a stalled former leader.
pub(super) fn has_lease_expiry_fix(version: &str) -> bool {
    let numbers: Vec<u32> = version.split(['.', '-', '+']).map_while(|number| number.parse().ok()).collect();
    match numbers[..] {
        [3, 4, patch, ..] => patch >= 31,
        [major, minor, patch, ..] => (major, minor, patch) >= (3, 5, 13),
        _ => false,
    }
}
