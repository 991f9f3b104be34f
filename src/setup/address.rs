//! Moves this machine's store member to another address.

use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use muster_base::ids::MachineId;
use muster_client::Client;
use muster_config::ClientSettings;
use muster_enrollment::{EnrollmentDir, EnrollmentFile, GeneratedConfig, change_member_host, member_host};
use muster_model::Key;
use muster_model::records::store_nodes::{STORE_NODES_KEY, StoreNodes};

use crate::services::{LocalServices, STORE_UNIT};
use crate::{MachineSetup, SetupError, failed, parse_urls, usage};

pub const UPDATE_ADDRESS_COMMAND: &str = "muster member update-address";

const QUORUM_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Says so if this machine no longer has the address of its store member. [`UPDATE_ADDRESS_COMMAND`] mends that.
pub fn describe_lost_address() -> Option<String> {
    let host = member_host(&EnrollmentDir::system().ok()?).ok()??;
    let address: IpAddr = host.trim_matches(['[', ']']).parse().ok()?;
    let is_lost = UdpSocket::bind((address, 0))
        .is_err_and(|error| error.kind() == std::io::ErrorKind::AddrNotAvailable);
    is_lost.then(|| format!("this machine no longer has the address {address} of its store member"))
}

/// Changes the configuration and the member list to `setup.advertised_host`, and restarts Muster's services. Returns the
/// earlier host. `known` has the endpoints of the other members.
pub async fn update_address(setup: &MachineSetup, known: &ClientSettings) -> Result<String, SetupError> {
    let MachineSetup { directory, advertised_host, .. } = setup;
    let old = member_host(directory)?
        .ok_or_else(|| usage("this machine is no store member, and follows a new address by itself"))?;
    let mut endpoints = known.endpoints.clone();
    endpoints.retain(|url| url.host_str() != Some(&old));
    endpoints.extend(parse_urls(&[GeneratedConfig::client_url("127.0.0.1")])?);
    let client = Client::new(&directory.client_settings(endpoints, Some(EnrollmentFile::Root)))?;
    change_member_host(directory, &old, advertised_host)?;
    let services = LocalServices::connect(setup.progress).await?;
    // The only voter must run before the list can change. Any other member is ready only once its leader knows where it is.
    let register = async {
        let (deadline, url) = (Instant::now() + QUORUM_TIMEOUT, GeneratedConfig::peer_url(advertised_host));
        while let Err(error) = register_peer_url(&client, &setup.host.id, &setup.host.hostname, &url).await {
            if Instant::now() >= deadline {
                return Err(failed(format!(
                    "cannot change the member list: {error}; run the same command again when the store has its quorum, or name a running member with --endpoints"
                )));
            }
            sleep(RETRY_DELAY).await;
        }
        Ok(())
    };
    tokio::try_join!(register, services.start(STORE_UNIT, true))?;
    services.start_daemons(true).await?;
    Ok(old)
}

async fn register_peer_url(
    client: &Client,
    id: &MachineId,
    hostname: &str,
    url: &str,
) -> Result<(), SetupError> {
    let key = Key::<StoreNodes>::new(STORE_NODES_KEY);
    let recorded = client.read_record(&key).await?.and_then(|mut nodes| nodes.record.0.remove(id));
    let members = client.members().await?;
    let has_url = |url: &str| members.iter().find(|member| member.peer_urls.iter().any(|it| it == url));
    let member = recorded.and_then(|entry| has_url(&entry.peer_url));
    let member = member.or_else(|| members.iter().find(|member| member.name == hostname));
    let member = member.ok_or_else(|| failed("this machine's member is not in it"))?;
    if member.peer_urls != [url] {
        client.update_member(&member.id, &[url.into()]).await?;
    }
    let update = |nodes: Option<StoreNodes>| {
        let mut nodes = nodes.unwrap_or_default();
        let entry = nodes.0.get_mut(id).filter(|entry| entry.peer_url != url);
        let is_changed = entry.map(|entry| entry.peer_url = url.into()).is_some();
        Ok::<_, SetupError>(is_changed.then_some(nodes))
    };
    client.update_record(&key, update).await.map(drop)
}
