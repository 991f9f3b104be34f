//! The cluster's authority over the years: certificates are renewed, end and are brought back, and the authority itself is changed,
//! while a writer goes on over TLS and loses nothing.

use crate::common;

use std::collections::BTreeSet;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use common::enrolled::{Enrolled, admission, has_faketime, set_clock};
use jiff::Timestamp;
use muster::chain::format_error_chain;
use muster::client::{Client, GetOptions, PutOptions};
use muster::clock::wall_time;
use muster::enrollment::{CaRotation, EnrollmentDir, EnrollmentFile, LocalCertificate, renew, sign_locally};
use muster::ids::AdmissionId;
use muster::model::certificate::{
    self, ADMISSION_TTL_SECONDS, AdmissionRecord, HeldAuthorities, REASON_REMOVED, RevocationRecord,
    RotationStage,
};
use muster::model::{RecordTime, builtin_roles};
use muster::trust::authority::{CERTIFICATE_LIFETIME, CertificateSubject, PrivateKey, SigningRequest};
use tokio::task::JoinHandle;

/// In seconds.
const DAY: i64 = 24 * 60 * 60;

/// Between two writes.
const PACE: Duration = Duration::from_millis(5);

/// Puts one number after the other through a client of its own, as any program would that has a certificate.
struct Writer {
    stop: Arc<AtomicBool>,
    task: JoinHandle<(Vec<u64>, Vec<String>)>,
}

impl Writer {
    fn start(client: Client) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let ended = stop.clone();
        let task = tokio::spawn(async move {
            let (mut written, mut failed) = (Vec::new(), Vec::new());
            for number in 0.. {
                if ended.load(Ordering::Relaxed) {
                    break;
                }
                let options = PutOptions { value: Some(number.to_string()), ..PutOptions::default() };
                match client.put(&format!("/numbers/{number}"), &options).await {
                    Ok(_) => written.push(number),
                    Err(error) => failed.push(error.to_string()),
                }
                tokio::time::sleep(PACE).await;
            }
            (written, failed)
        });
        Self { stop, task }
    }

    /// Ends it: nothing may have failed, and everything that was acknowledged must be there.
    async fn check(self, client: &Client) {
        self.stop.store(true, Ordering::Relaxed);
        let (written, failed) = self.task.await.expect("it has not panicked");
        assert!(failed.is_empty(), "{} writes failed: {:?}", failed.len(), failed.first());
        assert!(written.len() > 20, "{written:?}");
        let options = GetOptions { recursive: true, ..GetOptions::linearizable() };
        let there = client.get("/numbers", &options).await.expect("the numbers").node.nodes;
        let there: BTreeSet<u64> =
            there.iter().filter_map(|node| node.value.as_ref()?.parse().ok()).collect();
        let lost: Vec<&u64> = written.iter().filter(|number| !there.contains(number)).collect();
        assert!(lost.is_empty(), "acknowledged and lost: {lost:?}");
    }
}

/// Goes on until the stage is another one, or the change is over; every agent hears of it in between.
async fn finish_stage(cluster: &Enrolled, rotation: &CaRotation, stage: RotationStage) {
    for _ in 0..10 {
        for machine in 0..cluster.machines.len() {
            cluster.follow(machine).await.expect("the agent follows");
        }
        let change = rotation.step(wall_time()).await.expect("a step");
        if change.is_none_or(|change| change.stage != stage || change.pending.is_empty()) {
            return;
        }
    }
    panic!("{stage:?} does not end");
}

