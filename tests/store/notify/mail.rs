//! Mail channels, with a small SMTP server on loopback.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::{Arc, Mutex, MutexGuard};

use base64::prelude::{BASE64_STANDARD, Engine};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ServerConfig, ServerConnection, StreamOwned};

use super::*;
use crate::common::certs::Authority;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Encryption {
    Tls,
    StartTls,
    None,
}

#[derive(Default)]
struct Mailbox {
    /// The commands received, each after `tls` or `plain`.
    commands: Vec<String>,
    mails: Vec<String>,
    /// Replies to the next mails, the last one first. An empty one closes the connection.
    replies: Vec<&'static str>,
}

#[derive(Clone)]
struct MailServer {
    port: u16,
    mailbox: Arc<Mutex<Mailbox>>,
}

impl MailServer {
    fn start(encryption: Encryption, authority: &Authority) -> Self {
        let files = authority.issue("mail", &["127.0.0.1"]);
        let chain = vec![CertificateDer::from_pem_file(&files.cert).expect("a certificate")];
        let config = ServerConfig::builder_with_provider(http::default_provider().into())
            .with_safe_default_protocol_versions()
            .expect("TLS versions")
            .with_no_client_auth()
            .with_single_cert(chain, PrivateKeyDer::from_pem_file(&files.key).expect("a key"));
        let config = Arc::new(config.expect("a TLS configuration"));
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let server =
            Self { port: listener.local_addr().expect("an address").port(), mailbox: Arc::default() };
        let serving = server.clone();
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                if encryption == Encryption::Tls
                    || matches!(serving.serve(&mut stream, encryption, false), Ok(true))
                {
                    let connection = ServerConnection::new(config.clone()).expect("a TLS session");
                    let _ = serving.serve(StreamOwned::new(connection, stream), encryption, true);
                }
            }
        });
        server
    }

    fn mailbox(&self) -> MutexGuard<'_, Mailbox> {
        self.mailbox.lock().expect("the mailbox")
    }

    /// Returns whether the client has asked for TLS.
    fn serve(
        &self,
        stream: impl Read + Write,
        encryption: Encryption,
        is_encrypted: bool,
    ) -> io::Result<bool> {
        let mut stream = BufReader::new(stream);
        if is_encrypted == (encryption == Encryption::Tls) {
            write!(stream.get_mut(), "220 ready\r\n")?;
        }
        let login = BASE64_STANDARD.encode(format!("\0ann@a.test\0{URL_MARKER}/1"));
        while let Some(line) = (&mut stream).lines().next().transpose()? {
            self.mailbox().commands.push(format!("{} {line}", if is_encrypted { "tls" } else { "plain" }));
            let reply = match line.split(' ').next().unwrap_or_default() {
                "EHLO" if encryption == Encryption::StartTls && !is_encrypted => {
                    "250-a\r\n250-AUTH PLAIN\r\n250 STARTTLS"
                }
                "EHLO" => "250-a\r\n250 AUTH PLAIN",
                "STARTTLS" => return write!(stream.get_mut(), "220 go on\r\n").map(|()| true),
                "AUTH" if line.ends_with(&login) => "235 welcome",
                "AUTH" => &format!("535 {URL_MARKER} is wrong"),
                "RCPT" if line.contains("nobody") => "550 5.1.1 no such user",
                "DATA" => {
                    write!(stream.get_mut(), "354 go on\r\n")?;
                    let lines = (&mut stream).lines().map_while(Result::ok).take_while(|line| line != ".");
                    let mail = Vec::from_iter(lines).join("\n");
                    self.mailbox().mails.push(mail);
                    self.mailbox().replies.pop().unwrap_or("250 queued")
                }
                _ => "250 ok",
            };
            if reply.is_empty() {
                break;
            }
            write!(stream.get_mut(), "{reply}\r\n")?;
        }
        Ok(false)
    }

    /// Waits for the mail with this number, counted from 1.
    fn mail(&self, number: usize) -> String {
        wait_for(&format!("mail {number}"), TIMEOUT, || self.mailbox().mails.len() >= number);
        self.mailbox().mails[number - 1].clone()
    }

    fn url(&self, start: &str, end: &str) -> String {
        format!("'{start}127.0.0.1:{}?from=muster@a.test&to=ops@a.test{end}'", self.port)
    }
}

