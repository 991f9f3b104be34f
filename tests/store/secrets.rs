//! Secrets without agents: access, versions in unit files, CA rotation and backups.

use std::fs::{self, File};
use std::process::Command;

use serde_json::json;

use muster_base::clock::wall_time;
use muster_base::ids::SecretName;
use muster_client::{Client, ClientError, PutOptions};
use muster_config::ClientSettings;
use muster_enrollment::EnrollmentFile;
use muster_model::records::secret::{MAX_SECRET_BYTES, SecretValue, SetSecretRequest};
use muster_model::records::unit::UnitRecord;

use crate::common::TIMEOUT;
use crate::common::enrolled::EnrolledCluster;
use crate::common::lab::{binary, wait_for};
use crate::common::store::Cluster;

/// One node without a CA.
struct Store(Cluster);

impl Store {
    fn with_key(key: &str) -> Self {
        let mut cluster = Cluster::prepare(1, &[]);
        let path = cluster.directory().join("key");
        fs::write(&path, key.repeat(32)).expect("a key file");
        cluster.nodes[0].add_arguments(&["--secret-key-file", &path.to_string_lossy()]);
        cluster.start_all();
        Self(cluster)
    }

    /// Runs `muster LINE` with `input`, and checks its status and a part of its output. Returns standard output.
    #[track_caller]
    fn pipe(&self, input: &[u8], line: &str, status: i32, part: &str) -> Vec<u8> {
        let path = self.0.directory().join("input");
        fs::write(&path, input).expect("the input");
        let mut command = Command::new(binary());
        command.current_dir(self.0.directory()).args([
            "--endpoints",
            &self.0.nodes[0].url(),
            "--timeout",
            "60s",
        ]);
        command.args(line.split(' ')).stdin(File::open(path).expect("the input"));
        let output = command.output().expect("muster runs");
        let text = String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned();
        assert!(
            output.status.code() == Some(status) && text.contains(part),
            "{line}: {}: {text}",
            output.status
        );
        output.stdout
    }

    #[track_caller]
    fn run(&self, line: &str, status: i32, part: &str) -> String {
        String::from_utf8_lossy(&self.pipe(b"", line, status, part)).into()
    }

    fn write_unit(&self, argument: u32) {
        let text = format!(
            "[Service]\nExecStart=/bin/sleep {argument}\n[X-Muster]\nReplicas=2\nUpdate=rolling\nSecretEnvironment=PW=db"
        );
        fs::create_dir_all(self.0.directory().join("app")).expect("a folder");
        fs::write(self.0.directory().join("app/web@.service"), text).expect("a unit file");
    }

    #[track_caller]
    fn assert_unit(&self, argument: u32, version: u64) {
        let text = self.run("unit cat web@", 0, &format!("sleep {argument}\n"));
        assert!(text.contains(&format!("Version=db:{version}\n")), "{text}");
    }

    /// Ends the update as the scheduler would.
    fn end_update(&self, has_failed: bool) {
        let record: UnitRecord =
            serde_json::from_str(&self.run("kv get /muster/units/web@.service", 0, "")).expect("a record");
        let request = record.update.expect("an update");
        let progress = match has_failed {
            true => {
                json!({"target": request.id, "stable": request.oldest_version(), "phase": "reverted", "failure": "crash"})
            }
            false => json!({"target": request.id, "stable": request.id, "phase": "done"}),
        };
        self.run(&format!("kv set /muster/schedule/updates/web@.service {progress}"), 0, "");
        self.run("unit update web@", has_failed.into(), "");
    }
}

