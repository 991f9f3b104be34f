//! `muster manual`: generates manual pages for commands and file formats from the clap definitions and the
//! documentation.

pub(super) mod completion;
pub(super) mod help_groups;
mod markdown;
mod plain;
mod topics;

pub(super) use topics::{add_help_topics, handle_help_topic};

use std::io::Write;
use std::path::PathBuf;

use clap::{Command, CommandFactory};
use clap_mangen::Man;
use clap_mangen::roff::{Roff, roman};

use super::{Cli, Failure};

/// Subcommands that run as daemons. Their manual pages belong in section 8.
const DAEMON_COMMANDS: [&str; 6] = ["agent", "dns", "guard", "rebootd", "store", "watchdog"];

/// Embeds a page of the manual.
macro_rules! page {
    ($path:literal) => {
        include_str!(concat!("../../../contrib/doc/", $path, ".md"))
    };
}

/// Documentation to append to the manual pages of commands. Each entry has a command name, a Markdown document and the
/// headings of the sections to include. An empty list includes the whole document.
const COMMAND_PAGE_APPENDICES: [(&str, &str, &[&str]); 13] = [
    ("agent", page!("systemd"), &[]),
    ("agent", page!("placement"), &["Machines"]),
    ("agent", page!("details/placement"), &["How a machine is chosen", "Duplicate machine IDs"]),
    ("agent", page!("units"), &["Logs"]),
    ("agent", page!("settings"), &["[agent]"]),
    ("budget", page!("budgets"), &[]),
    ("dns", page!("settings"), &["[dns]"]),
    ("notify", page!("notifications"), &[]),
    ("rebootd", page!("reboots"), &[]),
    ("rebootd", page!("details/reboots"), &["Methods", "Phases", "FleetLock"]),
    ("rebootd", page!("settings"), &["[rebootd]", "[[rebootd.windows]]"]),
    ("run", page!("run"), &[]),
    ("store", page!("store"), &[]),
];

/// Content of a manual page, as pairs of a Markdown document and the headings of the sections to take from it. An empty
/// list of headings selects the whole document.
type DocSections = &'static [(&'static str, &'static [&'static str])];

/// Manual pages that describe file formats (section 5). Each entry has the page's name, summary and content.
const FILE_FORMAT_PAGES: [(&str, &str, DocSections); 3] = [
    ("muster.options", "index of the [X-Muster] options of unit files", &[(page!("options"), &[])]),
    ("muster.toml", "Muster configuration file", &[(page!("settings"), &[])]),
    (
        "muster.unit",
        "cluster options in unit files",
        &[
            (page!("units"), &["Unit files", "Replicas"]),
            (page!("details/units"), &["Environment variables"]),
            (page!("placement"), &["Constraints"]),
            (page!("details/placement"), &["Rules for constraints"]),
            (page!("failures"), &["Units that fail", "Units that must not run twice"]),
            (page!("details/failures"), &["Restrictions of OnPartition=stop"]),
            (page!("resources"), &["Claims", "Capacity", "Preemption"]),
            (page!("updates"), &["Update options", "Failed updates"]),
            (page!("heartbeats"), &["Sending heartbeats", "Recovery actions"]),
        ],
    ),
];

/// Manual pages of the programs that Muster emulates, such as `etcdctl`. Each entry has the page's name, summary and
/// content.
const EMULATED_PROGRAM_PAGES: [(&str, &str, DocSections); 5] = [
    (
        "etcd",
        "etcd-compatible command for running Muster's store",
        &[(page!("store"), &["Settings"]), (page!("details/store"), &["Differences from etcd"])],
    ),
    (
        "etcdctl",
        "etcdctl-compatible client for Muster's store",
        &[(page!("etcdctl"), &[]), (page!("details/etcdctl"), &["The v2 API", "The v3 API"])],
    ),
    (
        "etcdutl",
        "etcdutl-compatible tool for snapshots",
        &[(page!("etcdctl"), &["etcdutl"]), (page!("details/etcdctl"), &["Offline commands"])],
    ),
    (
        "fleetctl",
        "fleetctl-compatible client for Muster's units",
        &[
            (page!("moving"), &["From fleet"]),
            (page!("details/moving"), &["Differences from fleetctl", "fleet's API"]),
        ],
    ),
    (
        "locksmithctl",
        "locksmithctl-compatible client for Muster's reboot lock",
        &[(page!("details/reboots"), &["locksmithctl"])],
    ),
];

