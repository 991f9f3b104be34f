//! Lists the members, and derives member and cluster ids as etcd does.

use sha1::{Digest, Sha1};

use muster_client::MemberInfo;
use muster_keyspace::MemberEntry;
use muster_raft::RaftNode;

/// Returns an initial member's id: the first eight bytes of the SHA-1 of its sorted peer URLs and the cluster token
/// (etcd `etcdserver/api/membership/member.go`).
pub(crate) fn member_id(peer_urls: &[String], token: &str) -> u64 {
    let mut sorted = peer_urls.to_vec();
    sorted.sort();
    id_from_hash(Sha1::new().chain_update(sorted.concat()).chain_update(token))
}

/// Returns the cluster id: the first eight bytes of the SHA-1 of the sorted initial member ids (etcd
/// `etcdserver/api/membership/cluster.go`).
pub(crate) fn cluster_id<'a>(members: impl IntoIterator<Item = &'a u64>) -> u64 {
    let mut ids: Vec<u64> = members.into_iter().copied().collect();
    ids.sort_unstable();
    id_from_hash(ids.iter().fold(Sha1::new(), |hash, id| hash.chain_update(id.to_be_bytes())))
}

/// Derives the id of a member that is added to a running cluster, from its peer URLs and the current time. The time is
/// in nanoseconds, so two attempts within one second get different ids. etcd uses seconds.
pub(crate) fn generate_member_id(peer_urls: &[String], wall_nanos: i64) -> u64 {
    member_id(peer_urls, &wall_nanos.to_string()).max(1)
}

fn id_from_hash(hash: Sha1) -> u64 {
    let digest = hash.finalize();
    digest.iter().take(8).fold(0, |id, byte| id << 8 | u64::from(*byte))
}

/// Whether there are members and each has published its client URLs.
pub(crate) fn all_have_client_urls(members: &[MemberInfo]) -> bool {
    !members.is_empty() && members.iter().all(|member| !member.client_urls.is_empty())
}

/// Returns the members from the local state, sorted by id.
pub(crate) fn locally_known_members(node: &RaftNode) -> Vec<MemberInfo> {
    let replica = node.state().read();
    let view = |(id, entry): (&u64, &MemberEntry)| {
        let attributes = replica.keyspace.members().get(*id);
        MemberInfo {
            id: format!("{id:x}"),
            name: replica.member_name(*id),
            peer_urls: entry.peer_urls.clone(),
            client_urls: attributes.map_or_else(Vec::new, |a| a.client_urls.clone()),
            is_learner: entry.replica,
        }
    };
    replica.keyspace.member_list().members().iter().map(view).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_match_etcd() {
        // Ids that etcd 3.4 prints with its default settings.
        let id = member_id(&["http://localhost:2380".into()], "etcd-cluster");
        assert_eq!(format!("{id:x}"), "8e9e05c52164694d");
        assert_eq!(format!("{:x}", cluster_id(&[id])), "cdf818194e3a8c32");
        // With discovery, etcd uses the discovery URL as the token.
        let id = member_id(&["http://127.0.0.1:31382".into()], "http://127.0.0.1:31379/v2/keys/d");
        assert_eq!(format!("{id:x}"), "c9838b858e006d7a");
    }

    #[test]
    fn a_list_is_complete_once_every_member_has_client_urls() {
        let members = [vec!["http://m1:2379".into()], vec![]].map(|client_urls| MemberInfo {
            id: "1".into(),
            name: "m1".into(),
            peer_urls: vec![],
            client_urls,
            is_learner: false,
        });
        assert_eq!([0, 1, 2].map(|count| all_have_client_urls(&members[..count])), [false, true, false]);
    }
}
