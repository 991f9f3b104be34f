//! The `endpoint` and `alarm` commands, and `defrag`.

use futures_util::future::join_all;
use tokio::time::Instant;
use url::Url;

use muster_proto::{
    AlarmAction, AlarmMember, AlarmRequest, AlarmResponse, DefragmentRequest, HashKvRequest,
    MemberListRequest, RangeRequest, Rpc, StatusRequest, StatusResponse, V3Error,
};

use super::arguments::V3CommandArgs;
use super::context::V3Context;
use super::go_text::{self, quote};
use super::output::{
    OutputBuffer, OutputFormat, ResponsePrinter, json, json_list, json_string, print_json, unsupported_error,
};
use crate::Failure;

/// Returns the given endpoints, or all members' endpoints with `--cluster`.
async fn selected_endpoints(
    args: &V3CommandArgs,
    context: &V3Context,
) -> Result<Vec<(String, Url)>, Failure> {
    if !args.is_flag_enabled("cluster") {
        return Ok(context.endpoints.clone());
    }
    let members = context.call(MemberListRequest::default()).await.map_err(|failure| {
        Failure::new(format!("failed to fetch endpoints from etcd cluster member list: {}", failure.message))
    })?;
    let names = members.members.into_iter().flat_map(|member| member.client_urls);
    names.map(|name| Ok((name.clone(), Url::parse(&name)?))).collect()
}

/// The result of one endpoint, rendered for each output format.
struct EndpointReport {
    row: Vec<String>,
    json: String,
    fields: OutputBuffer,
}

fn print_reports(
    printer: ResponsePrinter,
    headings: &[&str],
    reports: Vec<EndpointReport>,
) -> Result<(), Failure> {
    let reports = reports.into_iter();
    match printer.format {
        OutputFormat::Simple | OutputFormat::Table => {
            printer.print_rows(headings, &reports.map(|report| report.row).collect::<Vec<_>>())
        }
        OutputFormat::Json => print_json(&json_list(reports.map(|report| report.json))),
        OutputFormat::Fields => reports.into_iter().try_for_each(|mut report| {
            report.fields.write_line("");
            report.fields.print()
        }),
        OutputFormat::Protobuf => Err(printer.format.unsupported_format_error()),
    }
}

/// Fails with the reason why the endpoint is unhealthy.
async fn probe_health(url: Url, context: &V3Context) -> Result<(), String> {
    let client = context.client.with_endpoint(url);
    let read = client.call(RangeRequest { key: "health".into(), ..RangeRequest::default() }).await;
    // A denied read still went through Raft.
    if let Some(error) = read.err().filter(|error| !error.is(&V3Error::PermissionDenied)) {
        return Err(context.error_text(&error));
    }
    let alarms = match client.call_idempotent(AlarmRequest::default()).await {
        Err(error) if error.is(&V3Error::PermissionDenied) => return Ok(()),
        outcome => outcome.map_err(|error| context.error_text(&error))?.alarms,
    };
    let names: String = alarms.iter().map(|alarm| format!("{} ", alarm.alarm().name())).collect();
    if names.is_empty() { Ok(()) } else { Err(format!("Active Alarm(s): {names}")) }
}

