//! The `lease` commands.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tokio::time::{Instant, sleep, timeout_at};

use muster_client::grpc::NO_TIMEOUT;
use muster_proto::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest, ResponseHeader, V3Error,
};

use super::arguments::{V3CommandArgs, lossy_text};
use super::context::V3Context;
use super::go_text::{self, format_lease_id, quote};
use super::output::{
    CONNECTION_ERROR_EXIT_STATUS, OutputBuffer, OutputFormat, bad_arguments, json, json_list, json_string,
    print_json,
};
use crate::Failure;

const RENEWAL_RETRY_DELAY: Duration = Duration::from_millis(250);

fn parse_id(args: &V3CommandArgs, missing: &str) -> Result<i64, Failure> {
    go_text::parse_int(&args.single_operand(missing)?, 16)
        .map_err(|error| bad_arguments(format!("bad lease ID arg ({error}), expecting ID in Hex")))
}

/// Prints one JSON object with the fields of `header` and the JSON fields in `rest`, as etcdctl does for leases.
fn print_json_with_header(header: &Option<ResponseHeader>, rest: &str) -> Result<(), Failure> {
    let header = json(&header.clone().unwrap_or_default());
    let separator = if header == "{}" { "" } else { "," };
    print_json(&format!("{}{separator}{rest}}}", header.trim_end_matches('}')))
}

fn write_lease_fields(lines: &mut OutputBuffer, header: &Option<ResponseHeader>, id: i64, ttl: i64) {
    lines.write_header_fields(header);
    lines.write_field("ID", id);
    lines.write_field("TTL", ttl);
}

