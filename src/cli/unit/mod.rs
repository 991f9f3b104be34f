//! `muster unit`.

mod again;
mod balance;
mod change;
mod drain;
mod drift;
mod edit;
mod failures;
mod folder;
mod list;
mod logs;
mod names;
mod preview;
mod progress;
mod scale;
mod show;
mod source;
mod verify;
mod view;
mod wait;

pub(in crate::cli) use drain::{announce_leaving, drain};
pub(in crate::cli) use folder::Folder;
pub(in crate::cli) use list::{COLUMNS, Row, cells, rows, simple as table};
pub(in crate::cli) use names::expand;
pub(in crate::cli) use preview::Caution;
pub(in crate::cli) use verify::verify;
pub(in crate::cli) use view::View;

use std::time::Duration;

use clap::Subcommand;

use super::{Context, Failure, block_on};
use crate::client::Client;
use crate::ids::{UNIT_SUFFIXES, UnitName};
use crate::model::nearest::nearest;
use crate::model::options::REPLICAS_MOST;

/// Submit, start, stop and look at units.
///
/// Names without a suffix mean services. A unit is looked for in the store, then on disk, then as an instance of a
/// template in the store, then of a template on disk.
#[derive(clap::Args, Debug)]
#[command(subcommand_required = true, arg_required_else_help = false)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Make units known to the cluster without starting them
    Submit(Submit),
    /// Start units on machines that may run them, and wait until systemd says they are active
    Start(Start),
    /// Stop units, and wait until systemd says they are inactive; they keep their place
    Stop(Stop),
    /// Restart units, or start them if they do not run
    Restart(Stop),
    /// Have units that run read their configuration again
    Reload(Stop),
    /// Have units placed and their files known to systemd, without starting them
    Load(Stop),
    /// Stop units and take them from their machines; the cluster still knows them
    Unload(Stop),
    /// Change a unit's text in an editor; one that runs is restarted with it
    Edit(Edit),
    /// Say how many replicas a template has, and wait until they are there
    Scale(Scale),
    /// Stop units and forget them
    #[command(visible_alias = "rm")]
    Destroy(Stop),
    /// List units, where they run, and what keeps the others from running
    #[command(visible_alias = "list")]
    Ls(Ls),
    /// Say where a machine has masked, edited or completed a unit by itself; status 0: nowhere, 2: somewhere
    Drift(Drift),
    /// Even out how many units machines have, one move after the other
    Rebalance(Rebalance),
    /// Print units' texts
    Cat(Names),
    /// Say all that is known of units, by the cluster and by systemd on their machines
    Status(Names),
    #[command(visible_alias = "journal")]
    Logs(logs::Args),
}

#[derive(clap::Args, Debug)]
struct Submit {
    /// Unit files, or names of instances of a template
    #[arg(required = true, value_name = "UNIT")]
    units: Vec<String>,

    /// Put another text in the place of a stored one; a running unit is restarted with it
    #[arg(long)]
    replace: bool,
}

#[derive(clap::Args, Debug)]
struct Start {
    /// Names or files of units
    #[arg(required = true, value_name = "UNIT")]
    units: Vec<String>,

    /// Put another text in the place of a stored one first
    #[arg(long)]
    replace: bool,

    #[command(flatten)]
    caution: Caution,

    /// Do not wait for the result
    #[arg(long)]
    no_block: bool,

    /// How long to wait, such as 5m, also for room on a machine [default: 90s, and not at all for room]
    #[arg(long, value_parser = humantime::parse_duration, value_name = "TIME", conflicts_with = "no_block")]
    wait: Option<Duration>,
}

#[derive(clap::Args, Debug)]
struct Scale {
    /// Name of a template with Replicas=, such as web@
    #[arg(value_name = "TEMPLATE")]
    template: String,

    /// How many
    #[arg(value_name = "N", value_parser = clap::value_parser!(u32).range(..=i64::from(REPLICAS_MOST)))]
    count: u32,

    #[command(flatten)]
    caution: Caution,

    #[command(flatten)]
    how: Wait,
}

#[derive(clap::Args, Debug)]
struct Edit {
    /// Name of a unit
    #[arg(value_name = "UNIT")]
    unit: String,

    /// Do not wait until it runs again
    #[arg(long)]
    no_block: bool,
}

#[derive(clap::Args, Debug)]
struct Stop {
    /// Names of units, or patterns such as 'web@*'
    #[arg(required = true, value_name = "UNIT")]
    units: Vec<String>,

    #[command(flatten)]
    how: Wait,
}

// Whether a command waits for what it asked for, and how long: for the usual time where nobody says, and not at all for room on a machine.
#[derive(clap::Args, Clone, Copy, Debug)]
struct Wait {
    /// Do not wait for the result
    #[arg(long)]
    no_block: bool,

    /// How long to wait, such as 5m [default: 90s]
    #[arg(long, value_parser = humantime::parse_duration, value_name = "TIME", conflicts_with = "no_block")]
    wait: Option<Duration>,

    /// Do it although a budget says that too many would be away
    #[arg(long)]
    force: bool,
}

impl Stop {
    fn names(&self) -> Result<Vec<String>, Failure> {
        names::expand(&self.units)
    }
}

#[derive(clap::Args, Debug)]
struct Ls {
    /// Only these units, or those that match a pattern such as 'web@*'
    #[arg(value_name = "UNIT")]
    units: Vec<String>,

    /// Also units that nobody wants to run, and templates
    #[arg(short, long)]
    all: bool,

    /// List them again whenever something changes, until it is interrupted
    #[arg(short, long)]
    watch: bool,
}

