//! `muster notify`.

mod list;
mod run;

use std::io::{IsTerminal, Read};
use std::path::PathBuf;
use std::time::Duration;

use clap::Subcommand;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use serde_json::json;

use muster_base::ids::UnitName;
use muster_client::Client;
use muster_cluster::{ClusterView, MachineLookup};
use muster_model::records::heartbeat::HeartbeatName;
use muster_model::records::notify::{
    ChannelContent, ChannelFormat, ChannelName, ChannelUrl, MAX_URL_BYTES, MuteScope,
};
use muster_notify::{matches_units, read_url_file};
use muster_ops::notify::{self as ops, NewChannel};
use muster_setup::remote::access::RequiredAccess;
use muster_status::problems::ProblemSubject;

use crate::arguments::parse_unit_patterns;
use crate::terminal::say::MessageStyle;
use crate::terminal::{password, table};
use crate::{Context, Failure, Format, block_on};

/// Send a message when a problem begins and when it is over
#[derive(clap::Args, Debug)]
#[command(
    subcommand_required = true,
    arg_required_else_help = false,
    after_help = "Examples:\n  muster notify add ops --format slack <webhook-url.txt\n  muster notify test ops\n  \
                  muster notify add team --format mail   # URL: smtp://USER:PASSWORD@HOST?from=ADDRESS&to=ADDRESS\n  \
                  muster notify mute --for 2h --machine m2 --reason 'new disk'\n\nRun `muster help notifications` for more."
)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: NotifySubcommand,
}

#[derive(Subcommand, Debug)]
enum NotifySubcommand {
    /// Add or replace a channel; reads its URL from standard input
    Add(AddArgs),
    /// Have the cluster send a test message, and wait for the result
    Test {
        /// Name of the channel
        channel: ChannelName,
    },
    /// List the channels with their last delivery and error, and the mutes
    #[command(visible_alias = "list")]
    Ls,
    /// Remove a channel and its URL
    #[command(visible_alias = "remove")]
    Rm {
        /// Name of the channel
        channel: ChannelName,
    },
    /// Hold back messages for a time; a problem that lasts longer is reported then
    Mute {
        /// Length of the mute, such as 2h
        #[arg(long = "for", value_name = "TIME", value_parser = humantime::parse_duration)]
        time: Duration,
        #[command(flatten)]
        scope: ScopeArgs,
        /// Note for `muster notify ls`
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
    },
    /// End a mute, named by its id or by the options that set it
    Unmute {
        /// Id from `muster notify ls`
        #[arg(conflicts_with_all = ["machine", "units", "heartbeat"])]
        mute: Option<String>,
        #[command(flatten)]
        scope: ScopeArgs,
        /// End all mutes
        #[arg(long, conflicts_with_all = ["mute", "machine", "units", "heartbeat"])]
        all: bool,
    },
    /// Print the messages that a channel would get, or pass them to a command
    Watch {
        /// Shell command that gets each message as JSON on standard input; retried if it fails
        #[arg(long, value_name = "COMMAND")]
        exec: Option<String>,
        #[command(flatten)]
        content: ContentArgs,
    },
    /// Send the cluster's messages; muster-notify.service runs this
    Serve,
}

#[derive(clap::Args, Debug)]
struct AddArgs {
    /// Name of the channel: letters, digits, - and _
    channel: ChannelName,
    /// Catches a URL, which clap would quote in its error
    #[arg(hide = true)]
    surplus: Vec<String>,
    /// Kind of receiver; ping sends an empty request each minute
    #[arg(long, default_value = "json", ignore_case = true, value_parser = format_parser())]
    format: ChannelFormat,
    #[command(flatten)]
    content: ContentArgs,
    /// Let each sender read the URL from this local file, for a store without secrets such as etcd
    #[arg(long, value_name = "FILE")]
    url_file: Option<PathBuf>,
}

fn format_parser() -> impl TypedValueParser<Value = ChannelFormat> {
    PossibleValuesParser::new(ChannelFormat::ALL.map(ChannelFormat::name)).try_map(|name| {
        ChannelFormat::ALL
            .into_iter()
            .find(|format| format.name().eq_ignore_ascii_case(&name))
            .ok_or("unknown format")
    })
}

