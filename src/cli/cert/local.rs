//! Manages this machine's certificates and, on a store member, its copy of the CA key.

use url::Url;

use crate::cli::cluster::{LocalMachine, require_root};
use crate::cli::{Failure, block_on};
use crate::client::Client;
use crate::clock::wall_time;
use crate::enrollment::{
    EnrollmentDir, EnrollmentFile, LocalCertificate, fetch_ca_keys, fingerprint_strings, renew, sign_locally,
};
use crate::model::certificate::HeldAuthorities;

fn installed_certificates(folder: &EnrollmentDir) -> Result<Vec<LocalCertificate>, Failure> {
    let held = LocalCertificate::all(folder).map_err(Failure::new)?;
    if held.is_empty() {
        return Err(Failure::new("this machine has no certificates: muster join gets them"));
    }
    Ok(held)
}

fn print_renewed(folder: &EnrollmentDir, held: &LocalCertificate) -> Result<(), Failure> {
    let name = held.certificate.common_name.as_deref().unwrap_or_default();
    outln!("{name}: {} is new", folder.path(held.file).display());
    Ok(())
}

/// Renews all certificates through the store at `endpoints`.
pub(super) fn renew_all(endpoints: &[Url]) -> Result<(), Failure> {
    let (folder, host) = (EnrollmentDir::system().map_err(Failure::new)?, LocalMachine::detect()?);
    let held = installed_certificates(&folder)?;
    block_on(async {
        for held in &held {
            let renewed = renew(&folder, held, endpoints, &host.name, &host.addresses, wall_time());
            renewed.await.map_err(Failure::new)?;
            print_renewed(&folder, held)?;
        }
        Ok(())
    })
}

/// Signs all of this machine's certificates with the local copy of the CA key.
pub(super) fn recover() -> Result<(), Failure> {
    require_root()?;
    let (folder, host) = (EnrollmentDir::system().map_err(Failure::new)?, LocalMachine::detect()?);
    let held = installed_certificates(&folder)?;
    let authority = folder.authority().map_err(Failure::new)?.ok_or_else(|| {
        Failure::new(
            "the authority's key is not here: run this on each member of the store. This machine renews its certificates by \
             itself once they serve, up to 60 days after their end; later: muster leave --force, and muster join",
        )
    })?;
    for held in &held {
        let signed = sign_locally(&folder, &authority, held, &host.name, &host.addresses, wall_time());
        block_on(async { signed.await.map_err(Failure::new) })?;
        print_renewed(&folder, held)?;
    }
    Ok(())
}

/// Passes the CA key to the store node before it starts. The node also serves without the key.
///
/// If the node's certificate expired while the machine was off, signs new certificates locally. The agent could not
/// renew them: it waits for the node, which the other members would reject.
pub(super) fn unseal() -> Result<(), Failure> {
    let folder = EnrollmentDir::system().map_err(Failure::new)?;
    folder.unseal_keys_for_store().map_err(|error| {
        Failure::new(format!(
            "{error}. This node serves, and signs no certificates until the agent has got the key from another member"
        ))
    })?;
    let now = wall_time().as_second();
    let is_over =
        |held: &LocalCertificate| held.file == EnrollmentFile::Store && held.certificate.is_expired(now);
    if LocalCertificate::all(&folder).map_err(Failure::new)?.iter().any(is_over) { recover() } else { Ok(()) }
}

/// Fetches the CA keys that this store member lacks, and reports the keys it holds to the store.
pub(super) async fn sync_ca_keys(client: &Client) -> Result<(), Failure> {
    require_root()?;
    let folder = EnrollmentDir::system().map_err(Failure::new)?;
    let _alone = folder.lock_keys().map_err(Failure::new)?;
    let trusted = client.trusted_certificates().await.map_err(Failure::new)?;
    let members = client.members().await.map_err(Failure::new)?;
    let (here, missing) = fetch_ca_keys(&folder, &trusted, &members).await.map_err(Failure::new)?;
    let holds = HeldAuthorities { keys: Some(fingerprint_strings(&here)), ..HeldAuthorities::default() };
    let node = Client::new(&folder.client_settings(client.endpoints(), Some(EnrollmentFile::Store)))
        .map_err(Failure::new)?;
    node.report_authorities(&holds).await.map_err(Failure::new)?;
    missing.map_or(Ok(()), |error| Err(Failure::new(error)))
}
