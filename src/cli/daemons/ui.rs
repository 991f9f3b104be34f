//! `muster ui`.

use std::io::BufRead;
use std::net::{Ipv4Addr, SocketAddr};

use tokio::sync::mpsc;

use muster_base::util::limited_read::{self, MAX_SMALL_FILE_BYTES};
use muster_client::{Client, GetOptions};
use muster_config::ClientSettings;
use muster_daemon::http::HttpServer;
use muster_daemon::signals::ShutdownSignals;
use muster_dashboard::{Dashboard, DashboardOptions, SIGN_IN_LINK_LIFETIME};
use muster_model::UNITS_DIR;
use muster_trust::Certificate;

use crate::terminal::this_machine;
use crate::{Context, Failure, Format, block_on};

/// Open the dashboard with this command's credentials.
///
/// Serves the dashboard on loopback and prints a link to it. The link signs in once and works for a minute. The
/// dashboard then acts with the certificate or password that other commands use, so the browser needs neither. Each
/// store member also serves the dashboard, at https://MEMBER:2379/ui/.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Enter prints a new link, and Ctrl-C stops serving. For a browser on another computer, choose a port and \
    forward it: ssh -t -L 2378:127.0.0.1:2378 MACHINE sudo muster ui --port 2378"
)]
pub(crate) struct Args {
    /// Port on 127.0.0.1 to serve on [default: a free one]
    #[arg(short, long, value_name = "PORT")]
    port: Option<u16>,
}

pub(crate) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    let settings = context.client_settings()?;
    let (client, user) = (Client::new(&settings)?, user_name(&settings));
    let dashboard = Dashboard::new(DashboardOptions {
        node_name: nix::unistd::gethostname()?.to_string_lossy().into(),
        trusted_proxies: Vec::new(),
        agent_settings: settings,
        local_machine: this_machine::machine_id_or_local(None).ok(),
    });
    block_on(async {
        let mut signals = ShutdownSignals::listen()?;
        // Check access with a non-quorum read, so that the dashboard also opens for a cluster that has lost its quorum.
        match client.get(UNITS_DIR, &GetOptions { quorum: Some(false), ..GetOptions::default() }).await {
            Err(error) if !error.is_not_found() => return Err(error.into()),
            _ => {}
        }
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, args.port.unwrap_or_default()));
        let server = HttpServer::bind_plaintext(address).await;
        let server = server.map_err(|error| Failure::new(format!("cannot listen on {address}: {error}")))?;
        let address = server.local_addr()?;
        let print_link = || {
            let url = format!(
                "http://{address}/ui/#link={}",
                dashboard.create_sign_in_token(client.clone(), user.clone())?
            );
            match context.output {
                Format::Json => jsonln!(
                    serde_json::json!({ "url": url, "user": user, "seconds": SIGN_IN_LINK_LIFETIME.as_secs() })
                ),
                Format::Simple | Format::Extended => outln!("{url}"),
            }
            Ok::<(), Failure>(())
        };
        print_link()?;
        let name = user.as_ref().map(|user| format!(" as {user}")).unwrap_or_default();
        errln!(
            "The link signs in once{name} and works for a minute. Enter prints a new one; Ctrl-C stops the dashboard."
        );
        let (handler, store) = (dashboard.clone(), client.clone());
        let serving = server
            .allow_large_bodies()
            .serve(move |request| handler.clone().handle_standalone_request(request, store.clone()));
        let (mut serving, mut lines) = (Box::pin(serving), stdin_line_notifications());
        loop {
            tokio::select! {
                never = &mut serving => never,
                Some(()) = lines.recv() => print_link()?,
                _ = signals.recv() => return Ok(()),
            }
        }
    })
}

/// Returns the user name that this client authenticates as: the configured name, or else its certificate's common name.
fn user_name(settings: &ClientSettings) -> Option<String> {
    let by_password = settings.credentials.as_ref().map(|credentials| credentials.username.clone());
    by_password.or_else(|| {
        let pem =
            limited_read::text_file(&settings.tls.identity.as_ref()?.cert, MAX_SMALL_FILE_BYTES).ok()?;
        Certificate::from_pem(&pem).ok()?.common_name
    })
}

/// Returns a channel that gets one message per line of standard input. In a background job, standard input is not read,
/// because that would suspend the process with SIGTTIN.
fn stdin_line_notifications() -> mpsc::Receiver<()> {
    let (sender, receiver) = mpsc::channel(1);
    let foreground = rustix::termios::tcgetpgrp(std::io::stdin());
    if foreground.ok().is_none_or(|group| group == rustix::process::getpgrp()) {
        std::thread::spawn(move || {
            let mut lines = std::io::stdin().lock().split(b'\n');
            while matches!(lines.next(), Some(Ok(_))) && sender.blocking_send(()).is_ok() {}
        });
    }
    receiver
}
