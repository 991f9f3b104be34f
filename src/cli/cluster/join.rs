//! `muster join`.

use std::io::Read;
use std::time::{Duration, Instant};

use url::Url;

use super::host::expect_own_address;
use super::services::{STORE, Services};
use super::{Host, REMOVED, client, expect_root, is_removed, progress, urls, voting};
use crate::cli::{Context, Failure, block_on, install, machine_id};
use crate::client::ClientError;
use crate::clock::wall_time;
use crate::enrollment::{File, Folder, Joining, Role, Settings, expect_own, keep_up, unverified};
use crate::model::Moment;
use crate::model::certificate::{JoinAnswer, JoinRequest, Requests};
use crate::trust::authority::Key;
use crate::trust::fingerprint::Fingerprint;
use crate::trust::token::{Token, TokenError};

/// What stands for the token when it comes on standard input.
const INPUT: &str = "-";

/// How long it is waited for a cluster that does not answer, and for the end of this machine's own past: the presence of
/// a boot that is over lasts up to ten seconds.
const PATIENCE: Duration = Duration::from_secs(20);

/// Between two tries.
const PAUSE: Duration = Duration::from_secs(1);

/// Make this machine part of a cluster
///
/// Gets certificates from the cluster's own authority, writes /etc/muster/muster.toml and starts the units. The cluster is
/// known by the token: nothing secret is said before whoever answers has proved to be it. The first three machines become
/// members of the store.
///
/// When it fails, mend what it complains of and run it again with the same token: it goes on from there.
#[derive(clap::Args, Debug)]
pub struct Join {
    /// What `muster init` or `muster token create` has printed; `-` reads it from standard input, where no list of
    /// processes and no shell's history shows it
    #[arg(value_name = "TOKEN")]
    token: String,

    /// The address or name at which the others reach this machine [default: the one that it reaches others from]
    #[arg(long, value_name = "ADDRESS")]
    listen: Option<String>,
}

impl Join {
    pub fn run(self, _context: &Context) -> Result<(), Failure> {
        expect_root()?;
        let token = read(&self.token)?;
        let host = Host::here()?;
        let reached = host.reached(self.listen.as_deref())?;
        expect_own_address(&reached)?;
        install::offer_if_missing()?;
        machine_id::expect_unchanged()?;
        let folder = Folder::system().map_err(Failure::new)?;
        let configured = expect_own(&folder).map_err(Failure::new)?;
        block_on(async {
            let services = Services::connect().await?;
            let is_new = enrol(&folder, &host, &reached, &token).await?;
            if !is_new {
                catch_up(&folder, &token).await?;
            }
            let has_store = folder.read(File::Store).map_err(Failure::new)?.is_some();
            if is_new || !configured {
                configure(&folder, &host, &reached, &token, has_store).await?;
            }
            if has_store {
                services.start(STORE, is_new).await?;
                let endpoint = urls(&[Settings::endpoint(&reached)])?;
                let client = client(&folder.access(endpoint, Some(File::Root)))?;
                voting::settle(&client, &host.name).await?;
                let members = client.members().await.map_err(Failure::new)?;
                keep_up(&folder, &members).map_err(Failure::new)?;
            }
            services.start_helpers(is_new).await?;
            let part =
                if has_store { "a member of the store" } else { "a machine without a node of the store" };
            let how = if is_new {
                "has joined the cluster as"
            } else {
                "is in the cluster already, and the token was not used: it is"
            };
            outln!("{} {how} {part}", host.name);
            Ok(())
        })
    }
}

/// The token that was given, or comes on standard input.
fn read(given: &str) -> Result<Token, Failure> {
    let mut text = given.to_string();
    if given == INPUT {
        text.clear();
        // Longer than any token.
        let mut input = std::io::stdin().lock().take(1 << 16);
        let read = input.read_to_string(&mut text);
        read.map_err(|error| Failure::new(format!("cannot read the token from standard input: {error}")))?;
    }
    // A copied line may have more than the token.
    let word = text.split_whitespace().find(|word| word.starts_with("muster") && word.contains('_'));
    let word = word.unwrap_or(&text).parse();
    word.or_else(|error| text.parse().map_err(|_| error)).map_err(|error: TokenError| Failure::usage(error))
}

