//! A cluster with its own CA, as `muster init` and `muster join` create it, but in a temporary directory and without
//! systemd. Tests call the agents' certificate functions directly.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use url::Url;

use muster_base::clock::wall_time;
use muster_base::ids::{AdmissionId, MachineId};
use muster_client::{Client, PutOptions};
use muster_enrollment::{
    CaRotation, EnrollmentDir, EnrollmentError, EnrollmentFile, fetch_ca_keys, fingerprint_strings,
    sync_certificates,
};
use muster_model::RecordTime;
use muster_model::builtin_roles;
use muster_model::records::certificate::{
    self, ADMISSION_TTL_SECONDS, AdmissionRecord, AuthorityRecord, CA_RECORD_KEY, CaFingerprints,
};
use muster_trust::authority::{
    CERTIFICATE_LIFETIME, CertificateAuthority, CertificateSubject, PrivateKey, SigningRequest,
};

use super::daemon::Daemon;
use super::ports::free_ports;

/// A cluster in which every machine is a store member.
pub struct EnrolledCluster {
    pub machines: Vec<Machine>,
    /// The CA that signs the initial certificates.
    pub authority: CertificateAuthority,
    /// Further flags for the next start of each node.
    pub flags: Vec<&'static str>,
    temp_dir: tempfile::TempDir,
}

pub struct Machine {
    pub id: MachineId,
    pub directory: EnrollmentDir,
    pub url: Url,
    /// The store node, or `None` while it is stopped.
    pub node: Option<Daemon>,
    peer: String,
}

impl EnrolledCluster {
    /// Starts `count` machines with fresh certificates from a CA that is `age` days old. Writes the records that `muster
    /// init` and `muster join` would write.
    pub async fn start(count: usize, age: u64) -> Self {
        let temp_dir = tempfile::tempdir().expect("create a directory");
        let authority = CertificateAuthority::create(days_ago(age)).expect("an authority");
        let ports = free_ports(2 * count);
        let machine = |i: usize| Machine {
            id: format!("{i:x}").repeat(32).parse().expect("an id"),
            directory: EnrollmentDir::at(temp_dir.path().join(format!("m{i}"))),
            url: format!("https://127.0.0.1:{}", ports[i]).parse().expect("a URL"),
            node: None,
            peer: format!("https://127.0.0.1:{}", ports[count + i]),
        };
        let mut cluster =
            Self { machines: (0..count).map(machine).collect(), authority, flags: Vec::new(), temp_dir };
        for machine in &cluster.machines {
            machine.directory.write(EnrollmentFile::Authority, cluster.authority.pem()).expect("a file");
            let keys = PrivateKey::all_from_pem(&cluster.authority.key_pem()).expect("a key");
            machine.directory.save_ca_keys(&keys).expect("a file");
        }
        cluster.sign_all(0);
        cluster.launch(None);
        cluster.initialize_store().await;
        cluster
    }

    /// Issues certificates to all machines, backdated by `ago` days.
    pub fn sign_all(&self, ago: u64) {
        for (i, machine) in self.machines.iter().enumerate() {
            let id = machine.id.clone();
            let subjects = [
                (EnrollmentFile::Machine, CertificateSubject::Machine(id.clone())),
                (
                    EnrollmentFile::Store,
                    CertificateSubject::Store { id, hostname: String::new(), addresses: vec![] },
                ),
                (EnrollmentFile::Root, CertificateSubject::Root),
            ];
            for (file, subject) in subjects {
                let request = machine
                    .directory
                    .load_or_create_key(file.key_file())
                    .and_then(|key| Ok(key.signing_request(&[])?));
                let request = SigningRequest::from_pem(&request.expect("a request")).expect("a request");
                let signed = self.authority.sign(&request, &subject, &admission(i), days_ago(ago));
                machine.directory.write(file, &signed.expect("a certificate")).expect("a file");
            }
        }
    }

    /// Starts all stopped nodes. `clock` is an optional `FAKETIME` value; see faketime(1).
    pub fn launch(&mut self, clock: Option<&str>) {
        let initial_cluster =
            self.machines.iter().enumerate().map(|(i, machine)| format!("n{i}={}", machine.peer));
        let initial_cluster = initial_cluster.collect::<Vec<_>>().join(",");
        for i in 0..self.machines.len() {
            if self.machines[i].node.is_none() {
                let mut command = node_command(self.temp_dir.path(), &self.machines[i], i, &initial_cluster);
                command.args(&self.flags);
                if let Some(clock) = clock {
                    set_clock(&mut command, clock);
                }
                let log = self.temp_dir.path().join(format!("n{i}.log"));
                self.machines[i].node = Some(Daemon::start(&mut command, &log));
            }
        }
    }

    /// Kills all nodes, like a power failure.
    pub fn stop(&mut self) {
        self.machines.iter_mut().for_each(|machine| machine.node = None);
    }

    async fn initialize_store(&mut self) {
        for machine in &mut self.machines {
            machine.node.as_mut().expect("it runs").wait_for_log("ready to serve client requests");
        }
        let client = self.client(0);
        let certificates =
            self.machines[0].directory.read(EnrollmentFile::Authority).expect("a file").expect("a file");
        let now = RecordTime::new(wall_time());
        put(&client, CA_RECORD_KEY, &AuthorityRecord { certificates, since: now, rotation: None }, None)
            .await;
        for (i, machine) in self.machines.iter().enumerate() {
            let id = &machine.id;
            let admitted = AdmissionRecord {
                used: None,
                common_names: vec![
                    builtin_roles::machine_user_name(id),
                    builtin_roles::store_user_name(id),
                    builtin_roles::ROOT.into(),
                ],
                keys: None,
                machine: Some(id.clone()),
                hostname: format!("m{i}"),
                since: now,
                expires_at: RecordTime::new(wall_time() + CERTIFICATE_LIFETIME),
                ca_state: CaFingerprints::default(),
            };
            put(
                &client,
                &certificate::admission_record_key(&admission(i)),
                &admitted,
                Some(ADMISSION_TTL_SECONDS),
            )
            .await;
            client.ensure_machine_account(id).await.expect("a user");
            client.ensure_store_node_user(id).await.expect("a user");
        }
        client.ensure_cluster_wide_roles().await.expect("roles");
        client.ensure_user(builtin_roles::ROOT, &[builtin_roles::ROOT.into()]).await.expect("a user");
        client.set_auth_enabled(true).await.expect("access control");
    }

