//! Simulated machines: real agents on an in-memory fake of systemd.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use muster_agent::presence::facts;
use muster_agent::{self as agent, AgentMetrics};
use muster_base::clock::wall_time;
use muster_client::Client;
use muster_config::{AgentFragment, AgentSettings, ClientFragment, ClientSettings, HumanDuration};
use muster_systemd::Systemd;
use muster_systemd::fake::FakeSystemd;

use crate::{SetupError, failed};

const MACHINE_COUNT: usize = 3;
/// TTL of the store key that marks a simulated machine as online. It is shorter than the default, so that the demo shows
/// a failover quickly.
const PRESENCE_TTL: Duration = Duration::from_secs(4);
/// Time from the end of one simulated power outage to the start of the next.
const OUTAGE_INTERVAL: Duration = Duration::from_secs(20);
const OUTAGE_DURATION: Duration = Duration::from_secs(12);

/// Stack size of the thread that runs a simulated machine's agent. Matches the usual 8 MiB stack of the main thread, on
/// which a real agent runs.
const AGENT_STACK_BYTES: usize = 8 << 20;

/// The simulated machines of `muster demo`. One machine after another suffers a simulated power outage.
pub struct SimulatedMachines {
    directory: PathBuf,
    endpoints: Vec<String>,
    power_off_tokens: Vec<CancellationToken>,
    boot_count: usize,
    outage_machine_index: usize,
    is_outage_active: bool,
    last_power_change: Instant,
}

impl SimulatedMachines {
    pub fn boot(directory: &Path, endpoints: &[String]) -> Self {
        let (directory, endpoints) = (directory.to_path_buf(), endpoints.to_vec());
        let mut machines = Self {
            directory,
            endpoints,
            power_off_tokens: Vec::new(),
            boot_count: 0,
            outage_machine_index: 1,
            is_outage_active: false,
            last_power_change: Instant::now(),
        };
        machines.power_off_tokens = (0..MACHINE_COUNT).map(|number| machines.boot_machine(number)).collect();
        machines
    }

    /// Starts or ends a power outage if one is due. Returns a status line.
    pub fn advance_outage_simulation(&mut self) -> String {
        let name = machine_name(self.outage_machine_index);
        if self.last_power_change.elapsed()
            > if self.is_outage_active { OUTAGE_DURATION } else { OUTAGE_INTERVAL }
        {
            self.last_power_change = Instant::now();
            if self.is_outage_active {
                self.power_off_tokens[self.outage_machine_index] =
                    self.boot_machine(self.outage_machine_index);
                self.outage_machine_index = (self.outage_machine_index + 1) % MACHINE_COUNT;
            } else {
                self.power_off_tokens[self.outage_machine_index].cancel();
            }
            self.is_outage_active = !self.is_outage_active;
        }
        let seconds_left = |time: Duration| time.saturating_sub(self.last_power_change.elapsed()).as_secs();
        match self.is_outage_active {
            true => format!(
                "{name} has lost power, so its units move to other machines. It restarts in {} s.",
                seconds_left(OUTAGE_DURATION)
            ),
            false => format!(
                "In {} s, {} will lose power.",
                seconds_left(OUTAGE_INTERVAL),
                self::machine_name(self.outage_machine_index)
            ),
        }
    }

    /// Boots a machine on its own thread. Cancelling the returned token simulates a power loss.
    fn boot_machine(&mut self, number: usize) -> CancellationToken {
        self.boot_count += 1;
        let (power, boot) = (CancellationToken::new(), self.boot_count);
        let (directory, endpoints, power_loss) =
            (self.directory.join(format!("machine-{number}-{boot}")), self.endpoints.clone(), power.clone());
        let run_machine = move || {
            // Errors are ignored: they are expected after a power loss and at the end of the demo.
            if let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() {
                runtime.block_on(
                    power_loss.run_until_cancelled(run_simulated_agent(directory, endpoints, number, boot)),
                );
            }
        };
        // If the thread cannot start, the machine simply appears to be off.
        let _ = std::thread::Builder::new().stack_size(AGENT_STACK_BYTES).spawn(run_machine);
        power
    }
}

fn machine_name(number: usize) -> String {
    format!("m{}", number + 1)
}

/// Runs the agent of one simulated machine until the future is dropped.
async fn run_simulated_agent(
    machine_dir: PathBuf,
    endpoints: Vec<String>,
    number: usize,
    boot: usize,
) -> Result<(), SetupError> {
    let fragment = AgentFragment {
        presence_ttl: Some(HumanDuration(PRESENCE_TTL)),
        hostname: Some(machine_name(number)),
        machine_id: Some(format!("{:032x}", 0xa1_u128 + number as u128).chars().rev().collect()),
        run_directory: Some(machine_dir.join("run")),
        state_directory: Some(machine_dir.join("state")),
        systemd_directory: Some(machine_dir.join("systemd")),
        ..AgentFragment::default()
    };
    let settings = AgentSettings::try_from(fragment)?;
    for directory in [&settings.run_directory, &settings.state_directory, &settings.systemd_directory] {
        std::fs::create_dir_all(directory)?;
    }
    let now = wall_time();
    let mut info = facts::gather_machine_info(&settings, format!("{now:.0}")).map_err(failed)?;
    info.boot_id = format!("{}-{boot}", info.boot_id);
    let fragment = ClientFragment { endpoints: Some(endpoints), ..ClientFragment::default() };
    let client = Client::new(&ClientSettings::try_from(fragment)?)?;
    let systemd = Systemd::new(FakeSystemd::with_wall_clock());
    let metrics = AgentMetrics::new().map_err(failed)?;
    agent::run(&settings, client, systemd, info, metrics, None, CancellationToken::new())
        .await
        .map_err(failed)
}