/// Gets this machine's certificates. False: it has them already.
async fn enrol(folder: &Folder, host: &Host, reached: &str, token: &Token) -> Result<bool, Failure> {
    let known = folder.read(File::Authority).map_err(Failure::new)?;
    // Else it is what an attempt has left that was given no certificate.
    let is_unused = folder.is_unused().map_err(Failure::new)?;
    if let Some(known) = known.filter(|_| !is_unused)
        && token.authority.find(&known).is_none()
    {
        return Err(Failure::new(format!(
            "this machine belongs to another cluster already ({} is there): muster leave takes it out of that one",
            folder.path(File::Authority).display()
        )));
    }
    // Written last, so nothing is missing when it is there.
    if folder.read(File::Machine).map_err(Failure::new)?.is_some() {
        progress!("this machine has its certificates already");
        return Ok(false);
    }
    let endpoints = verified(folder, token).await?;
    let answer = ask(folder, host, reached, token, &endpoints).await?;
    if let Some(store) = &answer.store {
        folder.write(File::Root, &store.root).map_err(Failure::new)?;
        folder.write(File::Store, &store.store).map_err(Failure::new)?;
        let key = client(&folder.access(endpoints, Some(File::Store)))?.authority_key().await;
        let key = key.map_err(|error| Failure::new(format!("no copy of the authority's key: {error}")))?;
        let keys = Key::read_all(&key).map_err(Failure::new)?;
        folder.keep_authority_keys(&keys).map_err(Failure::new)?;
    }
    folder.write(File::Authority, &answer.authority).map_err(Failure::new)?;
    folder.write(File::Machine, &answer.machine).map_err(Failure::new)?;
    progress!("this machine has its certificates");
    Ok(true)
}

/// Makes sure that the cluster still knows a machine which has joined before, and writes down the members that there are now.
async fn catch_up(folder: &Folder, token: &Token) -> Result<(), Failure> {
    let members = client(&folder.access(endpoints(token)?, Some(File::Machine)))?.members().await;
    if is_removed(&members) {
        return Err(Failure::new(REMOVED));
    }
    keep_up(folder, &members.map_err(Failure::new)?).map_err(Failure::new)?;
    Ok(())
}

/// The endpoints in the token.
fn endpoints(token: &Token) -> Result<Vec<Url>, Failure> {
    let texts: Vec<String> = token.addresses().iter().map(|address| format!("https://{address}")).collect();
    urls(&texts)
}

