//! Lists locks and observes elections.

use crate::cli::terminal::say;
use crate::cli::terminal::table;
use crate::cli::{Context, Failure, Format, block_on};
use crate::client::{Client, ClientError};
use crate::clock::wall_time;
use crate::model;
use crate::session::queue::{LockQueueEntry, QueuePosition, queue_position};
use crate::session::{lock_names, read_queue};

/// `muster lock ls`.
pub(super) fn list(name: Option<String>, context: &Context) -> Result<(), Failure> {
    let client = Client::new(&context.client_settings()?).map_err(Failure::new)?;
    let queues = block_on(async {
        let names = match name {
            Some(name) => vec![name],
            None => lock_names(&client).await.map_err(Failure::new)?,
        };
        let mut queues = Vec::new();
        for name in names {
            queues.push((
                name.clone(),
                read_queue(&client, &model::lock_dir(&name)).await.map_err(Failure::new)?.0,
            ));
        }
        Ok(queues)
    })?;
    if context.output == Format::Json {
        let all = queues.into_iter().map(|(name, queue)| serde_json::json!({ "name": name, "queue": queue }));
        jsonln!(serde_json::Value::from_iter(all));
        return Ok(());
    }
    let now = wall_time();
    let row = |name: &str, queue: &[LockQueueEntry], place: &LockQueueEntry| {
        let holds = matches!(queue_position(queue, &place.key), QueuePosition::Holding(_));
        let ticket = &place.ticket;
        vec![
            name.to_string(),
            if holds { "holds" } else { "waits" }.into(),
            ticket.hostname.clone(),
            ticket.pid.to_string(),
            table::format_duration(ticket.since.seconds_until(now)),
            ticket.value.clone().unwrap_or_default(),
        ]
    };
    let rows = queues.iter().flat_map(|(name, queue)| queue.iter().map(|place| row(name, queue, place)));
    out!(
        "{}",
        table::render(&["LOCK", "STATE", "MACHINE", "PID", "FOR", "VALUE"], &rows.collect::<Vec<_>>())
    );
    Ok(())
}

/// `muster elect observe`.
pub(super) fn leader(name: &str, once: bool, context: &Context) -> Result<(), Failure> {
    super::validate_name(name)?;
    let client = Client::new(&context.client_settings()?).map_err(Failure::new)?;
    let folder = model::lock_dir(name);
    block_on(async {
        let mut said: Option<Option<LockQueueEntry>> = None;
        loop {
            let (queue, index) = read_queue(&client, &folder).await.map_err(Failure::new)?;
            let leads = queue.into_iter().next();
            let is_said_as_error = once && leads.is_none() && context.output != Format::Json;
            if said.as_ref() != Some(&leads) && !is_said_as_error {
                print_leader(leads.as_ref(), context.output)?;
            }
            if once {
                return if leads.is_some() {
                    Ok(())
                } else {
                    Err(Failure::new(format!("nobody leads {name}")))
                };
            }
            said = Some(leads);
            match client.watch(&folder, true, Some(index)).next().await {
                Ok(_) | Err(ClientError::HistoryCleared { .. }) => {}
                Err(error) => return Err(Failure::new(error)),
            }
        }
    })
}

fn print_leader(leads: Option<&LockQueueEntry>, output: Format) -> Result<(), Failure> {
    match (leads, output) {
        (leads, Format::Json) => jsonln!(serde_json::json!(leads)),
        (Some(place), _) => match &place.ticket.value {
            Some(value) => say::data(&format!("{value}\n"))?,
            None => outln!("{}", place.ticket.hostname),
        },
        (None, _) => errln!("muster: nobody leads"),
    }
    Ok(())
}
