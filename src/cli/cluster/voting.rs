//! Who votes in a store that grows from one member to three: two voters would be worse than one, because both would be
//! needed. So the second waits for the third.

use std::time::{Duration, Instant};

use super::progress;
use crate::cli::Failure;
use crate::client::{Client, ClientError, MemberStatus, Role};
use crate::model::token::ENOUGH_MEMBERS;

/// How long the new members may take to get everything.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(10 * 60);

/// Between two looks.
const PAUSE: Duration = Duration::from_millis(250);

/// Lets members vote that only follow, once there are three that have caught up.
pub(super) async fn settle(client: &Client, me: &str) -> Result<(), Failure> {
    let until = Instant::now() + CATCH_UP_LIMIT;
    let mut told = false;
    loop {
        let statuses = client.member_statuses().await.ok().flatten();
        let members = statuses.map(|statuses| statuses.members).unwrap_or_default();
        match next(&members, me) {
            Next::Promote(ids) => {
                let voters = members.iter().filter(|member| member.role == Role::Voter).count() + ids.len();
                for id in ids {
                    match client.promote_member(&id).await {
                        // Another machine that has just joined does the same.
                        Ok(()) | Err(ClientError::Declined { status: 409, .. }) => {}
                        Err(error) => {
                            return Err(Failure::new(format!("member {id} does not vote: {error}")));
                        }
                    }
                }
                progress!("the store has {voters} members that vote");
                return Ok(());
            }
            Next::Few => {
                progress!("this member has a copy of everything, and votes once there is a third one");
                return Ok(());
            }
            Next::Done => return Ok(()),
            Next::Wait if Instant::now() < until => {
                if !std::mem::replace(&mut told, true) {
                    progress!("waiting until the new members have everything");
                }
                tokio::time::sleep(PAUSE).await;
            }
            Next::Wait => {
                return Err(Failure::new(
                    "the new members have not got everything yet: muster member ls shows how far they are; run the same \
                     command again to let them vote",
                ));
            }
        }
    }
}

/// What is to be done.
#[derive(Debug, PartialEq, Eq)]
enum Next {
    /// Everybody votes.
    Done,
    /// There are too few members for that.
    Few,
    /// Somebody has not caught up.
    Wait,
    /// These shall vote.
    Promote(Vec<String>),
}

fn next(members: &[MemberStatus], me: &str) -> Next {
    let voters = members.iter().filter(|member| member.role != Role::Replica).count();
    // In a store that is large enough, others that only follow do so because somebody wants it.
    let follows = |member: &&MemberStatus| {
        member.role == Role::Replica && (voters < ENOUGH_MEMBERS || member.member.name == me)
    };
    let followers: Vec<&MemberStatus> = members.iter().filter(follows).collect();
    let ready =
        |member: &&MemberStatus| member.running == Some(true) && member.lag.is_some_and(|lag| lag < 1000);
    match followers.as_slice() {
        _ if members.is_empty() => Next::Wait,
        [] => Next::Done,
        _ if members.len() < ENOUGH_MEMBERS => Next::Few,
        followers if followers.iter().all(ready) => {
            Next::Promote(followers.iter().map(|member| member.member.id.clone()).collect())
        }
        _ => Next::Wait,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::Member;

    fn member(id: &str, role: Role, lag: u64) -> MemberStatus {
        let member = Member { id: id.into(), name: id.into(), ..Member::default() };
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
    fn the_second_member_votes_together_with_the_third() {
        let one = member("1", Role::Voter, 0);
        let (two, three) = (member("2", Role::Replica, 5), member("3", Role::Replica, 5));
        assert_eq!(next(&[], "1"), Next::Wait);
        assert_eq!(next(std::slice::from_ref(&one), "1"), Next::Done);
        assert_eq!(next(&[one.clone(), two.clone()], "2"), Next::Few);
        let late = MemberStatus { lag: Some(100_000), ..three.clone() };
        assert_eq!(next(&[one.clone(), two.clone(), late], "3"), Next::Wait);
        assert_eq!(next(&[one, two, three], "3"), Next::Promote(vec!["2".into(), "3".into()]));
    }

    #[test]
    fn a_fourth_member_leaves_others_that_only_follow_alone() {
        let voters = ["1", "2", "3"].map(|id| member(id, Role::Voter, 0));
        let follows = |id| member(id, Role::Replica, 0);
        let members = [&voters[..], &[follows("4"), follows("5")]].concat();
        assert_eq!(next(&members, "5"), Next::Promote(vec!["5".into()]));
        assert_eq!(next(&members, "1"), Next::Done);
    }
}
