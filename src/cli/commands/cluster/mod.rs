//! `muster init`, `muster join` and `muster leave`: add this machine to a cluster or remove it.

pub(super) mod remote;
pub(crate) mod upgrade;

use std::time::Duration;

use muster_base::ids::{MachineId, UnitName};
use muster_base::process;
use muster_base::util::limited_read;
use muster_base::util::text::abridged_list;
use muster_client::Client;
use muster_cluster::ClusterView;
use muster_config::AgentFragment;
use muster_daemon::signals::ShutdownSignals;
use muster_enrollment::EnrollmentDir;
use muster_ops::left_behind;
use muster_ops::machine::set_machine_leaving;
use muster_ops::placement::units_at_home;
use muster_setup::host::{LocalMachine, require_local_address};
use muster_setup::leave::{self, Departure, LeaveOptions};
use muster_setup::remote::RemoteGoal;
use muster_setup::{MachineSetup, init, join, machine_id, require_root, resolver};
use muster_trust::token::{ParsedJoinToken, TokenError};

use super::install::offer_install_if_missing;
use crate::commands::unit::{DrainResult, drain};
use crate::terminal::consent::Consent;
use crate::terminal::host_problems::report_host_problems;
use crate::terminal::say::print_progress;
use crate::terminal::signals::SIGINT_STATUS;
use crate::{Context, Failure, Format, block_on};

/// Argument that makes the command read the token from standard input.
const TOKEN_FROM_STDIN_ARG: &str = "-";

const BACKUP_NOTICE: &str = "each store member keeps a week of daily backups in /var/lib/muster-backup; to keep one elsewhere, \
     run `muster backup FILE`";

/// Create a new cluster, on this machine or on others over ssh
///
/// With machines, checks all of them before it changes one. Then installs Muster where it is missing, forms the cluster,
/// and gives this computer an operator's certificate. With a store member alone, it only issues a new certificate.
///
/// Without machines, makes this machine the first member: creates the cluster's CA, the store node, certificates and
/// configuration, and prints the join command for the next two machines. From then on, clients need a certificate.
///
/// If the command fails, fix the reported error and run it again to resume.
#[derive(clap::Args, Debug)]
pub(crate) struct Init {
    #[command(flatten)]
    machines: remote::RemoteArgs,
}

impl Init {
    pub(crate) fn run(self, context: &Context) -> Result<(), Failure> {
        if !self.machines.destinations.is_empty() {
            return self.machines.run(RemoteGoal::Init, false, context);
        }
        let listen = &self.machines.listen;
        if listen.len() > 1 {
            return Err(Failure::usage("--listen: this machine takes one address"));
        }
        require_root()?;
        let setup = prepare_machine(listen.first().map(String::as_str))?;
        if !listen.is_empty() {
            init::require_unchanged_address(&setup.directory, &setup.advertised_host)?;
        }
        let (new_token, changed) = block_on(async { Ok(init::create_cluster(&setup).await?) })?;
        if self.machines.dns {
            print_progress(&resolver::enable(context.config())?);
        }
        block_on(async {
            report_host_problems(&init::local_root_client(&setup.directory)?).await;
            Ok(())
        })?;
        match context.output {
            Format::Json => jsonln!(new_token.to_json()),
            Format::Simple | Format::Extended => {
                let summary = match changed {
                    true => "is the first machine of the cluster. On the next two machines",
                    false => "is already in a cluster. To add other machines",
                };
                errln!("{BACKUP_NOTICE}");
                errln!("\n{} {summary}, run this within an hour:\n", setup.host.hostname);
                outln!("{}", new_token.join_command());
            }
        }
        Ok(())
    }
}

/// Join this machine to a cluster
///
/// Obtains certificates from the cluster's CA, writes /etc/muster/muster.toml and starts the services. The token
/// identifies the CA, and no secret is sent until the server has been verified against it. The first three machines
/// become store members.
///
/// If the command fails, fix the reported error and run it again with the same token to resume.
#[derive(clap::Args, Debug)]
pub(crate) struct Join {
    /// Token from `muster init` or `muster token create`; `-` reads standard input, which keeps it out of the process
    /// list and shell history
    #[arg(value_name = "TOKEN")]
    token: String,

