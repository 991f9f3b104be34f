//! Certificate renewal, expiry and recovery, and CA rotation under continuous writes over TLS.

use std::collections::BTreeSet;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use jiff::Timestamp;
use tokio::task::JoinHandle;

use muster_base::clock::wall_time;
use muster_base::ids::AdmissionId;
use muster_base::util::error_chain::format_error_chain;
use muster_client::{Client, GetOptions, PutOptions};
use muster_enrollment::{
    CaRotation, EnrollmentDir, EnrollmentFile, LocalCertificate, renew, renew_with_local_ca,
};
use muster_model::records::certificate::{
    self, ADMISSION_TTL_SECONDS, AdmissionRecord, CaFingerprints, REVOCATION_REASON_REMOVED,
    RevocationRecord, RotationStage,
};
use muster_model::{RecordTime, builtin_roles};
use muster_trust::authority::{CERTIFICATE_LIFETIME, CertificateSubject, PrivateKey, SigningRequest};

use crate::common;
use common::TIMEOUT;
use common::enrolled::{EnrolledCluster, admission, has_faketime, set_clock};

const DAY_SECONDS: i64 = 24 * 60 * 60;

const WRITE_INTERVAL: Duration = Duration::from_millis(5);

/// A task that writes consecutive numbers through its own TLS client.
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
                tokio::time::sleep(WRITE_INTERVAL).await;
            }
            (written, failed)
        });
        Self { stop, task }
    }

    /// Stops the writer and asserts that no write failed and no acknowledged write is lost.
    async fn stop_and_verify(self, client: &Client) {
        self.stop.store(true, Ordering::Relaxed);
        let (written, failed) = self.task.await.expect("it has not panicked");
        assert!(failed.is_empty(), "{} writes failed: {:?}", failed.len(), failed.first());
        assert!(!written.is_empty());
        let options = GetOptions { recursive: true, ..GetOptions::linearizable() };
        let there = client.get("/numbers", &options).await.expect("the numbers").node.nodes;
        let there: BTreeSet<u64> =
            there.iter().filter_map(|node| node.value.as_ref()?.parse().ok()).collect();
        let lost: Vec<&u64> = written.iter().filter(|number| !there.contains(number)).collect();
        assert!(lost.is_empty(), "acknowledged and lost: {lost:?}");
    }
}

/// Steps the rotation until `stage` is complete, letting every agent catch up between steps.
async fn finish_stage(cluster: &EnrolledCluster, rotation: &CaRotation, stage: RotationStage) {
    for _ in 0..10 {
        for machine in 0..cluster.machines.len() {
            cluster.sync_with_ca(machine).await.expect("apply the CA change on the machine");
        }
        let change = rotation.advance_stage(wall_time()).await.expect("step the rotation");
        if change.is_none_or(|change| change.stage != stage || change.pending.is_empty()) {
            return;
        }
    }
    panic!("{stage:?} does not end");
}

async fn current_stage(rotation: &CaRotation) -> Option<RotationStage> {
    rotation
        .status(wall_time())
        .await
        .expect("the store answers")
        .ca_record
        .rotation
        .map(|change| change.stage)
}

