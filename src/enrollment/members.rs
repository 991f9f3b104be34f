//! Keeps the list of store members in the generated configuration file up to date.
//!
//! `muster init` and `muster join` write only the members that exist at that time, so the cluster's first machine lists
//! only itself. Without updates, that machine could not reach the store while its own member is down. After losing its
//! data, it could not rejoin.

use serde::Deserialize;

use muster_client::MemberInfo;
use muster_model::records::token::DEFAULT_STORE_MEMBER_COUNT;

use super::config::{
    FirstMemberConfig, GeneratedConfig, JoiningMemberConfig, MachineRole, has_unedited_config,
    is_store_loopback_only, write_generated,
};
use super::{EnrollmentDir, EnrollmentError, EnrollmentFile};

/// The fields that are read from the existing configuration file in order to regenerate it.
#[derive(Deserialize)]
struct ExistingConfig {
    store: Option<ExistingStoreSection>,
}

#[derive(Deserialize)]
struct ExistingStoreSection {
    name: String,
    advertise_client_urls: Vec<String>,
    initial_cluster_token: Option<String>,
}

/// Returns the host at which the generated configuration lets this machine's store node listen.
pub fn member_host(directory: &EnrollmentDir) -> Result<Option<String>, EnrollmentError> {
    has_unedited_config(directory)?;
    let text = directory.read(EnrollmentFile::Config)?.unwrap_or_default();
    let store = toml::from_str::<ExistingConfig>(&text).ok().and_then(|config| config.store);
    Ok(store.and_then(|store| {
        Some(GeneratedConfig::host_of_client_url(store.advertise_client_urls.first()?)?.into())
    }))
}

/// Replaces the host `old` in all URLs of the generated configuration.
pub fn change_member_host(directory: &EnrollmentDir, old: &str, new: &str) -> Result<bool, EnrollmentError> {
    let text = directory.read(EnrollmentFile::Config)?.unwrap_or_default();
    let (_checksum, settings) = text.split_once('\n').unwrap_or_default();
    write_generated(directory, &settings.replace(&format!("https://{old}:"), &format!("https://{new}:")))
}

/// Writes the client URLs of the store's current members into the generated configuration file. Returns whether the file
/// changed. Does nothing if the file was edited by hand.
pub fn update_endpoints(directory: &EnrollmentDir, members: &[MemberInfo]) -> Result<bool, EnrollmentError> {
    if !matches!(has_unedited_config(directory), Ok(true)) || is_store_loopback_only(directory)? {
        return Ok(false);
    }
    let text = directory.read(EnrollmentFile::Config)?.unwrap_or_default();
    let Ok(ExistingConfig { store }) = toml::from_str(&text) else { return Ok(false) };
    let mut urls: Vec<String> = members.iter().flat_map(|member| member.client_urls.clone()).collect();
    urls.sort();
    let role = match store {
        None => MachineRole::Helper,
        Some(ExistingStoreSection { name, advertise_client_urls: own_urls, initial_cluster_token }) => {
            let total_urls = urls.len();
            urls.retain(|url| !own_urls.contains(url));
            let host = own_urls.first().and_then(|url| GeneratedConfig::host_of_client_url(url));
            // Leave the file unchanged if this member was removed from the cluster.
            let (Some(host), true) = (host, urls.len() < total_urls) else { return Ok(false) };
            let (members, is_read_replica) = (urls.clone(), members.len() < DEFAULT_STORE_MEMBER_COUNT);
            urls.insert(0, GeneratedConfig::client_url(host));
            let host = host.into();
            match (members.is_empty(), initial_cluster_token) {
                (false, _) => MachineRole::Member(JoiningMemberConfig {
                    name,
                    host,
                    join_urls: members,
                    is_read_replica,
                }),
                // The file of an earlier release lets the only member bootstrap again.
                (true, Some(cluster_token)) => MachineRole::FirstMember(FirstMemberConfig {
                    name,
                    host,
                    cluster_token,
                    is_local_only: false,
                }),
                (true, None) => return Ok(false),
            }
        }
    };
    if urls.is_empty() {
        return Ok(false);
    }
    GeneratedConfig { role, endpoints: urls }.write(directory)
}

