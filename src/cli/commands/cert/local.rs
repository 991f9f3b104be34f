//! Manages this machine's certificates and, on a store member, its copy of the CA key.

use url::Url;

use muster_base::clock::wall_time;
use muster_enrollment::{EnrollmentDir, EnrollmentFile, LocalCertificate, renew, renew_with_local_ca};
use muster_setup::host::LocalMachine;
use muster_setup::require_root;

use crate::{Failure, block_on};

fn installed_certificates(directory: &EnrollmentDir) -> Result<Vec<LocalCertificate>, Failure> {
    let installed = LocalCertificate::load_all(directory)?;
    if installed.is_empty() {
        return Err(Failure::new("this machine has no certificates: run `muster join` to obtain them"));
    }
    Ok(installed)
}

fn print_renewed_certificate(directory: &EnrollmentDir, installed: &LocalCertificate) -> Result<(), Failure> {
    let name = installed.certificate.common_name.as_deref().unwrap_or_default();
    outln!("{name}: renewed {}", directory.path(installed.file).display());
    Ok(())
}

/// Renews all certificates through the store at `endpoints`.
pub(super) fn renew_all_certificates(endpoints: &[Url]) -> Result<(), Failure> {
    let (directory, host) = (EnrollmentDir::system()?, LocalMachine::detect()?);
    let installed = installed_certificates(&directory)?;
    block_on(async {
        for installed in &installed {
            let renewed =
                renew(&directory, installed, endpoints, &host.hostname, &host.addresses, wall_time());
            renewed.await?;
            print_renewed_certificate(&directory, installed)?;
        }
        Ok(())
    })
}

/// Signs all of this machine's certificates with the local copy of the CA key.
pub(super) fn sign_certificates_locally() -> Result<(), Failure> {
    require_root()?;
    let (directory, host) = (EnrollmentDir::system()?, LocalMachine::detect()?);
    let installed = installed_certificates(&directory)?;
    let authority = directory.load_signing_ca()?.ok_or_else(|| {
        Failure::new(
            "CA key not found on this machine: run this command on each store member. Once the store is available, \
             this machine renews its certificates automatically, up to 60 days after they expire. After that, run \
             `muster leave --force`, then `muster join`",
        )
    })?;
    for installed in &installed {
        let signed = renew_with_local_ca(
            &directory,
            &authority,
            installed,
            &host.hostname,
            &host.addresses,
            wall_time(),
        );
        block_on(async { signed.await.map_err(Failure::new) })?;
        print_renewed_certificate(&directory, installed)?;
    }
    Ok(())
}

/// Decrypts the CA key before the local store node starts. The node needs the key only to sign certificates.
///
/// Also signs new certificates for this machine if the node's certificate has expired. The agent cannot renew them in
/// that case: it waits for the node, and the node needs a valid certificate to rejoin the cluster.
pub(super) fn unseal_ca_key() -> Result<(), Failure> {
    let directory = EnrollmentDir::system()?;
    directory.unseal_keys_for_store().map_err(|error| {
        Failure::new(format!(
            "{error}. This node serves requests, but cannot sign certificates until the agent fetches the CA key from \
             another member"
        ))
    })?;
    let now = wall_time().as_second();
    let is_expired = |installed: &LocalCertificate| {
        installed.file == EnrollmentFile::Store && installed.certificate.is_expired(now)
    };
    if LocalCertificate::load_all(&directory)?.iter().any(is_expired) {
        sign_certificates_locally()
    } else {
        Ok(())
    }
}