#[derive(clap::Args, Debug)]
struct ContentArgs {
    /// Report only the units that match these patterns, such as 'db@*'
    #[arg(long, value_name = "PATTERN", value_delimiter = ',')]
    units: Vec<String>,
    /// Also report the start and end of each reboot or patch rollout
    #[arg(long)]
    reboots: bool,
    /// Include the last log lines of units with problems
    #[arg(long)]
    logs: bool,
}

impl ContentArgs {
    fn parse(self) -> Result<ChannelContent, Failure> {
        Ok(ChannelContent {
            units: parse_unit_patterns(&self.units)?,
            reboots: self.reboots,
            logs: self.logs,
        })
    }
}

#[derive(clap::Args, Debug)]
struct ScopeArgs {
    /// Cover only problems on this machine, or caused by it
    #[arg(short, long, value_name = "MACHINE")]
    machine: Option<String>,
    /// Cover only the units that match these patterns, such as 'db@*'
    #[arg(long, alias = "unit", value_name = "PATTERN", value_delimiter = ',')]
    units: Vec<String>,
    /// Cover only this expected heartbeat
    #[arg(long, value_name = "HEARTBEAT", conflicts_with_all = ["machine", "units"])]
    heartbeat: Option<HeartbeatName>,
}

impl ScopeArgs {
    fn resolve(self, machines: &MachineLookup) -> Result<MuteScope, Failure> {
        Ok(MuteScope {
            machine: self.machine.map(|name| machines.find_or_parse_id(&name)).transpose()?,
            units: parse_unit_patterns(&self.units)?,
            heartbeat: self.heartbeat.map(|name| name.canonical()),
        })
    }
}

pub(crate) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    let client = || Ok::<_, Failure>(Client::new(&context.client_settings()?)?);
    let root_client = || Ok::<_, Failure>(Client::new(&context.client_settings_for(RequiredAccess::Root)?)?);
    let of_channel = |name: ChannelName, result: &str| {
        (json!({"name": name, "result": result}), format!("{name}: {result}"))
    };
    block_on(async {
        let (document, text) = match args.command {
            NotifySubcommand::Serve => return run::serve(context).await,
            NotifySubcommand::Watch { exec, content } => {
                return run::watch(context, content.parse()?, exec.as_deref()).await;
            }
            NotifySubcommand::Ls => return list::print(&client()?, context.output).await,
            NotifySubcommand::Add(args) => {
                let (client, name) = (root_client()?, args.channel.clone());
                let (document, text) = of_channel(name.clone(), add_channel(&client, args).await?);
                (document, format!("{text}; try it with `muster notify test {name}`"))
            }
            NotifySubcommand::Test { channel } => {
                ops::test_channel(&root_client()?, &channel).await?;
                of_channel(channel, "delivered")
            }
            NotifySubcommand::Rm { channel } => {
                ops::remove_channel(&root_client()?, &channel).await?;
                of_channel(channel, "removed")
            }
            NotifySubcommand::Mute { time, scope, reason } => {
                let client = client()?;
                let machines = MachineLookup::load(&client, []).await?;
                let mute =
                    ops::mute(&client, scope.resolve(&machines)?, time, reason.unwrap_or_default()).await?;
                for service in check_patterns(&client, &mute.scope.units).await {
                    errln!(
                        "muster: warning: the failed runs of a timer are problems of {service}, which --units does not select"
                    );
                }
                let (id, scope, until) = (
                    mute.scope.id(),
                    list::describe_scope(&mute.scope, &machines),
                    table::local_time(mute.until.into()),
                );
                (
                    list::mute_json(&id, &mute),
                    format!("muted {scope} until {until}; end it early with `muster notify unmute {id}`"),
                )
            }
            NotifySubcommand::Unmute { mute, scope, all } => {
                let client = client()?;
                let id = mute.unwrap_or(scope.resolve(&MachineLookup::load(&client, []).await?)?.id());
                let ids = ops::unmute(&client, (!all).then_some(id.as_str())).await?;
                (
                    json!({"unmuted": ids}),
                    if ids.is_empty() {
                        "nothing is muted".into()
                    } else {
                        format!("unmuted {}", ids.join(", "))
                    },
                )
            }
        };
        match context.output {
            Format::Json => jsonln!(document.to_string()),
            Format::Simple | Format::Extended => outln!("{text}"),
        }
        Ok(())
    })
}

