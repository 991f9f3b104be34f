//! Asks the store for everything at once.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use url::Url;

use super::report::{self, Cluster, MemberLine, Part, Report};
use crate::cli::cluster::{is_cut_off, is_removed};
use crate::cli::unit::{self, View};
use crate::cli::{Failure, cert, machine};
use crate::client::{Client, ClientError};
use crate::heartbeat::list::list;
use crate::model::reboot::Group;
use crate::reboot::RebootError;
use crate::reboot::overview::Overview;
use crate::reboot::survey::survey;

/// What can be read, and why the rest cannot.
pub(super) async fn report(client: &Client, group: &Group) -> Report {
    let (members, cluster, reboot, heartbeats, authority, statuses) = tokio::join!(
        members(client),
        cluster(client),
        Overview::read(client, group),
        list(client, None),
        cert::remarks(client),
        client.member_statuses()
    );
    let denied =
        matches!(&reboot, Err(RebootError::Store { cause, .. }) if cause.is_denied()) || is_removed(&members);
    let mut report = Report {
        // Other stores have none, and not everybody may look.
        authority: authority.unwrap_or_default(),
        // A store that does not answer is reported with `members`.
        slow_links: statuses.ok().flatten().as_ref().map(report::slow_links).unwrap_or_default(),
        denied,
        members: Part::from(members),
        cluster: Part::from(cluster.map_err(|failure| failure.message)),
        reboot: Part::from(reboot),
        heartbeats: Part::from(heartbeats.map(|listing| listing.lines)),
        removed: false,
    };
    if report.without_keys().is_some() && !denied {
        report.removed = is_cut_off(client).await;
    }
    report
}

async fn cluster(client: &Client) -> Result<Cluster, Failure> {
    let view = View::load(client).await?;
    let (machines, units) = (machine::documents(&view), unit::rows(&view, false));
    Ok(Cluster { view, machines, units })
}

async fn members(client: &Client) -> Result<Vec<MemberLine>, ClientError> {
    let nowhere = BTreeSet::new();
    let (members, leader, seen) = tokio::join!(client.members(), client.leader(), survey(client, &nowhere));
    // Without a leader there is none to mark: that is shown, and no error.
    let leader = leader.ok().map(|member| member.id);
    let mut lines = report::members(&members?, leader.as_deref(), &seen?);
    join_all(lines.iter_mut().filter(|line| line.healthy).map(async |line| {
        let url = line.client_urls.iter().find(|url| url.starts_with("https"));
        let Some(url) = url.and_then(|url| Url::parse(url).ok()) else { return };
        line.certificate_ends = client.certificate(&url).await.map(|shown| shown.not_after);
    }))
    .await;
    Ok(lines)
}