    /// Address or host name at which other machines reach this one [default: the source address of the default route]
    #[arg(long, value_name = "ADDRESS")]
    listen: Option<String>,

    /// Make names such as db.service.muster resolve on this machine, like `muster dns enable` [default: if another machine does]
    #[arg(long)]
    dns: bool,

    /// Leave this machine's resolver alone, although the cluster uses its DNS names
    #[arg(long, conflicts_with = "dns")]
    no_dns: bool,
}

impl Join {
    pub(crate) fn run(self) -> Result<(), Failure> {
        require_root()?;
        let token = read_token(&self.token)?;
        let setup = prepare_machine(self.listen.as_deref())?;
        let join::JoinOutcome { is_new, has_store, is_read_replica } = block_on(async {
            Ok(join::join_cluster(&setup, &token, (self.dns || self.no_dns).then_some(self.dns)).await?)
        })?;
        let role = match (has_store, is_read_replica) {
            (true, true) => "a read replica of the store",
            (true, false) => "a store member",
            (false, _) => "a machine without a store node",
        };
        let outcome = if is_new {
            "has joined the cluster as"
        } else {
            "is already in the cluster, so the token was not used; it is"
        };
        outln!("{} {outcome} {role}", setup.host.hostname);
        if !is_new && !has_store {
            errln!(
                "muster: to make it a store member, run `muster leave` and then join with a token from `--store`"
            );
        }
        Ok(())
    }
}

fn prepare_machine(listen: Option<&str>) -> Result<MachineSetup, Failure> {
    let host = LocalMachine::detect()?;
    let advertised_host = host.advertised_host(listen)?;
    require_local_address(&advertised_host)?;
    offer_install_if_missing()?;
    machine_id::require_unchanged_machine_id()?;
    Ok(MachineSetup { directory: EnrollmentDir::system()?, host, advertised_host, progress: print_progress })
}

/// Parses the token from the argument, or from standard input for `-`.
fn read_token(argument: &str) -> Result<ParsedJoinToken, Failure> {
    let mut text = argument.to_string();
    if argument == TOKEN_FROM_STDIN_ARG {
        const MAX_INPUT_BYTES: usize = 64 << 10;
        text = limited_read::text(std::io::stdin(), MAX_INPUT_BYTES)
            .map_err(|error| Failure::new(format!("cannot read the token from standard input: {error}")))?;
    }
    // A pasted line may contain other words around the token.
    let word = text.split_whitespace().find(|word| word.starts_with("muster") && word.contains('_'));
    let word = word.unwrap_or(&text).parse();
    word.or_else(|error| text.parse().map_err(|_| error)).map_err(|error: TokenError| Failure::usage(error))
}

/// Remove this machine from its cluster
///
/// Moves the cluster's units to other machines where they fit, and stops them here. Then removes this machine's store
/// member, stops Muster and revokes the machine's certificates. Finally deletes the files written by `muster init` or
/// `muster join`, including the node's data. If the command fails, fix the reported error and run it again.
#[derive(clap::Args, Debug)]
pub(crate) struct Leave {
    /// Keep the cluster's units running here, although other machines will also run them; units with OnPartition=stop
    /// still stop
    #[arg(long)]
    keep_units: bool,

    /// Time to wait for units to run elsewhere; the command then asks whether to stop them anyway
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration, default_value = "90s")]
    wait: Duration,

    /// Clean up locally even if the cluster is unreachable or would lose its store; finish with `muster machine remove`
    /// on another machine
    #[arg(long)]
    force: bool,

    #[command(flatten)]
    consent: Consent,
}

impl Leave {
    pub(crate) fn run(self, context: &Context) -> Result<(), Failure> {
        require_root()?;
        if leave::clean_up_if_never_joined()? {
            outln!(
                "this machine had not joined a cluster; removed the files of an unfinished `muster join` or `muster init`"
            );
            return Ok(());
        }
        let options = LeaveOptions {
            keep_units: self.keep_units,
            force: self.force,
            agent: context.section::<AgentFragment>()?.try_into()?,
            progress: print_progress,
        };
        block_on(async {
            let departure =
                Departure::prepare(options, context.section()?, &context.client_settings()?.endpoints)
                    .await?;
            if self.force && departure.may_have_last_copy().await {
                errln!(
                    "muster: warning: no other member serves, so this may be the last copy of the store; `muster help members` tells how to recover from it"
                );
                self.consent.confirm(["Delete this machine's copy of the store?"])?;
            }
            if let Some(store) = departure.store()
                && let Err(failure) = self.drain_and_remove_member(&departure, store).await
            {
                clear_leaving_flag(store, &departure.host.id).await;
                return Err(failure);
            }
            departure.finish().await?;
            outln!("{} has left the cluster", departure.host.hostname);
            Ok(())
        })
    }

