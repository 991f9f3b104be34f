//! Checks this machine's certificates and the permissions of its private keys.

use std::os::unix::fs::MetadataExt;

use jiff::Timestamp;

use muster_enrollment::{EnrollmentDir, EnrollmentFile, LocalCertificate};

use super::Finding;

const CERTIFICATE_CHECK_NAME: &str = "certificates";
const KEY_CHECK_NAME: &str = "keys";
const SECONDS_PER_DAY: i64 = 86_400;

/// Checks the expiry of this machine's certificates and the file permissions of its private keys.
pub(super) fn check_certificates_and_keys(now: Timestamp) -> Vec<Finding> {
    let Ok(directory) = EnrollmentDir::system() else { return Vec::new() };
    let installed = match LocalCertificate::load_all(&directory) {
        Ok(installed) => installed,
        Err(error) => {
            return vec![Finding::failed(CERTIFICATE_CHECK_NAME, error.to_string(), "muster cert renew")];
        }
    };
    let mut findings: Vec<Finding> = installed
        .iter()
        .filter_map(|installed| check_expiry(&directory, installed, now.as_second()))
        .collect();
    if let (true, Some(first)) =
        (findings.is_empty(), installed.iter().map(|installed| installed.certificate.not_after).min())
    {
        findings.push(Finding::ok(
            CERTIFICATE_CHECK_NAME,
            format!("valid for {} days", (first - now.as_second()) / SECONDS_PER_DAY),
        ));
    }
    findings.extend(check_key_permissions(&directory));
    findings
}

/// Reports a certificate that is not yet valid, or has less than a quarter of its lifetime left. The agent normally
/// renews a certificate after half of its lifetime.
fn check_expiry(directory: &EnrollmentDir, installed: &LocalCertificate, now: i64) -> Option<Finding> {
    let certificate = &installed.certificate;
    let path = directory.path(installed.file).display().to_string();
    let (remaining, lifetime) = (certificate.not_after - now, certificate.not_after - certificate.not_before);
    if now < certificate.not_before {
        let message = format!(
            "{path} is not valid yet because the clock of this machine or of the issuing machine is wrong"
        );
        return Some(Finding::failed(
            CERTIFICATE_CHECK_NAME,
            message,
            "set the clock (timedatectl), then muster cert renew",
        ));
    }
    match remaining {
        ..=0 => Some(Finding::failed(
            CERTIFICATE_CHECK_NAME,
            format!("{path} has expired"),
            "run `muster cert recover` on a store member, or `muster cert renew` on other machines",
        )),
        remaining if remaining < lifetime / 4 => {
            let message =
                format!("{path} expires in {} days and was not renewed", remaining / SECONDS_PER_DAY);
            Some(Finding::failed(
                CERTIFICATE_CHECK_NAME,
                message,
                "muster cert renew (run `journalctl -u muster-agent` to see why automatic renewal failed)",
            ))
        }
        _ => None,
    }
}

/// Reports private keys that are accessible to all users.
fn check_key_permissions(directory: &EnrollmentDir) -> Vec<Finding> {
    let files = EnrollmentFile::ALL
        .into_iter()
        .filter(|file| file.key_file() == *file && *file != EnrollmentFile::Config);
    let paths = files.map(|file| directory.path(file));
    let existing: Vec<_> =
        paths.filter_map(|path| Some((std::fs::metadata(&path).ok()?.mode(), path))).collect();
    let exposed: Vec<String> = existing
        .iter()
        .filter(|(mode, _)| mode & 0o007 != 0)
        .map(|(_, path)| path.display().to_string())
        .collect();
    match (existing.is_empty(), exposed.is_empty()) {
        (true, _) => Vec::new(),
        (false, true) => vec![Finding::ok(KEY_CHECK_NAME, "not world-readable")],
        (false, false) => {
            let files = exposed.join(" ");
            vec![Finding::failed(
                KEY_CHECK_NAME,
                format!("all users can access {files}"),
                format!("chmod o= {files}"),
            )]
        }
    }
}
