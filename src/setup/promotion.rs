//! Promotes new members as the store grows from one member to three. Two voters are less available than one, because a
//! quorum needs both. The second member therefore stays a read replica until the third joins.

use std::time::{Duration, Instant};

use muster_client::{Client, ClientError, MemberStatus, ReportedMemberRole};
use muster_model::records::token::DEFAULT_STORE_MEMBER_COUNT;

use super::{Progress, SetupError, failed};

/// Time allowed for new members to catch up with the leader's log.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10 * 60);

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Waits until the store's non-voting members have caught up with the leader, then promotes them to voters. Promotes
/// none while the store has fewer than three members.
///
/// Returns false if the store has too few members for that.
pub(crate) async fn promote_read_replicas(
    client: &Client,
    own_name: &str,
    progress: Progress,
) -> Result<bool, SetupError> {
    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    let mut has_reported = false;
    loop {
        let statuses = client.member_statuses().await.ok().flatten();
        let members = statuses.map(|statuses| statuses.members).unwrap_or_default();
        match next_promotion_step(&members, own_name) {
            PromotionStep::Promote(ids) => {
                let voters = members.iter().filter(|member| member.role == ReportedMemberRole::Voter).count()
                    + ids.len();
                for id in ids {
                    match client.promote_member(&id).await {
                        // Status 409 is harmless: another joining machine may promote the same member.
                        Ok(()) | Err(ClientError::Http { status: 409, .. }) => {}
                        Err(error) => {
                            return Err(failed(format!("cannot promote member {id} to voter: {error}")));
                        }
                    }
                }
                progress(&format!("the store has {voters} voting members"));
                return Ok(true);
            }
            PromotionStep::TooFewMembers => {
                progress("this member is a read replica; it becomes a voter when a third member joins");
                return Ok(false);
            }
            PromotionStep::Done => return Ok(true),
            PromotionStep::Wait if Instant::now() < deadline => {
                if !std::mem::replace(&mut has_reported, true) {
                    progress("waiting for the new members to catch up");
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            PromotionStep::Wait => {
                return Err(failed(
                    "timed out waiting for the new members to catch up: check their progress with `muster member ls`, \
                     then run the same command again to promote them",
                ));
            }
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
enum PromotionStep {
    /// No member needs promotion.
    Done,
    /// The store has fewer than three members.
    TooFewMembers,
    /// Promotion must wait, because a read replica has not caught up with the leader or the member list is unavailable.
    Wait,
    /// IDs of the members to promote.
    Promote(Vec<String>),
}

fn next_promotion_step(members: &[MemberStatus], own_name: &str) -> PromotionStep {
    let voters = members.iter().filter(|member| member.role != ReportedMemberRole::Replica).count();
    // If the store already has enough voters, promote only the joining member. Other read replicas are then assumed to
    // be permanent.
    let is_candidate = |member: &&MemberStatus| {
        member.role == ReportedMemberRole::Replica
            && (voters < DEFAULT_STORE_MEMBER_COUNT || member.member.name == own_name)
    };
    let candidates: Vec<&MemberStatus> = members.iter().filter(is_candidate).collect();
    let has_caught_up =
        |member: &&MemberStatus| member.running == Some(true) && member.lag.is_some_and(|lag| lag < 1000);
    match candidates.as_slice() {
        _ if members.is_empty() => PromotionStep::Wait,
        [] => PromotionStep::Done,
        _ if members.len() < DEFAULT_STORE_MEMBER_COUNT => PromotionStep::TooFewMembers,
        candidates if candidates.iter().all(has_caught_up) => {
            PromotionStep::Promote(candidates.iter().map(|member| member.member.id.clone()).collect())
        }
        _ => PromotionStep::Wait,
    }
}

#[cfg(test)]
mod tests {
    use muster_client::MemberInfo;

    use super::*;

    fn member(id: &str, role: ReportedMemberRole, lag: u64) -> MemberStatus {
        let member = MemberInfo { id: id.into(), name: id.into(), ..MemberInfo::default() };
        MemberStatus {
            member,
            leader: false,
            role,
            running: Some(true),
            lag: Some(lag),
            version: None,
            reachability: None,
            round_trip_ms: None,
        }
    }

    #[test]
    fn second_and_third_member_are_promoted_together() {
        let one = member("1", ReportedMemberRole::Voter, 0);
        let (two, three) =
            (member("2", ReportedMemberRole::Replica, 5), member("3", ReportedMemberRole::Replica, 5));
        assert_eq!(next_promotion_step(&[], "1"), PromotionStep::Wait);
        assert_eq!(next_promotion_step(std::slice::from_ref(&one), "1"), PromotionStep::Done);
        assert_eq!(next_promotion_step(&[one.clone(), two.clone()], "2"), PromotionStep::TooFewMembers);
        let late = MemberStatus { lag: Some(100_000), ..three.clone() };
        assert_eq!(next_promotion_step(&[one.clone(), two.clone(), late], "3"), PromotionStep::Wait);
        assert_eq!(
            next_promotion_step(&[one, two, three], "3"),
            PromotionStep::Promote(vec!["2".into(), "3".into()])
        );
    }

    #[test]
    fn fourth_voter_does_not_promote_other_replicas() {
        let voters = ["1", "2", "3"].map(|id| member(id, ReportedMemberRole::Voter, 0));
        let is_candidate = |id| member(id, ReportedMemberRole::Replica, 0);
        let members = [&voters[..], &[is_candidate("4"), is_candidate("5")]].concat();
        assert_eq!(next_promotion_step(&members, "5"), PromotionStep::Promote(vec!["5".into()]));
        assert_eq!(next_promotion_step(&members, "1"), PromotionStep::Done);
    }
}
