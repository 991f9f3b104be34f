//! `muster dns`.

use std::net::{SocketAddr, SocketAddrV4};

use muster_base::process;
use muster_base::util::text::abridged_list;
use muster_client::Client;
use muster_config::{
    AgentFragment, CONTAINER_DNS_ADDRESS, DnsFragment, DnsSettings, MACHINE_RESOLVER_ADDRESS,
};
use muster_daemon::http::HttpServer;
use muster_daemon::logging;
use muster_daemon::signals::ShutdownSignals;
use muster_dns::{self as dns, DnsServerSettings};
use muster_heartbeat::metrics;
use muster_setup::resolver;
use muster_systemd::{notify, watchdog};

use crate::commands::run::run_everywhere;
use crate::failure::listen_failure;
use crate::{Context, Failure, block_on};

/// Serve DNS records for machines and for services with heartbeats.
///
/// web.service.muster resolves to every machine with a heartbeat named web (A, AAAA, SRV, TXT). m1.machine.muster
/// resolves to the machine m1. Responses come from a local copy of the keys, even while the store is unavailable.
#[derive(clap::Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Option<ResolverCommand>,

    /// Address to listen on, over UDP and TCP; may be repeated [default: 127.0.0.1:8600]
    #[arg(long, value_name = "ADDRESS:PORT", value_delimiter = ',')]
    listen: Option<Vec<String>>,

    /// Domain to serve [default: muster]
    #[arg(long, value_name = "NAME")]
    domain: Option<String>,

    /// Serve Prometheus metrics of heartbeats at /metrics on this address [default: off]
    #[arg(long, value_name = "ADDRESS:PORT")]
    metrics: Option<String>,
}

#[derive(clap::Subcommand, Debug)]
enum ResolverCommand {
    /// Make the names resolve for all programs on this machine, and in its units' containers
    ///
    /// Starts muster-dns, and registers it with systemd-resolved, or else in /etc/resolv.conf. Other names keep their
    /// servers. Restarts muster-agent, which stops no unit. Containers that are already installed keep their name servers.
    /// On a workstation, it does that on every machine. Machines that join later inherit the names.
    Enable,
    /// Undo `muster dns enable`; on a workstation, on every machine
    Disable,
    /// Add muster-dns to /etc/resolv.conf again, after another program has rewritten that file
    #[command(hide = true)]
    Repair,
}

pub(crate) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    let Some(command) = &args.command else { return serve(args, context) };
    match command {
        ResolverCommand::Enable if context.is_workstation() => {
            return run_everywhere(&["dns", "enable"], context);
        }
        ResolverCommand::Disable if context.is_workstation() => {
            return run_everywhere(&["dns", "disable"], context);
        }
        _ => muster_setup::require_root()?,
    }
    match command {
        ResolverCommand::Enable => {
            resolver::require_agent()?;
            errln!("{}", resolver::enable(context.config())?)
        }
        ResolverCommand::Disable if resolver::disable()? => {
            errln!("this machine no longer resolves the cluster's names");
            let units = abridged_list(resolver::dependent_containers().iter().map(String::as_str));
            if !units.is_empty() {
                errln!(
                    "muster-dns keeps running for the containers of {units}, which have no other name server"
                );
            }
        }
        ResolverCommand::Disable => {
            errln!("nothing to undo: `muster dns enable` has not run on this machine")
        }
        ResolverCommand::Repair => resolver::repair()?,
    }
    Ok(())
}

fn serve(args: Args, context: &Context) -> Result<(), Failure> {
    let mut fragment: DnsFragment = context.section()?;
    fragment.listen = args.listen.or(fragment.listen);
    fragment.domain = args.domain.or(fragment.domain);
    fragment.metrics = args.metrics.or(fragment.metrics);
    let DnsSettings { listen, domain, ttl, stale, metrics, forwarding } = DnsSettings::try_from(fragment)?;
    // Installed containers outlast `muster dns disable`.
    let container_dns = context.section::<AgentFragment>()?.container_dns;
    let serves_containers = container_dns.unwrap_or_else(|| !resolver::dependent_containers().is_empty());
    let forwarders =
        [serves_containers.then_some(CONTAINER_DNS_ADDRESS), forwarding.then_some(MACHINE_RESOLVER_ADDRESS)];
    let forwarding_listen =
        forwarders.into_iter().flatten().map(|address| SocketAddrV4::new(address, 53)).collect();
    let client_settings = context.machine_client_settings()?;
    logging::init()?;
    block_on(async {
        let client = Client::new(&client_settings)?;
        let _endpoint_refresh = client.spawn_endpoint_refresh();
        let mut signals = ShutdownSignals::listen()?;
        process::spawn(watchdog::keep_alive(Vec::new()));
        let settings = DnsServerSettings { listen, forwarding_listen, domain, ttl, max_staleness: stale };
        let addresses: Vec<String> = settings
            .listen
            .iter()
            .map(SocketAddr::to_string)
            .chain(settings.forwarding_listen.iter().map(SocketAddrV4::to_string))
            .collect();
        let ready = || {
            tracing::info!(domain = %settings.domain, listen = %addresses.join(","), "DNS server is ready");
            notify::ready();
        };
        let server = match metrics {
            Some(address) => {
                let to_failure = |error: std::io::Error| {
                    listen_failure("muster-dns", error.kind(), format!("cannot listen on {address}: {error}"))
                };
                Some(HttpServer::bind_plaintext(address).await.map_err(to_failure)?)
            }
            None => None,
        };
        let serve_metrics = async {
            match server {
                Some(server) => metrics::serve(&client, server).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            never = serve_metrics => never,
            ended = dns::serve(&client, &settings, &ready) => {
                let Err(error) = ended;
                Err(listen_failure("muster-dns", error.kind(), error))
            }
            _ = signals.recv() => {
                notify::stopping();
                Ok(())
            }
        }
    })
}