#[test]
fn units_follow_the_versions_of_their_secrets() {
    let store = Store::with_key("a");
    store.write_unit(1);
    store.run("apply app --dry-run", 1, "secret db does not exist");
    store.pipe(b"one", "secret set --yes db", 0, "stored version 1");
    store.run("apply app --no-block", 0, "create");
    store.pipe(b"one", "secret set --yes db", 0, "up to date");
    store.pipe(b"a\0b", "secret set --yes db", 1, "nothing was changed");
    store.run("secret rm db", 1, "used by web@.service");

    store.pipe(b"two", "secret set --yes db --no-update", 0, "stored version 2");
    store.run("secret ls", 0, "web@.service (still on version 1)");
    store.run("apply app", 0, "nothing to change");
    store.run("unit diff app/web@.service", 0, "");
    store.run("unit update app/web@.service", 0, "no update");
    store.run("unit submit app/web@.service", 0, "already submitted");
    store.run("unit submit --replace app/web@.service", 0, "already submitted");
    store.write_unit(2);
    store.run("unit diff app/web@.service", 2, "+Version=db:2");
    store.run("apply app --dry-run", 2, "secret db: version 1 -> 2");
    store.pipe(b"two", "secret set --yes db --no-block", 0, "rolling update");
    store.assert_unit(1, 2);
    store.end_update(false);
    store.run("unit rollback web@", 1, "differs only in the versions of secrets");

    // A failed unit file does not return with the next secret.
    store.write_unit(2);
    store.run("apply app --no-block", 0, "update");
    store.end_update(true);
    store.pipe(b"three", "secret set --yes db --no-block", 0, "last healthy revision 2");
    store.assert_unit(1, 3);
    store.run("unit rollback web@ --to 3 --no-block", 0, "keeps the newest secrets");
    store.assert_unit(2, 3);
    store.run("unit history web@", 0, "secret db:2");

    wait_for("version 1 to go", TIMEOUT, || !store.run("kv ls /muster/secrets/db", 0, "").contains("db/1"));
    store.run("secret get db --version 2", 0, "two");
    store.run("unit destroy web@ --no-block", 0, "");
    store.run("secret rm db", 0, "removed");
    assert!(!store.run("kv ls /muster/secrets", 0, "").contains("db"));
    wait_for("the record to go", TIMEOUT, || store.run("kv ls /muster/settings/secrets", 0, "").is_empty());
    store.pipe(b"four", "secret set --yes db", 0, "stored version 4");
}

