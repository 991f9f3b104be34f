//! `muster token`.

use std::time::Duration;

use clap::Subcommand;
use serde_json::json;
use url::Url;

use crate::cli::terminal::table;
use crate::cli::terminal::tree::read_tree;
use crate::cli::{Context, Failure, Format, block_on};
use crate::client::{Client, GetOptions, PutOptions};
use crate::clock::wall_time;
use crate::enrollment::{EnrollmentDir, EnrollmentFile};
use crate::model::RecordTime;
use crate::model::records::token::{
    self as records, JoinRole, JoinToken, MAX_TOKEN_USES, TOKEN_RETENTION_SECONDS, TOKENS_DIR,
};
use crate::trust::fingerprint::Fingerprint;
use crate::trust::token::{JoinSecret, MAX_TOKEN_ADDRESSES, ParsedJoinToken, TokenAddress};

/// Number of digits of a token's hash that are displayed as its ID.
const ID_PREFIX_LEN: usize = 8;

/// Create, list and revoke join tokens.
#[derive(clap::Args, Debug)]
#[command(subcommand_required = true, arg_required_else_help = false)]
pub struct Args {
    #[command(subcommand)]
    command: TokenSubcommand,
}

#[derive(Subcommand, Debug)]
enum TokenSubcommand {
    /// Create a token and print the command that joins a machine with it
    ///
    /// The token is a secret. By default it admits one machine within one hour. The cluster stores only its hash.
    Create(CreateTokenArgs),
    /// List the join tokens
    Ls,
    /// Revoke a token, so that no more machines can join with it
    Revoke {
        /// Token, or a prefix of its ID from `muster token ls`
        token: String,
    },
}

#[derive(clap::Args, Debug)]
struct CreateTokenArgs {
    /// Number of machines that may join, or `any`
    #[arg(long, value_name = "NUMBER", default_value = "1", value_parser = parse_machine_limit)]
    machines: TokenMachineLimit,

    /// Time until the token expires, such as 15m; with `never` it is valid until `muster token revoke`
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = parse_lifetime)]
    ttl: TokenLifetime,

    /// Make the machines store members [default: only while the store has fewer than three]
    #[arg(long, conflicts_with = "no_store")]
    store: bool,

    /// Do not make the machines store members
    #[arg(long)]
    no_store: bool,
}

/// Number of machines that a token admits; `None` for unlimited.
#[derive(Clone, Copy, Debug)]
struct TokenMachineLimit(Option<u32>);

/// Time until a token expires; `None` if it is valid until revoked.
#[derive(Clone, Copy, Debug)]
struct TokenLifetime(Option<Duration>);

fn parse_machine_limit(text: &str) -> Result<TokenMachineLimit, String> {
    if text == "any" {
        return Ok(TokenMachineLimit(None));
    }
    let number = text.parse().ok().filter(|number| (1..=MAX_TOKEN_USES).contains(number));
    number
        .map(|number| TokenMachineLimit(Some(number)))
        .ok_or_else(|| format!("expected 1 to {MAX_TOKEN_USES}, or any"))
}

fn parse_lifetime(text: &str) -> Result<TokenLifetime, String> {
    if text == "never" {
        return Ok(TokenLifetime(None));
    }
    let time = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    if time < Duration::from_secs(1) {
        return Err("expected at least 1s".into());
    }
    Ok(TokenLifetime(Some(time)))
}

pub(in crate::cli) fn run(args: Args, context: &Context) -> Result<(), Failure> {
    let client = Client::new(&context.client_settings()?)?;
    match args.command {
        TokenSubcommand::Create(create) => {
            let role = match (create.store, create.no_store) {
                (true, _) => JoinRole::Store,
                (_, true) => JoinRole::Helper,
                _ => JoinRole::Auto,
            };
            let spec = TokenSpec { role, max_machines: create.machines.0, lifetime: create.ttl.0 };
            // Fails if the service user does not exist, in which case this machine has not joined a cluster.
            let directory = EnrollmentDir::system().map_err(|_| {
                Failure::new("create tokens on a machine that was set up with `muster init` or `muster join`")
            })?;
            let new_token = block_on(self::create_token(&client, &directory, &spec))?;
            match context.output {
                Format::Json => jsonln!(new_token.to_json()),
                Format::Simple | Format::Extended => outln!("{}", new_token.join_command()),
            }
            Ok(())
        }
        TokenSubcommand::Ls => block_on(list_tokens(&client, context.output)),
        TokenSubcommand::Revoke { token } => block_on(revoke_token(&client, &token)),
    }
}

