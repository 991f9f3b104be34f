//! `muster init`.

use std::time::{Duration, Instant};

use jiff::Timestamp;

use super::host::expect_own_address;
use super::services::{STORE, Services};
use super::{Host, client, expect_root, progress, urls};
use crate::cli::token::{self, Wish};
use crate::cli::{Context, Failure, Format, block_on, cert, install, machine_id};
use crate::client::{Client, ClientError, PutOptions};
use crate::clock::wall_time;
use crate::enrollment::{
    EnrollmentError, File, Folder, Founding, Held, Role, Settings, expect_own, is_closed,
};
use crate::ids::Admission;
use crate::model::certificate::{self, AUTHORITY, Admitted, Holding, Trusted};
use crate::model::seat::{SEATS, Seat, Seats};
use crate::model::token::Part;
use crate::model::{Moment, rights};
use crate::trust::authority::{Authority, Key, LIFETIME, SigningRequest, Subject, draw_admission};
use crate::trust::fingerprint::Fingerprint;

/// How long the store may take to answer once systemd says that it runs.
const ANSWER_LIMIT: Duration = Duration::from_secs(60);

/// Between two questions whether it does.
const PAUSE: Duration = Duration::from_millis(200);

/// For how many machines the first token is: with this one they are three, which go on without any one of them.
const FIRST_MACHINES: u32 = 2;

/// How long the first token lasts.
const FIRST_TOKEN: Duration = Duration::from_secs(60 * 60);

/// Make this machine the first of a new cluster
///
/// Makes the cluster's own authority for certificates, the store's first node and everything that this machine needs,
/// turns access control on, starts the units, and prints the line that the next two machines join with. Whoever has no
/// certificate may do nothing from then on.
///
/// When it fails, mend what it complains of and run it again: it goes on from there.
#[derive(clap::Args, Debug)]
pub struct Init {
    /// The address or name at which the others reach this machine [default: the one that it reaches others from]
    #[arg(long, value_name = "ADDRESS")]
    listen: Option<String>,
}

impl Init {
    pub fn run(self, context: &Context) -> Result<(), Failure> {
        expect_root()?;
        let host = Host::here()?;
        let reached = host.reached(self.listen.as_deref())?;
        expect_own_address(&reached)?;
        install::offer_if_missing()?;
        machine_id::expect_unchanged()?;
        let folder = Folder::system().map_err(Failure::new)?;
        if self.listen.is_some() {
            expect_same_address(&folder, &reached)?;
        }
        let changed = prepare(&folder, &host, &reached, wall_time())?;
        let output = context.output;
        block_on(async {
            let services = Services::connect().await?;
            services.start(STORE, changed).await?;
            // It listens here also before others may reach it.
            let endpoint = urls(&[Settings::endpoint("127.0.0.1")])?;
            let client = client(&folder.access(endpoint, Some(File::Root)))?;
            answers(&client).await?;
            protect(&client, &host).await?;
            record(&client, &folder, &host, &reached, wall_time()).await?;
            // Without --listen a machine with several addresses may have been set up for another one.
            if expect_same_address(&folder, &reached).is_ok() {
                readdress(&client, &reached).await?;
            }
            if is_closed(&folder).map_err(Failure::new)? {
                configure(&folder, &host, &reached, false)?;
                services.start(STORE, true).await?;
                answers(&client).await?;
            }
            services.start_helpers(changed).await?;
            let wish = Wish { part: Part::Auto, machines: Some(FIRST_MACHINES), lasts: Some(FIRST_TOKEN) };
            let made = token::create(&client, &folder, &wish).await?;
            match output {
                Format::Json => jsonln!(made.document()),
                Format::Simple | Format::Extended => {
                    let what = match changed {
                        true => "is the first machine of the cluster. On the next two",
                        false => "is in its cluster already. On other machines",
                    };
                    progress!("\n{} {what}, within an hour:\n", host.name);
                    outln!("{}", made.line());
                }
            }
            Ok(())
        })
    }
}

/// A machine that is set up keeps its address: certificates, the other machines and the store's list of members name it.
fn expect_same_address(folder: &Folder, reached: &str) -> Result<(), Failure> {
    let config = folder.read(File::Config).map_err(Failure::new)?;
    if config.is_none_or(|text| text.contains(&Settings::endpoint(reached))) {
        return Ok(());
    }
    Err(Failure::new(format!(
        "this machine is set up for another address than {reached} ({} names it): muster leave (with --force if it is the only one), \
         and then muster init --listen {reached}",
        folder.path(File::Config).display()
    )))
}

