//! Keeps aws-lc's random number generator out of a client's handshake.
//!
//! At its first use in a process, that generator measures the processor's jitter, which takes longer than the rest of a
//! command. No cargo feature turns that off. A client needs random numbers for its hello, its key share and its ECDSA
//! signature; the replacements here take them from the kernel. Other key types and groups still use aws-lc.

use std::sync::Arc;

use ml_kem::{Decapsulate, DecapsulationKey, KeyExport, MlKem768, Seed};
use tokio_rustls::rustls::crypto::{
    ActiveKeyExchange, CompletedKeyExchange, CryptoProvider, GetRandomFailed, KeyProvider, SecureRandom,
    SharedSecret, SupportedKxGroup, aws_lc_rs, ring,
};
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::sign::SigningKey;
use tokio_rustls::rustls::{Error, NamedGroup, PeerMisbehaved, ProtocolVersion};

use muster_base::util::random;

const X25519_SHARE_BYTES: usize = 32;

pub(super) fn install(provider: &mut CryptoProvider) {
    provider.secure_random = &KernelRandom;
    provider.key_provider = &RingEcdsaKeys;
    for group in provider.kx_groups.iter_mut().filter(|group| group.name() == HybridGroup.name()) {
        *group = &HybridGroup;
    }
    // A client also sends a key share for the first classical group. That of X25519 is part of the hybrid one.
    provider.kx_groups.sort_by_key(|group| ![HybridGroup.name(), NamedGroup::X25519].contains(&group.name()));
}

#[derive(Debug)]
struct KernelRandom;

impl SecureRandom for KernelRandom {
    fn fill(&self, buffer: &mut [u8]) -> Result<(), GetRandomFailed> {
        random::fill(buffer).map_err(|_| GetRandomFailed)
    }
}

/// Signs with ring if it can load the key as ECDSA, and otherwise with aws-lc.
#[derive(Debug)]
struct RingEcdsaKeys;

impl KeyProvider for RingEcdsaKeys {
    fn load_private_key(&self, key: PrivateKeyDer<'static>) -> Result<Arc<dyn SigningKey>, Error> {
        ring::sign::any_ecdsa_type(&key).or_else(|_| aws_lc_rs::sign::any_supported_type(&key))
    }
}

/// X25519MLKEM768 (draft-ietf-tls-ecdhe-mlkem). In the key shares and in the secret, the ML-KEM part comes first.
#[derive(Debug)]
struct HybridGroup;

impl SupportedKxGroup for HybridGroup {
    fn name(&self) -> NamedGroup {
        NamedGroup::X25519MLKEM768
    }

    fn usable_for_version(&self, version: ProtocolVersion) -> bool {
        aws_lc_rs::kx_group::X25519MLKEM768.usable_for_version(version)
    }

    /// Begins the client's side.
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let mut seed = Seed::default();
        KernelRandom.fill(&mut seed)?;
        let (ml_kem, x25519) = (DecapsulationKey::from_seed(seed), ring::kx_group::X25519.start()?);
        let share = [ml_kem.encapsulation_key().to_bytes().as_slice(), x25519.pub_key()].concat();
        Ok(Box::new(ClientExchange { ml_kem, x25519, share }))
    }

    /// Performs the server's side.
    fn start_and_complete(&self, client_share: &[u8]) -> Result<CompletedKeyExchange, Error> {
        aws_lc_rs::kx_group::X25519MLKEM768.start_and_complete(client_share)
    }
}

struct ClientExchange {
    ml_kem: DecapsulationKey<MlKem768>,
    x25519: Box<dyn ActiveKeyExchange>,
    share: Vec<u8>,
}

impl ActiveKeyExchange for ClientExchange {
    fn group(&self) -> NamedGroup {
        HybridGroup.name()
    }

    fn pub_key(&self) -> &[u8] {
        &self.share
    }

    fn complete(self: Box<Self>, server_share: &[u8]) -> Result<SharedSecret, Error> {
        let invalid = || Error::from(PeerMisbehaved::InvalidKeyShare);
        let (ciphertext, x25519_share) =
            server_share.split_last_chunk::<X25519_SHARE_BYTES>().ok_or_else(invalid)?;
        let ml_kem_secret = self.ml_kem.decapsulate(ciphertext.try_into().map_err(|_| invalid())?);
        let x25519_secret = self.x25519.complete(x25519_share)?;
        Ok([ml_kem_secret.as_slice(), x25519_secret.secret_bytes()].concat().into())
    }

    /// Offers X25519 alone too, which saves a round trip with a server that lacks ML-KEM.
    fn hybrid_component(&self) -> Option<(NamedGroup, &[u8])> {
        Some((self.x25519.group(), self.x25519.pub_key()))
    }

    fn complete_hybrid_component(self: Box<Self>, server_share: &[u8]) -> Result<SharedSecret, Error> {
        self.x25519.complete(server_share)
    }
}

#[cfg(test)]
mod tests {
    use super::aws_lc_rs::kx_group::{X25519, X25519MLKEM768};
    use super::*;
    use tokio_rustls::rustls::client::{KeyShareSelection, KeyShareSelector, PostQuantumAndClassical};

    fn start_client() -> Box<dyn ActiveKeyExchange> {
        crate::tls::provider().kx_groups[0].start().unwrap()
    }

    #[test]
    fn a_hello_needs_no_other_key_exchange() {
        let groups = &crate::tls::provider().kx_groups;
        let selected = PostQuantumAndClassical.select_key_shares(None, groups);
        assert_eq!(selected, KeyShareSelection::new().with(0).with(1));
        assert_eq!(groups[1].name(), start_client().hybrid_component().unwrap().0);
    }

    #[test]
    fn the_client_agrees_with_the_librarys_hybrid_server() {
        let client = start_client();
        assert_eq!(client.group(), NamedGroup::X25519MLKEM768);
        let server = X25519MLKEM768.start_and_complete(client.pub_key()).unwrap();
        assert_eq!(client.complete(&server.pub_key).unwrap().secret_bytes(), server.secret.secret_bytes());
    }

    #[test]
    fn the_client_agrees_with_a_server_that_selects_x25519() {
        let client = start_client();
        let server = X25519.start_and_complete(client.hybrid_component().unwrap().1).unwrap();
        let secret = client.complete_hybrid_component(&server.pub_key).unwrap();
        assert_eq!(secret.secret_bytes(), server.secret.secret_bytes());
    }

    #[test]
    fn both_parts_of_the_key_share_are_new_each_time() {
        let shares = [start_client(), start_client()];
        let [one, other] = shares.each_ref().map(|it| it.pub_key().split_last_chunk::<32>().unwrap());
        assert!(one.0 != other.0 && one.1 != other.1);
    }

    #[test]
    fn a_server_share_of_another_length_is_refused() {
        for length in [0, 31, 32, 1119, 1121] {
            assert!(start_client().complete(&vec![9; length]).is_err(), "{length}");
        }
    }

    #[test]
    fn a_key_that_ring_lacks_is_loaded_too() {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P521_SHA512).unwrap();
        RingEcdsaKeys.load_private_key(key.serialize_der().try_into().unwrap()).unwrap();
    }
}
