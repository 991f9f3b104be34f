//! Lets the commands of a workstation use its cluster with nothing but ssh.
//!
//! Requests go through the tunnel. What the operator's certificate cannot do goes through root's shell on a store member:
//! renewing that certificate, borrowing root's, and the procedures that need the key of the CA.

mod directory;

pub use directory::AccessDirectory;

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use nix::sys::memfd::{MFdFlags, memfd_create};
use url::Url;

use muster_base::clock::wall_time;
use muster_base::util::text::shell_word;
use muster_client::Client;
use muster_config::{ClientSettings, KeyPairFiles};
use muster_enrollment::EnrollmentDir;
use muster_model::builtin_roles::ROOT;
use muster_trust::Certificate;

use super::shell::RootShell;
use super::ssh::{RememberedMachine, SshDestination};
use super::tunnel::Tunnel;
use crate::certificates::{Credentials, UserCertificate, check_certificate_directory};
use crate::{Progress, SetupError, failed};

/// Interval at which a running command looks at the certificate, and at which a failed early renewal is repeated.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3600);

/// The time of this file is that of the last failed renewal.
const FAILED_RENEWAL_FILE: &str = "tls/renewal-failed";

/// Access that a command needs and that an operator may lack.
#[derive(Clone, Copy, Debug)]
pub enum RequiredAccess<'a> {
    Root,
    Read(&'a str),
    Write(&'a str),
}

pub struct ClusterAccess {
    directory: AccessDirectory,
    tunnel: Tunnel,
    /// The members' URLs, if a renewal has found them since the settings were read.
    renewed_endpoints: OnceLock<Vec<Url>>,
    /// Root's certificate and key, in files that exist only in this process's memory.
    root_files: OnceLock<[File; 2]>,
    /// Id of the machine that the command is about to remove.
    leaving_machine: OnceLock<String>,
    notice: Progress,
}

impl std::fmt::Debug for ClusterAccess {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_tuple("ClusterAccess").field(&self.directory).finish()
    }
}

impl ClusterAccess {
    /// Returns the access in `directory`, if `muster init HOST…` has written it for the cluster of `settings`. Unless
    /// `is_interactive` is false, as for completion, first logs in where that is needed and renews the certificate.
    pub fn open(
        directory: &AccessDirectory,
        settings: &ClientSettings,
        is_interactive: bool,
        notice: Progress,
    ) -> Result<Option<Arc<Self>>, SetupError> {
        let machines = directory.machines();
        if machines.is_empty() || settings.tls.trusted_ca_file != Some(directory.ca_file()) {
            return Ok(None);
        }
        let access = Arc::new(Self {
            tunnel: Tunnel::start(&directory.0, machines, &settings.endpoints, notice)?,
            directory: directory.clone(),
            renewed_endpoints: OnceLock::new(),
            root_files: OnceLock::new(),
            leaving_machine: OnceLock::new(),
            notice,
        });
        if !is_interactive {
            return Ok(Some(access));
        }
        if let Err(error) = access.tunnel.prepare() {
            notice(&format!("the cluster answers neither directly nor through ssh:{error}"));
        } else if access.is_own_identity(settings) {
            access.renew_if_due();
            let access = access.clone();
            std::thread::spawn(move || {
                loop {
                    std::thread::sleep(RENEWAL_INTERVAL);
                    access.renew_if_due();
                }
            });
        }
        Ok(Some(access))
    }

    /// Makes a request as later commands will. Returns whether it went through ssh.
    pub(super) fn try_new_access(
        directory: &AccessDirectory,
        endpoints: Vec<Url>,
        progress: Progress,
    ) -> Result<bool, SetupError> {
        let mut settings = EnrollmentDir::at(&directory.0).client_settings(endpoints, None);
        settings.tls.identity = Some(directory.identity());
        let access = Self::open(directory, &settings, true, progress)?
            .ok_or_else(|| failed("no machine is remembered"))?;
        let client = Client::new(&access.route(settings, false))?;
        access
            .tunnel
            .block_on(async move { client.members().await })
            .map_err(|error| failed(format!("the cluster runs, but this computer cannot use it: {error}")))?;
        Ok(access.jump_host().is_some())
    }

    /// Sends the connections of `settings` through the tunnel. `keeps_endpoints` says that a flag has chosen them.
    pub fn route(&self, settings: ClientSettings, keeps_endpoints: bool) -> ClientSettings {
        let renewed = self.renewed_endpoints.get().filter(|_| !keeps_endpoints).cloned();
        ClientSettings {
            endpoints: renewed.unwrap_or(settings.endpoints),
            proxy: Some(self.tunnel.proxy.clone()),
            ..settings
        }
    }

    /// Returns a machine through which ssh has carried a connection, unless the cluster has also answered directly.
    pub fn jump_host(&self) -> Option<SshDestination> {
        self.tunnel.jump_host()
    }

    pub fn directory(&self) -> &AccessDirectory {
        &self.directory
    }