/// Writes everything that the units need and that is not there yet. True: something was.
fn prepare(folder: &Folder, host: &Host, reached: &str, now: Timestamp) -> Result<bool, Failure> {
    let failed = |error: EnrollmentError| Failure::new(error);
    let has_config = expect_own(folder).map_err(failed)?;
    if has_config && folder.read(File::Authority).map_err(failed)?.is_none() {
        return Err(Failure::new(format!(
            "{} is what is left of another cluster: muster leave --force cleans up",
            folder.path(File::Config).display()
        )));
    }
    let (authority, is_new) = authority(folder, now)?;
    if is_new {
        progress!("made the cluster's authority, SHA-256 {}", authority.fingerprint());
    }
    let held = Held::all(folder).map_err(failed)?;
    let known = held.iter().find_map(|held| held.certificate.unit.as_ref()?.parse::<Admission>().ok());
    let admission = match known {
        Some(admission) => admission,
        None => draw_admission().map_err(Failure::new)?,
    };
    let addresses = host.addresses.clone();
    let subjects = [
        (File::Store, Subject::Store { id: host.id.clone(), hostname: host.name.clone(), addresses }),
        (File::Root, Subject::Root),
        (File::Machine, Subject::Machine(host.id.clone())),
    ];
    let mut changed = false;
    for (file, subject) in subjects {
        let good = held.iter().find(|held| held.file == file);
        if good.is_some_and(|held| held.due(now, &host.addresses).is_none()) {
            continue;
        }
        let key = folder.key(file.key()).map_err(failed)?;
        let request =
            key.request(&[]).and_then(|request| SigningRequest::read(&request)).map_err(Failure::new)?;
        let signed = authority.sign(&request, &subject, &admission, now).map_err(Failure::new)?;
        folder.write(file, &signed).map_err(failed)?;
        changed = true;
    }
    if !has_config {
        configure(folder, host, reached, true)?;
        progress!("wrote {}", folder.path(File::Config).display());
        changed = true;
    }
    Ok(changed)
}

/// Writes the configuration: at first that of a store which nobody reaches but this machine.
fn configure(folder: &Folder, host: &Host, reached: &str, closed: bool) -> Result<(), Failure> {
    let authority = folder.read(File::Authority).map_err(Failure::new)?.unwrap_or_default();
    let token = Fingerprint::first(&authority).map(|known| known.to_string()).unwrap_or_default();
    let founding = Founding { name: host.name.clone(), host: reached.into(), token, closed };
    let endpoints = vec![Settings::endpoint(reached)];
    Settings { role: Role::First(founding), endpoints }.write(folder).map(drop).map_err(Failure::new)
}

/// The authority that lies here, or a new one. True: it is new.
fn authority(folder: &Folder, now: Timestamp) -> Result<(Authority, bool), Failure> {
    let read = |file| folder.read(file).map_err(Failure::new);
    // An attempt to join another cluster leaves its authority's certificate, if that has given none to this machine.
    let is_unused = folder.is_unused().map_err(Failure::new)?;
    let certificates = read(File::Authority)?.filter(|_| !is_unused);
    match (certificates, folder.authority().map_err(Failure::new)?) {
        (Some(_), Some(known)) => Ok((known, false)),
        (Some(_), None) => Err(Failure::new(format!(
            "this machine belongs to a cluster already ({} is there): muster leave takes it out of that one",
            folder.path(File::Authority).display()
        ))),
        // A key without its certificate is what a crash has left.
        (None, _) => {
            let new = Authority::create(now).map_err(Failure::new)?;
            let key = Key::read(&new.key_pem()).map_err(Failure::new)?;
            folder.keep_authority_keys([&key]).map_err(Failure::new)?;
            folder.write(File::Authority, new.pem()).map_err(Failure::new)?;
            Ok((new, true))
        }
    }
}

/// Waits until the store answers.
async fn answers(client: &Client) -> Result<(), Failure> {
    let until = Instant::now() + ANSWER_LIMIT;
    loop {
        match client.leader().await {
            Ok(_) => return Ok(()),
            Err(error) if Instant::now() >= until => {
                return Err(Failure::new(format!("the store runs and does not answer: {error}")));
            }
            Err(_) => tokio::time::sleep(PAUSE).await,
        }
    }
}

/// Turns access control on, with the roles that Muster needs. From then on whoever has no certificate and no password may
/// do nothing.
async fn protect(client: &Client, host: &Host) -> Result<(), Failure> {
    let make = async || {
        client.ensure_shared_roles().await?;
        // Access control would let guests do everything if they had no role by then.
        client.ensure_role(&rights::guest()).await?;
        client.ensure_user(rights::ROOT, &[rights::ROOT.into()]).await?;
        client.ensure_machine(&host.id).await?;
        client.ensure_store_node(&host.id).await?;
        match client.control_access(true).await {
            // It is on.
            Err(ClientError::Declined { status: 409, .. }) => Ok(()),
            other => other,
        }
    };
    make().await.map_err(|error| Failure::new(format!("access control cannot be turned on: {error}")))?;
    progress!("access control is on");
    Ok(())
}