/// Parameters of a join token to create.
pub(in crate::cli) struct TokenSpec {
    /// Determines whether joining machines become store members.
    pub role: JoinRole,
    /// Number of machines that may join; `None` for unlimited.
    pub max_machines: Option<u32>,
    /// Time until the token expires, or `None` if it is valid until revoked.
    pub lifetime: Option<Duration>,
}

pub(in crate::cli) struct NewToken {
    text: String,
    id: String,
    record: JoinToken,
}

impl NewToken {
    /// Returns the shell command that joins a machine with this token. The command pipes the token from the shell's
    /// built-in `echo`, so the token does not appear in the process list.
    pub fn join_command(&self) -> String {
        format!("echo {} | muster join -", self.text)
    }

    pub fn to_json(&self) -> serde_json::Value {
        json!({ "token": self.text, "id": self.id, "until": self.record.expires_at, "machines": self.record.max_uses })
    }
}

/// Creates a join token and records it in the store. The token contains the fingerprint of the cluster's CA, with which
/// a joining machine verifies the cluster.
pub(in crate::cli) async fn create_token(
    client: &Client,
    directory: &EnrollmentDir,
    spec: &TokenSpec,
) -> Result<NewToken, Failure> {
    let authority = directory.read(EnrollmentFile::Authority)?.ok_or_else(|| {
        Failure::new("CA certificate not found: create tokens on a machine that was set up with `muster init` or `muster join`")
    })?;
    let authority = Fingerprint::first_in_pem(&authority)
        .ok_or_else(|| Failure::new("cannot parse the CA certificate"))?;
    let members = client.members().await?;
    let urls = members.iter().flat_map(|member| &member.client_urls);
    let mut addresses: Vec<TokenAddress> = urls.filter_map(|url| parse_token_address(url)).collect();
    addresses.truncate(MAX_TOKEN_ADDRESSES);
    let secret = JoinSecret::generate()?;
    let id = secret.hash();
    let text = ParsedJoinToken::new(addresses, authority, secret)?.reveal();
    let now = wall_time();
    let until = spec.lifetime.map(|lifetime| now.checked_add(lifetime)).transpose();
    let until = until.map_err(|_| Failure::usage("the token's TTL is too long"))?;
    let record = JoinToken {
        role: spec.role,
        max_uses: spec.max_machines,
        created_at: RecordTime::new(now),
        expires_at: until.map(RecordTime::new),
        revoked: false,
        uses: Vec::new(),
    };
    let value = Some(serde_json::to_string(&record)?);
    let ttl = spec.lifetime.map(|lifetime| lifetime.as_secs() + TOKEN_RETENTION_SECONDS);
    let options = PutOptions { value, ttl, prev_exist: Some(false), ..PutOptions::default() };
    client.put(&records::key(&id), &options).await?;
    Ok(NewToken { text, id, record })
}

/// Returns the host and port of a client URL, or `None` if it is not a valid https URL.
fn parse_token_address(url: &str) -> Option<TokenAddress> {
    let url = Url::parse(url).ok().filter(|url| url.scheme() == "https")?;
    TokenAddress::new(url.host_str()?, url.port_or_known_default()?).ok()
}

