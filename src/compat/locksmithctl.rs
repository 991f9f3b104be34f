//! Emulates the flags, variables, output and exit statuses of locksmithctl 0.6.2 when invoked as `locksmithctl`. Uses
//! the same lock. `contrib/doc/details/reboots.md` lists the deliberate differences.

use std::process::ExitCode;

use muster_base::clock::wall_time;
use muster_base::ids::MachineId;
use muster_cli::{Failure, block_on, exit_code};
use muster_client::Client;
use muster_config::{ClientFragment, ClientSettings, ClientTlsFragment, Config};
use muster_model::RecordTime;
use muster_model::records::reboot::{RebootGroup, RebootPhase, RebootRecord};
use muster_reboot::RebootError;
use muster_reboot::lock::RebootLock;
use muster_reboot::policy::semaphore::SemaphoreChange;
use muster_reboot::records::RebootRecords;
use muster_systemd::{self as systemd, Bus, login1};

use super::go_flags::take_flag;

/// Exit status of an unknown command or flag.
const USAGE_EXIT_STATUS: u8 = 2;

const HELP: &str = "\
NAME:
\tlocksmithctl - Manage the cluster wide reboot lock.

USAGE: locksmithctl [global options] <command> [command options] [arguments...]

VERSION:
\t0.6.2

COMMANDS:
\thelp\t\t\tShow a list of commands or help for one command
\tlock\t\t\tLock this machine or a given machine-id for reboot.
\treboot\t\t\tReboot honoring reboot locks.
\tsend-need-reboot\tsend a 'need reboot' signal over dbus.
\tset-max\t\t\tSet the maximum number of lock holders
\tstatus\t\t\tGet the status of the cluster wide reboot lock.
\tunlock\t\t\tUnlock this machine or a given machine-id for reboot.

GLOBAL OPTIONS:
\t--debug=false\t\tPrint out debug information to stderr.
\t--endpoint=[http://127.0.0.1:2379 http://127.0.0.1:4001]\tetcd endpoint for locksmith. Specify multiple times to use multiple endpoints.
\t--etcd-cafile=\t\tetcd CA file authentication
\t--etcd-certfile=\tetcd cert file authentication
\t--etcd-keyfile=\t\tetcd key file authentication
\t--etcd-password=\tetcd password for secure etcd communication
\t--etcd-username=\tetcd username for secure etcd communication
\t--group=\t\tlocksmith group
\t--version=false\t\tPrint the version and exit.

Global options can also be configured via upper-case environment variables prefixed with \"LOCKSMITHCTL_\"
For example, \"some-flag\" => \"LOCKSMITHCTL_SOME_FLAG\"

Run \"locksmithctl help <command>\" for more details on a specific command.
";

const COMMANDS: [&str; 7] = ["help", "lock", "reboot", "send-need-reboot", "set-max", "status", "unlock"];

const FLAGS_WITH_VALUE: [&str; 7] =
    ["endpoint", "etcd-cafile", "etcd-certfile", "etcd-keyfile", "etcd-password", "etcd-username", "group"];

/// Entry point of the `locksmithctl` emulation. Returns the same exit statuses as locksmithctl.
pub(crate) fn main() -> ExitCode {
    let argv: Vec<String> =
        std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()).collect();
    match run(&argv) {
        Ok(()) => ExitCode::SUCCESS,
        // locksmithctl prints errors without a program name.
        Err(Failure { code, message, .. }) => {
            if !message.is_empty() {
                errln!("{message}");
            }
            exit_code(Err(Failure::with_code(code, "")))
        }
    }
}

/// Global flags, which precede the command.
#[derive(Debug, Default, PartialEq, Eq)]
struct LocksmithFlags {
    values: Vec<(String, String)>,
    show_version: bool,
}

impl LocksmithFlags {
    /// Returns the values of a repeatable, comma-separated flag, falling back to its environment variable.
    fn flag_values(&self, name: &str) -> Vec<String> {
        let explicit: Vec<String> = self
            .values
            .iter()
            .filter(|(flag, _)| flag == name)
            .flat_map(|(_, value)| value.split(',').map(|part| part.trim().to_string()).collect::<Vec<_>>())
            .collect();
        if !explicit.is_empty() {
            return explicit;
        }
        let text = std::env::var(env_var_name(name)).unwrap_or_default();
        text.split(',').map(str::trim).filter(|part| !part.is_empty()).map(Into::into).collect()
    }

