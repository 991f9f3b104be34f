//! The client and the output settings of one command.

use std::path::PathBuf;

use url::Url;

use muster_client::{FailureKind, StoreFault, V3Client, V3ClientError};
use muster_config::{ClientFragment, ClientSettings, ClientTlsFragment, Credentials};
use muster_proto::{JsonMessage, ResponseHeader, Rpc, V3Error};

use super::arguments::V3CommandArgs;
use super::output::{
    CONNECTION_ERROR_EXIT_STATUS, OutputFormat, ResponsePrinter, bad_arguments, json, json_string, print_json,
};
use crate::Failure;
use crate::terminal::password;
use crate::terminal::say::MessageStyle;

pub struct V3Context {
    pub client: V3Client,
    pub settings: ClientSettings,
    /// Each endpoint with the name that the user gave it.
    pub endpoints: Vec<(String, Url)>,
    pub printer: ResponsePrinter,
    pub style: MessageStyle,
}

impl V3Context {
    pub(crate) async fn call<R: Rpc>(&self, request: R) -> Result<R::Response, Failure> {
        self.client.call(request).await.map_err(|error| self.to_failure(&error))
    }

    pub(crate) fn is_etcdctl(&self) -> bool {
        self.style == MessageStyle::Etcdctl
    }

    pub(crate) fn to_failure(&self, error: &V3ClientError) -> Failure {
        let cannot_log_in =
            error.is_unavailable() && self.settings.credentials.is_some() && self.is_etcdctl();
        let status =
            if error.is(&V3Error::AuthFailed) || cannot_log_in { CONNECTION_ERROR_EXIT_STATUS } else { 1 };
        let fault = matches!(error, V3ClientError::Unavailable { .. }).then_some(StoreFault::Unreachable);
        Failure { fault, ..Failure::with_code(status, self.error_text(error)) }
    }

    /// Returns the message for `error`. If the store did not respond and Muster runs as `etcdctl`, returns etcdctl's
    /// generic message and prints the real cause as a warning.
    pub(crate) fn error_text(&self, error: &V3ClientError) -> String {
        match error {
            V3ClientError::Unavailable { .. } | V3ClientError::UnknownOutcome { .. } if self.is_etcdctl() => {
                self.warn(&error.to_string());
                match error {
                    V3ClientError::UnknownOutcome { attempt } if attempt.kind != FailureKind::TimedOut => {
                        attempt.message.to_string()
                    }
                    _ => "context deadline exceeded".into(),
                }
            }
            V3ClientError::Server(V3Error::UserEmpty | V3Error::PermissionDenied) if !self.is_etcdctl() => {
                format!("{error}; pass -u USER or --cert and --key of a user with this permission")
            }
            _ => error.to_string(),
        }
    }

    /// Returns whether the command is `muster kv -o json`, whose output must always be JSON. Returns `false` for the
    /// emulated `etcdctl`, which prints some results as text even with `-w json`.
    pub(crate) fn is_json_required(&self) -> bool {
        !self.is_etcdctl() && self.printer.has_format(OutputFormat::Json)
    }

    /// Prints the confirmation `text`. With `muster kv -o json`, prints `response` as JSON instead.
    pub(crate) fn print_confirmation(&self, response: &impl JsonMessage, text: &str) -> Result<(), Failure> {
        if self.is_json_required() {
            return print_json(&json(response));
        }
        outln!("{text}");
        Ok(())
    }

    pub(crate) fn warn(&self, text: &str) {
        match self.style {
            MessageStyle::Etcdctl => errln!("{{\"level\":\"warn\",\"msg\":{}}}", json_string(text)),
            MessageStyle::Muster => errln!("muster: {text}"),
        }
    }
}

pub(super) fn header_revision(header: &Option<ResponseHeader>) -> i64 {
    header.as_ref().map_or(0, |header| header.revision)
}

pub fn endpoint_name(url: &Url) -> String {
    url.origin().ascii_serialization()
}

/// Builds the client settings for `endpoints` from the TLS and login flags. `prefix` is prepended to each flag name;
/// for example, `dest-` selects `--dest-cacert`.
pub fn settings_from_flags(
    endpoints: &str,
    args: &V3CommandArgs,
    prefix: &str,
    style: MessageStyle,
) -> Result<ClientSettings, Failure> {
    let flag = |name: &str| format!("{prefix}{name}");
    let file = |name: &str| match args.string_flag_value(&flag(name)) {
        "" if args.has_flag(&flag(name)) => {
            Err(bad_arguments(format!("empty string is passed to --{prefix}{name} option")))
        }
        "" => Ok(None),
        path => match std::fs::File::open(path) {
            Ok(_) => Ok(Some(PathBuf::from(path))),
            Err(error) => Err(bad_arguments(format!("open {path}: {}", os_error_text(&error)))),
        },
    };
    let (cert_file, key_file, trusted_ca_file) = (file("cert")?, file("key")?, file("cacert")?);
    let skips_verification = args.is_flag_enabled(&flag("insecure-skip-tls-verify"));
    let is_tls_requested =
        args.has_flag(&flag("insecure-transport")) && !args.is_flag_enabled(&flag("insecure-transport"));
    let has_file = [&cert_file, &key_file, &trusted_ca_file].iter().any(|file| file.is_some());
    let tls = ClientTlsFragment { trusted_ca_file, cert_file, key_file, ..ClientTlsFragment::default() };
    let fragment = ClientFragment {
        endpoints: Some(endpoints.split(',').map(|text| text.trim().into()).collect()),
        // As in etcdctl, `--insecure-skip-tls-verify` alone does not make `https` the default scheme.
        tls: (has_file || is_tls_requested).then_some(tls),
        ..ClientFragment::default()
    };
    let mut settings = ClientSettings::try_from(fragment).map_err(bad_arguments)?;
    settings.tls.skip_verification = skips_verification;
    let (user, given) = (args.string_flag_value(&flag("user")), args.string_flag_value(&flag("password")));
    let (username, password) = match user.split_once(':') {
        _ if user.is_empty() => return Ok(settings),
        _ if !given.is_empty() => (user, given.into()),
        Some((name, password)) => (name, password.into()),
        None => (user, password::prompt("Password: ", style)?),
    };
    if style != MessageStyle::Etcdctl {
        for (text, url) in endpoints.split(',').zip(&settings.endpoints) {
            muster_config::require_safe_password_transport(text, url)?;
        }
    }
    settings.credentials = Some(Credentials { username: username.into(), password });
    Ok(settings)
}

/// Formats an I/O error as Go does: in lower case and without the "(os error N)" suffix.
pub(super) fn os_error_text(error: &std::io::Error) -> String {
    error.to_string().split(" (os error").next().unwrap_or_default().to_lowercase()
}
