//! Notification channels, the results of their deliveries, and mutes, below `/muster/notify`.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use url::Url;

use muster_base::ids::{MachineId, SecretName};
use muster_base::util::text::strip_bom;

use super::heartbeat::HeartbeatName;
use super::secret::CHANNEL_SECRET_PREFIX;
use crate::{Key, RecordTime};

pub const NOTIFY_DIR: &str = "/muster/notify";
pub const CHANNELS_DIR: &str = "/muster/notify/channels";
pub const DELIVERIES_DIR: &str = "/muster/notify/deliveries";
pub const MUTES_DIR: &str = "/muster/notify/mutes";
/// Key of the open problems, each with the channels that know of it.
pub const SENT_KEY: &str = "/muster/notify/sent";
/// Directory in which members hand over what they have sent without a quorum.
pub const OUTAGES_DIR: &str = "/muster/notify/outages";
pub const NOTIFY_LEASE_KEY: &str = "/muster/lease/notify";
/// Key that expires when no sender has held the lease for a while. Unlike the lease, it outlasts a change of sender.
pub const SENDER_ALIVE_KEY: &str = "/muster/notify/alive";
pub const SENDER_ALIVE_TTL_SECONDS: u64 = 60;

const MAX_CHANNEL_NAME_BYTES: usize = 32;
pub const MAX_URL_BYTES: usize = 4096;
pub const URL_ESCAPE_ADVICE: &str = "in a password, write special characters as escapes, such as %2F for /";

/// Invariant: 1 to 32 letters, digits, `-` and `_`, beginning with a letter or digit.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct ChannelName(String);

impl ChannelName {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub fn key(&self) -> Key<Channel> {
        Key::new(format!("{CHANNELS_DIR}/{self}"))
    }

    pub fn delivery_key(&self) -> Key<DeliveryStatus> {
        Key::new(format!("{DELIVERIES_DIR}/{self}"))
    }

    /// Returns the name of the secret that holds the URL. Only the role root has access to such names.
    pub fn secret_name(&self) -> SecretName {
        format!("{CHANNEL_SECRET_PREFIX}{self}")
            .parse()
            .expect("secret names allow all characters of channel names")
    }
}

impl FromStr for ChannelName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_valid = text.len() <= MAX_CHANNEL_NAME_BYTES
            && text.starts_with(|first: char| first.is_ascii_alphanumeric())
            && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
        is_valid.then(|| Self(text.into())).ok_or_else(|| {
            format!("a channel's name has 1 to {MAX_CHANNEL_NAME_BYTES} letters, digits, - and _, and begins with a letter or digit")
        })
    }
}

impl TryFrom<String> for ChannelName {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl fmt::Display for ChannelName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ChannelFormat {
    #[default]
    Json,
    Slack,
    Discord,
    Ntfy,
    Mail,
    /// An empty request each minute, for an outside monitor.
    Ping,
}

impl ChannelFormat {
    pub const ALL: [Self; 6] = [Self::Json, Self::Slack, Self::Discord, Self::Ntfy, Self::Mail, Self::Ping];

    pub fn name(self) -> &'static str {
        match self {
            Self::Json => "json",
            Self::Slack => "slack",
            Self::Discord => "discord",
            Self::Ntfy => "ntfy",
            Self::Mail => "mail",
            Self::Ping => "ping",
        }
    }
}

/// Selects what a channel's messages contain.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ChannelContent {
    /// Patterns of the only units whose problems are reported; empty for all problems.
    pub units: Vec<String>,
    pub reboots: bool,
    pub logs: bool,
}

/// `/muster/notify/channels/NAME`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Channel {
    /// Random number that changes with the settings or the URL. Earlier deliveries then no longer count.
    pub revision: u32,
    pub format: ChannelFormat,
    /// The only part of the URL that may be shown.
    pub host: String,
    /// Version of the secret that holds the URL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_version: Option<u64>,
    /// File on the senders' machines that holds the URL instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url_file: Option<PathBuf>,
    #[serde(flatten)]
    pub content: ChannelContent,
    /// Only release 0.4 reads this. Without it, `web` in [`ChannelContent::units`] may not select `web@` there.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub covers_templates: bool,
    /// Random id of a waiting `muster notify test`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub test: Option<u32>,
}

