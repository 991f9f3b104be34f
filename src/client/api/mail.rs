//! Hands notifications to a mail server.

use std::time::Duration;

use lettre::address::Envelope;
use lettre::message::header::{HeaderName, HeaderValue};
use lettre::message::{Mailbox, SinglePart};
use lettre::transport::smtp::authentication::{Credentials, Mechanism};
use lettre::transport::smtp::client::{AsyncSmtpConnection, TlsParameters};
use lettre::transport::smtp::extension::ClientId;
use lettre::{Address, Message};
use tokio::time::timeout;

use muster_base::process::run_blocking;
use muster_base::util::text::percent_decode;
use muster_model::bounded;
use muster_model::records::notify::{ChannelUrl, URL_ESCAPE_ADVICE};
use muster_trust as trust;

use super::channel::{CONNECT_TIMEOUT, ChannelError, DELIVERY_TIMEOUT};

type SmtpError = lettre::transport::smtp::Error;

const QUIT_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_SUBJECT_BYTES: usize = 160;
const MAX_ERROR_BYTES: usize = 300;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mail {
    /// Start of the Message-ID, by which mail programs recognize a repeated message.
    pub id: String,
    pub subject: String,
    pub text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Encryption {
    Tls,
    StartTls,
    None,
}

/// The content of a mail channel's URL. Invariant: credentials come only with encryption.
pub struct MailRoute {
    host: String,
    port: u16,
    encryption: Encryption,
    credentials: Option<Credentials>,
    from: Address,
    to: Vec<Address>,
}

/// The part of an SMTP session that is under way.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SessionStage {
    Greeting,
    Login,
    Transfer,
}

impl MailRoute {
    /// Parses `smtp[s]://[USER:PASSWORD@]HOST[:PORT]?from=ADDRESS&to=ADDRESS[,…][&tls=off]`. No error quotes the URL.
    pub fn parse(url: &ChannelUrl) -> Result<Self, String> {
        let (host, url) = (url.host().trim_matches(['[', ']']), url.expose());
        // An unescaped password ends the authority early, so that a part of it is taken for the host.
        if !["", "/"].contains(&url.path()) || url.fragment().is_some() {
            return Err(format!("a mail URL has no path and no fragment; {URL_ESCAPE_ADVICE}"));
        }
        if host.is_empty() || host.contains('%') {
            return Err("the URL must name the mail server in ASCII".into());
        }
        let mut encryption = if url.scheme() == "smtps" { Encryption::Tls } else { Encryption::StartTls };
        let (mut from, mut to) = (Vec::new(), Vec::new());
        // `query_pairs` would turn the plus sign of an address into a space.
        for parameter in url.query().unwrap_or_default().split('&').filter(|it| !it.is_empty()) {
            match parameter.split_once('=') {
                Some(("from", list)) => from.extend(parse_addresses("from", list)?),
                Some(("to", list)) => to.extend(parse_addresses("to", list)?),
                Some(("tls", "off")) if url.scheme() == "smtp" => encryption = Encryption::None,
                _ => {
                    return Err(
                        "a mail URL has only the parameters from, to and, with smtp://, tls=off".into()
                    );
                }
            }
        }
        let ([from], false) = (from.as_slice(), to.is_empty()) else {
            return Err("the URL needs one sender and the recipients: ?from=ADDRESS&to=ADDRESS".into());
        };
        let credentials = match (url.username(), url.password()) {
            ("", None) => None,
            _ if encryption == Encryption::None => {
                return Err("a password is never sent without TLS; remove it or tls=off from the URL".into());
            }
            ("", _) | (_, None) => return Err("the URL needs both USER:PASSWORD@, or neither".into()),
            (user, Some(password)) => Some(Credentials::new(percent_decode(user), percent_decode(password))),
        };
        let port = url.port().unwrap_or(match encryption {
            Encryption::Tls => 465,
            Encryption::StartTls => 587,
            Encryption::None => 25,
        });
        Ok(Self { host: host.into(), port, encryption, credentials, from: from.clone(), to })
    }