    pub fn urls(&self) -> Vec<Url> {
        self.machines.iter().map(|machine| machine.url.clone()).collect()
    }

    /// Returns a client that uses the root certificate of `machine`.
    pub fn client(&self, machine: usize) -> Client {
        let directory = &self.machines[machine].directory;
        Client::new(&directory.client_settings(self.urls(), Some(EnrollmentFile::Root))).expect("a client")
    }

    /// Returns the rotation that `muster cert rotate-ca` would run on `machine`.
    pub fn rotation(&self, machine: usize) -> CaRotation {
        CaRotation::new(self.client(machine), self.machines[machine].directory.clone())
    }

    /// Updates the certificates and CA keys of `machine`, as its agent does after a CA change.
    pub async fn sync_with_ca(&self, machine: usize) -> Result<(), EnrollmentError> {
        let (directory, urls) = (&self.machines[machine].directory, self.urls());
        let addresses: [IpAddr; 0] = [];
        sync_certificates(directory, &urls, "", &addresses, wall_time()).await?;
        let _key_lock = directory.lock_ca_keys()?;
        let trusted = self.client(machine).trusted_certificates().await?;
        let members = self.client(machine).members().await?;
        let (keys, missing) = fetch_ca_keys(directory, &trusted, &members).await?;
        let node = Client::new(&directory.client_settings(urls, Some(EnrollmentFile::Store)))?;
        node.report_ca_status(&CaFingerprints {
            held_ca_keys: Some(fingerprint_strings(&keys)),
            ..CaFingerprints::default()
        })
        .await?;
        missing.map_or(Ok(()), Err)
    }
}

pub fn admission(machine: usize) -> AdmissionId {
    AdmissionId::new(0xa0 + machine as u64)
}

async fn put(client: &Client, key: &str, value: &impl serde::Serialize, ttl: Option<u64>) {
    let value = Some(serde_json::to_string(value).expect("a record"));
    client.put(key, &PutOptions { value, ttl, ..PutOptions::default() }).await.expect("the write succeeds");
}

fn days_ago(days: u64) -> jiff::Timestamp {
    wall_time() - Duration::from_secs(days * 24 * 60 * 60)
}

/// Where Debian puts libfaketime.
const FAKETIME: [&str; 2] = [
    "/usr/lib/x86_64-linux-gnu/faketime/libfaketime.so.1",
    "/usr/lib/aarch64-linux-gnu/faketime/libfaketime.so.1",
];

pub fn has_faketime() -> bool {
    FAKETIME.iter().any(|path| Path::new(path).exists())
}

/// Makes `command` see a fake wall clock.
pub fn set_clock(command: &mut Command, clock: &str) {
    let library = FAKETIME.iter().find(|path| Path::new(path).exists()).expect("libfaketime is there");
    command.env("LD_PRELOAD", library).env("FAKETIME", clock).env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
}

fn node_command(temp_dir: &Path, machine: &Machine, i: usize, initial_cluster: &str) -> Command {
    let Machine { directory, url, peer, .. } = machine;
    let path = |path: PathBuf| path.display().to_string();
    let url = url.as_str().trim_end_matches('/');
    let mut command = Command::new(env!("CARGO_BIN_EXE_muster"));
    let mut set = |name: &str, value: &str| {
        command.env(format!("MUSTER_STORE_{name}"), value);
    };
    set("NAME", &format!("n{i}"));
    set("DATA_DIR", &path(temp_dir.join(format!("m{i}/data"))));
    set("INITIAL_CLUSTER", initial_cluster);
    ["LISTEN_CLIENT_URLS", "ADVERTISE_CLIENT_URLS"].iter().for_each(|name| set(name, url));
    ["LISTEN_PEER_URLS", "INITIAL_ADVERTISE_PEER_URLS"].iter().for_each(|name| set(name, peer));
    for table in ["TLS", "PEER_TLS"] {
        set(&format!("{table}_CERT_FILE"), &path(directory.path(EnrollmentFile::Store)));
        set(&format!("{table}_KEY_FILE"), &path(directory.path(EnrollmentFile::StoreKey)));
        set(&format!("{table}_TRUSTED_CA_FILE"), &path(directory.path(EnrollmentFile::Authority)));
    }
    set("TLS_CLIENT_CERT_AUTH", "optional");
    set("TLS_RENEWAL_GRACE", "60days");
    set("PEER_TLS_CLIENT_CERT_AUTH", "true");
    set("PEER_TLS_SERVER_NAME", "store.muster.internal");
    set("PEER_TLS_ALLOWED_HOSTNAME", "store.muster.internal");
    set("PEER_TLS_SKIP_CLIENT_SAN_VERIFICATION", "true");
    set("AUTHORITY_CERT_FILE", &path(directory.path(EnrollmentFile::Authority)));
    set("AUTHORITY_KEY_FILE", &path(directory.path(EnrollmentFile::AuthorityKey)));
    command.arg("store").env("MUSTER_CONFIG", temp_dir);
    command
}