/// Writes down whom the first certificates were given, and whom to trust.
async fn record(
    client: &Client,
    folder: &Folder,
    host: &Host,
    reached: &str,
    now: Timestamp,
) -> Result<(), Failure> {
    let held = Held::all(folder).map_err(Failure::new)?;
    let admission = held.iter().find_map(|held| held.certificate.unit.as_ref()?.parse::<Admission>().ok());
    let Some(admission) = admission else { return Ok(()) };
    let admitted = Admitted {
        names: held.iter().filter_map(|held| held.certificate.common_name.clone()).collect(),
        // The agent says that once it runs, and what they hold.
        keys: None,
        machine: Some(host.id.clone()),
        hostname: host.name.clone(),
        since: Moment::new(now),
        until: Moment::new(now + LIFETIME),
        holds: Holding::default(),
    };
    cert::keep(client, &certificate::admission(&admission), &admitted).await?;
    let seat = Seat { admission, peer_url: Settings::peer(reached) };
    create(client, SEATS, &Seats([(host.id.clone(), seat)].into())).await?;
    let certificates = folder.read(File::Authority).map_err(Failure::new)?.unwrap_or_default();
    let trusted = Trusted { certificates, since: Moment::new(now), change: None };
    // What is there may be a change of the authority that is under way.
    create(client, AUTHORITY, &trusted).await
}

/// A store that was here before may have told others that it is reached elsewhere: by default on this machine alone.
async fn readdress(client: &Client, reached: &str) -> Result<(), Failure> {
    let (members, url) = (client.members().await.map_err(Failure::new)?, Settings::peer(reached));
    let [own] = members.as_slice() else { return Ok(()) };
    if own.peer_urls == [url.as_str()] {
        return Ok(());
    }
    client.update_member(&own.id, std::slice::from_ref(&url)).await.map_err(Failure::new)?;
    progress!("other members reach the store at {url} now, not at {}", own.peer_urls.join(", "));
    Ok(())
}

/// Writes a record unless there is one.
async fn create(client: &Client, key: &str, value: &impl serde::Serialize) -> Result<(), Failure> {
    let value = Some(serde_json::to_string(value).map_err(Failure::new)?);
    let options = PutOptions { value, prev_exist: Some(false), ..PutOptions::default() };
    match client.put(key, &options).await {
        Err(error) if !error.is_exists() => Err(Failure::new(error)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host() -> Host {
        let id = "8cd4acaff41c4de68c0a81e5d0070daa".parse().unwrap();
        Host { id, name: "m1".into(), addresses: vec!["10.0.0.1".parse().unwrap()] }
    }

    #[test]
    fn whatever_is_there_is_kept_when_it_is_run_again() {
        let place = tempfile::tempdir().unwrap();
        let (folder, now) = (Folder::at(place.path()), "2026-12-17T12:00:00Z".parse().unwrap());
        assert!(prepare(&folder, &host(), "10.0.0.1", now).unwrap());
        let all = || File::ALL.map(|file| folder.read(file).unwrap());
        let before = all();
        assert_eq!(before.iter().filter(|text| text.is_none()).count(), 1, "only systemd seals a key");
        assert!(!prepare(&folder, &host(), "10.0.0.1", now).unwrap());
        assert_eq!(all(), before);
        // A crash between any two files.
        for file in [File::Machine, File::Root, File::Config] {
            folder.remove(file).unwrap();
            assert!(prepare(&folder, &host(), "10.0.0.1", now).unwrap(), "{file:?}");
        }
        let units: Vec<_> =
            Held::all(&folder).unwrap().into_iter().map(|held| held.certificate.unit).collect();
        assert!(units.len() == 3 && units.iter().all(|unit| *unit == units[0]), "{units:?}");
    }

    #[test]
    fn what_an_attempt_to_join_has_left_is_in_nobodys_way_and_what_a_cluster_has_left_is_named() {
        let place = tempfile::tempdir().unwrap();
        let (folder, now) = (Folder::at(place.path()), "2026-12-17T12:00:00Z".parse().unwrap());
        folder.write(File::Authority, Authority::create(now).unwrap().pem()).unwrap();
        folder.key(File::MachineKey).unwrap();
        assert!(prepare(&folder, &host(), "10.0.0.1", now).unwrap());
        assert_eq!(
            folder.authority().unwrap().unwrap().pem(),
            folder.read(File::Authority).unwrap().unwrap()
        );
        folder.remove(File::Authority).unwrap();
        let failure = prepare(&folder, &host(), "10.0.0.1", now).unwrap_err();
        assert!(failure.message.contains("muster leave --force"), "{}", failure.message);
    }

    #[test]
    fn a_machine_that_has_joined_a_cluster_founds_none() {
        let place = tempfile::tempdir().unwrap();
        let (folder, now) = (Folder::at(place.path()), "2026-12-17T12:00:00Z".parse().unwrap());
        prepare(&folder, &host(), "10.0.0.1", now).unwrap();
        folder.remove(File::AuthorityKey).unwrap();
        let failure = prepare(&folder, &host(), "10.0.0.1", now).unwrap_err();
        assert!(failure.message.contains("muster leave"), "{}", failure.message);
        let other = tempfile::tempdir().unwrap();
        let folder = Folder::at(other.path());
        folder.write(File::Config, "[store]\n").unwrap();
        let failure = prepare(&folder, &host(), "10.0.0.1", now).unwrap_err();
        assert!(failure.message.contains("muster.toml"), "{}", failure.message);
        assert_eq!(folder.read(File::Authority).unwrap(), None);
    }
}
