use std::net::IpAddr;

use jiff::{Timestamp, ToSpan};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use muster_base::ids::{AdmissionId, MachineId};

use super::*;
use crate::Certificate;

const NOON: &str = "2026-12-17T12:00:00Z";

fn at(text: &str) -> Timestamp {
    text.parse().unwrap()
}

fn machine() -> MachineId {
    "8cd4acaff41c4de68c0a81e5d0070daa".parse().unwrap()
}

fn store_subject(hostname: &str, addresses: &[&str]) -> CertificateSubject {
    let addresses = addresses.iter().map(|address| address.parse().unwrap()).collect();
    CertificateSubject::Store { id: machine(), hostname: hostname.into(), addresses }
}

/// Returns the common name, admission id, alternative names, `notBefore` and `notAfter`.
fn certificate_fields(pem: &str) -> (String, String, Vec<String>, i64, i64) {
    let der = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
    let (_, certificate) = X509Certificate::from_der(&der).unwrap();
    let subject = certificate.subject();
    let name = subject.iter_common_name().next().unwrap().as_str().unwrap().to_string();
    let unit = subject.iter_organizational_unit().next().map(|unit| unit.as_str().unwrap().to_string());
    let show = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) => name.to_string(),
        GeneralName::IPAddress(bytes) => match <[u8; 4]>::try_from(*bytes) {
            Ok(v4) => IpAddr::from(v4).to_string(),
            Err(_) => IpAddr::from(<[u8; 16]>::try_from(*bytes).unwrap()).to_string(),
        },
        other => panic!("{other:?}"),
    };
    let names = certificate.subject_alternative_name().unwrap();
    let names = names.map(|names| names.value.general_names.iter().map(show).collect()).unwrap_or_default();
    let validity = certificate.validity();
    (name, unit.unwrap_or_default(), names, validity.not_before.timestamp(), validity.not_after.timestamp())
}

fn issue_certificate(
    authority: &CertificateAuthority,
    subject: &CertificateSubject,
    requested: &[IpAddr],
) -> String {
    let request =
        SigningRequest::from_pem(&PrivateKey::generate().unwrap().signing_request(requested).unwrap())
            .unwrap();
    authority.sign(&request, subject, &AdmissionId::new(0xabc), at(NOON)).unwrap()
}

#[test]
fn ca_decides_the_certificate_names() {
    let authority = CertificateAuthority::create(at(NOON)).unwrap();
    let requested = ["10.0.0.9".parse().unwrap()];
    let (name, admission, names, from, until) = certificate_fields(&issue_certificate(
        &authority,
        &CertificateSubject::Machine(machine()),
        &requested,
    ));
    assert_eq!(name, format!("machine:{}", machine()));
    assert_eq!(admission, "0000000000000abc");
    assert_eq!(names, [format!("{}.machine.muster.internal", machine())]);
    assert_eq!(from, (at(NOON) - 5.minutes()).as_second());
    assert_eq!(until, (at(NOON) + (30 * 24).hours()).as_second());

    let subject = store_subject("m1", &["10.0.0.1", "fd00::1", "127.0.0.1", "::"]);
    let (name, _, names, ..) = certificate_fields(&issue_certificate(&authority, &subject, &requested));
    assert_eq!(name, format!("store:{}", machine()));
    assert_eq!(names, [STORE_DNS_NAME, "localhost", "m1", "127.0.0.1", "::1", "10.0.0.1", "fd00::1"]);

    assert_eq!(
        certificate_fields(&issue_certificate(&authority, &CertificateSubject::Root, &requested)).2,
        [""; 0]
    );
    assert_eq!(
        certificate_fields(&issue_certificate(
            &authority,
            &CertificateSubject::user("ada").unwrap(),
            &requested
        ))
        .0,
        "ada"
    );
}

#[test]
fn invalid_hostname_is_omitted() {
    let authority = CertificateAuthority::create(at(NOON)).unwrap();
    for hostname in ["", "a b", "-a", "a..b", "1.2.3.4", "ä", &"a".repeat(64), "localhost"] {
        let (_, _, names, ..) =
            certificate_fields(&issue_certificate(&authority, &store_subject(hostname, &[]), &[]));
        assert_eq!(names, [STORE_DNS_NAME, "localhost", "127.0.0.1", "::1"], "{hostname}");
    }
}

#[test]
fn first_ca_in_the_bundle_signs_with_its_matching_key() {
    let (old, new) =
        (CertificateAuthority::create(at(NOON)).unwrap(), CertificateAuthority::create(at(NOON)).unwrap());
    let keys = PrivateKey::all_from_pem(&format!("{}{}", old.key_pem(), new.key_pem())).unwrap();
    assert_eq!(keys.len(), 2);
    for (first, second) in [(&old, &new), (&new, &old)] {
        let both = format!("{}{}", first.pem(), second.pem());
        let read = CertificateAuthority::from_pem(&both, &keys).unwrap();
        assert_eq!((read.fingerprint(), read.pem()), (first.fingerprint(), first.pem()));
        let known = pair_cas_with_keys(&both, &keys[..1]).unwrap();
        assert_eq!(known.iter().filter(|(_, key)| key.is_some()).count(), 1);
        let leaf = issue_certificate(first, &CertificateSubject::Root, &[]);
        assert_eq!(issuer_fingerprint(&leaf, &both), Some(first.fingerprint()));
        assert_eq!(issuer_fingerprint(&leaf, second.pem()), None);
    }
    std::assert_matches!(
        CertificateAuthority::from_pem(new.pem(), &keys[..1]),
        Err(AuthorityError::NoKey(_))
    );
    std::assert_matches!(CertificateAuthority::from_pem("", &keys), Err(AuthorityError::Certificate));
    assert!(PrivateKey::all_from_pem("").unwrap().is_empty());
}