#[derive(clap::Args, Debug)]
struct Rebalance {
    #[command(flatten)]
    caution: Caution,

    /// Do not wait for the result
    #[arg(long)]
    no_block: bool,

    /// How long to wait, such as 5m [default: 90s]
    #[arg(long, value_parser = humantime::parse_duration, value_name = "TIME", conflicts_with = "no_block")]
    wait: Option<Duration>,
}

#[derive(clap::Args, Debug)]
struct Drift {
    /// Only these units, or those that match a pattern such as 'web@*'
    #[arg(value_name = "UNIT")]
    units: Vec<String>,
}

#[derive(clap::Args, Debug)]
struct Names {
    /// Names of units, or patterns such as 'web@*'
    #[arg(required = true, value_name = "UNIT")]
    units: Vec<String>,
}

pub(super) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    let settings = context.client_settings()?;
    let client = Client::new(&settings).map_err(Failure::new)?;
    block_on(async {
        match args.command {
            Command::Submit(args) => {
                change::submit(&client, &names::expand(&args.units)?, args.replace).await
            }
            Command::Start(args) => {
                let how = Wait { no_block: args.no_block, wait: args.wait, force: false };
                let units = names::expand(&args.units)?;
                if args.caution != Caution::default() {
                    let starts = preview::started(&client, &units, args.replace).await?;
                    if !args.caution.allows_start(&client, &starts).await? {
                        return Ok(());
                    }
                }
                change::start(&client, &units, args.replace, how).await
            }
            Command::Stop(args) => change::stop(&client, &args.names()?, args.how).await,
            Command::Restart(args) => again::restart(&client, &args.names()?, args.how).await,
            Command::Reload(args) => again::reload(&client, &args.names()?, args.how).await,
            Command::Load(args) => again::load(&client, &args.names()?, args.how).await,
            Command::Unload(args) => again::unload(&client, &args.names()?, args.how).await,
            Command::Edit(args) => {
                edit::edit(&client, &args.unit, Wait { no_block: args.no_block, wait: None, force: false })
                    .await
            }
            Command::Scale(args) => {
                scale::scale(&client, &args.template, args.count, &args.caution, args.how).await
            }
            Command::Destroy(args) => change::destroy(&client, &args.names()?, args.how).await,
            Command::Ls(args) => {
                let which = list::Which::new(&names::expand(&args.units)?, args.all)?;
                list::ls(&client, &which, args.watch, context.output).await
            }
            Command::Drift(args) => {
                let which = list::Which::new(&names::expand(&args.units)?, true)?;
                drift::drift(&client, &which, context.output).await
            }
            Command::Rebalance(args) => {
                let how = Wait { no_block: args.no_block, wait: args.wait, force: false };
                balance::rebalance(&client, &args.caution, how).await
            }
            Command::Cat(args) => show::cat(&client, &names::expand(&args.units)?).await,
            Command::Status(args) => {
                show::status(&client, &settings, &names::expand(&args.units)?, context.output).await
            }
            Command::Logs(args) => logs::logs(&client, &settings, &args, context.output).await,
        }
    })
}

/// The unit that an argument names: a file's name without its folder, a service if it has no suffix.
pub(in crate::cli) fn unit_name(argument: &str) -> Result<UnitName, Failure> {
    let name = argument.rsplit('/').next().unwrap_or_default();
    if let Some((stem, suffix)) = name.rsplit_once('.')
        && name.parse::<UnitName>().is_err()
        && format!("{name}.service").parse::<UnitName>().is_ok()
        && let Some(meant) = nearest(suffix, UNIT_SUFFIXES.iter().map(|suffix| &suffix[1..]))
    {
        return Err(Failure::usage(format!(
            "\"{name}\" is no kind of unit: did you mean {stem}.{meant}, or {name}.service?"
        )));
    }
    let service = || format!("{name}.service").parse();
    let has_suffix = UNIT_SUFFIXES.iter().any(|suffix| name.ends_with(suffix));
    name.parse()
        .or_else(|refusal| {
            service().map_err(|other| if has_suffix || name.is_empty() { refusal } else { other })
        })
        .map_err(Failure::usage)
}

fn unit_names(arguments: &[String]) -> Result<Vec<UnitName>, Failure> {
    let mut names = Vec::new();
    for argument in arguments {
        let name = unit_name(argument)?;
        if !names.contains(&name) {
            names.push(name);
        }
    }
    Ok(names)
}

/// One failure for those of several units, each already told of or not.
fn summary(failures: Vec<Failure>) -> Result<(), Failure> {
    match failures.as_slice() {
        [] => Ok(()),
        [only] => Err(Failure::with_code(only.code, &only.message)),
        several => {
            let code = several.iter().map(|failure| failure.code).max().unwrap_or(1);
            let lines: Vec<&str> = several.iter().map(|failure| failure.message.as_str()).collect();
            Err(Failure::with_code(code, lines.join("\nmuster: ")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_without_a_suffix_are_services_and_folders_do_not_count() {
        for (argument, name) in [
            ("web", "web.service"),
            ("web@1", "web@1.service"),
            ("units/a.timer", "a.timer"),
            ("a.b", "a.b.service"),
        ] {
            assert_eq!(unit_name(argument).unwrap().as_str(), name);
        }
        assert!(unit_name("web@3.servic").unwrap_err().message.contains("web@3.service"));
        assert!(unit_name("units/").is_err());
        assert!(!unit_name(&"x".repeat(300)).unwrap_err().message.contains("must end in"));
        assert_eq!(unit_name("a b").unwrap_err().code, crate::cli::USAGE);
    }
}
