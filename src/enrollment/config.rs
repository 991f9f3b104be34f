//! The configuration that `muster init` and `muster join` write.

use std::path::Path;

use muster_trust::authority::STORE_DNS_NAME;

use super::{EnrollmentDir, EnrollmentError, EnrollmentFile};

/// Prefix of the first line of a generated configuration file. It is followed by the CRC-32 of the rest of the file,
/// which reveals manual edits.
const CHECKSUM_LINE_PREFIX: &str = "# Written by muster, checksum ";

const DO_NOT_EDIT_LINE: &str = "# Do not edit. To override these settings, add a file to the muster.toml.d directory next to this file.\n";

/// etcd's standard client port.
pub const CLIENT_PORT: u16 = 2379;
pub const PEER_PORT: u16 = 2380;

pub const AGENT_PORT: u16 = 2390;

/// Time after expiry during which a certificate can still be renewed.
const RENEWAL_GRACE_PERIOD: &str = "60days";

/// Comment in the generated configuration file that marks the store as listening for clients only on loopback. The
/// comment and that restriction are removed once access control is enabled.
const LOOPBACK_ONLY_MARKER: &str = "# until access control is on";

pub const STORE_DATA_DIR: &str = "/var/lib/muster/store";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GeneratedConfig {
    pub role: MachineRole,
    /// Client URLs of the store's members, this machine's own first.
    pub endpoints: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MachineRole {
    FirstMember(FirstMemberConfig),
    Member(JoiningMemberConfig),
    /// A machine that runs the agent and the other daemons, but no store node.
    Helper,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FirstMemberConfig {
    pub name: String,
    /// Advertised host name or address; IPv6 addresses are in brackets.
    pub host: String,
    /// Distinguishes this cluster from others bootstrapped at the same address.
    pub cluster_token: String,
    /// Whether the store listens for clients only on loopback, as it does until access control is enabled.
    pub is_local_only: bool,
}

/// Settings with which a member joins the store, or rejoins after losing its data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoiningMemberConfig {
    pub name: String,
    /// Advertised host name or address; IPv6 addresses are in brackets.
    pub host: String,
    /// Client URLs of the other members.
    pub join_urls: Vec<String>,
    /// Whether this node joins as a non-voting read replica. `muster join` sets this flag. Once the store has three
    /// members, the configuration is rewritten without it, so that the node would rejoin as a voter.
    pub is_read_replica: bool,
}

impl GeneratedConfig {
    pub fn client_url(host: &str) -> String {
        format!("https://{host}:{CLIENT_PORT}")
    }

    pub fn peer_url(host: &str) -> String {
        format!("https://{host}:{PEER_PORT}")
    }

    /// Extracts the host from a URL built by `client_url`.
    pub(super) fn host_of_client_url(endpoint: &str) -> Option<&str> {
        endpoint.strip_prefix("https://")?.strip_suffix(&format!(":{CLIENT_PORT}"))
    }

    /// Writes the configuration file and returns whether it changed.
    ///
    /// # Errors
    /// The existing file was written or edited by hand, or I/O fails.
    pub fn write(&self, directory: &EnrollmentDir) -> Result<bool, EnrollmentError> {
        write_generated(directory, &self.to_toml(directory))
    }

    fn to_toml(&self, directory: &EnrollmentDir) -> String {
        let path = |file| toml_string(&directory.path(file).display().to_string());
        let mut text = DO_NOT_EDIT_LINE.to_string();
        match &self.role {
            MachineRole::FirstMember(FirstMemberConfig {
                name,
                host,
                cluster_token: token,
                is_local_only,
            }) => {
                text += &store_section(name, host, *is_local_only);
                text += &format!(
                    "initial_cluster = {}\n",
                    toml_string(&format!("{name}=https://{host}:{PEER_PORT}"))
                );
                text += &format!("initial_cluster_token = {}\n", toml_string(token));
                if !is_local_only {
                    // After a loss of its data, the node would bootstrap a store without access control.
                    text += "initial_cluster_state = \"existing\"\n";
                }
                text += &store_tls_sections(&path, *is_local_only);
            }
            MachineRole::Member(JoiningMemberConfig { name, host, join_urls: members, is_read_replica }) => {
                text += &store_section(name, host, false);
                text += &format!("join = {}\n", toml_array(members));
                if *is_read_replica {
                    text += "# Join without a vote; `muster join` promotes this member once there are three members.\n\
                     read_replica = true\n";
                }
                text += &store_tls_sections(&path, false);
            }
            MachineRole::Helper => {}
        }
        text += &client_sections(directory, &self.endpoints);
        if self.role != MachineRole::Helper {
            text += &format!(
                "cert_file = {}\nkey_file = {}\n",
                path(EnrollmentFile::Root),
                path(EnrollmentFile::RootKey)
            );
        }
        text += &format!("machine_cert_file = {}\n", path(EnrollmentFile::Machine));
        text += &format!("machine_key_file = {}\n", path(EnrollmentFile::MachineKey));
        // The agent's listener lets users read unit logs from other machines.
        text += &format!("\n[agent]\nlisten = \"https://[::]:{AGENT_PORT}\"\n\n[agent.tls]\n");
        text += &format!(
            "cert_file = {}\nkey_file = {}\n",
            path(EnrollmentFile::Machine),
            path(EnrollmentFile::MachineKey)
        );
        text + &format!("trusted_ca_file = {}\nclient_cert_auth = true\n", path(EnrollmentFile::Authority))
    }
}

/// Writes the configuration of a computer that only runs commands. Fails like [`GeneratedConfig::write`].
pub fn write_workstation_config(
    directory: &EnrollmentDir,
    endpoints: &[String],
    cert_file: &Path,
    key_file: &Path,
) -> Result<(), EnrollmentError> {
    let [cert_file, key_file] = [cert_file, key_file].map(|path| toml_string(&path.display().to_string()));
    let client = client_sections(directory, endpoints);
    write_generated(
        directory,
        &format!("{DO_NOT_EDIT_LINE}{client}cert_file = {cert_file}\nkey_file = {key_file}\n"),
    )
    .map(drop)
}

pub(super) fn write_generated(directory: &EnrollmentDir, text: &str) -> Result<bool, EnrollmentError> {
    has_unedited_config(directory)?;
    let text = format!("{CHECKSUM_LINE_PREFIX}{:08x}\n{text}", crc32fast::hash(text.as_bytes()));
    if directory.read(EnrollmentFile::Config)?.as_ref() == Some(&text) {
        return Ok(false);
    }
    directory.write(EnrollmentFile::Config, &text).map(|()| true)
}

/// Returns `[client]` and the start of `[client.tls]`.
fn client_sections(directory: &EnrollmentDir, endpoints: &[String]) -> String {
    format!(
        "\n[client]\nendpoints = {}\n\n[client.tls]\ntrusted_ca_file = {}\nserver_name = \"{STORE_DNS_NAME}\"\n",
        toml_array(endpoints),
        toml_string(&directory.path(EnrollmentFile::Authority).display().to_string())
    )
}

/// Returns whether Muster has written the configuration file that begins with `text`.
pub fn is_generated_config(text: &str) -> bool {
    text.starts_with(CHECKSUM_LINE_PREFIX)
}

/// Returns whether a generated configuration file exists.
///
/// # Errors
/// The file was written or edited by hand, or is unreadable.
pub fn has_unedited_config(directory: &EnrollmentDir) -> Result<bool, EnrollmentError> {
    let Some(text) = directory.read(EnrollmentFile::Config)? else { return Ok(false) };
    let checksum_and_body = text.strip_prefix(CHECKSUM_LINE_PREFIX).and_then(|rest| rest.split_once('\n'));
    match checksum_and_body {
        Some((checksum, rest)) if *checksum == format!("{:08x}", crc32fast::hash(rest.as_bytes())) => {
            Ok(true)
        }
        _ => Err(EnrollmentError::ForeignConfig { path: directory.path(EnrollmentFile::Config) }),
    }
}

/// Returns whether the newly bootstrapped store still listens for clients only on loopback.
pub fn is_store_loopback_only(directory: &EnrollmentDir) -> Result<bool, EnrollmentError> {
    Ok(directory.read(EnrollmentFile::Config)?.is_some_and(|text| text.contains(LOOPBACK_ONLY_MARKER)))
}

fn store_section(name: &str, host: &str, is_local_only: bool) -> String {
    let urls = |port: u16| format!("[\"https://{host}:{port}\"]");
    let loopback_url = format!("\"https://127.0.0.1:{CLIENT_PORT}\"");
    let listen = if is_local_only {
        format!("[{loopback_url}] {LOOPBACK_ONLY_MARKER}")
    } else {
        format!("[\"https://{host}:{CLIENT_PORT}\", {loopback_url}]")
    };
    format!(
        "\n[store]\nname = {}\ndata_dir = \"{STORE_DATA_DIR}\"\nlisten_client_urls = {listen}\nadvertise_client_urls = {}\n\
         listen_peer_urls = {}\ninitial_advertise_peer_urls = {}\n",
        toml_string(name),
        urls(CLIENT_PORT),
        urls(PEER_PORT),
        urls(PEER_PORT)
    )
}

fn store_tls_sections(path: &impl Fn(EnrollmentFile) -> String, is_local_only: bool) -> String {
    let files = format!(
        "cert_file = {}\nkey_file = {}\ntrusted_ca_file = {}\n",
        path(EnrollmentFile::Store),
        path(EnrollmentFile::StoreKey),
        path(EnrollmentFile::Authority)
    );
    // Until access control is enabled, every client has root access, so require a certificate.
    let client_auth = match is_local_only {
        true => "client_cert_auth = true",
        false => {
            "# Clients without a certificate authenticate with a password or a join token, or get the guest role.\n\
         client_cert_auth = \"optional\""
        }
    };
    format!(
        "\n[store.tls]\n{files}{client_auth}\n\
         renewal_grace = \"{RENEWAL_GRACE_PERIOD}\"\n\n[store.peer_tls]\n{files}client_cert_auth = true\n\
         allowed_hostname = \"{STORE_DNS_NAME}\"\nserver_name = \"{STORE_DNS_NAME}\"\nskip_client_san_verification = true\n"
    )
}

fn toml_string(text: &str) -> String {
    toml::Value::from(text).to_string()
}

fn toml_array(texts: &[String]) -> String {
    format!("[{}]", texts.iter().map(|text| toml_string(text)).collect::<Vec<_>>().join(", "))
}

#[cfg(test)]
mod tests {
    use muster_config::{
        AgentFragment, AgentSettings, ClientCertAuth, ClientFragment, ClientSettings, Config, StoreFragment,
        StoreSettings,
    };

    use super::*;

    fn write(directory: &EnrollmentDir, role: MachineRole) -> Config {
        let endpoints =
            vec![GeneratedConfig::client_url("10.0.0.1"), GeneratedConfig::client_url("[fd00::1]")];
        GeneratedConfig { role, endpoints }.write(directory).unwrap();
        Config::load(&[directory.path(EnrollmentFile::Config)], []).unwrap()
    }

    #[test]
    fn generated_config_is_valid_for_each_role() {
        let temp_dir = tempfile::tempdir().unwrap();
        let directory = EnrollmentDir::at(temp_dir.path());
        let first = FirstMemberConfig {
            name: "m\"1".into(),
            host: "10.0.0.1".into(),
            cluster_token: "t".into(),
            is_local_only: true,
        };
        let config = write(&directory, MachineRole::FirstMember(first.clone()));
        assert!(is_store_loopback_only(&directory).unwrap());
        let store: StoreSettings = config.section::<StoreFragment>().unwrap().try_into().unwrap();
        assert_eq!(store.listen_client_urls.len(), 1);
        assert_eq!(
            store.tls.unwrap().auth,
            ClientCertAuth::Required,
            "local clients need a certificate during init"
        );
        let config =
            write(&directory, MachineRole::FirstMember(FirstMemberConfig { is_local_only: false, ..first }));
        assert!(!is_store_loopback_only(&directory).unwrap());
        let store: StoreSettings = config.section::<StoreFragment>().unwrap().try_into().unwrap();
        assert_eq!((store.name.as_str(), store.is_new_cluster), ("m\"1", false));
        assert_eq!(store.advertise_client_urls, ["https://10.0.0.1:2379"]);
        assert_eq!(store.tls.unwrap().auth, ClientCertAuth::Optional, "others join");
        let client: ClientSettings = config.section::<ClientFragment>().unwrap().try_into().unwrap();
        assert_eq!(client.endpoints[1].as_str(), "https://[fd00::1]:2379/");
        assert_eq!(client.tls.server_name.as_deref(), Some(STORE_DNS_NAME));

        let host = "[fd00::2]".to_string();
        let members = vec!["https://10.0.0.1:2379".into()];
        let member =
            JoiningMemberConfig { name: "m2".into(), host, join_urls: members, is_read_replica: true };
        let config = write(&directory, MachineRole::Member(member));
        let store: StoreSettings = config.section::<StoreFragment>().unwrap().try_into().unwrap();
        assert!(store.read_replica && store.join_urls.is_some());

        let config = write(&directory, MachineRole::Helper);
        let client: ClientSettings = config.section::<ClientFragment>().unwrap().try_into().unwrap();
        assert!(client.tls.identity.is_none(), "users present their own certificates");
        let agent: AgentSettings = config.section::<AgentFragment>().unwrap().try_into().unwrap();
        assert_eq!(agent.listen.unwrap().0.as_str(), "https://[::]:2390/");
    }

    #[test]
    fn manually_edited_config_is_not_overwritten() {
        let temp_dir = tempfile::tempdir().unwrap();
        let directory = EnrollmentDir::at(temp_dir.path());
        let settings =
            GeneratedConfig { role: MachineRole::Helper, endpoints: vec![GeneratedConfig::client_url("a")] };
        settings.write(&directory).unwrap();
        settings.write(&directory).unwrap();
        let changed = directory.read(EnrollmentFile::Config).unwrap().unwrap().replace("//a:", "//b:");
        for text in [changed.as_str(), "", "[store]\nname = \"a\"\n"] {
            directory.write(EnrollmentFile::Config, text).unwrap();
            assert!(
                matches!(settings.write(&directory), Err(EnrollmentError::ForeignConfig { .. })),
                "{text}"
            );
            assert_eq!(directory.read(EnrollmentFile::Config).unwrap().as_deref(), Some(text));
        }
    }
}
