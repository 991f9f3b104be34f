//! `muster notify ls`.

use serde_json::{Value, json};

use muster_base::clock::wall_time;
use muster_client::Client;
use muster_cluster::{MachineLookup, Snapshot};
use muster_model::records::notify::{
    ChannelContent, DeliveryStatus, Mute, MuteScope, NOTIFY_DIR, NOTIFY_LEASE_KEY, SenderLease,
};
use muster_model::{Key, RecordTime};
use muster_ops::notify::NO_SENDER_ADVICE;

use crate::terminal::table::{self, format_duration, local_time};
use crate::{Failure, Format};

pub(super) async fn print(client: &Client, output: Format) -> Result<(), Failure> {
    let records = Snapshot::load(client, &[NOTIFY_DIR]).await?;
    let sender = client
        .read_record(&Key::<SenderLease>::new(NOTIFY_LEASE_KEY))
        .await?
        .map(|lease| lease.record.hostname);
    for invalid in records.invalid.values() {
        errln!("muster: {invalid}");
    }
    let ago = |time: RecordTime| format!("{} ago", format_duration(time.age_seconds(wall_time())));
    let (mut rows, mut channels) = (Vec::new(), Vec::new());
    for (name, channel) in records.channels.all_valid() {
        let status = records
            .deliveries
            .valid(name)
            .filter(|it| it.revision == channel.revision)
            .cloned()
            .unwrap_or_default();
        let (state, ChannelContent { units, reboots, logs }) = (state_word(&status), &channel.content);
        channels.push(json!({
            "name": name, "format": channel.format, "host": channel.host, "url_file": channel.url_file, "state": state,
            "units": units, "reboots": reboots, "logs": logs,
            "last_delivery": status.last_delivery, "last_error": status.last_error,
        }));
        let options = units
            .iter()
            .map(String::as_str)
            .chain(reboots.then_some("+reboots"))
            .chain(logs.then_some("+logs"));
        rows.push(vec![
            name.to_string(),
            channel.format.name().into(),
            channel.host.clone(),
            Vec::from_iter(options).join(" "),
            state.into(),
            status.last_delivery.map(ago).unwrap_or_default(),
            status.last_error.map(|error| format!("{}: {}", ago(error.at), error.text)).unwrap_or_default(),
        ]);
    }
    if output == Format::Json {
        let mutes: Vec<_> = records.mutes.all_valid().map(|(id, mute)| mute_json(id, mute)).collect();
        jsonln!(json!({"channels": channels, "mutes": mutes, "sender": sender}).to_string());
        return Ok(());
    }
    out!(
        "{}",
        table::render(&["CHANNEL", "FORMAT", "HOST", "CONTENT", "STATE", "DELIVERED", "LAST ERROR"], &rows)
    );
    if !records.mutes.is_empty() {
        let machines = MachineLookup::load(client, []).await?;
        let row = |(id, mute): (&String, &Mute)| {
            vec![
                id.clone(),
                describe_scope(&mute.scope, &machines),
                local_time(mute.until.into()),
                mute.by.clone(),
                mute.reason.clone(),
            ]
        };
        let mutes = Vec::from_iter(records.mutes.all_valid().map(row));
        out!("\n{}", table::render(&["MUTE", "COVERS", "UNTIL", "BY", "REASON"], &mutes));
    }
    match sender {
        _ if rows.is_empty() => errln!("muster: no channels; add one with `muster notify add`"),
        Some(hostname) => outln!("\nSender: {hostname}"),
        None => errln!("muster: no sender is active; {NO_SENDER_ADVICE}"),
    }
    Ok(())
}

fn state_word(status: &DeliveryStatus) -> &'static str {
    match status.retry {
        Some(retry) if retry.is_problem => "failing",
        Some(_) => "retrying",
        None if status.last_error.as_ref().map(|error| error.at) > status.last_delivery => "failed",
        None if status.last_delivery.is_some() => "healthy",
        None => "untested",
    }
}

pub(super) fn mute_json(id: &str, mute: &Mute) -> Value {
    let mut document = json!(mute);
    document["id"] = json!(id);
    document
}

pub(super) fn describe_scope(scope: &MuteScope, machines: &MachineLookup) -> String {
    let units = (!scope.units.is_empty()).then(|| scope.units.join(","));
    let heartbeat = scope.heartbeat.as_ref().map(|name| format!("heartbeat {name}"));
    let parts = Vec::from_iter(
        [units, heartbeat, scope.machine.as_ref().map(|id| machines.display_name(id))].into_iter().flatten(),
    );
    if parts.is_empty() { "everything".into() } else { parts.join(" on ") }
}