/// The endpoints in the token behind which somebody knows the authority in it, which is trusted from now on.
async fn verified(folder: &Folder, token: &Token) -> Result<Vec<Url>, Failure> {
    let all = endpoints(token)?;
    let until = Instant::now() + PATIENCE;
    let mut told = String::new();
    loop {
        let mut problems = Vec::new();
        for endpoint in &all {
            let asked = client(&unverified(vec![endpoint.clone()]))?.trusted_certificates().await;
            match asked {
                // The nodes have certificates of another one by now, or soon.
                Ok(certificates)
                    if Fingerprint::all(&certificates).iter().skip(1).any(|old| *old == token.authority) =>
                {
                    return Err(Failure::new(
                        "the cluster's authority changes, and the token is for the old one: make another token \
                         (muster token create)",
                    ));
                }
                Ok(certificates) => match token.authority.find(&certificates) {
                    Some(authority) => {
                        folder.write(File::Authority, &authority).map_err(Failure::new)?;
                        progress!("the cluster at {endpoint} is the one that the token is for");
                        return Ok(all);
                    }
                    None => {
                        return Err(Failure::new(format!(
                            "whoever answers at {endpoint} is not the cluster that the token is for (its authority is not \
                             {}): somebody may be in between, or the authority was changed since; nothing was told to them",
                            token.authority
                        )));
                    }
                },
                Err(error) => problems.push(error.to_string()),
            }
        }
        if Instant::now() >= until {
            return Err(Failure::new(format!(
                "the cluster does not answer: {}. Does muster-store run there, and is port 2379 open on the way (firewall, \
                 --listen of the machine that made the token)?",
                problems.join("; ")
            )));
        }
        let problems = problems.join("; ");
        if told != problems {
            progress!("waiting for the cluster, which does not answer yet ({problems})");
            told = problems;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Tells the secret and gets certificates for it.
async fn ask(
    folder: &Folder,
    host: &Host,
    reached: &str,
    token: &Token,
    endpoints: &[Url],
) -> Result<JoinAnswer, Failure> {
    let request = |file: File, addresses| {
        let key = folder.key(file).map_err(Failure::new)?;
        key.request(addresses).map_err(Failure::new)
    };
    let requests = Requests {
        machine: request(File::MachineKey, &[])?,
        store: request(File::StoreKey, &host.addresses)?,
        root: request(File::RootKey, &[])?,
    };
    let store = client(&folder.access(endpoints.to_vec(), None))?;
    let until = Instant::now() + PATIENCE;
    let mut told = false;
    loop {
        let asked = JoinRequest {
            secret: token.secret.reveal(),
            machine: host.id.clone(),
            hostname: host.name.clone(),
            time: Moment::new(wall_time()),
            peer_url: Settings::peer(reached),
            requests: requests.clone(),
        };
        match store.join(&asked).await {
            Ok(answer) => return Ok(answer),
            // It may be this machine's own past, which is over soon.
            Err(ClientError::Declined { status: 409, message }) if Instant::now() < until => {
                if !std::mem::replace(&mut told, true) {
                    progress!("waiting whether that is over: {message}");
                }
            }
            Err(error) if error.is_unavailable() && Instant::now() < until => {
                progress!("the cluster does not sign yet ({error})");
            }
            Err(error) => return Err(Failure::new(error)),
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Writes the configuration, with all members that there are now.
async fn configure(
    folder: &Folder,
    host: &Host,
    reached: &str,
    token: &Token,
    has_store: bool,
) -> Result<(), Failure> {
    let shown = if has_store { File::Root } else { File::Machine };
    let listed = client(&folder.access(endpoints(token)?, Some(shown)))?.members().await;
    let listed = listed.map_err(|error| Failure::new(format!("the members are not known: {error}")))?;
    let mut members: Vec<String> = listed.into_iter().flat_map(|member| member.client_urls).collect();
    let own = Settings::endpoint(reached);
    members.retain(|member| *member != own);
    let (role, endpoints) = if has_store {
        let (name, host) = (host.name.clone(), reached.into());
        let joining = Joining { name, host, members: members.clone(), follows: true };
        (Role::Member(joining), [vec![own], members].concat())
    } else {
        (Role::Helper, members)
    };
    Settings { role, endpoints }.write(folder).map_err(Failure::new)?;
    progress!("wrote {}", folder.path(File::Config).display());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trust::token::{Address, Secret};

    #[test]
    fn a_whole_line_may_be_copied_instead_of_the_token() {
        let addresses = vec![Address::new("10.0.0.1", 2379).unwrap()];
        let token = Token::new(addresses, Fingerprint([1; 32]), Secret::draw().unwrap()).unwrap();
        let word = token.reveal();
        for text in [word.clone(), format!("echo {word} | muster join -"), format!(" {word}\n")] {
            assert_eq!(read(&text).unwrap(), token, "{text}");
        }
        let (first, second) = word.split_at(50);
        assert_eq!(read(&format!("{first}\n{second}")).unwrap(), token, "a mail has broken it");
        assert_eq!(read("muster1_abc").unwrap_err().code, 64);
    }
}