pub(super) async fn grant(args: &V3CommandArgs, context: &V3Context) -> Result<(), Failure> {
    let ttl = go_text::parse_int(&args.single_operand("lease grant command needs TTL argument")?, 10)
        .map_err(|error| bad_arguments(format!("bad TTL ({error})")))?;
    let response = context
        .call(LeaseGrantRequest { ttl, id: 0 })
        .await
        .map_err(|error| lease_action_failure("grant", error))?;
    let (id, ttl) = (response.id, response.ttl);
    if context.printer.has_format(OutputFormat::Json) {
        let error = json_string(&response.error);
        return print_json_with_header(
            &response.header,
            &format!(r#""ID":{id},"TTL":{ttl},"Error":{error}"#),
        );
    }
    context.printer.print(
        &response,
        |lines| lines.write_line(format!("lease {} granted with TTL({ttl}s)", format_lease_id(id))),
        |lines| write_lease_fields(lines, &response.header, id, ttl),
    )
}

fn lease_action_failure(verb: &str, failure: Failure) -> Failure {
    Failure::with_code(failure.code, format!("failed to {verb} lease ({})", failure.message))
}

pub(super) async fn revoke(args: &V3CommandArgs, context: &V3Context) -> Result<(), Failure> {
    let id = parse_id(args, "lease revoke command needs 1 argument")?;
    let response = context
        .call(LeaseRevokeRequest { id })
        .await
        .map_err(|error| lease_action_failure("revoke", error))?;
    context.printer.print(
        &response,
        |lines| lines.write_line(format!("lease {} revoked", format_lease_id(id))),
        |lines| lines.write_header_fields(&response.header),
    )
}

pub(super) async fn print_time_to_live(args: &V3CommandArgs, context: &V3Context) -> Result<(), Failure> {
    let (id, keys) = (
        parse_id(args, "lease timetolive command needs lease ID as argument")?,
        args.is_flag_enabled("keys"),
    );
    let response = context.call(LeaseTimeToLiveRequest { id, keys }).await.map_err(as_connection_failure)?;
    let (ttl, granted) = (response.ttl, response.granted_ttl);
    if context.printer.has_format(OutputFormat::Json) {
        let list = json_list(response.keys.iter().map(|key| json_string(&STANDARD.encode(key))));
        let list = if response.keys.is_empty() { "null" } else { &list };
        let rest = format!(r#""id":{id},"ttl":{ttl},"granted-ttl":{granted},"keys":{list}"#);
        return print_json_with_header(&response.header, &rest);
    }
    let simple = |lines: &mut OutputBuffer| {
        let names: Vec<String> = response.keys.iter().map(|key| lossy_text(key)).collect();
        let names = if keys { format!(", attached keys([{}])", names.join(" ")) } else { String::new() };
        lines.write_line(match (granted, ttl) {
            (0, -1) => format!("lease {} already expired", format_lease_id(id)),
            _ => format!(
                "lease {} granted with TTL({granted}s), remaining({ttl}s){names}",
                format_lease_id(id)
            ),
        });
    };
    let fields = |lines: &mut OutputBuffer| {
        write_lease_fields(lines, &response.header, id, ttl);
        lines.write_field("GrantedTTL", granted);
        response.keys.iter().for_each(|key| lines.write_field("Key", quote(key)));
    };
    context.printer.print(&response, simple, fields)
}

fn as_connection_failure(failure: Failure) -> Failure {
    Failure { code: CONNECTION_ERROR_EXIT_STATUS, ..failure }
}

pub(super) async fn list(context: &V3Context) -> Result<(), Failure> {
    let response = context.call(LeaseLeasesRequest {}).await.map_err(as_connection_failure)?;
    let ids = || response.leases.iter().map(|lease| lease.id);
    if context.printer.has_format(OutputFormat::Json) {
        let list = json_list(ids().map(|id| format!(r#"{{"id":{id}}}"#)));
        return print_json_with_header(&response.header, &format!(r#""leases":{list}"#));
    }
    let simple = |lines: &mut OutputBuffer| {
        lines.write_line(format!("found {} leases", response.leases.len()));
        ids().for_each(|id| lines.write_line(format_lease_id(id)));
    };
    context.printer.print(&response, simple, |lines| {
        lines.write_header_fields(&response.header);
        ids().for_each(|id| lines.write_field("ID", id));
    })
}

pub(super) async fn keep_alive(args: &V3CommandArgs, context: &V3Context) -> Result<(), Failure> {
    let id = parse_id(args, "lease keep-alive command needs lease ID as argument")?;
    let print = |response: &LeaseKeepAliveResponse| {
        let ttl = response.ttl;
        if context.printer.has_format(OutputFormat::Json) {
            return print_json_with_header(&response.header, &format!(r#""ID":{id},"TTL":{ttl}"#));
        }
        context.printer.print(
            response,
            |lines| lines.write_line(format!("lease {} keepalived with TTL({ttl})", format_lease_id(id))),
            |lines| write_lease_fields(lines, &response.header, id, ttl),
        )
    };
    let sent_at = Instant::now();
    let response = context.call(LeaseKeepAliveRequest { id }).await.map_err(as_connection_failure)?;
    if response.ttl > 0 {
        print(&response)?;
    }
    match (args.is_flag_enabled("once"), response.ttl > 0) {
        (true, true) => return Ok(()),
        (true, false) => {
            return Err(Failure::with_code(CONNECTION_ERROR_EXIT_STATUS, V3Error::LeaseNotFound));
        }
        (false, true) => renew_until_lost(context, id, sent_at, response.ttl, print).await?,
        (false, false) => {}
    }
    if context.printer.has_format(OutputFormat::Simple) {
        outln!("lease {} expired or revoked.", format_lease_id(id));
    }
    if context.is_etcdctl() { Ok(()) } else { Err(Failure::new("")) }
}

/// Keeps renewing a lease whose TTL of `ttl` seconds began at `sent_at`. Returns when the lease is gone, or when it may
/// have expired because no renewal succeeded.
pub(super) async fn renew_until_lost(
    context: &V3Context,
    id: i64,
    mut sent_at: Instant,
    mut ttl: i64,
    on_renewal: impl Fn(&LeaseKeepAliveResponse) -> Result<(), Failure>,
) -> Result<(), Failure> {
    loop {
        let lifetime = Duration::from_secs(ttl.unsigned_abs()).min(NO_TIMEOUT);
        tokio::time::sleep_until(sent_at + lifetime / 3).await;
        let renewal = async {
            loop {
                let now = Instant::now();
                match context.client.call(LeaseKeepAliveRequest { id }).await {
                    Err(error) if error.is_unavailable() => sleep(RENEWAL_RETRY_DELAY).await,
                    outcome => return outcome.map(|response| (now, response)),
                }
            }
        };
        let Ok(outcome) = timeout_at(sent_at + lifetime, renewal).await else { return Ok(()) };
        let (now, response) = outcome.map_err(|error| context.to_failure(&error))?;
        if response.ttl <= 0 {
            return Ok(());
        }
        on_renewal(&response)?;
        (sent_at, ttl) = (now, response.ttl);
    }
}
