//! Asks the store what this client may do.

use url::form_urlencoded;

use muster_model::builtin_roles::UnitPermissions;

use crate::request::EndpointRequest;
use crate::{Client, ClientError};

impl Client {
    /// Returns this client's own permissions on `key`, or `None` if the server cannot report them.
    pub async fn own_permissions(&self, key: &str) -> Result<Option<UnitPermissions>, ClientError> {
        let query = form_urlencoded::Serializer::new(String::new()).append_pair("key", key).finish();
        let request = EndpointRequest { query, ..EndpointRequest::get("/muster/v1/rights") };
        let (reply, endpoint) = self.send_idempotent(&request).await?;
        // etcd lacks the route.
        if reply.status == 404 { Ok(None) } else { reply.parse(&endpoint).map(Some) }
    }
}
