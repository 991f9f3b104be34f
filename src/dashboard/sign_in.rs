//! `/ui/api/session`: signing in and out, and finding the session of a request.

use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hyper::header::{HeaderValue, SET_COOKIE};
use serde::Deserialize;
use serde_json::json;

use muster_daemon::dashboard::DashboardCaller;

use super::account::{Account, DashboardBackend, SignInMethod, UiPermissions};
use super::error::ApiError;
use super::request_check::{cookie_name, is_insecure_origin, session_token};
use super::sessions::{SESSION_LIFETIME, SignInLimit, TokenHash, hash_token};
use super::{ApiCall, ApiResult, Dashboard, json_response};

/// Limit on the part of a user name that is logged after a failed sign-in.
const MAX_LOGGED_NAME_CHARS: usize = 64;
/// Duration of every failed sign-in from a restricted address. It hides whether a password was checked.
const RESTRICTED_FAILURE_DELAY: Duration = Duration::from_secs(1);

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected user and password, certificate, or link")]
enum SignInRequest {
    Password { user: String, password: String },
    Link { link: String },
    Certificate { certificate: bool },
}

#[derive(Clone)]
pub(crate) struct Session {
    pub account: Account,
    dashboard: Arc<Dashboard>,
    /// Hash of the session cookie's token; `None` while access control is off.
    pub token: Option<TokenHash>,
}

impl Session {
    pub(crate) fn require_active(&self) -> Result<(), ApiError> {
        let exists = |token| self.dashboard.sessions().find(token, Instant::now()).is_some();
        match self.token.as_ref().is_none_or(exists) && self.account.is_valid() {
            true => Ok(()),
            false => Err(ApiError::unauthorized("the session has ended; sign in again")),
        }
    }
}

pub(crate) fn random_token() -> std::io::Result<String> {
    let mut bytes = [0; 32];
    muster_base::util::random::fill(&mut bytes)?;
    Ok(URL_SAFE_NO_PAD.encode(bytes))
}

pub(crate) fn require_session(call: &ApiCall) -> Result<Session, ApiError> {
    let dashboard = call.dashboard.clone();
    if let DashboardBackend::Node(caller) = &call.backend
        && let Some(user) = caller.sign_in_if_auth_disabled()
    {
        return Ok(Session { account: Account::Delegated(user, SignInMethod::Open), dashboard, token: None });
    }
    if let Some(token) = session_token(&call.request).map(hash_token) {
        let found = dashboard.sessions().find(&token, Instant::now()).cloned();
        match found.filter(Account::is_valid) {
            Some(account) => return Ok(Session { account, dashboard, token: Some(token) }),
            None => dashboard.sessions().remove(&token),
        }
    }
    match &call.backend {
        DashboardBackend::Node(caller) if !caller.is_node_ready() => Err(ApiError::unavailable(
            "this member has had no leader since it started; run `muster member ls`, or open another member's dashboard",
        )),
        _ => Err(ApiError::unauthorized("sign in first")),
    }
}

async fn session_response(call: &ApiCall, account: Option<&Account>) -> ApiResult {
    let certificate_user = match &call.backend {
        DashboardBackend::Node(caller) => caller.sign_in_with_certificate(),
        DashboardBackend::Remote(_) => None,
    };
    let rights = match account {
        Some(account) => account.rights().await,
        None => UiPermissions::default(),
    };
    json_response(json!({
        "signed_in": account.is_some(),
        "user": account.and_then(Account::name),
        "method": account.map(Account::method),
        "certificate_user": certificate_user.as_ref().and_then(|user| user.name()),
        "link_only": matches!(call.backend, DashboardBackend::Remote(_)),
        "rights": rights,
        "node": call.dashboard.options.node_name,
        "version": env!("CARGO_PKG_VERSION"),
    }))
}

pub(crate) async fn show_session(call: &ApiCall) -> ApiResult {
    match require_session(call) {
        Err(error) if error.status.is_server_error() => Err(error),
        session => session_response(call, session.ok().map(|session| session.account).as_ref()).await,
    }
}