    /// Returns the last value of a flag, falling back to its environment variable.
    fn last_flag_value(&self, name: &str) -> Option<String> {
        let explicit =
            self.values.iter().rev().find(|(flag, _)| flag == name).map(|(_, value)| value.clone());
        explicit.or_else(|| std::env::var(env_var_name(name)).ok()).filter(|value| !value.is_empty())
    }
}

fn env_var_name(flag: &str) -> String {
    format!("LOCKSMITHCTL_{}", flag.to_uppercase().replace('-', "_"))
}

/// Parses the flags before the command. Also returns the remaining arguments.
fn parse_global_flags(argv: &[String]) -> Result<(LocksmithFlags, &[String]), Failure> {
    let (mut flags, mut rest) = (LocksmithFlags::default(), argv);
    let find = |name| FLAGS_WITH_VALUE.iter().chain(&["debug", "version"]).find(|known| **known == name);
    loop {
        match take_flag(&mut rest, find, |name| !FLAGS_WITH_VALUE.contains(name)) {
            Ok(None) => return Ok((flags, rest)),
            Ok(Some(flag)) if flag.name == "version" => flags.show_version = flag.value != "false",
            Ok(Some(flag)) if flag.name == "debug" => {}
            Ok(Some(flag)) => flags.values.push((flag.name.into(), flag.value.into())),
            Err(error) if error.is_help_request() => {
                return Err(Failure::with_code(USAGE_EXIT_STATUS, HELP.trim_end()));
            }
            Err(error) => return Err(Failure::with_code(USAGE_EXIT_STATUS, error)),
        }
    }
}

fn run(argv: &[String]) -> Result<(), Failure> {
    let (flags, rest) = parse_global_flags(argv)?;
    if flags.show_version {
        outln!("locksmithctl version 0.6.2");
        return Ok(());
    }
    let Some((command, arguments)) = rest.split_first() else {
        out!("{HELP}");
        return Ok(());
    };
    match command.as_str() {
        "help" => match arguments.first() {
            Some(unknown) if !COMMANDS.contains(&unknown.as_str()) => {
                Err(Failure::new(format!("Unrecognized command: {unknown}")))
            }
            _ => {
                out!("{HELP}");
                Ok(())
            }
        },
        "status" | "lock" | "unlock" | "set-max" | "reboot" => {
            let (lock, records) = open_reboot_lock_and_records(&flags)?;
            block_on(dispatch(command, arguments, &lock, &records))
        }
        "send-need-reboot" => Err(Failure::new(
            "Error sending signal: update_engine signals are not supported; run `muster reboot request` instead",
        )),
        _ => {
            outln!("locksmithctl: unknown subcommand: \"{command}\"\nRun 'locksmithctl help' for usage.");
            Err(Failure::with_code(USAGE_EXIT_STATUS, ""))
        }
    }
}

/// Connects to the store and returns the reboot lock and reboot records of the group given by `--group`. Without
/// `--endpoint`, takes the endpoints from this machine's Muster configuration.
fn open_reboot_lock_and_records(flags: &LocksmithFlags) -> Result<(RebootLock, RebootRecords), Failure> {
    let to_failure =
        |reason: &dyn std::fmt::Display| Failure::new(format!("Error initializing etcd client: {reason}"));
    let group = match flags.last_flag_value("group") {
        Some(text) if !text.is_empty() => text.parse().map_err(|error| to_failure(&error))?,
        _ => RebootGroup::default(),
    };
    let endpoints = flags.flag_values("endpoint");
    let fragment = if endpoints.is_empty() {
        let config = Config::load_default().map_err(|error| to_failure(&error))?;
        config.section().map_err(|error| to_failure(&error))?
    } else {
        ClientFragment { endpoints: Some(endpoints), ..ClientFragment::default() }
    };
    let file = |name: &str| flags.last_flag_value(name).map(Into::into);
    // Unlike locksmith, accept a CA file without a client certificate.
    let (authority, cert, key) = (file("etcd-cafile"), file("etcd-certfile"), file("etcd-keyfile"));
    let tls = match (&authority, &cert, &key) {
        (None, None, None) => fragment.tls.clone(),
        _ => Some(ClientTlsFragment {
            trusted_ca_file: authority,
            cert_file: cert,
            key_file: key,
            ..ClientTlsFragment::default()
        }),
    };
    let (username, password) =
        (flags.last_flag_value("etcd-username"), flags.last_flag_value("etcd-password"));
    let fragment = ClientFragment {
        tls,
        username: username.or(fragment.username.clone()),
        password: password.or(fragment.password.clone()),
        ..fragment
    };
    let settings = ClientSettings::try_from(fragment).map_err(|error| to_failure(&error))?;
    let client = Client::new(&settings).map_err(|error| to_failure(&error))?;
    Ok((RebootLock::new(client.clone(), &group), RebootRecords::new(client, group)))
}

