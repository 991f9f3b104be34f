//! Output of `etcd --help` and `etcd --version`.

use super::flags::{EtcdFlagType, FlagHandling, flags_by_heading};

/// Usage summary printed after a syntax error.
pub(super) const USAGE: &str = "\
Usage:

  etcd [flags]
    Start an etcd server.

  etcd --version
    Show the version of etcd.

  etcd -h | --help
    Show the help information about etcd.
";

pub(super) fn help_text() -> String {
    let mut out = format!(
        "{USAGE}\n\
         This command runs Muster's store (`muster store`), which serves etcd's v2 and v3 APIs. Each flag can\n\
         also be set by an environment variable, such as ETCD_DATA_DIR for --data-dir.\n"
    );
    for (title, flags) in flags_by_heading() {
        out += &format!("\n{title}:\n");
        for flag in flags {
            let default = match flag.kind {
                EtcdFlagType::Switch(default)
                | EtcdFlagType::Text(default)
                | EtcdFlagType::Number(default)
                | EtcdFlagType::Urls(default)
                | EtcdFlagType::Choice(_, default) => default,
            };
            let remark = match flag.handling {
                FlagHandling::Sets(_)
                | FlagHandling::Logging
                | FlagHandling::ReadsFile
                | FlagHandling::PrintsText => String::new(),
                FlagHandling::Ignored(reason) => format!(" Ignored: {reason}."),
                FlagHandling::Restricted(_, reason) => format!(" Not configurable: {reason}."),
            };
            out += &format!("  --{} '{default}'\n    {}.{remark}\n", flag.name, flag.help);
        }
    }
    out
}

/// Formats the emulated etcd version, which clients and scripts check, together with Muster's version.
pub(super) fn version_text(etcd_version: &str) -> String {
    let (muster_version, os, arch) =
        (env!("CARGO_PKG_VERSION"), std::env::consts::OS, std::env::consts::ARCH);
    let arch = arch.replace("x86_64", "amd64").replace("aarch64", "arm64");
    format!("etcd Version: {etcd_version}\nMuster Version: {muster_version}\nGo OS/Arch: {os}/{arch}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_flag_is_in_the_help() {
        let text = help_text();
        for flag in flags_by_heading().flat_map(|(_, flags)| flags) {
            assert!(text.contains(&format!("--{} ", flag.name)), "{} is missing", flag.name);
        }
        assert!(version_text("3.4.23").starts_with("etcd Version: 3.4.23\nMuster Version: "));
    }
}
