//! TLS flags of `muster store`, named as in etcd.

use std::path::PathBuf;

use crate::config::{ClientCertAuth, ListenerTlsFragment, StoreFragment, parse_bool};

/// TLS with clients and between members.
#[derive(clap::Args, Debug)]
#[command(next_help_heading = "TLS")]
pub struct TlsArgs {
    /// Server certificate for https client URLs (PEM)
    #[arg(long, value_name = "FILE")]
    cert_file: Option<PathBuf>,

    /// Private key of --cert-file (PEM)
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,

    /// CA for verifying client certificates (PEM); if set, clients must present one
    #[arg(long, value_name = "FILE")]
    trusted_ca_file: Option<PathBuf>,

    /// Require a client certificate and use its common name as the user: true, false or optional
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "WHETHER")]
    client_cert_auth: Option<ClientCertAuth>,

    /// Revocation list for client certificates (PEM or DER)
    #[arg(long, value_name = "FILE")]
    client_crl_file: Option<PathBuf>,

    /// Host name that client certificates must match
    #[arg(long, value_name = "NAME")]
    client_cert_allowed_hostname: Option<String>,

    /// Use a generated self-signed certificate for client connections
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL", value_parser = parse_bool)]
    auto_tls: Option<bool>,

    /// Certificate for https peer URLs and for connections to other members (PEM)
    #[arg(long, value_name = "FILE")]
    peer_cert_file: Option<PathBuf>,

    /// Private key of --peer-cert-file (PEM)
    #[arg(long, value_name = "FILE")]
    peer_key_file: Option<PathBuf>,

    /// CA for verifying peer certificates (PEM)
    #[arg(long, value_name = "FILE")]
    peer_trusted_ca_file: Option<PathBuf>,

    /// Require a certificate from other members
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    peer_client_cert_auth: Option<ClientCertAuth>,

    /// Revocation list for peer certificates (PEM or DER)
    #[arg(long, value_name = "FILE")]
    peer_crl_file: Option<PathBuf>,

    /// Common name that peer certificates must have
    #[arg(long, value_name = "NAME")]
    peer_cert_allowed_cn: Option<String>,

    /// Host name that peer certificates must match
    #[arg(long, value_name = "NAME")]
    peer_cert_allowed_hostname: Option<String>,

    /// Use generated self-signed certificates for peer connections; peers are not authenticated
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL", value_parser = parse_bool)]
    peer_auto_tls: Option<bool>,

    /// Validity of self-signed certificates, in years [default: 1]
    #[arg(long, value_name = "YEARS")]
    self_signed_cert_validity: Option<u32>,

    /// TLS 1.2 and 1.3 cipher suites, by IANA name [default: all secure suites]
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    cipher_suites: Option<Vec<String>>,

    /// Minimum TLS version: TLS1.2 or TLS1.3 [default: TLS1.2]
    #[arg(long, value_name = "VERSION")]
    tls_min_version: Option<String>,

    /// Use plain HTTP for addresses without a scheme (ETCD_ADDR), even if certificates are configured
    #[arg(long)]
    insecure: bool,
}

impl TlsArgs {
    /// Overrides the TLS settings in `base` with the flags that were given.
    pub fn merge_over(self, base: StoreFragment) -> StoreFragment {
        let shared = ListenerTlsFragment {
            self_signed_cert_validity: self.self_signed_cert_validity,
            cipher_suites: self.cipher_suites,
            min_version: self.tls_min_version,
            ..ListenerTlsFragment::default()
        };
        let clients = ListenerTlsFragment {
            cert_file: self.cert_file,
            key_file: self.key_file,
            trusted_ca_file: self.trusted_ca_file,
            client_cert_auth: self.client_cert_auth,
            crl_file: self.client_crl_file,
            allowed_hostname: self.client_cert_allowed_hostname,
            auto_tls: self.auto_tls,
            ..shared.clone()
        };
        let peers = ListenerTlsFragment {
            cert_file: self.peer_cert_file,
            key_file: self.peer_key_file,
            trusted_ca_file: self.peer_trusted_ca_file,
            client_cert_auth: self.peer_client_cert_auth,
            crl_file: self.peer_crl_file,
            allowed_cn: self.peer_cert_allowed_cn,
            allowed_hostname: self.peer_cert_allowed_hostname,
            auto_tls: self.peer_auto_tls,
            ..shared
        };
        StoreFragment {
            tls: Some(clients.merge_over(base.tls.unwrap_or_default())),
            peer_tls: Some(peers.merge_over(base.peer_tls.unwrap_or_default())),
            insecure: self.insecure.then_some(true).or(base.insecure),
            ..base
        }
    }
}
