//! Creates, lists and revokes join tokens.

use std::time::Duration;

use serde_json::json;
use url::Url;

use muster_base::clock::wall_time;
use muster_client::{Client, PutOptions, Swap};
use muster_enrollment::{EnrollmentDir, EnrollmentFile};
use muster_model::RecordTime;
use muster_model::records::token::{
    self as records, JoinRole, JoinToken, TOKEN_RETENTION_SECONDS, TOKENS_DIR,
};
use muster_model::tree::VersionedValue;
use muster_trust::fingerprint::Fingerprint;
use muster_trust::token::{JoinSecret, MAX_TOKEN_ADDRESSES, ParsedJoinToken, TokenAddress};

use super::{SetupError, failed, usage};

/// Parameters of a join token to create.
pub struct TokenSpec {
    /// Determines whether joining machines become store members.
    pub role: JoinRole,
    /// Number of machines that may join; `None` for unlimited.
    pub max_machines: Option<u32>,
    /// Time until the token expires, or `None` if it is valid until revoked.
    pub lifetime: Option<Duration>,
}

pub struct NewToken {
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
pub async fn create_token(
    client: &Client,
    directory: &EnrollmentDir,
    spec: &TokenSpec,
) -> Result<NewToken, SetupError> {
    let authority = directory.read(EnrollmentFile::Authority)?.ok_or_else(|| {
        failed("CA certificate not found: create tokens on a machine that was set up with `muster init` or `muster join`")
    })?;
    let authority =
        Fingerprint::first_in_pem(&authority).ok_or_else(|| failed("cannot parse the CA certificate"))?;
    let members = client.members().await?;
    let urls = members.iter().flat_map(|member| &member.client_urls);
    let mut addresses: Vec<TokenAddress> = urls.filter_map(|url| parse_token_address(url)).collect();
    addresses.truncate(MAX_TOKEN_ADDRESSES);
    let secret = JoinSecret::generate()?;
    let id = secret.hash();
    let text = ParsedJoinToken::new(addresses, authority, secret)?.reveal();
    let now = wall_time();
    let until = spec.lifetime.map(|lifetime| now.checked_add(lifetime)).transpose();
    let until = until.map_err(|_| usage("the token's TTL is too long"))?;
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

/// Revokes a token, given in full or by a prefix of its ID. Returns its ID.
pub async fn revoke_token(client: &Client, text: &str) -> Result<String, SetupError> {
    let id =
        text.parse::<ParsedJoinToken>().map_or_else(|_| text.to_lowercase(), |token| token.secret.hash());
    let tokens = load_tokens(client).await?;
    let found: Vec<&String> =
        tokens.iter().map(|(known, _)| known).filter(|known| known.starts_with(&id)).collect();
    let id = match found[..] {
        [one] if !id.is_empty() => one,
        [] => return Err(failed("token not found: run `muster token ls` to list the tokens")),
        _ => return Err(failed("several tokens match this prefix: use a longer ID")),
    };
    mark_token_revoked(client, &records::key(id)).await?;
    Ok(id.clone())
}

/// Revokes all join tokens. Called after a CA rotation, because existing tokens contain the old CA's fingerprint.
pub async fn revoke_all_tokens(client: &Client) -> Result<(), SetupError> {
    for (id, token) in load_tokens(client).await? {
        if !token.revoked {
            mark_token_revoked(client, &records::key(&id)).await?;
        }
    }
    Ok(())
}

/// Marks a token as revoked instead of deleting it, so that a later join attempt gets a specific error.
async fn mark_token_revoked(client: &Client, key: &str) -> Result<(), SetupError> {
    let revoke = |file: Option<VersionedValue>| async move {
        let Some(file) = file else { return Ok((Swap::Keep, ())) };
        let token = JoinToken { revoked: true, ..serde_json::from_str(&file.value)? };
        Ok((Swap::Put { value: serde_json::to_string(&token)?, ttl: Some(TOKEN_RETENTION_SECONDS) }, ()))
    };
    client.compare_and_swap(key, revoke).await
}

/// Returns all tokens with their IDs. Skips unparsable records.
pub async fn load_tokens(client: &Client) -> Result<Vec<(String, JoinToken)>, SetupError> {
    let files = client.read_tree(TOKENS_DIR).await?.files;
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
    fn token_addresses_must_use_https() {
        assert_eq!(parse_token_address("https://[fd00::1]:2379").unwrap().to_string(), "[fd00::1]:2379");
        assert!(
            parse_token_address("http://10.0.0.1:2379").is_none()
                && parse_token_address("nonsense").is_none()
        );
    }
}
