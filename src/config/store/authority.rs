//! The `[store.authority]` table: files of the built-in CA on a node that signs certificates.

use std::path::PathBuf;

use crate::declare::declare_settings;

/// Path at which `muster init` and `muster join` write the CA certificates.
const CERT_FILE: &str = "/etc/muster/tls/ca.crt";

/// Path of the CA's private key on machines where systemd cannot store it as an encrypted credential.
const KEY_FILE: &str = "/etc/muster/tls/authority.key";

declare_settings! {
    /// Unvalidated `[store.authority]` settings.
    #[derive(Default)]
    AuthorityFragment {
        cert_file: Option<PathBuf> = "/etc/muster/tls/ca.crt", "All trusted CA certificates, PEM";
        key_file: Option<PathBuf> = "/etc/muster/tls/authority.key",
            "The key of one CA in `cert_file`, unless systemd has sealed it";
    }
}

/// PEM files of the built-in CA. A node on which they are missing cannot sign certificates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthorityFiles {
    /// All trusted CA certificates.
    pub cert_file: PathBuf,
    /// CA private key. A credential passed by systemd takes precedence.
    pub key_file: PathBuf,
}

impl From<AuthorityFragment> for AuthorityFiles {
    fn from(fragment: AuthorityFragment) -> Self {
        Self {
            cert_file: fragment.cert_file.unwrap_or_else(|| CERT_FILE.into()),
            key_file: fragment.key_file.unwrap_or_else(|| KEY_FILE.into()),
        }
    }
}
