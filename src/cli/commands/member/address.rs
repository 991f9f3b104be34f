//! `muster member update-address`.

use muster_enrollment::EnrollmentDir;
use muster_setup::address::update_address;
use muster_setup::host::{LocalMachine, require_local_address};
use muster_setup::{MachineSetup, require_root};

use crate::terminal::say::print_progress;
use crate::{Context, Failure, Format};

/// Move this machine's member to the machine's new address
///
/// Run it as root on that machine. It changes the configuration and the member list, and restarts Muster's services. The member
/// keeps its data, and the units keep running.
#[derive(clap::Args, Debug)]
pub(crate) struct UpdateAddressArgs {
    /// Address or host name at which other machines reach this one [default: the source address of the default route]
    #[arg(long, value_name = "ADDRESS")]
    listen: Option<String>,
}

impl UpdateAddressArgs {
    pub(crate) async fn run(self, context: &Context) -> Result<String, Failure> {
        require_root()?;
        let host = LocalMachine::detect()?;
        let advertised_host = host.advertised_host(self.listen.as_deref())?;
        require_local_address(&advertised_host)?;
        let setup = MachineSetup {
            directory: EnrollmentDir::system()?,
            host,
            advertised_host,
            progress: print_progress,
        };
        let old = update_address(&setup, &context.client_settings()?).await?;
        let (name, new) = (&setup.host.hostname, &setup.advertised_host);
        Ok(match context.output {
            Format::Json => format!("{}\n", serde_json::json!({ "name": name, "from": old, "to": new })),
            _ if old == *new => format!("Member {name} has the address {new}\n"),
            _ => format!("Member {name} has moved from {old} to {new}\n"),
        })
    }
}