async fn stage(rotation: &CaRotation) -> Option<RotationStage> {
    rotation.status(wall_time()).await.expect("the store answers").trusted.change.map(|change| change.stage)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_authority_is_changed_while_a_writer_goes_on_and_whoever_drives_it_may_crash_at_any_time() {
    let cluster = Enrolled::start(3, 0).await;
    let folder = |machine: usize| &cluster.machines[machine].folder;
    let old = &cluster.authority;
    let writer = Writer::start(cluster.client(1));
    let mut thief = watch_as_root(&cluster);

    // All certificates are renewed by the same authority, each for a new key: a copy of the old one is of no use for long.
    let key = || folder(0).read(EnrollmentFile::StoreKey).expect("a file").expect("a key");
    let before = key();
    for (number, machine) in cluster.machines.iter().enumerate() {
        for held in LocalCertificate::load_all(&machine.folder).expect("certificates") {
            // By the agent, and by somebody who cannot wait.
            let urls = cluster.urls();
            let renewed = || renew(&machine.folder, &held, &urls, "", &[], wall_time());
            let (one, other) = tokio::join!(renewed(), renewed());
            one.and(other).expect("a renewal");
        }
        cluster.follow(number).await.expect("the agent follows");
    }
    assert!(key() != before && key().matches("BEGIN").count() == 1);

    // A machine crashes for good that has made the new authority and told of it, before anybody has its key.
    cluster.rotation(0).begin(&[], wall_time()).await.expect("a beginning");
    let lost = cluster.rotation(0).status(wall_time()).await.expect("the store answers").authorities;
    folder(0).save_authority_keys([&PrivateKey::from_pem(&old.key_pem()).expect("a key")]).expect("a file");
    // Whoever goes on makes another one; and the next one goes on with that.
    for machine in [1, 2] {
        cluster.rotation(machine).begin(&[], wall_time()).await.expect("a beginning");
    }
    let known = cluster.rotation(2).status(wall_time()).await.expect("the store answers").authorities;
    assert_eq!((known.len(), &known[0]), (2, &lost[0]));
    assert_ne!(known[1], lost[1]);

    // A different machine drives each stage; the old key is there until nobody needs it.
    for (machine, at) in [(1, RotationStage::Trust), (2, RotationStage::Renew), (0, RotationStage::Forget)] {
        let rotation = cluster.rotation(machine);
        assert_eq!(stage(&rotation).await, Some(at));
        rotation.begin(&[], wall_time()).await.expect("it goes on");
        finish_stage(&cluster, &rotation, at).await;
        for machine in &cluster.machines {
            assert!(
                machine.folder.load_signing_ca().expect("a key").is_some(),
                "each member can sign at any time"
            );
        }
    }
    assert_eq!(stage(&cluster.rotation(0)).await, None);
    writer.check(&cluster.client(1)).await;

    for machine in &cluster.machines {
        let new = machine.folder.load_signing_ca().expect("a key").expect("an authority");
        assert_eq!(new.fingerprint().to_string(), known[1]);
        assert_eq!(machine.folder.authority_keys().expect("keys").len(), 1, "the old key is destroyed");
    }
    common::wait_for("the end of what was begun with the old authority", Duration::from_secs(20), || {
        thief.try_wait().expect("its state").is_some()
    });
    the_old_key_is_worth_nothing(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_was_off_while_the_authority_changed_hears_of_it_from_those_that_it_does_not_know() {
    let mut cluster = Enrolled::start(3, 0).await;
    // Its machine's agent goes on, and has other certificates for it.
    cluster.machines[2].node = None;
    let rotation = cluster.rotation(0);
    rotation.begin(&[], wall_time()).await.expect("a beginning");
    for at in [RotationStage::Trust, RotationStage::Renew, RotationStage::Forget] {
        finish_stage(&cluster, &rotation, at).await;
    }
    assert_eq!(stage(&rotation).await, None);
    let after = PutOptions { value: Some("after".into()), ..PutOptions::default() };
    cluster.client(0).put("/after", &after).await.expect("it is written");

    cluster.launch(None);
    let machine = &cluster.machines[2];
    let there =
        Client::new(&machine.folder.client_settings(vec![machine.url.clone()], Some(EnrollmentFile::Root)));
    let (there, began) = (there.expect("a client"), Instant::now());
    while let Err(error) = there.get("/after", &GetOptions::linearizable()).await {
        assert!(began.elapsed() < Duration::from_secs(30), "{error}");
        tokio::time::sleep(PACE).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn whoever_had_a_key_while_the_authority_changed_is_named() {
    let cluster = Enrolled::start(1, 0).await;
    let (rotation, client, urls) = (cluster.rotation(0), cluster.client(0), cluster.urls());
    rotation.begin(&[], wall_time()).await.expect("a beginning");
    // A member that may have got the new key is taken out.
    let barred = RevocationRecord {
        names: vec![builtin_roles::store_user_name(&"f".repeat(32).parse().expect("an id"))],
        hostname: "m9".into(),
        reason: REASON_REMOVED.into(),
        since: RecordTime::new(wall_time() + Duration::from_secs(1)),
    };
    let value = Some(serde_json::to_string(&barred).expect("a record"));
    let options = PutOptions { value, ..PutOptions::default() };
    client.put(&certificate::revocation_key(&AdmissionId::new(9)), &options).await.expect("it is written");
    finish_stage(&cluster, &rotation, RotationStage::Trust).await;

    // With the old one's key anybody can be root until it is forgotten, but gets no certificate of the new one, and not its key.
    let place = tempfile::tempdir().expect("a folder");
    let thief = EnrollmentDir::at(place.path());
    let trusted =
        cluster.machines[0].folder.read(EnrollmentFile::Authority).expect("a file").expect("a file");
    thief.write(EnrollmentFile::Authority, &trusted).expect("a file");
    let node = CertificateSubject::Store {
        id: cluster.machines[0].id.clone(),
        hostname: "thief".into(),
        addresses: vec![],
    };
    for admission in [admission(0), AdmissionId::new(7)] {
        for (file, subject) in
            [(EnrollmentFile::Root, &CertificateSubject::Root), (EnrollmentFile::Store, &node)]
        {
            let forged = forge(&cluster, &thief, (file, subject), &admission, wall_time());
            thief.write(file, &forged).expect("a file");
            let held =
                LocalCertificate::load_all(&thief).expect("a certificate").pop().expect("a certificate");
            let refused =
                renew(&thief, &held, &urls, "thief", &[], wall_time()).await.expect_err("it is forged");
            assert!(
                format_error_chain(&refused).contains("not issued by this cluster"),
                "{}",
                format_error_chain(&refused)
            );
        }
        let asked =
            Client::new(&thief.client_settings(urls.clone(), Some(EnrollmentFile::Store))).expect("a client");
        let refused = asked.authority_key().await.expect_err("it is forged");
        assert!(refused.to_string().contains("not issued by this cluster"), "{refused}");
        thief.remove(EnrollmentFile::Root).expect("it is there");
        thief.remove(EnrollmentFile::Store).expect("it is there");
    }

    finish_stage(&cluster, &rotation, RotationStage::Renew).await;
    finish_stage(&cluster, &rotation, RotationStage::Forget).await;
    assert_eq!(rotation.status(wall_time()).await.expect("the store answers").removed_members, ["m9"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_ends_with_the_certificate_that_it_was_begun_with() {
    const LEFT: Duration = Duration::from_secs(8);
    let cluster = Enrolled::start(1, 40).await;
    let folder = &cluster.machines[0].folder;
    let (began, made) = (Instant::now(), wall_time() - CERTIFICATE_LIFETIME + LEFT);
    folder
        .write(
            EnrollmentFile::Root,
            &forge(&cluster, folder, (EnrollmentFile::Root, &CertificateSubject::Root), &admission(0), made),
        )
        .expect("a file");
    let mut watch = watch_as_root(&cluster);
    common::wait_for("its end", 3 * LEFT, || watch.try_wait().expect("its state").is_some());
    assert!(began.elapsed() >= LEFT, "it was good until then");
}

/// A certificate from the authority that there was at the beginning, for the key in `folder`.
fn forge(
    cluster: &Enrolled,
    folder: &EnrollmentDir,
    (file, subject): (EnrollmentFile, &CertificateSubject),
    admission: &AdmissionId,
    made: Timestamp,
) -> String {
    let request =
        folder.load_or_create_key(file.key_file()).expect("a key").signing_request(&[]).expect("a request");
    let request = SigningRequest::from_pem(&request).expect("a request");
    cluster.authority.sign(&request, subject, admission, made).expect("a certificate")
}

/// Somebody who watches with a copy of root's certificate, and will get no other.
fn watch_as_root(cluster: &Enrolled) -> Child {
    let machine = &cluster.machines[0];
    let copy = machine.folder.path(EnrollmentFile::Root).with_extension("copy");
    std::fs::copy(machine.folder.path(EnrollmentFile::Root), &copy).expect("a copy");
    let mut watch = Command::new("curl");
    watch
        .args(["-sS", "--insecure", "--cert"])
        .arg(copy)
        .arg("--key")
        .arg(machine.folder.path(EnrollmentFile::RootKey));
    watch.arg(format!("{}v2/keys/nothing?wait=true", machine.url)).stdout(Stdio::piped());
    watch.spawn().expect("curl runs")
}

/// Whoever has the old authority's key can make certificates for anybody, and nobody takes them.
async fn the_old_key_is_worth_nothing(cluster: &Enrolled) {
    let folder = &cluster.machines[0].folder;
    let forged =
        forge(cluster, folder, (EnrollmentFile::Root, &CertificateSubject::Root), &admission(0), wall_time());
    let good = folder.read(EnrollmentFile::Root).expect("a file").expect("a file");
    folder.write(EnrollmentFile::Root, &forged).expect("a file");
    let refused = cluster.client(0).get("/numbers", &GetOptions::default()).await.expect_err("it is refused");
    assert!(refused.to_string().contains("does not trust the CA"), "{refused}");
    folder.write(EnrollmentFile::Root, &good).expect("a file");
    cluster.client(0).get("/numbers", &GetOptions::default()).await.expect("the good one is taken");
}

#[tokio::test(flavor = "multi_thread")]
async fn who_is_away_or_a_person_is_waited_for_unless_they_are_left_out() {
    let cluster = Enrolled::start(1, 0).await;
    let (client, now) = (cluster.client(0), RecordTime::new(wall_time()));
    let gone = "f".repeat(32);
    let holds = HeldAuthorities { signed_by: Some(vec!["the old one".into()]), ..HeldAuthorities::default() };
    let until = RecordTime::new(wall_time() + Duration::from_secs(DAY.unsigned_abs()));
    for (number, name, machine) in [(1, format!("machine:{gone}"), Some(&gone)), (2, "ann".into(), None)] {
        let machine = machine.map(|id| id.parse().expect("an id"));
        let names = vec![name];
        let admitted = AdmissionRecord {
            names,
            keys: None,
            machine,
            hostname: "m9".into(),
            since: now,
            until,
            holds: holds.clone(),
        };
        let value = Some(serde_json::to_string(&admitted).expect("a record"));
        let options = PutOptions { value, ttl: Some(ADMISSION_TTL_SECONDS), ..PutOptions::default() };
        let key = certificate::admission_record_key(&AdmissionId::new(number));
        client.put(&key, &options).await.expect("it is written");
    }
    let rotation = cluster.rotation(0);
    rotation.begin(&[], wall_time()).await.expect("a beginning");
    cluster.follow(0).await.expect("the agent follows");
    let change = rotation.step(wall_time()).await.expect("a step").expect("a change");
    assert!(change.to_string().ends_with("1 of 2; waiting for m9/ffffffff (unavailable)"), "{change}");

    let gone = builtin_roles::machine_user_name(&gone.parse().expect("an id"));
    rotation.begin(std::slice::from_ref(&gone), wall_time()).await.expect("it goes on");
    finish_stage(&cluster, &rotation, RotationStage::Trust).await;
    cluster.follow(0).await.expect("the agent follows");
    let change = rotation.step(wall_time()).await.expect("a step").expect("a change");
    assert!(change.to_string().ends_with("1 of 2; waiting for ann"), "{change}");
    rotation.begin(&["ann".into()], wall_time()).await.expect("it goes on");
    finish_stage(&cluster, &rotation, RotationStage::Renew).await;
    finish_stage(&cluster, &rotation, RotationStage::Forget).await;
    assert_eq!(stage(&rotation).await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_whose_certificates_have_all_ended_is_brought_back_from_its_members() {
    let mut cluster = Enrolled::start(3, 100).await;
    cluster.stop();
    // They ended ten days ago.
    cluster.sign_all(40);
    cluster.launch(None);
    for machine in &mut cluster.machines {
        machine.node.as_mut().expect("it runs").wait_until_said("expired or not yet valid");
    }
    let refused = cluster.client(0).get("/", &GetOptions::default()).await.expect_err("it is refused");
    assert!(refused.to_string().contains("has expired"), "{refused}");

    // As `muster cert recover` does it on two of them; the third has lost its key.
    for machine in &cluster.machines[..2] {
        let authority = machine.folder.load_signing_ca().expect("a key").expect("an authority");
        for held in LocalCertificate::load_all(&machine.folder).expect("certificates") {
            sign_locally(&machine.folder, &authority, &held, "", &[], wall_time())
                .await
                .expect("a certificate");
        }
    }
    let began = Instant::now();
    while cluster.client(0).get("/", &GetOptions::linearizable()).await.is_err() {
        assert!(began.elapsed() < Duration::from_secs(60), "two of three members do not find each other");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let third = &cluster.machines[2];
    third.folder.remove(EnrollmentFile::AuthorityKey).expect("it is removed");
    let urls = &cluster.urls()[..2];
    for held in LocalCertificate::load_all(&third.folder).expect("certificates") {
        renew(&third.folder, &held, urls, "", &[], wall_time()).await.expect("it is let in to renew");
    }
    cluster.follow(2).await.expect("it gets the key again");
    assert!(third.folder.load_signing_ca().expect("a key").is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn when_the_clock_has_passed_the_end_of_a_certificate_both_sides_say_so_and_it_can_be_renewed_for_a_while()
 {
    if !has_faketime() {
        return common::skip("there is no libfaketime");
    }
    let mut cluster = Enrolled::start(1, 1).await;
    let (folder, url) = (cluster.machines[0].folder.clone(), cluster.machines[0].url.clone());
    let path = |file| folder.path(file);

    // For a caller whose clock is a month ahead the node's certificate has ended.
    let mut late = Command::new(env!("CARGO_BIN_EXE_muster"));
    late.args(["kv", "ls", "/", "--endpoints", url.as_str(), "--cacert"])
        .arg(path(EnrollmentFile::Authority));
    set_clock(&mut late, "+31d");
    let said = late.output().expect("muster runs");
    let said = String::from_utf8_lossy(&said.stderr).into_owned();
    assert!(said.contains("the peer's certificate has expired"), "{said}");
    cluster.machines[0].node.as_mut().expect("it runs").wait_until_said("expired or not yet valid");

    // For a node whose clock is ahead that of the caller has: it is good for its renewal, and for nothing else.
    cluster.stop();
    cluster.launch(Some("+31d"));
    let held = LocalCertificate::load_all(&folder).expect("certificates");
    let root = held.iter().find(|held| held.file == EnrollmentFile::Root).expect("root's");
    let began = Instant::now();
    let refused = loop {
        match cluster.client(0).get("/", &GetOptions::default()).await {
            Err(error) if error.is_unavailable() && began.elapsed() < Duration::from_secs(30) => {}
            outcome => break outcome.expect_err("it has ended"),
        }
    };
    assert!(refused.is_denied(), "{refused}");
    let urls = [url];
    renew(&folder, root, &urls, "", &[], wall_time()).await.expect("it is renewed");
    let renewed = LocalCertificate::load_all(&folder)
        .expect("certificates")
        .into_iter()
        .find(|held| held.file == EnrollmentFile::Root);
    let renewed = renewed.expect("root's").certificate;
    assert!(renewed.not_after > root.certificate.not_after + 30 * DAY, "{renewed:?}");

    // When that time is over as well, it is refused, and its owner told what to do.
    cluster.stop();
    cluster.launch(Some("+100d"));
    folder.remove(EnrollmentFile::AuthorityKey).expect("it is removed");
    let machine = held.iter().find(|held| held.file == EnrollmentFile::Machine).expect("the machine's");
    let later = wall_time() + Duration::from_secs(100 * DAY.unsigned_abs());
    let began = Instant::now();
    let refused = loop {
        let refused =
            renew(&folder, machine, &urls, "", &[], later).await.expect_err("it has ended for good");
        if refused.to_string().contains("expired or not yet valid")
            || began.elapsed() > Duration::from_secs(30)
        {
            break refused.to_string();
        }
    };
    assert!(
        refused.contains("expired or not yet valid") && refused.contains("muster leave --force"),
        "{refused}"
    );
    cluster.machines[0].node.as_mut().expect("it runs").wait_until_said("has expired");
}