async fn add_channel(client: &Client, args: AddArgs) -> Result<&'static str, Failure> {
    let (name, mut new) = (args.channel.clone(), args.read_channel()?);
    let services = check_patterns(client, &new.content.units).await;
    new.content.units.extend(services);
    let old = client.read_record(&name.key()).await.ok().flatten().map(|stored| stored.record);
    let (format, content) = (new.format, new.content.clone());
    let result = ops::add_channel(client, &name, new).await?;
    // A new URL is the usual reason to repeat the command, and the options are easily forgotten then.
    if let Some(old) = old.filter(|old| (old.format, &old.content) != (format, &content)) {
        let ChannelContent { units, reboots, logs } = old.content;
        let units = if units.is_empty() { String::new() } else { format!(" --units {}", units.join(",")) };
        let flags =
            [(reboots, " --reboots"), (logs, " --logs")].map(|(is_set, flag)| if is_set { flag } else { "" });
        errln!(
            "muster: warning: {name} had other options: --format {}{units}{}",
            old.format.name(),
            flags.concat()
        );
    }

    Ok(result)
}

/// Warns of the `patterns` that select nothing. They are no error, because the units may come later. Returns the
/// unselected services of the selected timers, because a failed run is a problem of the service.
async fn check_patterns(client: &Client, patterns: &[String]) -> Vec<String> {
    if patterns.is_empty() {
        return Vec::new();
    }
    let view = match ClusterView::load_all(client).await {
        Ok(view) => view,
        Err(error) => {
            errln!("muster: warning: cannot check --units: {error}");
            return Vec::new();
        }
    };
    let units = view.units.keys().chain(view.adopted.iter().map(|adopted| &adopted.unit));
    let heartbeats =
        view.snapshot.expectations.names().map(|name| ProblemSubject::Heartbeat(name.to_string()));
    let subjects = Vec::from_iter(units.cloned().map(ProblemSubject::Unit).chain(heartbeats));
    let is_monitoring = view.snapshot.monitor_settings().enabled;
    let rest = if is_monitoring { "; only a host's own unit or container can" } else { "" };
    for pattern in patterns {
        if !subjects.iter().any(|subject| matches_units(subject, std::slice::from_ref(pattern))) {
            errln!("muster: warning: no cluster unit or expected heartbeat matches {pattern}{rest}");
        }
    }
    let is_selected = |unit: &UnitName| matches_units(&ProblemSubject::Unit(unit.clone()), patterns);
    let is_missed = |(service, timer): &(&UnitName, &UnitName)| {
        view.units.contains_key(*service) && is_selected(timer) && !is_selected(service)
    };
    view.timers_by_service.iter().filter(is_missed).map(|(service, _)| service.to_string()).collect()
}

impl AddArgs {
    fn read_channel(self) -> Result<NewChannel, Failure> {
        let advice = format!("pass it on standard input: muster notify add {} <url.txt", self.channel);
        if !self.surplus.is_empty()
            || self.url_file.as_ref().is_some_and(|path| path.to_string_lossy().contains("://"))
        {
            return Err(Failure::usage(format!("a URL is a password and must not be an argument; {advice}")));
        }
        let (content, url_file) =
            (self.content.parse()?, self.url_file.map(std::path::absolute).transpose()?);
        let url = match &url_file {
            Some(path) => read_url_file(path, self.format),
            None if std::io::stdin().is_terminal() => {
                ChannelUrl::parse(password::prompt("URL: ", MessageStyle::Muster)?.as_bytes(), self.format)
            }
            None => {
                let mut bytes = Vec::new();
                std::io::stdin().take(MAX_URL_BYTES as u64 + 1).read_to_end(&mut bytes)?;
                ChannelUrl::parse(&bytes, self.format)
                    .map_err(|error| if bytes.is_empty() { format!("{error}; {advice}") } else { error })
            }
        };
        Ok(NewChannel { format: self.format, content, url: url.map_err(Failure::usage)?, url_file })
    }
}