    /// Returns whether `settings` act as this computer's user, and not with credentials that the user has chosen.
    pub fn is_own_identity(&self, settings: &ClientSettings) -> bool {
        settings.credentials.is_none() && settings.tls.identity == Some(self.directory.identity())
    }

    /// Returns whether the store denies the `required` access to the user of `settings`. Moves the endpoint that has
    /// answered to the front, so that the command does not wait for a dead one again.
    pub fn is_denied(
        &self,
        settings: &mut ClientSettings,
        required: RequiredAccess,
    ) -> Result<bool, SetupError> {
        let client = Client::new(settings)?;
        let asker = client.clone();
        let is_denied = match required {
            RequiredAccess::Root => {
                self.tunnel.block_on(async move { asker.users().await }).is_err_and(|error| error.is_denied())
            }
            RequiredAccess::Read(key) | RequiredAccess::Write(key) => {
                let key = format!("/{}", key.trim_start_matches('/'));
                let permissions =
                    self.tunnel.block_on(async move { asker.own_permissions(&key).await }).ok().flatten();
                permissions.is_some_and(|has| {
                    if matches!(required, RequiredAccess::Write(_)) { !has.write } else { !has.read }
                })
            }
        };
        settings.endpoints = client.endpoints_in_failover_order();
        Ok(is_denied)
    }

    /// Keeps the command from using the machine `id`, whose certificates and store member are about to stop working.
    pub fn avoid_machine(&self, id: &str, settings: &mut ClientSettings) {
        let _ = self.leaving_machine.set(id.into());
        let host = self
            .directory
            .machines()
            .into_iter()
            .find(|machine| machine.id == id)
            .and_then(|machine| machine.host);
        let bare = |host: &str| host.trim_matches(['[', ']']).to_string();
        let is_other = |url: &Url| url.host_str().map(bare) != host.as_deref().map(bare);
        if settings.endpoints.iter().any(is_other) {
            settings.endpoints.retain(is_other);
        }
    }

    /// Borrows the certificate of root from a store member. Its key reaches no disk, and no child process.
    pub fn root_identity(&self) -> Result<KeyPairFiles, SetupError> {
        if self.root_files.get().is_none() {
            let Credentials { cert, key, .. } = self.on_own_member(Credentials::of_root)?;
            let _ = self.root_files.set([memory_file(&cert)?, memory_file(&key)?]);
        }
        let files = self.root_files.get().expect("set above");
        let [cert, key] = files.each_ref().map(|file| format!("/proc/self/fd/{}", file.as_raw_fd()).into());
        Ok(KeyPairFiles { cert, key })
    }

    /// Like [`crate::certificates::issue_user_certificate`], with a member's key of the CA.
    pub fn issue_user_certificate(&self, name: &str, out: &Path) -> Result<UserCertificate, SetupError> {
        muster_trust::authority::CertificateSubject::user(name).map_err(crate::usage)?;
        check_certificate_directory(name, out)?;
        UserCertificate::write(&self.on_own_member(|member| Credentials::issue(member, name))?, name, out)
    }

    /// Runs `muster ARGUMENTS`, a rotation of the CA, on a member. Returns its output.
    pub fn rotate_ca(&self, arguments: &[String], progress: Progress) -> Result<String, SetupError> {
        let (member, name) = (self.on_own_member(|member| Ok(member.clone()))?, self.user_name()?);
        let line = Vec::from_iter(arguments.iter().map(|word| shell_word(word))).join(" ");
        let output = member.follow_muster(&format!("{line} --own-user={}", shell_word(&name)), |line| {
            progress(line);
            // The rotation waits until this computer has a certificate from the new CA.
            if line.contains("waiting for") && line.contains(&name) || line.starts_with(&name) {
                self.renew_on(&member, &name).unwrap_or_else(|error| (self.notice)(&error.to_string()));
            }
        })?;
        // Only now does the member stop handing out the old CA.
        self.renew_on(&member, &name)?;
        Ok(output)
    }

    /// Replaces this computer's certificate, also after its expiry or a rotation of the CA. Returns the user's name.
    pub fn renew(&self) -> Result<String, SetupError> {
        let name = self.user_name()?;
        self.on_member(|member| self.renew_on(member, &name))?;
        Ok(name)
    }

    /// Grants no role, and needs the user to exist: an administrator's decisions last, and a machine that has joined
    /// another cluster does not take this computer along.
    fn renew_on(&self, member: &RootShell, name: &str) -> Result<(), SetupError> {
        member.muster(&format!("user get -- {}", shell_word(name)), "")?;
        self.directory.write_credentials(&Credentials::issue(member, name)?)?;
        let _ = self.renewed_endpoints.set(self.directory.write_settings(member)?);
        Ok(())
    }

