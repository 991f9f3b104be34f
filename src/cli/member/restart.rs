//! `muster member restart`: one node of the store after the other, as after an upgrade.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::agent::facts;
use crate::chain::chain;
use crate::cli::terminal::signals::Ending;
use crate::cli::{Failure, lock};
use crate::client::Client;
use crate::ids::UnitName;
use crate::reboot::gate::Seen;
use crate::reboot::survey::survey;
use crate::session::Session;
use crate::session::queue::Place;
use crate::systemd::{Bus, JobResult, plain, systemd1};

const UNIT: &str = "muster-store.service";
/// The lock of all who restart a node.
const LOCK: &str = "muster-store-restart";
/// How long nobody else goes after this machine was last heard of, in seconds: longer than a node takes to start.
const TTL: u64 = 60;
/// Whoever waits is told of it after so long without an answer of the store.
const SILENCE: Duration = Duration::from_secs(10);
/// Between two looks at the members.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How long the lock may take to be given back; after that it expires.
const FAREWELL: Duration = Duration::from_secs(5);
/// Exit status of who has waited in vain (sysexits.h: `EX_TEMPFAIL`).
const IN_VAIN: u8 = 75;

/// Restart this machine's node of the store when all others are well, one member after the other
///
/// It takes a lock in the cluster, hands leadership over if the node has it, and gives the lock back when the node serves again. An upgrade of the
/// package does this by muster-store-restart.service.
#[derive(clap::Args, Debug)]
pub struct Restart {
    /// How long to wait for the others [default: for ever]
    #[arg(long, value_parser = humantime::parse_duration, value_name = "TIME")]
    wait: Option<Duration>,

    /// Restart it now, whoever is away
    #[arg(long, conflicts_with = "wait")]
    force: bool,
}

impl Restart {
    pub async fn run(self, client: Client) -> Result<String, Failure> {
        let done = Ok("The node was restarted, and serves\n".to_string());
        expect_node().await?;
        if self.force {
            restart().await?;
            return done;
        }
        let mut ending = Ending::listen_to_terminal()?;
        let turn = Turn { client, until: self.wait.map(|wait| Instant::now() + wait) };
        let mut session = tokio::select! {
            joined = turn.join() => joined?,
            _ = ending.recv() => return Err(in_vain("ended before the node was restarted")),
        };
        let outcome = tokio::select! {
            outcome = turn.go(&mut session) => outcome,
            // Others must not wait for one that is not there any more.
            _ = ending.recv() => Err(in_vain("ended before the node was restarted for certain")),
        };
        let _ = timeout(FAREWELL, session.leave()).await;
        outcome.and(done)
    }
}

fn in_vain(why: impl std::fmt::Display) -> Failure {
    Failure::with_code(IN_VAIN, why)
}

/// Makes sure that a node runs here: to start one that nobody has configured would found a cluster of its own.
async fn expect_node() -> Result<(), Failure> {
    let said = plain::properties(UNIT, &["ActiveState"]).await;
    match said.as_ref().and_then(|said| said.get("ActiveState")).map(String::as_str) {
        Some("active" | "activating" | "reloading") => Ok(()),
        Some(state) => Err(Failure::new(format!(
            "{UNIT} is {state}: this machine has no node of the store that could be restarted"
        ))),
        None => Err(Failure::new("systemd does not answer, which would restart the node")),
    }
}

/// Somebody who waits for its turn.
struct Turn {
    client: Client,
    until: Option<Instant>,
}

impl Turn {
    /// Gets in line for the lock, as soon as the store answers.
    async fn join(&self) -> Result<Session, Failure> {
        let mut joining =
            std::pin::pin!(Session::join(self.client.clone(), LOCK, lock::ticket(1, None)?, TTL));
        let late = async {
            match self.until {
                Some(until) => sleep_until(until).await,
                None => std::future::pending().await,
            }
        };
        let told = async {
            sleep(SILENCE).await;
            errln!(
                "muster: waiting for the store, which does not answer; --force restarts the node all the same"
            );
            std::future::pending::<Infallible>().await
        };
        tokio::select! {
            joined = &mut joining => joined.map_err(Failure::new),
            () = late => Err(in_vain("the store did not answer in time, and the node was not restarted")),
            never = told => match never {},
        }
    }

    /// Waits for the lock, and restarts the node while it is held.
    async fn go(&self, session: &mut Session) -> Result<(), Failure> {
        let mut said = String::new();
        let waits = |holders: &[Place]| {
            let names: Vec<&str> = holders.iter().map(|place| place.ticket.hostname.as_str()).collect();
            let names = names.join(", ");
            if names != said {
                errln!("muster: waiting for {names}, whose turn it is");
                said = names;
            }
        };
        session.acquire(self.until, waits).await.map_err(in_vain)?;
        tokio::select! {
            outcome = self.restart_when_others_are_well() => outcome,
            // Others may go from now on: this one must not.
            _ = session.keep(|| {}) => Err(in_vain("the lock was lost before the node was restarted for certain; run this again")),
        }
    }

    /// Restarts the node once all others are well, and waits until it is.
    async fn restart_when_others_are_well(&self) -> Result<(), Failure> {
        self.wait_until("the others are well", |members| {
            if !members.iter().any(|member| member.here) {
                return Err("this machine has no member of the store".into());
            }
            all_well(members.iter().filter(|member| !member.here))
        })
        .await?;
        restart().await?;
        self.wait_until("the node is well", |members| all_well(members.iter().filter(|member| member.here)))
            .await
    }

    async fn wait_until(
        &self,
        what: &str,
        is_so: impl Fn(&[Seen]) -> Result<(), String>,
    ) -> Result<(), Failure> {
        let addresses: BTreeSet<IpAddr> =
            facts::addresses().iter().filter_map(|text| text.parse().ok()).collect();
        let mut said = String::new();
        loop {
            let seen = survey(&self.client, &addresses).await;
            let why = match seen.map_err(|error| error.to_string()).and_then(|seen| is_so(&seen)) {
                Ok(()) => return Ok(()),
                Err(why) => why,
            };
            if self.until.is_some_and(|until| until <= Instant::now()) {
                return Err(Failure::with_code(IN_VAIN, format!("waited in vain until {what}: {why}")));
            }
            if why != said {
                errln!("muster: waiting until {what}: {why}");
                said = why;
            }
            sleep(LOOK_EVERY).await;
        }
    }
}

fn all_well<'a>(members: impl Iterator<Item = &'a Seen>) -> Result<(), String> {
    let away: Vec<&str> =
        members.filter(|member| !member.healthy).map(|member| member.name.as_str()).collect();
    if away.is_empty() { Ok(()) } else { Err(format!("{} does not answer", away.join(", "))) }
}

/// Has systemd restart the node, which hands leadership over, and waits until it serves.
async fn restart() -> Result<(), Failure> {
    let failed = |error: crate::systemd::BusError| Failure::new(format!("{UNIT}: {}", chain(&error)));
    let unit: UnitName = UNIT.parse().map_err(Failure::new)?;
    let systemd = systemd1::connect(Bus::system()).await.map_err(failed)?;
    match systemd.restart(&unit, &|| {}).await.map_err(failed)? {
        JobResult::Done if crate::cli::cluster::wait_until_store_serves().await => Ok(()),
        JobResult::Done => Err(Failure::new(format!(
            "{UNIT} exited after its restart (journalctl -u muster-store says why)"
        ))),
        other => Err(Failure::new(format!(
            "{UNIT} was not restarted: {} (journalctl -u muster-store says why)",
            other.as_str()
        ))),
    }
}
