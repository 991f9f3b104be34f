//! The back end for the v2 API, in which each operation is one HTTP request.

use futures_util::future::BoxFuture;
use reqwest::Method;
use url::Url;

use super::{Backend, BackendFuture, BackendWatch, TtlRequirement};
use crate::options::{DeleteOptions, GetOptions, PutOptions, encode_form};
use crate::request::EndpointRequest;
use crate::response::{KeyResponse, MemberInfo, MembersResponse, WatchEvent};
use crate::watch::LongPollWatch;
use crate::{Client, ClientError};

impl Backend for Client {
    fn read<'a>(
        &'a self,
        key: &'a str,
        options: &'a GetOptions,
        _: TtlRequirement,
    ) -> BackendFuture<'a, KeyResponse> {
        let request = EndpointRequest::for_key(Method::GET, key, options.query_string(), None);
        Box::pin(self.send_key_request(request, true))
    }

    fn write<'a>(&'a self, key: &'a str, options: &'a PutOptions) -> BackendFuture<'a, KeyResponse> {
        let request =
            EndpointRequest::for_key(Method::PUT, key, options.query_string(), Some(options.form_body()));
        Box::pin(self.send_key_request(request, options.is_idempotent()))
    }

    fn append<'a>(
        &'a self,
        dir: &'a str,
        value: &'a str,
        ttl: Option<u64>,
    ) -> BackendFuture<'a, KeyResponse> {
        let request =
            EndpointRequest::for_key(Method::POST, dir, String::new(), Some(encode_form(Some(value), ttl)));
        Box::pin(self.send_key_request(request, false))
    }

    fn remove<'a>(&'a self, key: &'a str, options: &'a DeleteOptions) -> BackendFuture<'a, KeyResponse> {
        let request = EndpointRequest::for_key(Method::DELETE, key, options.query_string(), None);
        Box::pin(self.send_key_request(request, false))
    }

    fn open_watch(&self, key: &str, recursive: bool, after: Option<u64>) -> Box<dyn BackendWatch> {
        Box::new(LongPollWatch::new(self.clone(), key, recursive, after))
    }

    fn list_members(&self) -> BackendFuture<'_, Vec<MemberInfo>> {
        Box::pin(async {
            let (reply, endpoint) = self.send_idempotent(&EndpointRequest::get("/v2/members")).await?;
            Ok(reply.parse::<MembersResponse>(&endpoint)?.members)
        })
    }

    fn find_leader(&self) -> BackendFuture<'_, MemberInfo> {
        Box::pin(async {
            let (reply, endpoint) = self.send_idempotent(&EndpointRequest::get("/v2/members/leader")).await?;
            reply.parse(&endpoint)
        })
    }

    /// Queries `/health`. Accepts `health` as the string `"true"` or as a boolean (etcd 2.3 to 3.5).
    fn check_health<'a>(&'a self, endpoint: &'a Url) -> BoxFuture<'a, bool> {
        Box::pin(async {
            let Ok((200, body)) = self.get_raw(endpoint, "/health").await else { return false };
            serde_json::from_str::<serde_json::Value>(&body)
                .is_ok_and(|body| body["health"] == "true" || body["health"] == true)
        })
    }
}

impl Client {
    async fn send_key_request(
        &self,
        request: EndpointRequest,
        is_idempotent: bool,
    ) -> Result<KeyResponse, ClientError> {
        let (reply, endpoint) = if is_idempotent {
            self.send_idempotent(&request).await?
        } else {
            self.send_at_most_once(&request).await?
        };
        reply.parse_key_response(&endpoint)
    }
}

impl BackendWatch for LongPollWatch {
    fn connect(&mut self) -> BackendFuture<'_, ()> {
        Box::pin(self.start())
    }

    fn next_event(&mut self) -> BackendFuture<'_, WatchEvent> {
        Box::pin(self.next())
    }

    fn last_delivered_index(&self) -> Option<u64> {
        self.index()
    }
}