#[test]
fn certificates_from_previous_and_removed_cas_are_recognized() {
    let (old, new) =
        (CertificateAuthority::create(at(NOON)).unwrap(), CertificateAuthority::create(at(NOON)).unwrap());
    let trusted = |authorities: &[&CertificateAuthority]| {
        TrustedAuthorities::from_pem(&authorities.iter().map(|authority| authority.pem()).collect::<String>())
    };
    let presented = Certificate::from_pem(&issue_certificate(&old, &CertificateSubject::Root, &[])).unwrap();
    for (trusted, replaced, forgotten) in [
        (trusted(&[&old, &new]), false, false),
        (trusted(&[&new, &old]), true, false),
        (trusted(&[&new]), true, true),
        (trusted(&[]), false, false),
    ] {
        let found = (trusted.is_from_previous_ca(&presented), trusted.is_from_removed_ca(&presented));
        assert_eq!(found, (replaced, forgotten), "{trusted:?}");
    }
    let foreign = Certificate { issuer: Some("somebody".into()), ..presented };
    assert!(!trusted(&[&new]).is_from_removed_ca(&foreign), "an operator may trust others as well");
}

#[test]
fn certificates_are_limited_to_the_ca_validity_period() {
    let authority = CertificateAuthority::create(at(NOON)).unwrap();
    let request =
        SigningRequest::from_pem(&PrivateKey::generate().unwrap().signing_request(&[]).unwrap()).unwrap();
    let sign = |now| authority.sign(&request, &CertificateSubject::Root, &AdmissionId::new(1), now);
    let late = authority.not_after() - 24.hours();
    assert_eq!(certificate_fields(&sign(late).unwrap()).4, authority.not_after().as_second());
    std::assert_matches!(sign(authority.not_after()), Err(AuthorityError::Invalid { .. }));
    std::assert_matches!(sign(at("2026-01-01T00:00:00Z")), Err(AuthorityError::Invalid { .. }));
}

#[test]
fn renewal_with_the_same_key_gets_a_new_serial() {
    let authority = CertificateAuthority::create(at(NOON)).unwrap();
    let key = PrivateKey::from_pem(&PrivateKey::generate().unwrap().to_pem()).unwrap();
    let numbers: Vec<Vec<u8>> = (0..2)
        .map(|_| {
            let request = SigningRequest::from_pem(&key.signing_request(&[]).unwrap()).unwrap();
            let pem =
                authority.sign(&request, &CertificateSubject::Root, &AdmissionId::new(1), at(NOON)).unwrap();
            let der = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
            let (_, certificate) = X509Certificate::from_der(&der).unwrap();
            assert_eq!(*certificate.public_key().subject_public_key.data, *key.0.public_key_raw());
            certificate.raw_serial().to_vec()
        })
        .collect();
    assert_ne!(numbers[0], numbers[1]);
}

#[test]
fn reserved_and_invalid_names_are_rejected() {
    let long = "a".repeat(65);
    for name in ["", "root", "machine:x", "store:x", "a b", "a/b", "a\n", &long] {
        assert!(matches!(CertificateSubject::user(name), Err(AuthorityError::Name { .. })), "{name}");
    }
    let other: MachineId = "m1".parse().unwrap();
    assert!(
        CertificateSubject::Machine(other).common_name().is_err(),
        "a name that an operator made up is no machine's id"
    );
}

#[test]
fn subject_round_trips_through_the_common_name() {
    for subject in [
        CertificateSubject::Machine(machine()),
        store_subject("m1", &["10.0.0.1"]),
        CertificateSubject::Root,
        CertificateSubject::User("a".into()),
    ] {
        let name = subject.common_name().unwrap();
        let read =
            CertificateSubject::from_common_name(&name, "m1".into(), vec!["10.0.0.1".parse().unwrap()]);
        assert_eq!(read.unwrap(), subject, "{name}");
    }
    assert!(CertificateSubject::from_common_name("machine:a/b", String::new(), vec![]).is_err());
    assert!(CertificateSubject::from_common_name("other:a", String::new(), vec![]).is_err());
}

#[test]
fn invalid_signing_requests_are_rejected() {
    let good = PrivateKey::generate().unwrap().signing_request(&[]).unwrap();
    let changed = good.replacen("MI", "MJ", 1);
    for text in ["", "x", &changed, &format!("{good}{}", " ".repeat(9000))] {
        assert!(matches!(SigningRequest::from_pem(text), Err(AuthorityError::Request(_))), "{text}");
    }
    let foreign = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
    let foreign = rcgen::CertificateParams::default().serialize_request(&foreign).unwrap().pem().unwrap();
    std::assert_matches!(SigningRequest::from_pem(&foreign), Err(AuthorityError::KeyType));
}