/// Write the manual pages of all commands to a directory.
#[derive(clap::Args, Debug)]
#[command(hide = true)]
pub(crate) struct Args {
    /// Output directory; created if missing
    #[arg(value_name = "DIR")]
    folder: PathBuf,
}

pub(super) fn run(args: Args) -> Result<(), Failure> {
    let to_failure = |error: std::io::Error| Failure::new(format!("{}: {error}", args.folder.display()));
    std::fs::create_dir_all(&args.folder).map_err(to_failure)?;
    for (name, text) in render_all_pages() {
        std::fs::write(args.folder.join(name), text).map_err(to_failure)?;
    }
    Ok(())
}

/// Returns the file name and content of every page.
fn render_all_pages() -> Vec<(String, Vec<u8>)> {
    let mut root = Cli::command().disable_help_subcommand(true);
    root.build();
    let commands = root.get_subcommands().filter(|command| !command.is_hide_set());
    let mut pages: Vec<_> = commands.map(render_command_man_page).collect();
    let mut index =
        String::from_utf8_lossy(&render_to_bytes(|text| new_man_page(&root, "1").render(text))).into_owned();
    for service in DAEMON_COMMANDS {
        index = index.replace(&format!("muster\\-{service}(1)"), &format!("muster\\-{service}(8)"));
    }
    pages.push(("muster.1".into(), index.into_bytes()));
    pages.extend(FILE_FORMAT_PAGES.map(|(name, summary, parts)| {
        (format!("{name}.5"), render_markdown_man_page(name, "5", summary, parts))
    }));
    pages.extend(EMULATED_PROGRAM_PAGES.map(|(name, summary, parts)| {
        (format!("{name}.1"), render_markdown_man_page(name, "1", summary, parts))
    }));
    pages
}

/// Renders a manual page from sections of the Markdown documentation.
fn render_markdown_man_page(name: &str, section: &str, summary: &str, parts: DocSections) -> Vec<u8> {
    let mut roff = Roff::new();
    roff.control("TH", [name.to_uppercase().as_str(), section, "", &version(), "Muster"]);
    roff.control("SH", ["NAME"]).text([roman(format!("{name} - {summary}"))]);
    for (document, sections) in parts {
        markdown::render_roff(&markdown::extract_sections(document, sections), &mut roff);
    }
    roff.to_roff().into_bytes()
}

fn render_command_man_page(command: &Command) -> (String, Vec<u8>) {
    let name = command.get_name();
    let section = if DAEMON_COMMANDS.contains(&name) { "8" } else { "1" };
    let text = render_to_bytes(|text| {
        let page = new_man_page(command, section);
        page.render_title(text)?;
        page.render_name_section(text)?;
        page.render_synopsis_section(text)?;
        page.render_description_section(text)?;
        if command.get_after_help().is_some() {
            write!(text, ".PP\n{}", section_body(&page, Man::render_extra_section))?;
        }
        let parts: Vec<&Command> = command.get_subcommands().filter(|part| !part.is_hide_set()).collect();
        if !parts.is_empty() {
            writeln!(text, ".SH COMMANDS")?;
        }
        for part in parts {
            render_subcommand(text, part, section)?;
        }
        page.render_options_section(text)?;
        for (_, document, sections) in
            COMMAND_PAGE_APPENDICES.iter().filter(|(command_name, ..)| *command_name == name)
        {
            let mut roff = Roff::new();
            markdown::render_roff(&markdown::extract_sections(document, sections), &mut roff);
            text.write_all(roff.to_roff().as_bytes())?;
        }
        Ok(())
    });
    (format!("muster-{name}.{section}"), text)
}

