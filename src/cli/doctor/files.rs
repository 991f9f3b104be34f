//! Checks this machine's certificates and the permissions of its private keys.

use std::os::unix::fs::MetadataExt;

use jiff::Timestamp;

use super::Finding;
use crate::enrollment::{EnrollmentDir, EnrollmentFile, LocalCertificate};

const CERTIFICATES: &str = "certificates";
const KEYS: &str = "keys";
const SECONDS_PER_DAY: i64 = 86_400;

/// Checks the files written by `muster init` or `muster join`, if there are any.
pub(super) fn check(now: Timestamp) -> Vec<Finding> {
    let Ok(folder) = EnrollmentDir::system() else { return Vec::new() };
    let held = match LocalCertificate::all(&folder) {
        Ok(held) => held,
        Err(error) => return vec![Finding::failed(CERTIFICATES, error.to_string(), "muster cert renew")],
    };
    let mut found: Vec<Finding> =
        held.iter().filter_map(|held| check_expiry(&folder, held, now.as_second())).collect();
    if let (true, Some(first)) = (found.is_empty(), held.iter().map(|held| held.certificate.not_after).min())
    {
        found.push(Finding::ok(
            CERTIFICATES,
            format!("good for {} days", (first - now.as_second()) / SECONDS_PER_DAY),
        ));
    }
    found.extend(check_key_permissions(&folder));
    found
}

/// Reports a certificate that is not yet valid, or has less than a quarter of its lifetime left. Renewal is due at half.
fn check_expiry(folder: &EnrollmentDir, held: &LocalCertificate, now: i64) -> Option<Finding> {
    let certificate = &held.certificate;
    let path = folder.path(held.file).display().to_string();
    let (left, life) = (certificate.not_after - now, certificate.not_after - certificate.not_before);
    if now < certificate.not_before {
        let says =
            format!("{path} is not valid yet: this machine's clock, or that of whoever signed it, is wrong");
        return Some(Finding::failed(
            CERTIFICATES,
            says,
            "set the clock (timedatectl), then muster cert renew",
        ));
    }
    match left {
        ..=0 => Some(Finding::failed(
            CERTIFICATES,
            format!("{path} has expired"),
            "muster cert recover on a member of the store, muster cert renew elsewhere",
        )),
        left if left < life / 4 => {
            let says = format!("{path} ends in {} days and was not renewed", left / SECONDS_PER_DAY);
            Some(Finding::failed(
                CERTIFICATES,
                says,
                "muster cert renew (journalctl -u muster-agent says why it did not happen)",
            ))
        }
        _ => None,
    }
}

/// Reports private keys that are accessible to all users.
fn check_key_permissions(folder: &EnrollmentDir) -> Vec<Finding> {
    let files =
        EnrollmentFile::ALL.into_iter().filter(|file| file.key() == *file && *file != EnrollmentFile::Config);
    let paths = files.map(|file| folder.path(file));
    let there: Vec<_> =
        paths.filter_map(|path| Some((std::fs::metadata(&path).ok()?.mode(), path))).collect();
    let open: Vec<String> = there
        .iter()
        .filter(|(mode, _)| mode & 0o007 != 0)
        .map(|(_, path)| path.display().to_string())
        .collect();
    match (there.is_empty(), open.is_empty()) {
        (true, _) => Vec::new(),
        (false, true) => vec![Finding::ok(KEYS, "nobody else may read them")],
        (false, false) => {
            let files = open.join(" ");
            vec![Finding::failed(KEYS, format!("everybody may read {files}"), format!("chmod o= {files}"))]
        }
    }
}
