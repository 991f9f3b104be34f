//! `muster token`.

use std::time::Duration;

use clap::Subcommand;
use serde_json::json;
use url::Url;

use super::terminal::table;
use super::terminal::tree::tree;
use super::{Context, Failure, Format, block_on};
use crate::client::{Client, GetOptions, PutOptions};
use crate::clock::wall_time;
use crate::enrollment::{File, Folder};
use crate::model::Moment;
use crate::model::token::{self as records, JoinToken, KEPT_AFTER, MOST_MACHINES, Part, TOKENS};
use crate::trust::fingerprint::Fingerprint;
use crate::trust::token::{Address, MOST_ADDRESSES, Secret, Token};

/// How many digits of a token's hash a person needs to type.
const SHOWN: usize = 8;

/// Make the tokens with which machines join, look at them and take them back.
#[derive(clap::Args, Debug)]
#[command(subcommand_required = true, arg_required_else_help = false)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Print the line with which another machine joins the cluster
    ///
    /// The token in it is a secret: whoever has it can let one machine in, for an hour unless told otherwise. The cluster
    /// keeps no copy of it.
    Create(Create),
    /// List the tokens that there are
    Ls,
    /// Take a token back: nobody joins with it any more
    Revoke {
        /// The token, or the beginning of its id as `muster token ls` shows it
        token: String,
    },
}

#[derive(clap::Args, Debug)]
struct Create {
    /// For so many machines, or `any`
    #[arg(long, value_name = "NUMBER", default_value = "1", value_parser = machines)]
    machines: Machines,

    /// How long it can be used, such as 15m; `never` ends it only by `muster token revoke`
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = lasting)]
    ttl: Lasting,

    /// Make them members of the store [default: as long as that has fewer than three]
    #[arg(long, conflicts_with = "no_store")]
    store: bool,

    /// Do not make them members of the store
    #[arg(long)]
    no_store: bool,
}

/// For how many machines; any number when absent.
#[derive(Clone, Copy, Debug)]
struct Machines(Option<u32>);

/// For how long; until it is revoked when absent.
#[derive(Clone, Copy, Debug)]
struct Lasting(Option<Duration>);

fn machines(text: &str) -> Result<Machines, String> {
    if text == "any" {
        return Ok(Machines(None));
    }
    let number = text.parse().ok().filter(|number| (1..=MOST_MACHINES).contains(number));
    number
        .map(|number| Machines(Some(number)))
        .ok_or_else(|| format!("expected 1 to {MOST_MACHINES}, or any"))
}

fn lasting(text: &str) -> Result<Lasting, String> {
    if text == "never" {
        return Ok(Lasting(None));
    }
    let time = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    if time < Duration::from_secs(1) {
        return Err("a second is the least".into());
    }
    Ok(Lasting(Some(time)))
}

pub(super) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    let client = Client::new(&context.client_settings()?).map_err(Failure::new)?;
    match args.command {
        Command::Create(create) => {
            let part = match (create.store, create.no_store) {
                (true, _) => Part::Store,
                (_, true) => Part::Helper,
                _ => Part::Auto,
            };
            let wish = Wish { part, machines: create.machines.0, lasts: create.ttl.0 };
            // Elsewhere there is not even the user of Muster's services.
            let folder = Folder::system().map_err(|_| {
                Failure::new("make tokens on a machine that has joined by muster init or muster join")
            })?;
            let made = block_on(self::create(&client, &folder, &wish))?;
            match context.output {
                Format::Json => jsonln!(made.document()),
                Format::Simple | Format::Extended => outln!("{}", made.line()),
            }
            Ok(())
        }
        Command::Ls => block_on(ls(&client, context.output)),
        Command::Revoke { token } => block_on(revoke(&client, &token)),
    }
}

/// What a token is to be for.
pub(super) struct Wish {
    /// What those become who use it.
    pub part: Part,
    /// For how many machines; for any number when absent.
    pub machines: Option<u32>,
    /// For how long; until it is revoked when absent.
    pub lasts: Option<Duration>,
}

/// A new token.
pub(super) struct Made {
    word: String,
    id: String,
    record: JoinToken,
}

impl Made {
    /// What is typed on the machine that is to join. A shell's own `echo` is in no process list.
    pub fn line(&self) -> String {
        format!("echo {} | muster join -", self.word)
    }

    /// The same for programs.
    pub fn document(&self) -> serde_json::Value {
        json!({ "token": self.word, "id": self.id, "until": self.record.until, "machines": self.record.machines })
    }
}

/// Makes a token for the cluster whose authority this machine knows.
pub(super) async fn create(client: &Client, folder: &Folder, wish: &Wish) -> Result<Made, Failure> {
    let authority = folder.read(File::Authority).map_err(Failure::new)?.ok_or_else(|| {
        Failure::new("this machine knows no authority: make tokens on one that has joined by muster init or muster join")
    })?;
    let authority = Fingerprint::first(&authority)
        .ok_or_else(|| Failure::new("the authority's certificate cannot be read"))?;
    let members = client.members().await.map_err(Failure::new)?;
    let urls = members.iter().flat_map(|member| &member.client_urls);
    let mut addresses: Vec<Address> = urls.filter_map(|url| address(url)).collect();
    addresses.truncate(MOST_ADDRESSES);
    let secret = Secret::draw().map_err(Failure::new)?;
    let id = secret.hash();
    let word = Token::new(addresses, authority, secret).map_err(Failure::new)?.reveal();
    let now = wall_time();
    let until = wish.lasts.map(|lasts| now.checked_add(lasts)).transpose();
    let until = until.map_err(|_| Failure::usage("no token can last that long"))?;
    let record = JoinToken {
        part: wish.part,
        machines: wish.machines,
        since: Moment::new(now),
        until: until.map(Moment::new),
        revoked: false,
        used: Vec::new(),
    };
    let value = Some(serde_json::to_string(&record).map_err(Failure::new)?);
    let ttl = wish.lasts.map(|lasts| lasts.as_secs() + KEPT_AFTER);
    let options = PutOptions { value, ttl, prev_exist: Some(false), ..PutOptions::default() };
    client.put(&records::key(&id), &options).await.map_err(Failure::new)?;
    Ok(Made { word, id, record })
}