    /// Sends one mail to all recipients, or to none. Trusts the system's CAs. `hostname` is that of this machine.
    pub async fn send(&self, mail: &Mail, hostname: &str) -> Result<(), ChannelError> {
        let (envelope, content) =
            self.encode(mail).map_err(|error| ChannelError::permanent(error.to_string()))?;
        let (greeting, mut stage) = (ClientId::Domain(hostname.into()), SessionStage::Greeting);
        let tls = self.tls_parameters().await?;
        let session = async {
            let (server, at_once) = ((&*self.host, self.port), self.encryption == Encryption::Tls);
            let first_tls = tls.clone().filter(|_| at_once);
            let mut connection = AsyncSmtpConnection::connect_tokio1(
                server,
                Some(CONNECT_TIMEOUT),
                &greeting,
                first_tls,
                None,
            )
            .await?;
            if let Some(tls) = tls.filter(|_| !at_once) {
                connection.starttls(tls, &greeting).await?;
            }
            if let Some(credentials) = &self.credentials {
                stage = SessionStage::Login;
                connection.auth(&[Mechanism::Plain, Mechanism::Login], credentials).await?;
            }
            stage = SessionStage::Transfer;
            connection.send(&envelope, &content).await?;
            Ok(connection)
        };
        match timeout(DELIVERY_TIMEOUT, session).await {
            Ok(Ok(mut connection)) => {
                // The server has taken the mail, whatever it says to QUIT.
                let _ = timeout(QUIT_TIMEOUT, connection.abort()).await;
                Ok(())
            }
            Ok(Err(error)) => Err(self.classify(&error, stage)),
            Err(_) => Err(ChannelError {
                may_have_arrived: stage == SessionStage::Transfer,
                ..ChannelError::temporary(format!("{} did not answer within {DELIVERY_TIMEOUT:?}", self.host))
            }),
        }
    }

    async fn tls_parameters(&self) -> Result<Option<TlsParameters>, ChannelError> {
        if self.encryption == Encryption::None {
            return Ok(None);
        }
        trust::install_default_provider();
        let host = self.host.clone();
        // This reads the system's CAs from disk.
        let loaded = run_blocking(|| TlsParameters::new(host).map_err(std::io::Error::other)).await;
        loaded.map(Some).map_err(|error| ChannelError::permanent(error.to_string()))
    }

    fn encode(&self, mail: &Mail) -> Result<(Envelope, Vec<u8>), lettre::error::Error> {
        // Mail programs would decode what looks like an encoded word (RFC 2047), perhaps to a line break.
        let subject = bounded::line(&mail.subject, MAX_SUBJECT_BYTES).replace("=?", "= ?");
        let is_cut = mail.subject.len() > MAX_SUBJECT_BYTES;
        // This header keeps vacation notices away (RFC 3834).
        let automatic =
            HeaderValue::new(HeaderName::new_from_ascii_str("Auto-Submitted"), "auto-generated".into());
        let builder = Message::builder()
            .from(Mailbox::new(Some("Muster".into()), self.from.clone()))
            .subject(if is_cut { subject + "…" } else { subject })
            .message_id(Some(format!("<{}.muster@{}>", mail.id, self.from.domain())))
            .raw_header(automatic);
        let builder = self.to.iter().fold(builder, |builder, to| builder.to(to.clone().into()));
        let message = builder.singlepart(SinglePart::plain(mail.text.clone()))?;
        Ok((message.envelope().clone(), message.formatted()))
    }

    fn classify(&self, error: &SmtpError, stage: SessionStage) -> ChannelError {
        let host = &self.host;
        let cause = std::error::Error::source(error).map_or_else(|| error.to_string(), ToString::to_string);
        let text = match (stage, error.status()) {
            // A reply to a login may quote the credentials.
            (SessionStage::Login, Some(code)) => format!("{host} answered {code} to the user and password"),
            (SessionStage::Login, None) if error.is_client() => {
                format!("{host} offers no login with PLAIN or LOGIN")
            }
            (SessionStage::Login, None) => format!("{host} broke off the login"),
            (_, Some(code)) => format!("{host} answered {code} {cause}"),
            (SessionStage::Greeting, None)
                if error.is_client() && self.encryption == Encryption::StartTls =>
            {
                format!("{host} offers no STARTTLS; tls=off in the URL sends mail unencrypted")
            }
            (_, None) => format!("{host}: {cause}"),
        };
        // lettre blames the client if the server lacks an extension.
        let is_permanent = error.is_permanent() || error.is_client();
        ChannelError {
            is_permanent,
            may_have_arrived: stage == SessionStage::Transfer && !is_permanent && !error.is_transient(),
            ..ChannelError::temporary(bounded::line(&text, MAX_ERROR_BYTES).into())
        }
    }
}

fn parse_addresses(parameter: &str, list: &str) -> Result<Vec<Address>, String> {
    let is_plain =
        |text: &&str| text.bytes().all(|byte| byte.is_ascii_graphic() && !b"\"<>[]".contains(&byte));
    let parse = |text| Some(text).filter(is_plain)?.parse().ok();
    let list = percent_decode(list);
    let addresses: Option<_> = list.split(',').map(parse).collect();
    addresses
        .ok_or_else(|| format!("{parameter}= in the URL needs plain ASCII addresses such as ops@example.org"))
}