    fn renew_if_due(&self) {
        let marker = self.directory.0.join(FAILED_RENEWAL_FILE);
        let is_due = || {
            let (failed_at, rotation_seen_at) =
                (directory::modified_at(&marker), self.directory.rotation_seen_at());
            self.directory.certificate().is_some_and(|certificate| {
                is_renewal_due(&certificate, rotation_seen_at, failed_at, wall_time().as_second())
            })
        };
        if !is_due() {
            return;
        }
        // Of several commands at once, one renews and the others wait for it.
        let _lock = File::open(&self.directory.0).and_then(|directory| directory.lock().map(|()| directory));
        if is_due()
            && let Err(error) = self.renew()
        {
            (self.notice)(&format!("cannot renew {}: {error}", self.directory.identity().cert.display()));
            // Without the file, the next command only tries again.
            let _ = File::create(&marker);
        }
    }

    fn user_name(&self) -> Result<String, SetupError> {
        self.directory.certificate().and_then(|certificate| certificate.common_name).ok_or_else(|| {
            let file = self.directory.identity().cert;
            failed(format!("cannot read {}; run `muster init [USER@]MEMBER` for a new one", file.display()))
        })
    }

    /// Like [`Self::on_member`], for a member that has one of this computer's CAs.
    fn on_own_member<T>(&self, work: impl Fn(&RootShell) -> Result<T, SetupError>) -> Result<T, SetupError> {
        self.on_member(|member| {
            match self.directory.trusts_any(&member.run("cat /etc/muster/tls/ca.crt", io::empty())?) {
                true => work(member),
                false => {
                    Err(failed("it has another CA; if the cluster's was rotated, run `muster cert renew`"))
                }
            }
        })
    }

    /// Does `work` on the first remembered store member on which it succeeds. A removed member still has its keys, but its
    /// store has exited.
    fn on_member<T>(&self, work: impl Fn(&RootShell) -> Result<T, SetupError>) -> Result<T, SetupError> {
        let (mut tried, mut errors) = (Vec::from_iter(self.leaving_machine.get().cloned()), String::new());
        loop {
            let (RememberedMachine { id, destination, .. }, ssh) =
                self.tunnel.log_in(&tried).map_err(|error| {
                    let mut reasons = format!("{errors}{error}");
                    if reasons.is_empty() {
                        reasons += " it remembers no other member; run `muster init` with all machines";
                    }
                    failed(format!(
                        "no store member gives this computer the role {ROOT} through ssh and sudo:{reasons}"
                    ))
                })?;
            let check = format!(
                r#"[ "$(cat /etc/machine-id)" = {} ] && [ -e /etc/muster/tls/root.key ] && systemctl -q is-active muster-store || {{ echo "it is no running store member, or has been reinstalled" >&2; exit 1; }}"#,
                shell_word(&id)
            );
            let member = RootShell::open(Some(ssh), self.notice);
            match member.and_then(|member| member.run(&check, io::empty()).and_then(|_| work(&member))) {
                Ok(result) => return Ok(result),
                Err(error) => errors += &format!("\n  {destination}: {error}"),
            }
            tried.push(id);
        }
    }
}

/// A certificate is renewed at half of its lifetime, and during a rotation of the CA, since only a renewal after its end
/// drops the old CA. While the certificate is valid, a failure must not slow down every command.
fn is_renewal_due(
    certificate: &Certificate,
    rotation_seen_at: Option<i64>,
    failed_at: Option<i64>,
    now: i64,
) -> bool {
    let is_recent = |time: i64| now.abs_diff(time) < RENEWAL_INTERVAL.as_secs();
    let is_wanted = now >= certificate.not_before.midpoint(certificate.not_after)
        || rotation_seen_at.is_some_and(|time| !is_recent(time));
    now >= certificate.not_after || is_wanted && !failed_at.is_some_and(is_recent)
}

fn memory_file(text: &str) -> io::Result<File> {
    let mut file = File::from(memfd_create("muster", MFdFlags::MFD_CLOEXEC)?);
    file.write_all(text.as_bytes())?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use muster_trust::authority::CertificateAuthority;

    use super::*;

    #[test]
    fn a_failed_renewal_pauses_only_while_the_certificate_is_valid() {
        const DAY: i64 = 86_400;
        let authority = CertificateAuthority::create(wall_time()).unwrap();
        let certificate = Certificate {
            not_before: 0,
            not_after: 30 * DAY,
            ..Certificate::from_pem(authority.pem()).unwrap()
        };
        let is_due = |day: i64, failed_seconds_ago: Option<i64>| {
            is_renewal_due(&certificate, None, failed_seconds_ago.map(|ago| day * DAY - ago), day * DAY)
        };
        assert_eq!([14, 15, 180].map(|day| is_due(day, None)), [false, true, true]);
        assert_eq!([is_due(20, Some(60)), is_due(20, Some(3600)), is_due(30, Some(60))], [false, true, true]);
        // A rotation of the CA makes a young certificate due once an hour.
        assert_eq!(
            [60, 3600].map(|ago| is_renewal_due(&certificate, Some(DAY - ago), None, DAY)),
            [false, true]
        );
    }
}