async fn list_tokens(client: &Client, format: Format) -> Result<(), Failure> {
    let tokens = load_tokens(client).await?;
    if format == Format::Json {
        let documents: Vec<_> =
            tokens.iter().map(|(id, token)| json!({ "id": id, "token": token })).collect();
        jsonln!(serde_json::to_string_pretty(&documents)?);
        return Ok(());
    }
    let now = wall_time();
    let row = |(id, token): &(String, JoinToken)| {
        let role = match token.role {
            JoinRole::Auto => "store (up to 3 members)",
            JoinRole::Store => "store",
            JoinRole::Helper => "no store",
        };
        let uses_left = token.remaining_uses().map_or("unlimited".into(), |uses_left| uses_left.to_string());
        let state = match token.expires_at {
            _ if token.revoked => "revoked".into(),
            None => "never".into(),
            Some(until) if until.age_seconds(now) > 0 => "expired".into(),
            Some(until) => table::format_duration(RecordTime::new(now).age_seconds(until.into())),
        };
        let users: Vec<String> = token.uses.iter().map(|user| user.hostname.clone()).collect();
        vec![id.get(..ID_PREFIX_LEN).unwrap_or(id).into(), role.into(), uses_left, state, users.join(",")]
    };
    let rows: Vec<_> = tokens.iter().map(row).collect();
    out!("{}", table::render(&["ID", "ROLE", "USES LEFT", "EXPIRES IN", "USED BY"], &rows));
    Ok(())
}

async fn revoke_token(client: &Client, text: &str) -> Result<(), Failure> {
    let id =
        text.parse::<ParsedJoinToken>().map_or_else(|_| text.to_lowercase(), |token| token.secret.hash());
    let tokens = load_tokens(client).await?;
    let found: Vec<&String> =
        tokens.iter().map(|(known, _)| known).filter(|known| known.starts_with(&id)).collect();
    let id = match found[..] {
        [one] if !id.is_empty() => one,
        [] => return Err(Failure::new("token not found: run `muster token ls` to list the tokens")),
        _ => return Err(Failure::new("several tokens match this prefix: use a longer ID")),
    };
    mark_token_revoked(client, &records::key(id)).await?;
    outln!("token {} revoked", id.get(..ID_PREFIX_LEN).unwrap_or(id));
    Ok(())
}

/// Revokes all join tokens. Called after a CA rotation, because existing tokens contain the old CA's fingerprint.
pub(in crate::cli) async fn revoke_all_tokens(client: &Client) -> Result<(), Failure> {
    for (id, token) in load_tokens(client).await? {
        if !token.revoked {
            mark_token_revoked(client, &records::key(&id)).await?;
        }
    }
    Ok(())
}

/// Marks a token as revoked instead of deleting it, so that a later join attempt gets a specific error.
async fn mark_token_revoked(client: &Client, key: &str) -> Result<(), Failure> {
    loop {
        let node = client.get(key, &GetOptions::linearizable()).await?.node;
        let mut token: JoinToken = serde_json::from_str(&node.value.unwrap_or_default())?;
        token.revoked = true;
        let value = Some(serde_json::to_string(&token)?);
        let options = PutOptions {
            value,
            ttl: Some(TOKEN_RETENTION_SECONDS),
            prev_index: Some(node.modified_index),
            ..PutOptions::default()
        };
        match client.put(key, &options).await {
            // A machine used the token concurrently; retry.
            Err(error) if error.is_compare_failed() => {}
            outcome => return outcome.map(drop).map_err(Failure::new),
        }
    }
}

/// Returns all tokens with their IDs. Skips unparsable records.
async fn load_tokens(client: &Client) -> Result<Vec<(String, JoinToken)>, Failure> {
    let files = read_tree(client, TOKENS_DIR).await?.files;
    let read = |key: &String, value: &str| {
        Some((
            key.strip_prefix(TOKENS_DIR)?.strip_prefix('/')?.to_string(),
            serde_json::from_str(value).ok()?,
        ))
    };
    Ok(files.iter().filter_map(|(key, file)| read(key, &file.value)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machine_limit_and_lifetime_are_parsed() {
        assert_eq!(parse_machine_limit("3").unwrap().0, Some(3));
        assert_eq!(parse_machine_limit("any").unwrap().0, None);
        assert_eq!(parse_lifetime("90m").unwrap().0, Some(Duration::from_secs(5400)));
        assert_eq!(parse_lifetime("never").unwrap().0, None);
        assert!(
            parse_machine_limit("0").is_err()
                && parse_machine_limit("1001").is_err()
                && parse_lifetime("0s").is_err()
        );
    }

    #[test]
    fn token_addresses_must_use_https() {
        assert_eq!(parse_token_address("https://[fd00::1]:2379").unwrap().to_string(), "[fd00::1]:2379");
        assert!(
            parse_token_address("http://10.0.0.1:2379").is_none()
                && parse_token_address("nonsense").is_none()
        );
    }
}