/// Fuzz target for mail URLs and the encoding of mail; see `tests/fuzz`. The first line is the URL, the rest the text.
#[cfg(any(test, feature = "test-hooks"))]
pub fn fuzz_mail(input: &[u8]) {
    let input = String::from_utf8_lossy(input);
    let (url, text) = input.split_once('\n').unwrap_or((&input, ""));
    let url = ChannelUrl::parse(url.as_bytes(), muster_model::records::notify::ChannelFormat::Mail);
    let Ok(route) = url.and_then(|url| MailRoute::parse(&url)) else { return };
    assert!(route.credentials.is_none() || route.encryption != Encryption::None);
    let mail = Mail { id: "1".into(), subject: text.into(), text: text.into() };
    let (envelope, content) = route.encode(&mail).expect("a valid route can encode any mail");
    assert_eq!(envelope.to(), route.to);
    let content = String::from_utf8(content).ok().filter(|it| it.is_ascii()).expect("only ASCII");
    let head = content.split("\r\n\r\n").next().unwrap_or_default();
    assert_eq!(
        head.split(['\r', '\n']).filter(|line| !line.is_empty() && !line.starts_with([' ', '\t'])).count(),
        9,
        "{head}"
    );
}

#[cfg(test)]
mod tests {
    use muster_model::records::notify::ChannelFormat;

    use super::*;

    fn parse(text: &str) -> Result<MailRoute, String> {
        MailRoute::parse(&ChannelUrl::parse(text.as_bytes(), ChannelFormat::Mail)?)
    }

    #[test]
    fn the_url_selects_the_encryption_and_its_port() {
        for (server, option, expected) in [
            ("smtp://a.test", "", ("a.test", 587, Encryption::StartTls)),
            ("SMTPS://a.test/", "", ("a.test", 465, Encryption::Tls)),
            ("smtp://localhost", "&tls=off", ("localhost", 25, Encryption::None)),
            ("smtp://[::1]:26", "", ("::1", 26, Encryption::StartTls)),
        ] {
            let route = parse(&format!("{server}?from=a@b.test&to=root@localhost{option}")).unwrap();
            assert_eq!((&*route.host, route.port, route.encryption), expected);
        }
        let route = parse("smtp://a@b.test:p%2F+%20@h?from=a@b.test&to=c+d@e,f@g&to=h%40i").unwrap();
        assert_eq!(route.credentials, Some(Credentials::new("a@b.test".into(), "p/+ ".into())));
        assert_eq!(Vec::from_iter(route.to.iter().map(Address::to_string)), ["c+d@e", "f@g", "h@i"]);
    }

    #[test]
    fn a_bad_url_is_refused_without_being_quoted() {
        for (text, cause) in [
            ("smtp://a:MARKER@h?from=a@b&to=c@d&tls=off", "without TLS"),
            ("smtps://h?from=a@b&to=c@d&tls=off", "only the parameters"),
            ("smtp://MARKER@h?from=a@b&to=c@d", "both"),
            ("smtp://a:1/MARKER@h?from=a@b&to=c@d", "%2F"),
            ("smtp://a:1#MARKER@h?from=a@b&to=c@d", "%2F"),
            ("smtp://a:MARKER/@h?from=a@b&to=c@d", "%2F"),
            ("smtp://a:1?MARKER@h?from=a@b&to=c@d", "only the parameters"),
            ("smtp://h?to=MARKER@d", "one sender"),
            ("smtp://h?from=MARKER@d", "recipients"),
            ("smtp://h?from=a@b&to=MARKER", "to= in the URL"),
            ("smtp://h?from=a@b%0D%0ABcc:MARKER@d&to=c@d", "from= in the URL"),
            ("https://h/MARKER", "smtp://"),
        ] {
            let error = parse(text).err().unwrap();
            assert!(error.contains(cause) && !error.contains("MARKER"), "{text}: {error}");
        }
    }

    #[test]
    fn a_subject_stays_text() {
        let route = parse("smtp://h?from=a@b.test&to=c@d").unwrap();
        let encode = |subject: &str| {
            let mail = Mail { id: "1f".into(), subject: subject.into(), text: "grün".into() };
            String::from_utf8(route.encode(&mail).unwrap().1).unwrap()
        };
        let content = encode("grün =?utf-8?q?=0A?= a\r\nBcc: e@f");
        assert!(content.is_ascii() && !content.contains("\nBcc"), "{content}");
        assert!(content.contains("Subject: =?utf-8?b?Z3LDvG4=?= = ?utf-8?q?"), "{content}");
        assert!(content.contains("Message-ID: <1f.muster@b.test>\r\n"), "{content}");
        assert!(encode(&"x".repeat(2000)).lines().all(|line| line.len() < 2 * MAX_SUBJECT_BYTES));
    }
}