/// `/muster/notify/deliveries/NAME`, written by the sender after each request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DeliveryStatus {
    /// The [`Channel::revision`] that this record is about.
    pub revision: u32,
    pub last_delivery: Option<RecordTime>,
    pub last_error: Option<DeliveryError>,
    /// Set from a failed delivery until the next successful one.
    pub retry: Option<DeliveryRetry>,
    pub test: Option<TestResult>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveryError {
    pub at: RecordTime,
    pub text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveryRetry {
    pub failing_since: RecordTime,
    /// Delay between the last error and the next attempt.
    pub delay_seconds: u64,
    /// The receiver has rejected a request, or has been unreachable for long.
    pub is_problem: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TestResult {
    pub id: u32,
    pub error: Option<String>,
}

/// The problems that a mute covers: those that match every given field.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MuteScope {
    pub machine: Option<MachineId>,
    pub units: Vec<String>,
    pub heartbeat: Option<HeartbeatName>,
}

impl MuteScope {
    /// Returns the id of the mute with this scope. A new mute therefore replaces one of the same scope.
    pub fn id(&self) -> String {
        format!("{:08x}", crc32fast::hash(&serde_json::to_vec(self).unwrap_or_default()))
    }
}

/// `/muster/notify/mutes/ID`, which expires with the mute.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mute {
    #[serde(flatten)]
    pub scope: MuteScope,
    /// As [`Channel::covers_templates`]. It is no part of the scope, whose id must not change.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub covers_templates: bool,
    /// End of the mute. The TTL alone would not end it while the store has no quorum.
    pub until: RecordTime,
    pub reason: String,
    pub by: String,
}

/// `/muster/lease/notify`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SenderLease {
    pub hostname: String,
    /// Random id of the sender's process.
    pub instance: u32,
}

/// A receiver's URL. It is a password, so the type has neither `Display` nor `Debug`.
#[derive(Clone)]
pub struct ChannelUrl(Url);

impl ChannelUrl {
    /// Parses the content of a file that holds one URL for `format`. No error quotes the input.
    pub fn parse(bytes: &[u8], format: ChannelFormat) -> Result<Self, String> {
        if bytes.len() > MAX_URL_BYTES {
            return Err(format!("the URL is longer than {MAX_URL_BYTES} bytes"));
        }
        let text = str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
        let text = strip_bom(text.ok_or("the URL is not in UTF-8; convert the file")?).trim();
        let has_scheme = |schemes: [&str; 2]| {
            text.split_once("://").is_some_and(|(scheme, rest)| {
                schemes.contains(&scheme.to_lowercase().as_str()) && !rest.starts_with('/')
            })
        };
        let (is_mail, is_smtp) = (format == ChannelFormat::Mail, has_scheme(["smtp", "smtps"]));
        let advice = if is_smtp { format!("; {URL_ESCAPE_ADVICE}") } else { String::new() };
        let error = if text.is_empty() {
            "the URL is empty"
        } else if text.contains(['"', '\'', '`', '<', '>', '“', '”', '‘', '’']) {
            "the URL contains quotes or angle brackets; remove them"
        } else if text.contains(|it: char| it.is_whitespace() || it.is_control() || it == '\\') {
            "the URL contains a space, a line break or a backslash; give exactly one URL"
        } else if is_mail && !is_smtp {
            "the URL must begin with smtp://HOST or smtps://HOST"
        } else if is_smtp && !is_mail {
            return Err("the URL of a mail server needs --format mail".into());
        } else if !is_mail && !has_scheme(["http", "https"]) {
            "the URL must begin with https://HOST or http://HOST"
        } else {
            return Url::parse(text)
                .map(Self)
                .map_err(|error| format!("the URL is invalid: {error}{advice}"));
        };
        Err(format!("{error}{advice}"))
    }

    pub fn host(&self) -> &str {
        self.0.host_str().unwrap_or_default()
    }

    pub fn expose(&self) -> &Url {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bad_url_is_refused_without_being_quoted() {
        for (text, cause) in [
            ("\"https://a.test/MARKER\"", "quotes"),
            ("https://a.test/MARKER'", "quotes"),
            ("smtp://a:MARKER@a.test", "--format mail"),
            ("slack://MARKER", "must begin"),
            ("file:///MARKER", "must begin"),
            ("https:///MARKER", "must begin"),
            ("a.test/MARKER", "must begin"),
            ("https://a.test/MARKER\nhttps://b.test/", "line break"),
            ("https://a.test:MARKER/", "port"),
            ("h\0t\0", "UTF-8"),
            ("\n", "empty"),
        ] {
            let error = ChannelUrl::parse(text.as_bytes(), ChannelFormat::Json).err().unwrap();
            assert!(error.contains(cause) && !error.contains("MARKER"), "{text}: {error}");
        }
        assert_eq!(
            ChannelUrl::parse("\u{feff}HTTPS://ann:x@a.test/b\r\n".as_bytes(), ChannelFormat::Json)
                .unwrap()
                .host(),
            "a.test"
        );
    }
}