/// Where a member listens for clients, if that is reached over TLS and not on its own machine alone.
fn address(url: &str) -> Option<Address> {
    let url = Url::parse(url).ok().filter(|url| url.scheme() == "https")?;
    Address::new(url.host_str()?, url.port_or_known_default()?).ok()
}

async fn ls(client: &Client, format: Format) -> Result<(), Failure> {
    let all = all(client).await?;
    if format == Format::Json {
        let documents: Vec<_> = all.iter().map(|(id, token)| json!({ "id": id, "token": token })).collect();
        jsonln!(serde_json::to_string_pretty(&documents).map_err(Failure::new)?);
        return Ok(());
    }
    let now = wall_time();
    let row = |(id, token): &(String, JoinToken)| {
        let part = match token.part {
            Part::Auto => "store up to three",
            Part::Store => "store",
            Part::Helper => "no store",
        };
        let left = token.left().map_or("any number".into(), |left| left.to_string());
        let state = match token.until {
            _ if token.revoked => "revoked".into(),
            None => "until it is revoked".into(),
            Some(until) if until.seconds_until(now) > 0 => "expired".into(),
            Some(until) => table::span(Moment::new(now).seconds_until(until.into())),
        };
        let users: Vec<String> = token.used.iter().map(|user| user.hostname.clone()).collect();
        vec![id.get(..SHOWN).unwrap_or(id).into(), part.into(), left, state, users.join(",")]
    };
    let rows: Vec<_> = all.iter().map(row).collect();
    out!("{}", table::render(&["ID", "FOR", "MACHINES LEFT", "LASTS", "USED BY"], &rows));
    Ok(())
}

async fn revoke(client: &Client, text: &str) -> Result<(), Failure> {
    let id = text.parse::<Token>().map_or_else(|_| text.to_lowercase(), |token| token.secret.hash());
    let all = all(client).await?;
    let found: Vec<&String> =
        all.iter().map(|(known, _)| known).filter(|known| known.starts_with(&id)).collect();
    let id = match found[..] {
        [one] if !id.is_empty() => one,
        [] => return Err(Failure::new("there is no such token: muster token ls shows those that there are")),
        _ => return Err(Failure::new("several tokens begin so: give more of the id")),
    };
    take_back(client, &records::key(id)).await?;
    outln!("token {} lets nobody in any more", id.get(..SHOWN).unwrap_or(id));
    Ok(())
}

/// Takes back all tokens: when the cluster's authority was changed, they lead to the old one.
pub(super) async fn end_all(client: &Client) -> Result<(), Failure> {
    for (id, token) in all(client).await? {
        if !token.revoked {
            take_back(client, &records::key(&id)).await?;
        }
    }
    Ok(())
}

/// Marks a token, so that whoever still uses it is told why it does not work.
async fn take_back(client: &Client, key: &str) -> Result<(), Failure> {
    loop {
        let node = client.get(key, &GetOptions::linearizable()).await.map_err(Failure::new)?.node;
        let mut token: JoinToken =
            serde_json::from_str(&node.value.unwrap_or_default()).map_err(Failure::new)?;
        token.revoked = true;
        let value = Some(serde_json::to_string(&token).map_err(Failure::new)?);
        let options = PutOptions {
            value,
            ttl: Some(KEPT_AFTER),
            prev_index: Some(node.modified_index),
            ..PutOptions::default()
        };
        match client.put(key, &options).await {
            // A machine has used it in between.
            Err(error) if error.is_compare_failed() => {}
            outcome => return outcome.map(drop).map_err(Failure::new),
        }
    }
}

/// All tokens by their ids; those that cannot be read are left out.
async fn all(client: &Client) -> Result<Vec<(String, JoinToken)>, Failure> {
    let files = tree(client, TOKENS).await?.files;
    let read = |key: &String, value: &str| {
        Some((key.strip_prefix(TOKENS)?.strip_prefix('/')?.to_string(), serde_json::from_str(value).ok()?))
    };
    Ok(files.iter().filter_map(|(key, file)| read(key, &file.value)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_and_times_are_read_as_people_write_them() {
        assert_eq!(machines("3").unwrap().0, Some(3));
        assert_eq!(machines("any").unwrap().0, None);
        assert_eq!(lasting("90m").unwrap().0, Some(Duration::from_secs(5400)));
        assert_eq!(lasting("never").unwrap().0, None);
        assert!(machines("0").is_err() && machines("1001").is_err() && lasting("0s").is_err());
    }

    #[test]
    fn only_addresses_with_tls_stand_in_a_token() {
        assert_eq!(address("https://[fd00::1]:2379").unwrap().to_string(), "[fd00::1]:2379");
        assert!(address("http://10.0.0.1:2379").is_none() && address("nonsense").is_none());
    }
}
