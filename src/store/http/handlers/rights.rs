//! Serves `GET /muster/v1/rights`. With `?user=ann&unit=web.service`, returns that user's permissions on the unit, and
//! with `&below=/a` those on a whole directory instead. `&uses=ADMISSION` notes that the user's certificate is in use.
//! Agents need this to authorize their own clients, because they cannot read users and roles. With `?key=/a/b`, returns
//! the caller's permissions on the key; `muster ui` uses them to decide which controls to show.
//! With `?machines=/a`, returns what the role `machine` may do at and below the key, for the checks of conditions.

use url::form_urlencoded;
use warp::http::{Method, StatusCode};
use warp::reply::Response;

use muster_base::ids::UnitName;
use muster_keyspace::OperationCount;
use muster_keyspace::auth::{KeyAccess, Principal};
use muster_model::UNITS_DIR;
use muster_model::builtin_roles::{MACHINE, UnitPermissions};
use muster_model::unit_record_key;

use crate::Consistency;
use crate::http::head::RequestHead;
use crate::http::response::{json, message_response, method_not_allowed};
use crate::http::{HandlerContext, authorization};

/// Responds with whether a given user may read and write a given unit. The requesting client must itself have read
/// access to the unit.
pub(crate) async fn handle(api: &HandlerContext, head: RequestHead<'_>) -> Response {
    if *head.method != Method::GET {
        return method_not_allowed("GET");
    }
    let (mut user, mut name, mut directory, mut admission) = (None, None, None, None);
    for (key, value) in form_urlencoded::parse(head.query.as_bytes()) {
        match &*key {
            "user" => user = Some(value.into_owned()),
            "key" => {
                return serve_caller_permissions(api, RequestHead { path: value.as_bytes(), ..head }).await;
            }
            "machines" => return serve_machine_permissions(api, head, &value).await,
            "below" => directory = Some(value.into_owned()),
            "uses" => admission = value.parse().ok(),
            "unit" => name = value.parse::<UnitName>().ok(),
            _ => {}
        }
    }
    let (Some(user), Some(name)) = (user, name) else {
        return message_response(
            StatusCode::BAD_REQUEST,
            b"expected user and unit parameters, as in ?user=ann&unit=web.service",
        );
    };
    let recursive = directory.is_some();
    let key = directory.unwrap_or_else(|| unit_record_key(&name));
    if authorization::authorize_key(api, RequestHead { path: key.as_bytes(), ..head }, false, false)
        .await
        .is_err()
    {
        return message_response(StatusCode::UNAUTHORIZED, b"Insufficient credentials");
    }
    if api.store.wait_for_consistency(Consistency::Linearizable).await.is_err() {
        return message_response(StatusCode::SERVICE_UNAVAILABLE, b"the store has no leader");
    }
    if let Some(admission) = admission {
        api.store.note_late_use(admission);
    }
    let auth = api.store.auth().borrow().clone();
    let is_allowed = |write| {
        // As in etcd, an unknown user is a guest.
        let principal =
            auth.user(user.as_bytes()).map_or(Principal::Guest, |(name, _)| Principal::User(name));
        let access = KeyAccess { path: key.as_bytes(), recursive, write };
        !api.store.is_any_auth_enabled()
            || auth.is_enabled() && auth.allows(principal, access, &mut OperationCount::default())
    };
    let rights = UnitPermissions { read: is_allowed(false), write: is_allowed(true) };
    // Serializing two booleans cannot fail.
    json(StatusCode::OK, serde_json::to_vec(&rights).unwrap_or_default().into())
}

/// Responds with the caller's permissions on the key in `head.path`.
async fn serve_caller_permissions(api: &HandlerContext, head: RequestHead<'_>) -> Response {
    let read = authorization::authorize_key(api, head, false, false).await.is_ok();
    let write = authorization::authorize_key(api, head, false, true).await.is_ok();
    json(StatusCode::OK, serde_json::to_vec(&UnitPermissions { read, write }).unwrap_or_default().into())
}

/// Responds with the recursive permissions of the role `machine` on `key`. The caller must have read access to the units.
async fn serve_machine_permissions(api: &HandlerContext, head: RequestHead<'_>, key: &str) -> Response {
    if authorization::authorize_key(api, RequestHead { path: UNITS_DIR.as_bytes(), ..head }, false, false)
        .await
        .is_err()
    {
        return message_response(StatusCode::UNAUTHORIZED, b"Insufficient credentials");
    }
    let auth = api.store.auth().borrow().clone();
    let [read, write] = [false, true].map(|write| {
        let access = KeyAccess { path: key.as_bytes(), recursive: true, write };
        !auth.is_enabled() || auth.role_allows(MACHINE, access, &mut OperationCount::default())
    });
    json(StatusCode::OK, serde_json::to_vec(&UnitPermissions { read, write }).unwrap_or_default().into())
}