async fn dispatch(
    command: &str,
    arguments: &[String],
    lock: &RebootLock,
    records: &RebootRecords,
) -> Result<(), Failure> {
    let max = match (command, arguments.first()) {
        ("set-max", None) => return Err(Failure::new("New maximum value must be set.")),
        ("set-max", Some(text)) => match text.parse::<i64>() {
            Ok(max) if max > 0 => max,
            _ => return Err(Failure::new(format!("Invalid maximum value: {text}"))),
        },
        _ => 0,
    };
    if command == "reboot" && !nix::unistd::geteuid().is_root() {
        return Err(Failure::new("Must be root to initiate reboot."));
    }
    lock.create().await.map_err(|error| {
        let is_unavailable = matches!(&error, RebootError::Store { cause, .. } if cause.is_unavailable());
        let reason = match is_unavailable {
            true => "client: etcd cluster is unavailable or misconfigured".into(),
            false => error.to_string(),
        };
        Failure::new(format!("Error initializing etcd client: {reason}"))
    })?;
    match command {
        "status" => print_lock_status(lock).await,
        "set-max" => {
            let changed = lock.set_max(max).await;
            let to_failure = |error| Failure::new(format!("Error setting value: {error}"));
            let changed = changed.map_err(to_failure)?;
            // Remove any percentage limit, which would overwrite the new maximum.
            records.put_percentage_limit(None).await.map_err(to_failure)?;
            outln!("Old-Max: {}\nMax: {}", changed.before.max(), changed.after.max());
            Ok(())
        }
        "unlock" => {
            let released = lock.release(&target_machine_id(arguments)?).await;
            match released.map(|changed| changed.outcome) {
                Ok(SemaphoreChange::Changed) => Ok(()),
                Ok(SemaphoreChange::Unchanged) => Err(Failure::new("Error unlocking: holder does not exist")),
                Err(error) => Err(Failure::new(format!("Error unlocking: {error}"))),
            }
        }
        "lock" => acquire_slot(lock, &target_machine_id(arguments)?).await,
        _ => lock_and_reboot(lock, records, &target_machine_id(&[])?).await,
    }
}