pub(crate) async fn sign_in(call: &ApiCall) -> ApiResult {
    if is_insecure_origin(&call.request) {
        return Err(ApiError::forbidden(
            "signing in needs HTTPS; use TLS on this member, or run `muster ui`",
        ));
    }
    let account = match (call.json_body()?, &call.backend) {
        (SignInRequest::Link { link }, _) => {
            let account = call.dashboard.sessions().redeem_sign_in_link(&link, Instant::now());
            account.ok_or_else(|| {
                ApiError::unauthorized(
                    "the link was used or is over a minute old; press Enter in `muster ui` for a new one",
                )
            })?
        }
        (_, DashboardBackend::Remote(_)) => {
            return Err(ApiError::unauthorized(
                "sign in with a link; press Enter in `muster ui` for a new one",
            ));
        }
        (SignInRequest::Password { user, password }, DashboardBackend::Node(caller)) => {
            check_password(&call.dashboard, &**caller, &user, &password).await?
        }
        (SignInRequest::Certificate { certificate }, DashboardBackend::Node(caller)) => {
            let user = caller.sign_in_with_certificate().filter(|_| certificate);
            let user = user
                .ok_or_else(|| ApiError::unauthorized("the browser sent no valid certificate of a user"))?;
            Account::Delegated(user, SignInMethod::Certificate)
        }
    };
    let (token, user) = (random_token().map_err(ApiError::unavailable)?, account.name().unwrap_or_default());
    end_session(call);
    if !call.dashboard.sessions().add(hash_token(&token), user, account.clone(), Instant::now()) {
        return Err(ApiError::too_many_requests(
            "this member has too many sessions; use another member's dashboard",
        ));
    }
    if let DashboardBackend::Node(caller) = &call.backend {
        tracing::info!(user, peer = %caller.address(), method = ?account.method(), "user signed in to the dashboard");
    }
    with_session_cookie(
        call,
        session_response(call, Some(&account)).await,
        &token,
        SESSION_LIFETIME.as_secs(),
    )
}

async fn check_password(
    dashboard: &Dashboard,
    caller: &dyn DashboardCaller,
    name: &str,
    password: &str,
) -> Result<Account, ApiError> {
    let (mut failures, peer) = (dashboard.failed_sign_ins.lock().await, caller.address());
    let now = Instant::now();
    let limit = failures.limit(peer.ip(), name, caller.user_exists(name), now);
    if let SignInLimit::Allowed | SignInLimit::Restricted { may_try: true, .. } = limit {
        if let Some(user) = caller.sign_in_with_password(name, password).await {
            return Ok(Account::Delegated(user, SignInMethod::Password));
        }
        failures.record(peer.ip(), name, now);
        let user: String = name.chars().take(MAX_LOGGED_NAME_CHARS).collect();
        tracing::warn!(?user, %peer, "dashboard sign-in failed: wrong user or password");
    }
    drop(failures);
    let (reason, remaining) = match limit {
        SignInLimit::Allowed => return Err(ApiError::unauthorized("wrong user or password")),
        SignInLimit::Blocked(remaining) => ("too many failed sign-ins", remaining),
        SignInLimit::Restricted { remaining, .. } => {
            tokio::time::sleep_until((now + RESTRICTED_FAILURE_DELAY).into()).await;
            ("wrong user or password, or too many failed sign-ins", remaining)
        }
    };
    Err(ApiError::too_many_requests(format!("{reason}; try again in {} s", remaining.as_secs() + 1)))
}

pub(crate) async fn sign_out(call: &ApiCall) -> ApiResult {
    end_session(call);
    with_session_cookie(call, show_session(call).await, "", 0)
}

fn end_session(call: &ApiCall) {
    if let Some(token) = session_token(&call.request) {
        call.dashboard.sessions().remove(&hash_token(token));
    }
}

/// Adds the session cookie to `response`. The cookie is always `Secure`; Chromium and Firefox accept that even over
/// plain HTTP on loopback. Without `Path`, the cookie applies to the API's directory under any prefix of a proxy.
fn with_session_cookie(call: &ApiCall, response: ApiResult, token: &str, max_age_seconds: u64) -> ApiResult {
    let name = cookie_name(&call.request);
    let cookie = format!("{name}={token}; Max-Age={max_age_seconds}; HttpOnly; Secure; SameSite=Strict");
    let mut response = response?;
    response.headers_mut().insert(SET_COOKIE, HeaderValue::try_from(cookie).map_err(ApiError::unavailable)?);
    Ok(response)
}
