//! Parses fleetctl's command line. Flags have one or two dashes and may precede or follow the command.

use std::collections::BTreeMap;

use muster_cli::Failure;

use crate::go_flags::{GoFlag, GoFlagError, take_flag};

const FLAGS_WITH_VALUE: [&str; 24] = [
    "block-attempts",
    "ca-file",
    "cert-file",
    "driver",
    "endpoint",
    "etcd-cafile",
    "etcd-certfile",
    "etcd-key-prefix",
    "etcd-keyfile",
    "fields",
    "key-file",
    "known-hosts-file",
    "lines",
    "machine",
    "n",
    "o",
    "output",
    "request-timeout",
    "ssh-port",
    "ssh-timeout",
    "ssh-username",
    "tunnel",
    "u",
    "unit",
];

const BOOLEAN_FLAGS: [&str; 17] = [
    "A",
    "debug",
    "experimental-api",
    "f",
    "follow",
    "forward-agent",
    "full",
    "h",
    "help",
    "l",
    "no-block",
    "no-legend",
    "replace",
    "sign",
    "strict-host-key-checking",
    "sudo",
    "version",
];

const SHORT_FLAGS: [(&str, &str); 7] = [
    ("A", "forward-agent"),
    ("f", "follow"),
    ("h", "help"),
    ("l", "full"),
    ("n", "lines"),
    ("o", "output"),
    ("u", "unit"),
];

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct FleetctlArgs {
    flags: BTreeMap<String, String>,
    /// The command and its positional arguments.
    pub positional: Vec<String>,
}

impl FleetctlArgs {
    /// Parses a command line. Everything after the target of `ssh` is the remote command.
    pub(super) fn parse(words: &[String]) -> Result<Self, Failure> {
        let mut args = Self::default();
        let mut rest = words;
        while let Some(word) = rest.first() {
            let is_remote = args.positional.first().is_some_and(|command| command == "ssh")
                && args.positional.len()
                    > usize::from(args.flag("machine").is_none() && args.flag("unit").is_none());
            if is_remote {
                break;
            }
            let find = |name| FLAGS_WITH_VALUE.iter().chain(&BOOLEAN_FLAGS).find(|known| **known == name);
            match take_flag(&mut rest, find, |name| BOOLEAN_FLAGS.contains(name)) {
                Ok(Some(GoFlag { name, value, .. })) => {
                    let name =
                        SHORT_FLAGS.iter().find(|(short, _)| *short == name).map_or(name, |(_, long)| long);
                    args.flags.insert(name.into(), value.into());
                }
                Ok(None) if word == "--" => break,
                Ok(None) => args.positional.extend(rest.split_off_first().cloned()),
                Err(GoFlagError::MissingValue(_)) => {
                    return Err(Failure::new(format!("flag needs an argument: {word}")));
                }
                Err(_) => {
                    return Err(Failure::new(format!(
                        "unknown flag: {word}\nRun 'fleetctl help' for usage."
                    )));
                }
            }
        }
        args.positional.extend_from_slice(rest);
        Ok(args)
    }

    /// Returns a flag's value. If the flag is absent, returns the value of the corresponding `FLEETCTL_*` environment
    /// variable.
    pub(super) fn flag(&self, name: &str) -> Option<String> {
        let variable = format!("FLEETCTL_{}", name.to_uppercase().replace('-', "_"));
        let given = self.flags.get(name).cloned().or_else(|| std::env::var(variable).ok());
        given.filter(|value| !value.is_empty())
    }

    pub(super) fn is_flag_set(&self, name: &str) -> bool {
        self.flag(name).is_some_and(|value| muster_config::parse_bool(&value) != Ok(false))
    }

    /// Returns the value of a numeric flag, or `default_value` if the flag is not set.
    pub(super) fn number_flag(&self, name: &str, default_value: u32) -> Result<u32, Failure> {
        match self.flag(name) {
            None => Ok(default_value),
            Some(text) => {
                text.parse().map_err(|_| Failure::new(format!("invalid argument \"{text}\" for --{name}")))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Result<FleetctlArgs, Failure> {
        FleetctlArgs::parse(&text.split_whitespace().map(str::to_string).collect::<Vec<_>>())
    }

    #[test]
    fn flags_are_accepted_in_any_position() {
        let args = parsed("--endpoint http://h list-units -fields=unit,hash --no-legend -l").unwrap();
        assert_eq!(args.positional, ["list-units"]);
        assert_eq!(args.flag("endpoint").as_deref(), Some("http://h"));
        assert_eq!(args.flag("fields").as_deref(), Some("unit,hash"));
        assert!(args.is_flag_set("no-legend") && args.is_flag_set("full") && !args.is_flag_set("debug"));
        assert!(!parsed("x --full=false").unwrap().is_flag_set("full"));
        assert_eq!(
            parsed("start --block-attempts 3 a b").unwrap().number_flag("block-attempts", 0).unwrap(),
            3
        );
    }

    #[test]
    fn unknown_flag_or_missing_value_is_rejected() {
        for bad in ["--nope", "start --fields", "start -x=1"] {
            assert!(parsed(bad).is_err(), "{bad}");
        }
        assert!(parsed("start --block-attempts=x").unwrap().number_flag("block-attempts", 0).is_err());
    }

    #[test]
    fn a_command_for_another_machine_keeps_its_flags() {
        assert_eq!(parsed("ssh -A m1 ls -l /").unwrap().positional, ["ssh", "m1", "ls", "-l", "/"]);
        assert_eq!(parsed("ssh --unit=a.service ls -l").unwrap().positional, ["ssh", "ls", "-l"]);
        assert_eq!(parsed("ssh m1 -- ls -l").unwrap().positional, ["ssh", "m1", "--", "ls", "-l"]);
    }
}
