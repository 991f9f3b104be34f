//! Runs the demo's three store nodes as child processes on loopback.

use std::cell::RefCell;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use rustix::process::{Signal, set_parent_process_death_signal};
use tokio::net::TcpSocket;
use tokio::process::{Child, Command};

use crate::{SetupError, failed};

const NODE_NAMES: [&str; 3] = ["a", "b", "c"];
const EMPTY_CONFIG_DIR: &str = "configuration";

/// Store node processes, killed on drop.
pub struct DemoNodes {
    client_ports: Vec<u16>,
    processes: RefCell<Vec<Child>>,
    directory: PathBuf,
    _port_reservations: Vec<TcpSocket>,
}

impl DemoNodes {
    /// Spawns the nodes with their data and logs in `directory`. Does not wait until they are ready.
    pub fn start(directory: &Path) -> Result<Self, SetupError> {
        std::fs::create_dir(directory.join(EMPTY_CONFIG_DIR))?;
        let (ports, port_reservations) =
            reserve_ports(2 * NODE_NAMES.len()).map_err(|error| failed(format!("no free port: {error}")))?;
        let (clients, peers) = ports.split_at(NODE_NAMES.len());
        let cluster: Vec<String> = NODE_NAMES
            .iter()
            .zip(peers)
            .map(|(name, port)| format!("{name}={}", loopback_url(*port)))
            .collect();
        let start = |(name, (client, peer)): (&&str, (&u16, &u16))| {
            let log = File::create(directory.join(format!("{name}.log")))?;
            let (client, peer) = (loopback_url(*client), loopback_url(*peer));
            isolated_command(&executable_path()?, directory)
                .args([
                    "demo",
                    "--node",
                    "--",
                    "store",
                    "--name",
                    name,
                    "--initial-cluster",
                    &cluster.join(","),
                ])
                .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
                .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
                .stdin(Stdio::null())
                .stdout(log.try_clone()?)
                .stderr(log)
                // A separate process group keeps Ctrl-C from reaching the nodes. The demo stops them last.
                .process_group(0)
                .kill_on_drop(true)
                .spawn()
        };
        let running = NODE_NAMES
            .iter()
            .zip(clients.iter().zip(peers))
            .map(start)
            .collect::<Result<_, std::io::Error>>();
        let running = running.map_err(|error| failed(format!("cannot start a node: {error}")))?;
        Ok(Self {
            client_ports: clients.to_vec(),
            processes: RefCell::new(running),
            directory: directory.into(),
            _port_reservations: port_reservations,
        })
    }

    /// Checks that all of the demo's store nodes are still running. If one has exited, the error quotes the last error
    /// message in that node's log.
    pub fn require_running(&self) -> Result<(), SetupError> {
        for (name, node) in NODE_NAMES.iter().zip(self.processes.borrow_mut().iter_mut()) {
            if let Ok(Some(status)) = node.try_wait() {
                let error_text =
                    std::fs::read_to_string(self.directory.join(format!("{name}.log"))).unwrap_or_default();
                let last = error_text.lines().rev().find_map(|line| line.strip_prefix("muster: "));
                let fallback =
                    format!("{status}; check that {} has a few megabytes free", self.directory.display());
                return Err(failed(format!("a store node exited: {}", last.unwrap_or(&fallback))));
            }
        }
        Ok(())
    }

    /// Returns the nodes' client URLs.
    pub fn endpoints(&self) -> Vec<String> {
        self.client_ports.iter().map(|port| loopback_url(*port)).collect()
    }

    /// Builds a command whose `MUSTER_ENDPOINTS` points to the demo nodes.
    pub fn command(&self, program: &OsStr, directory: &Path) -> Command {
        let mut command = isolated_command(program, directory);
        // Keep the user's environment, because the command may be an interactive shell.
        command.envs(std::env::vars_os().filter(|(name, _)| !is_config_variable(name)));
        command.env("MUSTER_ENDPOINTS", self.endpoints().join(",")).current_dir(".").kill_on_drop(true);
        command
    }

    /// Runs a `muster` subcommand against the demo nodes and waits for it.
    pub async fn run_muster(
        &self,
        directory: &Path,
        arguments: &[&str],
        files: &[PathBuf],
    ) -> Result<(), SetupError> {
        let program = executable_path()?;
        let output = self.command(&program, directory).args(arguments).args(files).output().await?;
        match output.status.success() {
            true => Ok(()),
            false => {
                let error_text = String::from_utf8_lossy(&output.stderr);
                Err(failed(error_text.trim().trim_start_matches("muster: ")))
            }
        }
    }
}

/// Replaces this process with a store node that is killed when its parent exits.
pub fn exec_node(arguments: &[OsString]) -> Result<(), SetupError> {
    set_parent_process_death_signal(Some(Signal::KILL)).map_err(failed)?;
    Err(std::process::Command::new(executable_path()?).args(arguments).exec().into())
}

/// Builds a command that is isolated from this computer's environment and configuration.
fn isolated_command(program: &OsStr, directory: &Path) -> Command {
    let mut command = Command::new(program);
    command.env_clear().env("MUSTER_CONFIG", directory.join(EMPTY_CONFIG_DIR)).current_dir(directory);
    command
}

/// Returns whether an environment variable configures Muster or etcd. The demo removes such variables, because they
/// could direct a command to a real cluster.
fn is_config_variable(name: &OsStr) -> bool {
    let name = name.to_string_lossy();
    name.starts_with("MUSTER_") || name.starts_with("ETCD")
}

fn executable_path() -> std::io::Result<OsString> {
    std::env::current_exe().map(PathBuf::into_os_string)
}

fn loopback_url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

/// Returns `count` free loopback ports and the sockets that keep the kernel from assigning them to another process.
///
/// A node can still listen on such a port, because both sockets set `SO_REUSEADDR` and only one listens (socket(7)).
fn reserve_ports(count: usize) -> std::io::Result<(Vec<u16>, Vec<TcpSocket>)> {
    let reserve = |_| {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        Ok((socket.local_addr()?.port(), socket))
    };
    (0..count).map(reserve).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_port_is_in_use_but_a_node_can_listen_on_it() {
        let (ports, _reservations) = reserve_ports(1).unwrap();
        let address = (Ipv4Addr::LOCALHOST, ports[0]).into();
        let refusal = TcpSocket::new_v4().unwrap().bind(address).unwrap_err();
        assert_eq!(refusal.kind(), std::io::ErrorKind::AddrInUse);
        // Sets `SO_REUSEADDR`, as a node does.
        std::net::TcpListener::bind(address).unwrap();
    }
}
