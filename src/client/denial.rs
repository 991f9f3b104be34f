//! A request that the store does not allow: who asked for what, and what to do about it.

use std::sync::Arc;

use reqwest::Method;
use url::Url;

use super::Client;
use super::error::ClientError;
use super::request::{Reply, Request, plain};
use crate::config::ClientSettings;
use crate::trust;

/// Where keys lie.
const KEYS: &str = "/v2/keys";
/// The status of a request that is not allowed.
const UNAUTHORIZED: u16 = 401;

/// Whom the store takes requests for; `None` for somebody who does not say.
pub(super) fn asker(settings: &ClientSettings, tls: &trust::Client) -> Option<Arc<str>> {
    let by_name = settings.credentials.as_ref().map(|credentials| credentials.username.clone());
    let by_name = settings.on_behalf_of.clone().or(by_name);
    let by_certificate = || {
        let shown = settings.endpoints.iter().any(|url| url.scheme() == "https");
        shown.then(|| tls.shown()?.common_name)?
    };
    by_name.or_else(by_certificate).map(Into::into)
}

/// Tells an unprivileged user's lack of access to the TLS files from other setup errors.
pub(super) fn tls_setup_error(error: trust::TrustError) -> ClientError {
    match error {
        trust::TrustError::Read { path, cause }
            if cause.kind() == std::io::ErrorKind::PermissionDenied && !nix::unistd::geteuid().is_root() =>
        {
            ClientError::CredentialsUnreadable { path: path.display().to_string() }
        }
        error => ClientError::Setup { problem: error.to_string() },
    }
}

impl Client {
    /// A reply with whom it is from, unless it says that whoever asks may not do that. Daemons have that in their logs
    /// once a minute for each key.
    pub(super) fn allowed(
        &self,
        request: &Request,
        reply: Reply,
        from: &Url,
    ) -> Result<(Reply, Url), ClientError> {
        if reply.status != UNAUTHORIZED {
            return Ok((reply, from.clone()));
        }
        let error = self.denial(request, reply.refusal(from));
        if let Some(before) = self.denials.say(&format!("{} {}", request.method, request.path)) {
            tracing::warn!(before, "{error}");
        }
        Err(error)
    }

    /// The server's refusal with what it leaves out.
    fn denial(&self, request: &Request, refusal: ClientError) -> ClientError {
        let reads = matches!(request.method, Method::GET | Method::HEAD);
        let what = match request.path.strip_prefix(KEYS) {
            Some(key) if reads => format!("read {}", plain(key)),
            Some(key) => format!("write {}", plain(key)),
            None => format!("{} {}, which takes the role root", request.method, request.path),
        };
        let (who, advice) = match &self.asker {
            // A machine authenticates by certificate and has no password.
            Some(name) if name.starts_with(crate::model::rights::MACHINE) => (
                format!("user {name}"),
                format!(
                    "; `muster doctor` checks the machine's ID, `muster user get {name}` shows the roles, `muster role setup` repairs them"
                ),
            ),
            Some(name) => (
                format!("user {name}"),
                format!(
                    ", or the password is wrong; `muster user get {name}` shows the roles, `muster role setup` mends Muster's"
                ),
            ),
            None => (
                "whoever does not say who they are".into(),
                ": give a user (-u, [client] username) or a certificate that names one, which `muster user cert` makes on a member of the \
                 store"
                    .into(),
            ),
        };
        let text = format!("Insufficient credentials: {who} may not {what}{advice}").into();
        ClientError::Denied { text, refusal: Box::new(refusal) }
    }
}