#[tokio::test(flavor = "multi_thread")]
async fn ca_rotation_survives_coordinator_crashes_under_writes() {
    let cluster = EnrolledCluster::start(3, 0).await;
    let directory = |machine: usize| &cluster.machines[machine].directory;
    let old = &cluster.authority;
    let writer = Writer::start(cluster.client(1));
    let mut thief = watch_as_root(&cluster);

    // Renew all certificates under the same CA. Each renewal uses a new key, which limits the life of a stolen one.
    let key = || directory(0).read(EnrollmentFile::StoreKey).expect("access the file").expect("a key");
    let before = key();
    for (number, machine) in cluster.machines.iter().enumerate() {
        for held in LocalCertificate::load_all(&machine.directory).expect("certificates") {
            // Two concurrent renewals simulate the agent and an operator.
            let urls = cluster.urls();
            let renewed = || renew(&machine.directory, &held, &urls, "", &[], wall_time());
            let (one, other) = tokio::join!(renewed(), renewed());
            one.and(other).expect("a renewal");
        }
        cluster.sync_with_ca(number).await.expect("apply the CA change on the machine");
    }
    assert!(key() != before && key().matches("BEGIN").count() == 1);

    // Simulate a machine that announces a new CA and then loses its key before any peer has a copy.
    cluster.rotation(0).begin(&[], wall_time()).await.expect("begin the rotation");
    let lost = cluster.rotation(0).status(wall_time()).await.expect("the store answers").ca_fingerprints;
    directory(0)
        .save_ca_keys([&PrivateKey::from_pem(&old.key_pem()).expect("a key")])
        .expect("access the file");
    // The next machine to resume creates another CA, and the machine after it reuses that CA.
    for machine in [1, 2] {
        cluster.rotation(machine).begin(&[], wall_time()).await.expect("begin the rotation");
    }
    let known = cluster.rotation(2).status(wall_time()).await.expect("the store answers").ca_fingerprints;
    assert_eq!((known.len(), &known[0]), (2, &lost[0]));
    assert_ne!(known[1], lost[1]);

    // A different machine drives each stage. The old key is kept until it is no longer needed.
    for (machine, at) in [(1, RotationStage::Trust), (2, RotationStage::Renew), (0, RotationStage::Forget)] {
        let rotation = cluster.rotation(machine);
        assert_eq!(current_stage(&rotation).await, Some(at));
        rotation.begin(&[], wall_time()).await.expect("resume the rotation");
        finish_stage(&cluster, &rotation, at).await;
        for machine in &cluster.machines {
            assert!(
                machine.directory.load_signing_ca().expect("a key").is_some(),
                "each member can sign at any time"
            );
        }
    }
    assert_eq!(current_stage(&cluster.rotation(0)).await, None);
    writer.stop_and_verify(&cluster.client(1)).await;

    for machine in &cluster.machines {
        let new = machine.directory.load_signing_ca().expect("a key").expect("an authority");
        assert_eq!(new.fingerprint().to_string(), known[1]);
        assert_eq!(machine.directory.load_ca_keys().expect("keys").len(), 1, "the old key is destroyed");
    }
    common::wait_for("the watch under the old CA to close", TIMEOUT, || {
        thief.try_wait().expect("poll the process").is_some()
    });
    assert_old_ca_is_rejected(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn member_offline_during_ca_rotation_rejoins() {
    let mut cluster = EnrolledCluster::start(3, 0).await;
    // Only the store node stops. Its agent keeps running and renews the node's certificates.
    cluster.machines[2].node = None;
    let rotation = cluster.rotation(0);
    rotation.begin(&[], wall_time()).await.expect("begin the rotation");
    for at in [RotationStage::Trust, RotationStage::Renew, RotationStage::Forget] {
        finish_stage(&cluster, &rotation, at).await;
    }
    assert_eq!(current_stage(&rotation).await, None);
    let after = PutOptions { value: Some("after".into()), ..PutOptions::default() };
    cluster.client(0).put("/after", &after).await.expect("write the key");

    cluster.launch(None);
    let machine = &cluster.machines[2];
    let there = Client::new(
        &machine.directory.client_settings(vec![machine.url.clone()], Some(EnrollmentFile::Root)),
    );
    let (there, began) = (there.expect("a client"), Instant::now());
    while let Err(error) = there.get("/after", &GetOptions::linearizable()).await {
        assert!(began.elapsed() < TIMEOUT, "{error}");
        tokio::time::sleep(WRITE_INTERVAL).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rotation_reports_removed_members_and_rejects_forged_renewals() {
    let cluster = EnrolledCluster::start(1, 0).await;
    let (rotation, client, urls) = (cluster.rotation(0), cluster.client(0), cluster.urls());
    rotation.begin(&[], wall_time()).await.expect("begin the rotation");
    // Remove a member that may have received the new CA key.
    let revocation = RevocationRecord {
        common_names: vec![builtin_roles::store_user_name(&"f".repeat(32).parse().expect("an id"))],
        hostname: "m9".into(),
        reason: REVOCATION_REASON_REMOVED.into(),
        since: RecordTime::new(wall_time() + Duration::from_secs(1)),
    };
    let value = Some(serde_json::to_string(&revocation).expect("a record"));
    let options = PutOptions { value, ..PutOptions::default() };
    client.put(&certificate::revocation_key(&AdmissionId::new(9)), &options).await.expect("write the key");
    finish_stage(&cluster, &rotation, RotationStage::Trust).await;

    // The old CA key can forge root certificates until the rotation ends, but must yield neither a certificate from the
    // new CA nor its key.
    let temp_dir = tempfile::tempdir().expect("create a temporary directory");
    let thief = EnrollmentDir::at(temp_dir.path());
    let trusted = cluster.machines[0]
        .directory
        .read(EnrollmentFile::Authority)
        .expect("access the file")
        .expect("access the file");
    thief.write(EnrollmentFile::Authority, &trusted).expect("access the file");
    let node = CertificateSubject::Store {
        id: cluster.machines[0].id.clone(),
        hostname: "thief".into(),
        addresses: vec![],
    };
    for admission in [admission(0), AdmissionId::new(7)] {
        for (file, subject) in
            [(EnrollmentFile::Root, &CertificateSubject::Root), (EnrollmentFile::Store, &node)]
        {
            let forged = sign_with_original_ca(&cluster, &thief, (file, subject), &admission, wall_time());
            thief.write(file, &forged).expect("access the file");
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
        let thief_client =
            Client::new(&thief.client_settings(urls.clone(), Some(EnrollmentFile::Store))).expect("a client");
        let refused = thief_client.fetch_ca_private_key().await.expect_err("it is forged");
        assert!(refused.to_string().contains("not issued by this cluster"), "{refused}");
        thief.remove(EnrollmentFile::Root).expect("it is there");
        thief.remove(EnrollmentFile::Store).expect("it is there");
    }

    finish_stage(&cluster, &rotation, RotationStage::Renew).await;
    finish_stage(&cluster, &rotation, RotationStage::Forget).await;
    assert_eq!(rotation.status(wall_time()).await.expect("the store answers").removed_members, ["m9"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_ends_when_its_certificate_expires() {
    const REMAINING_VALIDITY: Duration = Duration::from_secs(8);
    let cluster = EnrolledCluster::start(1, 40).await;
    let directory = &cluster.machines[0].directory;
    let (began, issued_at) = (Instant::now(), wall_time() - CERTIFICATE_LIFETIME + REMAINING_VALIDITY);
    directory
        .write(
            EnrollmentFile::Root,
            &sign_with_original_ca(
                &cluster,
                directory,
                (EnrollmentFile::Root, &CertificateSubject::Root),
                &admission(0),
                issued_at,
            ),
        )
        .expect("access the file");
    let mut watch = watch_as_root(&cluster);
    common::wait_for("the watch to close", 3 * REMAINING_VALIDITY, || {
        watch.try_wait().expect("poll the process").is_some()
    });
    assert!(began.elapsed() >= REMAINING_VALIDITY, "the watch closed before the certificate expired");
}

/// Signs a certificate with the original CA for the key in the given enrollment directory.
fn sign_with_original_ca(
    cluster: &EnrolledCluster,
    directory: &EnrollmentDir,
    (file, subject): (EnrollmentFile, &CertificateSubject),
    admission: &AdmissionId,
    issued_at: Timestamp,
) -> String {
    let request = directory
        .load_or_create_key(file.key_file())
        .expect("a key")
        .signing_request(&[])
        .expect("a request");
    let request = SigningRequest::from_pem(&request).expect("a request");
    cluster.authority.sign(&request, subject, admission, issued_at).expect("a certificate")
}

/// Starts a `curl` watch with a copy of root's certificate that is never renewed.
fn watch_as_root(cluster: &EnrolledCluster) -> Child {
    let machine = &cluster.machines[0];
    let copy = machine.directory.path(EnrollmentFile::Root).with_extension("copy");
    std::fs::copy(machine.directory.path(EnrollmentFile::Root), &copy).expect("a copy");
    let mut watch = Command::new("curl");
    watch
        .args(["-sS", "--insecure", "--cert"])
        .arg(copy)
        .arg("--key")
        .arg(machine.directory.path(EnrollmentFile::RootKey));
    watch.arg(format!("{}v2/keys/nothing?wait=true", machine.url)).stdout(Stdio::piped());
    watch.spawn().expect("curl runs")
}

/// Asserts that a certificate signed with the old CA key is rejected.
async fn assert_old_ca_is_rejected(cluster: &EnrolledCluster) {
    let directory = &cluster.machines[0].directory;
    let forged = sign_with_original_ca(
        cluster,
        directory,
        (EnrollmentFile::Root, &CertificateSubject::Root),
        &admission(0),
        wall_time(),
    );
    let good = directory.read(EnrollmentFile::Root).expect("access the file").expect("access the file");
    directory.write(EnrollmentFile::Root, &forged).expect("access the file");
    let refused = cluster.client(0).get("/numbers", &GetOptions::default()).await.expect_err("it is refused");
    assert!(refused.to_string().contains("does not trust the CA"), "{refused}");
    directory.write(EnrollmentFile::Root, &good).expect("access the file");
    cluster.client(0).get("/numbers", &GetOptions::default()).await.expect("the good one is taken");
}

#[tokio::test(flavor = "multi_thread")]
async fn rotation_waits_for_absent_machines_and_users_unless_skipped() {
    let cluster = EnrolledCluster::start(1, 0).await;
    let (client, now) = (cluster.client(0), RecordTime::new(wall_time()));
    let absent = "f".repeat(32);
    let holds = CaFingerprints { signed_by: Some(vec!["the old one".into()]), ..CaFingerprints::default() };
    let until = RecordTime::new(wall_time() + Duration::from_secs(DAY_SECONDS.unsigned_abs()));
    for (number, name, machine) in [(1, format!("machine:{absent}"), Some(&absent)), (2, "ann".into(), None)]
    {
        let machine = machine.map(|id| id.parse().expect("an id"));
        let names = vec![name];
        let admitted = AdmissionRecord {
            used: None,
            common_names: names,
            keys: None,
            machine,
            hostname: "m9".into(),
            since: now,
            expires_at: until,
            ca_state: holds.clone(),
        };
        let value = Some(serde_json::to_string(&admitted).expect("a record"));
        let options = PutOptions { value, ttl: Some(ADMISSION_TTL_SECONDS), ..PutOptions::default() };
        let key = certificate::admission_record_key(&AdmissionId::new(number));
        client.put(&key, &options).await.expect("write the key");
    }
    let rotation = cluster.rotation(0);
    rotation.begin(&[], wall_time()).await.expect("begin the rotation");
    cluster.sync_with_ca(0).await.expect("apply the CA change on the machine");
    let change = rotation.advance_stage(wall_time()).await.expect("step the rotation").expect("a change");
    assert!(change.to_string().ends_with("1 of 3; waiting for m9/ffffffff (unreachable), ann"), "{change}");

    let absent = builtin_roles::machine_user_name(&absent.parse().expect("an id"));
    rotation.begin(std::slice::from_ref(&absent), wall_time()).await.expect("resume the rotation");
    let change = rotation.advance_stage(wall_time()).await.expect("step the rotation").expect("a change");
    assert!(change.to_string().ends_with("1 of 2; waiting for ann"), "{change}");
    // The servers keep their certificates meanwhile, and ann's next one comes from the new CA.
    assert_eq!(change.stage, RotationStage::Trust);
    let (authority, _) =
        rotation.new_ca_for_users(wall_time()).await.expect("the status").expect("the new CA");
    let status = rotation.status(wall_time()).await.expect("the status");
    assert_eq!(authority.fingerprint().to_string(), status.ca_fingerprints[1]);
    rotation.begin(&["ann".into()], wall_time()).await.expect("resume the rotation");
    finish_stage(&cluster, &rotation, RotationStage::Trust).await;
    finish_stage(&cluster, &rotation, RotationStage::Renew).await;
    finish_stage(&cluster, &rotation, RotationStage::Forget).await;
    assert_eq!(current_stage(&rotation).await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_recovers_after_all_certificates_expired() {
    let mut cluster = EnrolledCluster::start(3, 100).await;
    cluster.stop();
    // Issue certificates that expired ten days ago.
    cluster.sign_all(40);
    cluster.launch(None);
    for machine in &mut cluster.machines {
        machine.node.as_mut().expect("it runs").wait_for_log("expired or not yet valid");
    }
    let refused = cluster.client(0).get("/", &GetOptions::default()).await.expect_err("it is refused");
    assert!(refused.to_string().contains("has expired"), "{refused}");

    // Recover two members as `muster cert recover` does. The third has lost its CA key.
    for machine in &cluster.machines[..2] {
        let authority = machine.directory.load_signing_ca().expect("a key").expect("an authority");
        for held in LocalCertificate::load_all(&machine.directory).expect("certificates") {
            renew_with_local_ca(&machine.directory, &authority, &held, "", &[], wall_time())
                .await
                .expect("a certificate");
        }
    }
    let began = Instant::now();
    while cluster.client(0).get("/", &GetOptions::linearizable()).await.is_err() {
        assert!(began.elapsed() < TIMEOUT, "two of three members do not find each other");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let third = &cluster.machines[2];
    third.directory.remove(EnrollmentFile::AuthorityKey).expect("it is removed");
    let urls = &cluster.urls()[..2];
    for held in LocalCertificate::load_all(&third.directory).expect("certificates") {
        renew(&third.directory, &held, urls, "", &[], wall_time())
            .await
            .expect("renew an expired certificate");
    }
    cluster.sync_with_ca(2).await.expect("it gets the key again");
    assert!(third.directory.load_signing_ca().expect("a key").is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_users_certificate_is_a_problem_in_its_last_week_if_it_is_in_use() {
    if !has_faketime() {
        return common::skip("there is no libfaketime");
    }
    let mut cluster = EnrolledCluster::start(1, 1).await;
    let key = |number| certificate::admission_record_key(&admission(number));
    let stored = cluster.client(0).read_value(&key(0)).await.expect("a read").expect("a record").value;
    // The certificate of root becomes a user's, because nothing renews it.
    let mut record: AdmissionRecord = serde_json::from_str(&stored).expect("JSON");
    record.machine = None;
    for (number, name) in [(0, "root"), (1, "unused")] {
        record.common_names = vec![name.into()];
        let options = PutOptions { value: serde_json::to_string(&record).ok(), ..PutOptions::default() };
        cluster.client(0).put(&key(number), &options).await.expect("a write");
    }
    let (directory, url) = (cluster.machines[0].directory.clone(), cluster.machines[0].url.clone());
    let status = |clock| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_muster"));
        command.args(["status", "--endpoints", url.as_str()]);
        for (flag, file) in [("--cacert", EnrollmentFile::Authority), ("--cert", EnrollmentFile::Root)] {
            command.arg(flag).arg(directory.path(file));
        }
        command.arg("--key").arg(directory.path(EnrollmentFile::Root).with_extension("key"));
        set_clock(&mut command, clock);
        String::from_utf8_lossy(&command.output().expect("muster runs").stdout).into_owned()
    };
    let early = status("+0d");
    assert!(early.contains("Members") && !early.contains("is in use"), "{early}");
    cluster.stop();
    cluster.launch(Some("+25d"));
    common::wait_for("the problem", TIMEOUT, || {
        status("+25d").contains("the user root is in use and expires")
    });
    assert!(!status("+25d").contains("unused"));
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_certificate_is_reported_and_renewable_in_grace_period() {
    if !has_faketime() {
        return common::skip("there is no libfaketime");
    }
    let mut cluster = EnrolledCluster::start(1, 1).await;
    let (directory, url) = (cluster.machines[0].directory.clone(), cluster.machines[0].url.clone());
    let path = |file| directory.path(file);

    // A client whose clock is a month ahead sees the node's certificate as expired.
    let mut late = Command::new(env!("CARGO_BIN_EXE_muster"));
    late.args(["kv", "ls", "/", "--endpoints", url.as_str(), "--cacert"])
        .arg(path(EnrollmentFile::Authority));
    set_clock(&mut late, "+31d");
    let output = late.output().expect("muster runs");
    let output = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.contains("the peer's certificate has expired"), "{output}");
    cluster.machines[0].node.as_mut().expect("it runs").wait_for_log("expired or not yet valid");

    // A node whose clock is ahead sees the client's certificate as expired and accepts it only for renewal.
    cluster.stop();
    cluster.launch(Some("+31d"));
    let held = LocalCertificate::load_all(&directory).expect("certificates");
    let root = held.iter().find(|held| held.file == EnrollmentFile::Root).expect("root's");
    let began = Instant::now();
    let refused = loop {
        match cluster.client(0).get("/", &GetOptions::default()).await {
            Err(error) if error.is_unavailable() && began.elapsed() < TIMEOUT => {}
            outcome => break outcome.expect_err("the certificate has expired"),
        }
    };
    assert!(refused.is_denied(), "{refused}");
    let urls = [url];
    renew(&directory, root, &urls, "", &[], wall_time()).await.expect("it is renewed");
    let renewed = LocalCertificate::load_all(&directory)
        .expect("certificates")
        .into_iter()
        .find(|held| held.file == EnrollmentFile::Root);
    let renewed = renewed.expect("root's").certificate;
    assert!(renewed.not_after > root.certificate.not_after + 30 * DAY_SECONDS, "{renewed:?}");

    // After the grace period, renewal is rejected with recovery instructions.
    cluster.stop();
    cluster.launch(Some("+100d"));
    directory.remove(EnrollmentFile::AuthorityKey).expect("it is removed");
    let machine = held.iter().find(|held| held.file == EnrollmentFile::Machine).expect("the machine's");
    let later = wall_time() + Duration::from_secs(100 * DAY_SECONDS.unsigned_abs());
    let began = Instant::now();
    let refused = loop {
        let refused =
            renew(&directory, machine, &urls, "", &[], later).await.expect_err("the grace period is over");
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
    cluster.machines[0].node.as_mut().expect("it runs").wait_for_log("has expired");
}