    fn confirm_outages(&self, drained: &DrainResult) -> Result<(), Failure> {
        let down =
            abridged_list(drained.remaining.iter().chain(&drained.failed).map(|(unit, _)| unit.as_str()));
        let question = (!down.is_empty()).then(|| format!("Leave, although {down} will then run nowhere?"));
        self.consent.confirm_or(question, "this machine stays in the cluster")
    }

    /// Moves this machine's units elsewhere, then removes its member from the store.
    async fn drain_and_remove_member(&self, departure: &Departure, store: &Client) -> Result<(), Failure> {
        let id = &departure.host.id;
        let mut signals = ShutdownSignals::listen()?;
        let cluster = match departure.is_already_removed() {
            true => ClusterView::default(),
            false => departure
                .ignore_error_if_forced(ClusterView::load_for_planning(store).await)?
                .unwrap_or_default(),
        };
        if departure.should_drain() && !self.force {
            require_no_sticky_unit(&cluster, id)?;
        }
        self.consent.confirm(left_behind::removal_question(&cluster, id, &departure.host.hostname))?;
        if departure.should_drain() {
            let request_drain = async || Ok(set_machine_leaving(store, id, true).await?);
            tokio::select! {
                drained = drain(store, id, self.wait, request_drain) => {
                    let drained = departure.ignore_error_if_forced(drained.map_err(|failure| failure.message))?;
                    self.confirm_outages(&drained.unwrap_or_default())?;
                }
                signal = signals.recv() => {
                    let reason = format!("{signal}: this machine stays in the cluster; units that have already moved may move back");
                    return Err(Failure::with_code(SIGINT_STATUS, reason));
                }
            }
        }
        // From here on, a signal exits immediately without a rollback, because the remaining steps cannot be undone.
        process::spawn(async move {
            signals.recv().await;
            errln!("muster: interrupted: run `muster leave` again, with --force if it asks for that");
            std::process::exit(SIGINT_STATUS.into());
        });
        Ok(departure.remove_member().await?)
    }
}

fn require_no_sticky_unit(cluster: &ClusterView, id: &MachineId) -> Result<(), Failure> {
    let units = abridged_list(units_at_home(cluster, id).into_iter().map(UnitName::as_str));
    if units.is_empty() {
        return Ok(());
    }
    Err(Failure::new(format!(
        "this machine has the data of {units}; first run `muster machine drain --with-data {}`, or destroy them",
        id.short()
    )))
}

/// Clears the `leaving` flag in the machine's record, so that units can be placed on the machine again.
async fn clear_leaving_flag(store: &Client, id: &MachineId) {
    if let Err(error) = set_machine_leaving(store, id, false).await {
        errln!(
            "cannot cancel the drain: {error}; no units are placed on this machine until you run `systemctl restart \
             muster-agent`"
        );
    }
}

#[cfg(test)]
mod tests {
    use muster_trust::fingerprint::Fingerprint;
    use muster_trust::token::{JoinSecret, TokenAddress};

    use super::*;

    #[test]
    fn token_is_extracted_from_a_pasted_command() {
        let addresses = vec![TokenAddress::new("10.0.0.1", 2379).unwrap()];
        let token =
            ParsedJoinToken::new(addresses, Fingerprint([1; 32]), JoinSecret::generate().unwrap()).unwrap();
        let word = token.reveal();
        for text in [word.clone(), format!("echo {word} | muster join -"), format!(" {word}\n")] {
            assert_eq!(read_token(&text).unwrap(), token, "{text}");
        }
        let (first, second) = word.split_at(50);
        assert_eq!(
            read_token(&format!("{first}\n{second}")).unwrap(),
            token,
            "a line break inside the token"
        );
        assert_eq!(read_token("muster1_abc").unwrap_err().code, 64);
    }
}
