//! Whom certificates were given: `muster cert ls`, and what is wrong with them.

use std::collections::BTreeSet;

use serde::Serialize;
use serde_json::json;

use crate::cli::terminal::table;
use crate::cli::terminal::tree::tree;
use crate::cli::{Failure, Format};
use crate::client::{Client, PutOptions};
use crate::clock::wall_time;
use crate::enrollment::{Change, Scene};
use crate::ids::{Admission, MachineId};
use crate::model::Moment;
use crate::model::certificate::{self, ADMISSIONS, Admitted, BARRED, Barred, KEPT_SECONDS, REMOVED};

pub(super) async fn ls(client: &Client, format: Format) -> Result<(), Failure> {
    let read = |text: &str| serde_json::from_str::<Admitted>(text).ok();
    let admitted = tree(client, ADMISSIONS).await?.files;
    let barred = tree(client, BARRED).await?.files;
    let is_barred = |key: &str| certificate::barring(key).is_some_and(|place| barred.contains_key(&place));
    let all: Vec<_> = admitted
        .iter()
        .filter_map(|(key, file)| {
            Some((certificate::admission_key(key)?, read(&file.value)?, is_barred(key)))
        })
        .collect();
    if format == Format::Json {
        let document = |(admission, admitted, barred): &(_, Admitted, bool)| json!({ "admission": admission, "admitted": admitted, "barred": barred });
        let documents: Vec<_> = all.iter().map(document).collect();
        jsonln!(serde_json::to_string_pretty(&documents).map_err(Failure::new)?);
        return Ok(());
    }
    let now = Moment::new(wall_time());
    let rows: Vec<Vec<String>> = all
        .iter()
        .map(|(admission, admitted, barred)| {
            let left = match now.seconds_until(admitted.until.into()) {
                _ if *barred => "barred".into(),
                0 => "ended".into(),
                left => table::span(left),
            };
            let names = admitted.names.join(",");
            vec![admission.to_string(), admitted.hostname.clone(), names, admitted.since.to_string(), left]
        })
        .collect();
    out!("{}", table::render(&["ADMISSION", "MACHINE", "NAMES", "SINCE", "LASTS"], &rows));
    for remark in remarks(client).await? {
        outln!("{remark}");
    }
    Ok(())
}

/// What somebody should know or do about the authority, a sentence each.
pub(in crate::cli) async fn remarks(client: &Client) -> Result<Vec<String>, Failure> {
    let scene = Scene::read(client, wall_time()).await.map_err(Failure::new)?;
    let Some(scene) = scene else { return Ok(Vec::new()) };
    let mut remarks = Vec::new();
    if let Some(change) = Change::of(&scene) {
        remarks.push(format!(
            "The authority is being changed ({change}): muster cert rotate-ca, on a member of the store, goes on with it"
        ));
    }
    for bearer in scene.cannot_sign() {
        remarks.push(format!(
            "{} signs no certificates: it has not got the authority's key (journalctl -u muster-agent says why)",
            bearer.shown
        ));
    }
    for name in &scene.removed {
        remarks.push(format!(
            "{name} was removed, and has a copy of the authority's key: muster cert rotate-ca makes it worthless"
        ));
    }
    Ok(remarks)
}

/// Bars everything that a machine was given. True: there was something.
pub(in crate::cli) async fn bar(client: &Client, id: &MachineId) -> Result<bool, Failure> {
    let barred = bar_those(client, REMOVED, |_, admitted| admitted.machine.as_ref() == Some(id)).await?;
    Ok(barred > 0)
}

/// Bars all certificates of a person or a program. Gives how many there were.
pub(in crate::cli) async fn bar_person(client: &Client, name: &str) -> Result<usize, Failure> {
    let is_theirs =
        |_: &Admission, admitted: &Admitted| admitted.machine.is_none() && admitted.names == [name];
    bar_those(client, "they were revoked", is_theirs).await
}

/// `muster cert revoke`: of a person, or of one admission.
pub(super) async fn revoke(client: &Client, whose: &str) -> Result<(), Failure> {
    let mut machines = BTreeSet::new();
    let admission = whose.parse::<Admission>().ok();
    let is_meant = |known: &Admission, admitted: &Admitted| {
        let is_meant = admission.as_ref() == Some(known) || admitted.names.iter().any(|name| name == whose);
        let is_machine = admitted.machine.is_some() && (is_meant || admitted.hostname == whose);
        if is_machine {
            machines.insert(admitted.hostname.clone());
        }
        is_meant && !is_machine
    };
    let count = bar_those(client, "they were revoked", is_meant).await?;
    let machines: Vec<String> = machines.into_iter().collect();
    match (count, machines.as_slice()) {
        (0, [machine]) => Err(Failure::new(format!(
            "these certificates belong to the machine {machine}: muster machine remove {machine} takes it out of the cluster with them"
        ))),
        (0, [_, ..]) => Err(Failure::new(format!(
            "{whose} has certificates only as part of the machines {}, which need them; one that is to have no access any more is \
             taken out by muster machine remove",
            machines.join(", ")
        ))),
        (0, []) => Err(Failure::new(format!(
            "no certificate was given to {whose}, or all are barred: muster cert ls lists them"
        ))),
        (count, _) => {
            outln!("{whose}: {count} barred");
            Ok(())
        }
    }
}

/// Bars all admissions that `is_meant` and that are not barred yet. Gives how many they were.
async fn bar_those(
    client: &Client,
    reason: &str,
    mut is_meant: impl FnMut(&Admission, &Admitted) -> bool,
) -> Result<usize, Failure> {
    let known = tree(client, BARRED).await?.files;
    let mut count = 0;
    for (key, file) in tree(client, ADMISSIONS).await?.files {
        let Some(admission) = certificate::admission_key(&key) else { continue };
        let place = certificate::barred(&admission);
        let admitted = serde_json::from_str::<Admitted>(&file.value).ok();
        let Some(admitted) = admitted.filter(|admitted| is_meant(&admission, admitted)) else { continue };
        if known.contains_key(&place) {
            continue;
        }
        let Admitted { names, hostname, .. } = admitted;
        let barred = Barred { names, hostname, reason: reason.into(), since: Moment::new(wall_time()) };
        keep(client, &place, &barred).await?;
        count += 1;
    }
    Ok(count)
}

/// Writes a record about certificates, for as long as any of them may be good.
pub(in crate::cli) async fn keep(client: &Client, key: &str, record: &impl Serialize) -> Result<(), Failure> {
    let value = Some(serde_json::to_string(record).map_err(Failure::new)?);
    let options = PutOptions { value, ttl: Some(KEPT_SECONDS), ..PutOptions::default() };
    client.put(key, &options).await.map(drop).map_err(Failure::new)
}