#[test]
fn values_survive_a_backup_only_with_the_key() {
    let (mut old, new) = (Store::with_key("a"), Store::with_key("b"));
    let value: Vec<u8> = (0..=255).cycle().take(MAX_SECRET_BYTES).collect();
    old.pipe(&[&value[..], b"x"].concat(), "secret set --yes db", 1, "larger than 1 MiB");
    old.pipe(b"", "secret set --yes db", 1, "empty");
    old.run("secret set --yes db password", 64, "cannot be an argument");
    old.pipe(&value, "secret set --yes db", 0, "stored version 1");
    old.run("backup with", 0, "Secret key: included");
    old.run("backup without --no-secret-key", 0, "Secret key: not included");
    for (file, header) in [("with", b"muster backup 3 "), ("without", b"muster backup 2 ")] {
        assert!(fs::read(old.0.directory().join(file)).expect("a backup").starts_with(header));
    }
    old.run("restore --yes without", 0, "1 of 1 secret(s)");
    let directory = old.0.directory().display();
    new.run(&format!("restore --yes {directory}/without"), 1, "0 of 1 secret(s)");
    new.run("secret get db", 1, "the key of secret db is missing");
    for flag in ["--only-secret-key", "--yes"] {
        new.run(&format!("restore {flag} {directory}/with"), 0, "1 of 1 secret(s)");
        assert!(new.pipe(b"", "secret get db", 0, "") == value);
    }
    Store(Cluster::start(1, &[])).pipe(b"x", "secret set --yes db", 1, "secret_key_file");

    old.0.nodes[0].kill();
    for (machine, expected) in [(&old, "Secret key: included"), (&new, "without the key of the secrets")] {
        let mut command = Command::new(binary());
        command.env("MUSTER_STORE_SECRET_KEY_FILE", machine.0.directory().join("key"));
        command
            .args(["backup", "--data-dir"])
            .arg(old.0.nodes[0].data_dir())
            .arg(machine.0.directory().join("offline"));
        let output = command.output().expect("muster runs");
        assert!(format!("{output:?}").contains(expected), "{output:?}");
        assert_eq!(output.status.success(), std::ptr::eq(machine, &old));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn access_follows_roles_and_labels_across_a_ca_rotation() {
    let cluster = EnrolledCluster::start(1, 0).await;
    let (root, id) = (cluster.client(0), &cluster.machines[0].id);
    let client = |file, user: Option<&str>| {
        let settings = cluster.machines[0].directory.client_settings(cluster.urls(), file);
        Client::new(&ClientSettings { on_behalf_of: user.map(Into::into), ..settings }).expect("a client")
    };
    for role in ["operator", "viewer"] {
        root.ensure_user(role, &[role.into()]).await.expect("a user");
    }
    let [operator, viewer] =
        ["operator", "viewer"].map(|user| client(Some(EnrollmentFile::Root), Some(user)));
    let machine = client(Some(EnrollmentFile::Machine), None);
    let [db, channel] = ["db", "notify.a"].map(|name| name.parse::<SecretName>().expect("a name"));
    let selection = serde_json::from_value(json!({"labels": {"role": ["web"]}})).expect("a selection");
    let request = SetSecretRequest { value: SecretValue(b"pw".into()), selection };
    let is_forbidden = |error: ClientError| matches!(error, ClientError::Http { status: 403, .. });
    let put = async |key: &str, value: &str| {
        root.put(key, &PutOptions { value: Some(value.into()), ..PutOptions::default() })
            .await
            .expect("a write");
    };

    let (first, second) = tokio::join!(operator.set_secret(&db, &request), root.set_secret(&db, &request));
    assert_eq!([first, second].map(|it| it.expect("a version").version), [1, 1]);
    root.set_secret(&channel, &request).await.expect("a version");
    for denied in [&viewer, &machine] {
        assert!(denied.secret_value(&db, None).await.is_err_and(is_forbidden));
        assert!(denied.set_secret(&db, &request).await.is_err_and(is_forbidden));
        assert!(denied.remove_secret(&db).await.is_err_and(is_forbidden));
    }
    assert!(client(None, None).secret_value(&db, None).await.is_err_and(|error| error.is_denied()));
    put(&format!("/muster/settings/{id}"), r#"{"metadata":{"role":"web"}}"#).await;
    for allowed in [&operator, &machine] {
        assert_eq!(allowed.secret_value(&db, Some(1)).await.expect("the value"), request.value);
        assert!(allowed.secret_value(&channel, None).await.is_err_and(is_forbidden));
        assert!(allowed.secret_value_without_quorum(&db, None).await.is_err_and(is_forbidden));
        assert!(allowed.reencrypt_secrets(&[]).await.is_err_and(is_forbidden));
    }
    let ciphertext = root.read_value("/muster/secrets/db/1").await.expect("a read").expect("a key").value;
    put("/muster/secrets/notify.a/1", &ciphertext).await;
    assert!(root.secret_value(&channel, None).await.is_err_and(|it| it.to_string().contains("damaged")));

    cluster.rotation(0).begin(&[], wall_time()).await.expect("a rotation");
    let deadline = std::time::Instant::now() + TIMEOUT;
    while !matches!(cluster.rotation(0).advance_stage(wall_time()).await, Ok(None)) {
        let synced = cluster.sync_with_ca(0).await;
        assert!(std::time::Instant::now() < deadline, "the rotation hangs: {synced:?}");
    }
    assert_eq!(cluster.machines[0].directory.load_ca_keys().expect("the keys").len(), 1);
    assert_eq!(cluster.client(0).secret_value(&db, None).await.expect("the value"), request.value);
}
