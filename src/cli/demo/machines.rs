//! Simulated machines: real agents on an in-memory fake of systemd.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::agent::{self, AgentMetrics, facts};
use crate::cli::{Failure, block_on};
use crate::client::Client;
use crate::clock::wall_time;
use crate::config::{AgentFragment, AgentSettings, ClientFragment, ClientSettings, HumanDuration};
use crate::systemd::Systemd;
use crate::systemd::fake::FakeSystemd;

const MACHINE_COUNT: usize = 3;
/// TTL of a simulated machine's presence key. It is shorter than the default, so that the demo shows a failover quickly.
const PRESENCE_TTL: Duration = Duration::from_secs(4);
/// Time from the end of one simulated power outage to the start of the next.
const OUTAGE_INTERVAL: Duration = Duration::from_secs(20);
const OUTAGE_DURATION: Duration = Duration::from_secs(12);

/// Stack size of a simulated machine's thread. It equals that of a main thread, on which the agent normally runs.
const STACK_BYTES: usize = 8 << 20;

/// The demo's machines, which lose power in turn.
pub(super) struct SimulatedMachines {
    folder: PathBuf,
    endpoints: Vec<String>,
    power: Vec<CancellationToken>,
    boots: usize,
    next: usize,
    is_down: bool,
    since: Instant,
}

impl SimulatedMachines {
    pub fn boot(directory: &Path, endpoints: &[String]) -> Self {
        let (directory, endpoints) = (directory.to_path_buf(), endpoints.to_vec());
        let mut machines = Self {
            folder: directory,
            endpoints,
            power: Vec::new(),
            boots: 0,
            next: 1,
            is_down: false,
            since: Instant::now(),
        };
        machines.power = (0..MACHINE_COUNT).map(|number| machines.start(number)).collect();
        machines
    }

    /// Starts or ends a power outage if one is due. Returns a status line.
    pub fn tick(&mut self) -> String {
        let name = machine_name(self.next);
        if self.since.elapsed() > if self.is_down { OUTAGE_DURATION } else { OUTAGE_INTERVAL } {
            self.since = Instant::now();
            if self.is_down {
                self.power[self.next] = self.start(self.next);
                self.next = (self.next + 1) % MACHINE_COUNT;
            } else {
                self.power[self.next].cancel();
            }
            self.is_down = !self.is_down;
        }
        let seconds_left = |time: Duration| time.saturating_sub(self.since.elapsed()).as_secs();
        match self.is_down {
            true => format!(
                "{name} has lost power, so its units move to other machines. It restarts in {} s.",
                seconds_left(OUTAGE_DURATION)
            ),
            false => format!(
                "In {} s, {} will lose power.",
                seconds_left(OUTAGE_INTERVAL),
                self::machine_name(self.next)
            ),
        }
    }

    /// Boots a machine on its own thread. Cancelling the returned token simulates a power loss.
    fn start(&mut self, number: usize) -> CancellationToken {
        self.boots += 1;
        let (power, boot) = (CancellationToken::new(), self.boots);
        let (directory, endpoints, power_loss) =
            (self.folder.join(format!("machine-{number}-{boot}")), self.endpoints.clone(), power.clone());
        let run_machine = move || {
            // Errors are ignored: they are expected after a power loss and at the end of the demo.
            let _ = block_on(async {
                Ok(power_loss
                    .run_until_cancelled(run_simulated_agent(directory, endpoints, number, boot))
                    .await)
            });
        };
        // If the thread cannot start, the machine simply appears to be off.
        let _ = std::thread::Builder::new().stack_size(STACK_BYTES).spawn(run_machine);
        power
    }
}

fn machine_name(number: usize) -> String {
    format!("m{}", number + 1)
}

/// Runs the agent of one simulated machine until the future is dropped.
async fn run_simulated_agent(
    folder: PathBuf,
    endpoints: Vec<String>,
    number: usize,
    boot: usize,
) -> Result<(), Failure> {
    let fragment = AgentFragment {
        presence_ttl: Some(HumanDuration(PRESENCE_TTL)),
        hostname: Some(machine_name(number)),
        machine_id: Some(format!("{:032x}", 0xa1_u128 + number as u128).chars().rev().collect()),
        run_directory: Some(folder.join("run")),
        state_directory: Some(folder.join("state")),
        systemd_directory: Some(folder.join("systemd")),
        ..AgentFragment::default()
    };
    let settings = AgentSettings::try_from(fragment)?;
    for directory in [&settings.run_directory, &settings.state_directory, &settings.systemd_directory] {
        std::fs::create_dir_all(directory)?;
    }
    let now = wall_time();
    let mut info = facts::gather_machine_info(&settings, format!("{now:.0}"))?;
    info.boot_id = format!("{}-{boot}", info.boot_id);
    let fragment = ClientFragment { endpoints: Some(endpoints), ..ClientFragment::default() };
    let client = Client::new(&ClientSettings::try_from(fragment)?)?;
    let systemd = Systemd::new(FakeSystemd::starting_at(now.as_microsecond().unsigned_abs()));
    let metrics = AgentMetrics::new()?;
    agent::run(&settings, client, systemd, info, metrics, CancellationToken::new())
        .await
        .map_err(Failure::new)
}