fn render_subcommand(text: &mut dyn Write, command: &Command, section: &str) -> std::io::Result<()> {
    // Hide the global options, which the page lists once.
    let without_globals = command.clone().mut_args(|argument| {
        let is_global = argument.is_global_set() || matches!(argument.get_id().as_str(), "help" | "version");
        argument.hide(is_global)
    });
    let page = new_man_page(&without_globals, section);
    writeln!(text, ".SS \"{}\"", command.get_bin_name().unwrap_or(command.get_name()))?;
    for part in [Man::render_synopsis_section, Man::render_description_section, Man::render_options_section] {
        write!(text, ".PP\n{}", section_body(&page, part))?;
    }
    if without_globals.get_after_help().is_some() {
        write!(text, ".PP\n{}", section_body(&page, Man::render_extra_section))?;
    }
    for part in command.get_subcommands().filter(|part| !part.is_hide_set()) {
        render_subcommand(text, part, section)?;
    }
    Ok(())
}

fn new_man_page(command: &Command, section: &str) -> Man {
    let name = command.get_display_name().unwrap_or(command.get_name()).to_string();
    Man::new(command.clone()).title(name.to_uppercase()).section(section).source(version()).manual("Muster")
}

fn version() -> String {
    format!("muster {}", env!("CARGO_PKG_VERSION"))
}

/// Renders one section of a manual page as roff, without the `.SH` heading.
fn section_body(page: &Man, render: fn(&Man, &mut dyn Write) -> std::io::Result<()>) -> String {
    let text = render_to_bytes(|text| render(page, text));
    let text = String::from_utf8_lossy(&text);
    text.lines().filter(|line| !line.starts_with(".SH ")).map(|line| format!("{line}\n")).collect()
}

fn render_to_bytes(write: impl FnOnce(&mut Vec<u8>) -> std::io::Result<()>) -> Vec<u8> {
    let mut text = Vec::new();
    // Writing to a `Vec` cannot fail.
    let _ = write(&mut text);
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page_of(name: &str) -> String {
        let page = render_all_pages().into_iter().find(|(file, _)| file == name);
        String::from_utf8(page.unwrap_or_else(|| panic!("there is no {name}")).1).unwrap()
    }

    #[test]
    fn man_pages_include_settings_and_subcommands() {
        let rebootd = page_of("muster-rebootd.8");
        for part in [".TH MUSTER-REBOOTD 8", "prometheus_query", ".SH WINDOWS"] {
            assert!(rebootd.contains(part), "{part}: {rebootd}");
        }
        let reboot = page_of("muster-reboot.1");
        for part in [".SS \"muster reboot request\"", ".SS \"muster reboot plan\"", "\\-\\-wait"] {
            assert!(reboot.contains(part), "{part}: {reboot}");
        }
        assert!(page_of("muster-budget.1").contains("limits how many units or machines"));
        assert!(page_of("muster-agent.8").contains("presence_ttl"));
        assert!(page_of("muster-heartbeat.1").contains("file\\-based service discovery"));
        assert!(page_of("muster.1").contains("muster\\-agent(8)"));
    }

    #[test]
    fn every_included_section_exists() {
        let appendices = COMMAND_PAGE_APPENDICES.map(|(_, document, headings)| (document, headings));
        let pages = FILE_FORMAT_PAGES.iter().chain(&EMULATED_PROGRAM_PAGES).flat_map(|(.., parts)| *parts);
        for (document, headings) in appendices.iter().chain(pages) {
            for heading in *headings {
                let section = markdown::extract_sections(document, &[heading]);
                assert_ne!(section.trim(), format!("## {heading}"), "the section is missing or empty");
            }
        }
    }

    #[test]
    fn unit_files_and_their_options_have_pages() {
        let page = page_of("muster.unit.5") + &page_of("muster.options.5");
        for part in [
            ".TH MUSTER.UNIT 5",
            ".SH REPLICAS",
            "MachineMetadata=KEY=VALUE",
            "OnFailure=give\\-up|restart|move",
        ] {
            assert!(page.contains(part), "{part}: {page}");
        }
    }
}