#[cfg(test)]
mod tests {
    use muster_config::{ClientFragment, ClientSettings, Config, StoreFragment, StoreSettings};

    use super::*;

    fn members(hosts: &[&str]) -> Vec<MemberInfo> {
        let member = |host: &&str| MemberInfo {
            client_urls: vec![GeneratedConfig::client_url(host)],
            ..MemberInfo::default()
        };
        hosts.iter().map(member).collect()
    }

    fn endpoints(directory: &EnrollmentDir) -> Vec<String> {
        let config = Config::load(&[directory.path(EnrollmentFile::Config)], []).unwrap();
        let client: ClientSettings = config.section::<ClientFragment>().unwrap().try_into().unwrap();
        client.endpoints.iter().filter_map(|url| url.host_str().map(str::to_string)).collect()
    }

    #[test]
    fn first_member_config_follows_cluster_growth() {
        let temp_dir = tempfile::tempdir().unwrap();
        let directory = EnrollmentDir::at(temp_dir.path());
        assert!(!update_endpoints(&directory, &members(&["10.0.0.1"])).unwrap(), "no config exists");
        let first_member = FirstMemberConfig {
            name: "m1".into(),
            host: "10.0.0.1".into(),
            cluster_token: "t".into(),
            is_local_only: false,
        };
        let first = GeneratedConfig {
            role: MachineRole::FirstMember(first_member),
            endpoints: vec![GeneratedConfig::client_url("10.0.0.1")],
        };
        first.write(&directory).unwrap();
        assert!(!update_endpoints(&directory, &members(&["10.0.0.1"])).unwrap(), "it is alone");
        let config = Config::load(&[directory.path(EnrollmentFile::Config)], []).unwrap();
        assert!(!StoreSettings::try_from(config.section::<StoreFragment>().unwrap()).unwrap().is_new_cluster);
        assert!(
            !update_endpoints(&directory, &members(&["10.0.0.2", "10.0.0.3"])).unwrap(),
            "it was removed"
        );

        for hosts in [&["10.0.0.2", "10.0.0.1"][..], &["10.0.0.2", "10.0.0.1", "10.0.0.3"]] {
            assert!(update_endpoints(&directory, &members(hosts)).unwrap());
            assert!(!update_endpoints(&directory, &members(hosts)).unwrap(), "once is enough");
            assert_eq!(endpoints(&directory)[..2], ["10.0.0.1", "10.0.0.2"], "its own node is asked first");
            let config = Config::load(&[directory.path(EnrollmentFile::Config)], []).unwrap();
            let store: StoreSettings = config.section::<StoreFragment>().unwrap().try_into().unwrap();
            assert_eq!(store.advertise_client_urls, ["https://10.0.0.1:2379"]);
            assert_eq!(
                store.join_urls.map(|urls| urls.len()),
                Some(hosts.len() - 1),
                "after data loss the member joins instead of bootstrapping"
            );
            assert_eq!(store.read_replica, hosts.len() < 3);
        }
    }

    #[test]
    fn endpoints_are_updated_only_in_a_generated_config() {
        let temp_dir = tempfile::tempdir().unwrap();
        let directory = EnrollmentDir::at(temp_dir.path());
        GeneratedConfig { role: MachineRole::Helper, endpoints: vec![GeneratedConfig::client_url("a")] }
            .write(&directory)
            .unwrap();
        assert!(!update_endpoints(&directory, &[]).unwrap());
        assert!(update_endpoints(&directory, &members(&["c", "b"])).unwrap());
        assert_eq!(endpoints(&directory), ["b", "c"]);
        directory.write(EnrollmentFile::Config, "[client]\nendpoints = [\"https://a:2379\"]\n").unwrap();
        assert!(!update_endpoints(&directory, &members(&["c", "b"])).unwrap());
        assert_eq!(endpoints(&directory), ["a"]);
    }
}