pub(super) async fn check_health(args: &V3CommandArgs, context: &V3Context) -> Result<(), Failure> {
    let probes = selected_endpoints(args, context).await?.into_iter().map(|(name, url)| async move {
        let start = Instant::now();
        let error = probe_health(url, context).await.err().unwrap_or_default();
        (name, format!("{:?}", start.elapsed()), error)
    });
    let (mut reports, mut is_healthy) = (Vec::new(), true);
    for (name, took, error) in join_all(probes).await {
        let is_up = error.is_empty();
        is_healthy &= is_up;
        if context.printer.has_format(OutputFormat::Simple) {
            let verdict = match is_up {
                true => format!("healthy: successfully committed proposal: took = {took}"),
                false => format!("unhealthy: failed to commit proposal: {error}"),
            };
            if context.is_etcdctl() && !is_up {
                errln!("{name} is {verdict}")
            } else {
                outln!("{name} is {verdict}")
            }
            continue;
        }
        let mut fields = context.printer.new_buffer();
        fields.write_field("Endpoint", quote(&name));
        fields.write_field("Health", is_up);
        fields.write_field("Took", &took);
        fields.write_field("Error", &error);
        let reason = if is_up { String::new() } else { format!(r#","error":{}"#, json_string(&error)) };
        let json =
            format!(r#"{{"endpoint":{},"health":{is_up},"took":"{took}"{reason}}}"#, json_string(&name));
        reports.push(EndpointReport { row: vec![name, is_up.to_string(), took, error], json, fields });
    }
    print_reports(context.printer, &["ENDPOINT", "HEALTH", "TOOK", "ERROR"], reports)?;
    if is_healthy { Ok(()) } else { Err(Failure::new("unhealthy cluster")) }
}

/// Sends `request` to each endpoint and reports those that fail. Returns the responses and the last error.
async fn call_each_endpoint<R: Rpc>(
    args: &V3CommandArgs,
    context: &V3Context,
    subject: &str,
    request: R,
) -> Result<(Vec<(String, R::Response)>, Option<String>), Failure> {
    let calls = selected_endpoints(args, context).await?.into_iter().map(|(name, url)| {
        let request = request.clone();
        async move { (name, context.client.with_endpoint(url).call(request).await) }
    });
    let (mut responses, mut last_error) = (Vec::new(), None);
    for (name, outcome) in join_all(calls).await {
        match outcome {
            Ok(response) => responses.push((name, response)),
            Err(error) => {
                let error = last_error.insert(context.error_text(&error));
                errln!("Failed to get the {subject} of endpoint {name} ({error})");
            }
        }
    }
    Ok((responses, last_error))
}

pub(super) async fn print_status(args: &V3CommandArgs, context: &V3Context) -> Result<(), Failure> {
    const STATUS_TABLE_HEADINGS: &str =
        "ENDPOINT,ID,VERSION,DB SIZE,IS LEADER,IS LEARNER,RAFT TERM,RAFT INDEX,RAFT APPLIED INDEX,ERRORS";
    let (responses, error) = call_each_endpoint(args, context, "status", StatusRequest {}).await?;
    let reports = responses.into_iter().map(|(name, status)| status_report(context.printer, name, &status));
    print_reports(context.printer, &STATUS_TABLE_HEADINGS.split(',').collect::<Vec<_>>(), reports.collect())?;
    error.map_or(Ok(()), |_| Err(Failure::new("")))
}

fn status_report(printer: ResponsePrinter, name: String, status: &StatusResponse) -> EndpointReport {
    let mut fields = printer.new_buffer();
    fields.write_header_fields(&status.header);
    fields.write_field("Version", quote(&status.version));
    fields.write_field("DBSize", status.db_size);
    fields.write_field("Leader", status.leader);
    fields.write_field("IsLearner", status.is_learner);
    fields.write_field("RaftIndex", status.raft_index);
    fields.write_field("RaftAppliedIndex", status.raft_applied_index);
    fields.write_field("Errors", format!("[{}]", status.errors.join(" ")));
    fields.write_field("Endpoint", quote(&name));
    let json = format!(r#"{{"Endpoint":{},"Status":{}}}"#, json_string(&name), json(status));
    let id = status.header.as_ref().map_or(0, |header| header.member_id);
    let mut row = vec![
        name,
        format!("{id:x}"),
        status.version.clone(),
        go_text::format_size(status.db_size.unsigned_abs()),
    ];
    row.extend([status.leader == id, status.is_learner].map(|flag| flag.to_string()));
    row.extend(
        [status.raft_term, status.raft_index, status.raft_applied_index].map(|number| number.to_string()),
    );
    row.push(status.errors.join(", "));
    EndpointReport { row, json, fields }
}

pub(super) async fn print_kv_hashes(args: &V3CommandArgs, context: &V3Context) -> Result<(), Failure> {
    let (responses, error) =
        call_each_endpoint(args, context, "hash", HashKvRequest { revision: args.integer_flag_value("rev") })
            .await?;
    let reports = responses.into_iter().map(|(name, response)| {
        let mut fields = context.printer.new_buffer();
        fields.write_header_fields(&response.header);
        fields.write_field("Endpoint", quote(&name));
        fields.write_field("Hash", response.hash);
        let json = format!(r#"{{"Endpoint":{},"HashKV":{}}}"#, json_string(&name), json(&response));
        EndpointReport { row: vec![name, response.hash.to_string()], json, fields }
    });
    print_reports(context.printer, &["ENDPOINT", "HASH"], reports.collect())?;
    error.map_or(Ok(()), |error| Err(Failure::new(error)))
}

pub(super) async fn defragment(args: &V3CommandArgs, context: &V3Context) -> Result<(), Failure> {
    if args.has_flag("data-dir") {
        return Err(unsupported_error(
            "--data-dir is not supported: Muster's data directory needs no defragmentation",
        ));
    }
    let mut outcome = Ok(());
    for (name, url) in selected_endpoints(args, context).await? {
        match context.client.with_endpoint(url).call(DefragmentRequest {}).await {
            Ok(_) if context.is_json_required() => {
                print_json(&format!(r#"{{"endpoint":{}}}"#, json_string(&name)))?
            }
            Ok(_) => outln!("Finished defragmenting etcd member[{name}]"),
            Err(error) => {
                errln!("Failed to defragment etcd member[{name}] ({})", context.error_text(&error));
                outcome = Err(Failure::new(""));
            }
        }
    }
    outcome
}

/// Runs `alarm list` or `alarm disarm`.
pub(super) async fn run_alarm_command(
    name: &str,
    args: &V3CommandArgs,
    context: &V3Context,
) -> Result<(), Failure> {
    args.require_operands(0..=0, &format!("alarm {name} command accepts no arguments"))?;
    let listed = context.client.call_idempotent(AlarmRequest::default()).await;
    let mut response = listed.map_err(|error| context.to_failure(&error))?;
    if name == "disarm" {
        let mut cleared = AlarmResponse::default();
        for AlarmMember { member_id, alarm } in response.alarms {
            let request = AlarmRequest { action: AlarmAction::Deactivate.into(), member_id, alarm };
            cleared.alarms.extend(context.call(request).await?.alarms);
        }
        response = cleared;
    }
    let simple = |lines: &mut OutputBuffer| {
        for alarm in &response.alarms {
            lines.write_line(format!("memberID:{} alarm:{} ", alarm.member_id, alarm.alarm().name()));
        }
    };
    context.printer.print(&response, simple, |lines| {
        lines.write_header_fields(&response.header);
        for alarm in &response.alarms {
            lines.write_field("MemberID", alarm.member_id);
            lines.write_field("AlarmType", alarm.alarm().name());
            lines.write_line("");
        }
    })
}