fn header<'a>(mail: &'a str, name: &str) -> &'a str {
    mail.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": ")).expect("the header")
}

#[test]
fn a_password_goes_only_to_a_trusted_server_and_no_error_shows_it() {
    let (it, _cluster) = Fixture::with_store(1);
    let [trusted, other] = ["trusted", "other"].map(|name| Authority::new(it.directory.path(), name));
    let [tls, starttls, plain] =
        [Encryption::Tls, Encryption::StartTls, Encryption::None].map(|it| MailServer::start(it, &trusted));
    let untrusted = MailServer::start(Encryption::StartTls, &other);
    let mut serve = it.command("exec $M notify serve");
    let _sender = Daemon::start(serve.env("SSL_CERT_FILE", &trusted.file), &it.directory.path().join("log"));
    let [smtp, smtps] = ["smtp", "smtps"].map(|scheme| format!("{scheme}://ann@a.test:{URL_MARKER}%2F1@"));
    it.expect(&format!("echo {} | $M notify add bad", tls.url(&smtps, "")), 64, "--format mail");
    it.expect(
        &format!("echo {} | $M notify add bad --format mail", plain.url(&smtp, "&tls=off")),
        64,
        "without TLS",
    );
    for (name, url, status, result) in [
        ("tls", tls.url(&smtps, ",dev@a.test"), 0, "delivered"),
        ("starttls", starttls.url(&smtp, ""), 0, "delivered"),
        ("relay", plain.url("smtp://", "&tls=off"), 0, "delivered"),
        ("stripped", plain.url(&smtp, ""), 1, "offers no STARTTLS"),
        ("untrusted", untrusted.url(&smtp, ""), 1, "certificate"),
        ("wrong", starttls.url(&smtp.replace("%2F1", ""), ""), 1, "answered 535 to the user and password"),
        ("unknown", starttls.url(&smtp, ",nobody@a.test"), 1, "answered 550 5.1.1 no such user"),
    ] {
        it.expect(
            &format!("echo {url} | $M notify add {name} --format mail && $M notify test {name}"),
            status,
            result,
        );
    }
    assert_eq!(header(&tls.mail(1), "To"), "ops@a.test, dev@a.test");
    for server in [&starttls, &plain, &untrusted] {
        assert!(!server.mailbox().commands.iter().any(|command| command.starts_with("plain AUTH")));
    }
    assert!(untrusted.mailbox().commands.iter().all(|command| command.starts_with("plain")));
    it.wait_for_output("$M status", "notification channel wrong is failing");
    it.ok("$M notify ls; $M notify ls -o json; $M timeline; cat log");
}

#[test]
fn a_mail_is_retried_with_the_same_message_id() {
    let (it, _cluster) = Fixture::with_store(1);
    let server = MailServer::start(Encryption::None, &Authority::new(it.directory.path(), "unused"));
    server.mailbox().replies = vec!["", "451 try later"];
    it.ok(&format!(
        "echo {} >url; $M notify add ops --format mail --url-file url",
        server.url("smtp://", "&tls=off")
    ));
    it.fail_job("dump");
    let _sender = it.start("serve");
    let mails = [1, 2, 3].map(|number| server.mail(number));
    assert!(header(&mails[0], "Subject").starts_with("[muster] heartbeat dump failed on m1"), "{mails:?}");
    assert!(
        mails.iter().all(|mail| header(mail, "Message-ID") == header(&mails[0], "Message-ID")),
        "{mails:?}"
    );
    it.ok("$M heartbeat beat dump --machine m1");
    let end = server.mail(4);
    assert!(header(&end, "Subject").starts_with("[muster] Resolved at"), "{end}");
    assert_ne!(header(&end, "Message-ID"), header(&mails[0], "Message-ID"));
}