/// Acquires the reboot lock and reboots this machine. If the machine runs `muster rebootd`, also records the reboot in
/// the store, so that `rebootd` releases the lock after the boot.
async fn lock_and_reboot(lock: &RebootLock, records: &RebootRecords, id: &MachineId) -> Result<(), Failure> {
    let to_failure = |error: &dyn std::fmt::Display| Failure::new(format!("Error rebooting: {error}"));
    if let Some(other) = records.find_other_group_of_machine(id).await.map_err(|error| to_failure(&error))? {
        return Err(to_failure(&format!("this machine is in reboot group {other}; use -group {other}")));
    }
    let members = records.list_rebootd_infos().await.map_err(|error| to_failure(&error))?;
    let mut host = members.get(id).map(|(member, _)| member.host.clone()).unwrap_or_default();
    host.leave_out(
        &muster_cluster::read_ignored_units(records.client()).await.map_err(|error| to_failure(&error))?,
    );
    if let Some(loss) = host.describe_loss() {
        return Err(to_failure(&loss));
    }
    acquire_slot(lock, id).await?;
    let uses_rebootd = members.contains_key(id);
    if uses_rebootd {
        let now = RecordTime::new(wall_time());
        let boot_id = systemd::boot_id().map_err(|error| to_failure(&error))?;
        let request = records.read_request(id).await.map_err(|error| to_failure(&error))?.0;
        let holder = RebootRecord {
            phase: RebootPhase::Leaving,
            took_lock: true,
            request_index: request.map(|(_, index)| index),
            system_state_before: muster_systemd::transient::system_state_without_commands(&Bus::system())
                .await
                .ok(),
            shutdown_started_at: Some(now),
            hostname: members.get(id).map(|(member, _)| member.hostname.clone()),
            ..RebootRecord::new(now, boot_id, "locksmithctl reboot".into())
        };
        records.put_reboot_record(id, &holder).await.map_err(|error| to_failure(&error))?;
    }
    let Err(refusal) = login1::shut_down(&Bus::system(), login1::ShutdownMethod::Reboot).await else {
        return Ok(());
    };
    if uses_rebootd {
        records.remove_reboot_record(id).await.map_err(|error| to_failure(&error))?;
    }
    lock.release(id).await.map_err(|error| to_failure(&error))?;
    Err(to_failure(&refusal))
}

/// Returns the machine id from the arguments or from `/etc/machine-id`.
fn target_machine_id(arguments: &[String]) -> Result<MachineId, Failure> {
    let text = match arguments.first() {
        Some(text) => text.clone(),
        None => std::fs::read_to_string("/etc/machine-id")
            .map_err(|error| Failure::new(format!("Cannot read machine-id: {error}")))?,
    };
    text.trim().parse().map_err(|error| Failure::new(format!("Cannot use machine-id: {error}")))
}

/// Acquires a slot of the reboot lock for machine `id`. Like locksmith, fails if no slot is free or if the machine
/// already holds one.
async fn acquire_slot(lock: &RebootLock, id: &MachineId) -> Result<(), Failure> {
    let to_failure = |reason: &dyn std::fmt::Display| Failure::new(format!("Error locking: {reason}"));
    let semaphore = lock.read().await.map_err(|error| to_failure(&error))?.semaphore;
    if semaphore.free_slots() <= 0 {
        return Err(to_failure(&format!("semaphore is at {}", semaphore.free_slots())));
    }
    match lock.acquire(id).await {
        Ok(changed) if changed.outcome == SemaphoreChange::Changed => Ok(()),
        Ok(_) => Err(to_failure(&"holder exists")),
        // Another client took the last free slot in the meantime.
        Err(RebootError::Semaphore(_)) => Err(to_failure(&"semaphore is at 0")),
        Err(error) => Err(to_failure(&error)),
    }
}

async fn print_lock_status(lock: &RebootLock) -> Result<(), Failure> {
    let reading = lock.read().await;
    let semaphore = reading.map_err(|error| Failure::new(format!("Error reading value: {error}")))?.semaphore;
    outln!("Available: {}\nMax: {}", semaphore.free_slots(), semaphore.max());
    if semaphore.holders().next().is_some() {
        outln!("\nMACHINE ID");
        for id in semaphore.holders() {
            outln!("{id}");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split_whitespace().map(Into::into).collect()
    }

    #[test]
    fn flags_use_go_syntax() {
        let all = words("-endpoint=http://a:1 --endpoint http://b:1,http://c:1 -debug -group g lock -x");
        let (flags, rest) = parse_global_flags(&all).unwrap();
        assert_eq!(flags.flag_values("endpoint"), ["http://a:1", "http://b:1", "http://c:1"]);
        assert_eq!((flags.last_flag_value("group").as_deref(), rest), (Some("g"), &words("lock -x")[..]));
        let comma = words("-etcd-password=a,b status");
        assert_eq!(
            parse_global_flags(&comma).unwrap().0.last_flag_value("etcd-password").as_deref(),
            Some("a,b")
        );
        for bad in ["-nope lock", "-group"] {
            assert_eq!(
                parse_global_flags(&words(bad)).map(drop).unwrap_err().code,
                USAGE_EXIT_STATUS,
                "{bad}"
            );
        }
    }
}
