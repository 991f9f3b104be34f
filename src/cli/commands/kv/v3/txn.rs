//! `txn`: reads comparisons and requests from standard input.

use std::io::{BufRead, Read, Take};

use muster_proto::{
    Compare, CompareOperand, CompareResult, CompareTarget, RequestOp, TxnOperation, TxnRequest, TxnResponse,
    TxnResult,
};

use super::arguments::{V3CommandArgs, lossy_text};
use super::commands::find_command;
use super::context::V3Context;
use super::output::{OutputBuffer, OutputFormat, invalid_input, json, json_list, print_json};
use super::{go_text, keys};
use crate::Failure;

pub(super) async fn run(args: &V3CommandArgs, context: &V3Context) -> Result<(), Failure> {
    args.require_operands(0..=0, "txn command does not accept argument")?;
    let mut input = std::io::stdin().lock().take(keys::MAX_INPUT_BYTES);
    let prompt = |text: &str| -> Result<(), Failure> {
        if args.is_flag_enabled("interactive") {
            outln!("{text}");
        }
        Ok(())
    };
    prompt("compares:")?;
    let compare = read_input_section(&mut input, context, parse_compare)?;
    prompt("success requests (get, put, del):")?;
    let success = read_input_section(&mut input, context, parse_request)?;
    prompt("failure requests (get, put, del):")?;
    let failure = read_input_section(&mut input, context, parse_request)?;
    let response = context.call(TxnRequest { compare, success, failure }).await?;
    if context.printer.has_format(OutputFormat::Json) {
        return print_json(&to_json(&response));
    }
    context.printer.print(
        &response,
        |lines| write_txn_simple(lines, &response),
        |lines| write_txn_fields(lines, &response),
    )
}

/// Parses one section of the `txn` input, which ends at an empty line. Fails at end of input, so that a truncated
/// transaction is never run.
fn read_input_section<T>(
    input: &mut Take<impl BufRead>,
    context: &V3Context,
    parse: fn(&[u8]) -> Result<T, String>,
) -> Result<Vec<T>, Failure> {
    let mut items = Vec::new();
    loop {
        let mut line = Vec::new();
        input.read_until(b'\n', &mut line).map_err(invalid_input)?;
        match line.trim_ascii() {
            _ if input.limit() == 0 => {
                return Err(invalid_input(format!(
                    "the input exceeds the limit of {} MiB",
                    keys::MAX_INPUT_BYTES >> 20
                )));
            }
            _ if !line.ends_with(b"\n") && context.is_etcdctl() => return Err(invalid_input("EOF")),
            _ if !line.ends_with(b"\n") => {
                return Err(invalid_input(
                    "the transaction is incomplete: end each of its three parts with an empty line",
                ));
            }
            b"" => return Ok(items),
            line => items.push(parse(line).map_err(invalid_input)?),
        }
    }
}

/// Parses a line such as `mod("key") > "0"`.
fn parse_compare(line: &[u8]) -> Result<Compare, String> {
    let malformed = |detail: &str| format!("malformed comparison: {}{detail}", lossy_text(line));
    let (name, rest) =
        line.split_at(line.iter().position(|byte| *byte == b'(').ok_or_else(|| malformed(""))?);
    let name = lossy_text(name);
    let parts = go_text::unquote(&rest[1..]).and_then(|(key, rest)| {
        let rest = rest.strip_prefix(b")")?.trim_ascii_start();
        let (operator, rest) = rest.split_at(rest.iter().position(|byte| *byte == b'"')?);
        Some((key, operator.trim_ascii(), go_text::unquote(rest)?.0))
    });
    let (key, operator, value) = parts.ok_or_else(|| malformed(&format!("; got {name}(\"\")  \"\"")))?;
    let invalid = || format!("invalid txn compare request: {}", lossy_text(line));
    let number = |radix| i64::from_str_radix(&lossy_text(&value), radix).map_err(|_| invalid());
    let (target, operand) = match &*name {
        "ver" | "version" => (CompareTarget::Version, CompareOperand::Version(number(10)?)),
        "c" | "create" => (CompareTarget::Create, CompareOperand::CreateRevision(number(10)?)),
        "m" | "mod" => (CompareTarget::Mod, CompareOperand::ModRevision(number(10)?)),
        "val" | "value" => (CompareTarget::Value, CompareOperand::Value(value.clone())),
        "lease" => (CompareTarget::Lease, CompareOperand::Lease(number(16)?)),
        _ => return Err(malformed(&format!(" (unknown target {name})"))),
    };
    let result = match operator {
        b"=" => CompareResult::Equal,
        b"!=" => CompareResult::NotEqual,
        b">" => CompareResult::Greater,
        b"<" => CompareResult::Less,
        _ => return Err(invalid()),
    };
    Ok(Compare {
        result: result.into(),
        target: target.into(),
        key,
        target_union: Some(operand),
        ..Compare::default()
    })
}

fn parse_request(line: &[u8]) -> Result<RequestOp, String> {
    let invalid = || format!("invalid txn request: {}", lossy_text(line));
    let words = go_text::split_words(line).ok_or_else(invalid)?;
    if words.len() < 2 {
        return Err(format!("invalid txn compare request: {}", lossy_text(line)));
    }
    let command = find_command(&lossy_text(&words[0])).ok_or_else(invalid)?;
    let args = V3CommandArgs::parse(&[command.flags], &words[1..]).map_err(|_| invalid())?;
    let operation = match command.path {
        "put" => keys::put_request(&args, std::io::empty()).map(TxnOperation::Put),
        "get" => keys::range_request(&args).map(TxnOperation::Range),
        "del" => keys::delete_request(&args).map(TxnOperation::DeleteRange),
        _ => return Err(invalid()),
    };
    Ok(RequestOp { request: Some(operation.map_err(|failure| failure.message)?) })
}

fn operation_results(response: &TxnResponse) -> impl Iterator<Item = &TxnResult> {
    response.responses.iter().filter_map(|result| result.response.as_ref())
}

fn write_txn_simple(lines: &mut OutputBuffer, response: &TxnResponse) {
    lines.write_line(if response.succeeded { "SUCCESS" } else { "FAILURE" });
    for result in operation_results(response) {
        lines.write_line("");
        match result {
            TxnResult::Range(range) => lines.write_key_values(&range.kvs),
            TxnResult::Put(put) => keys::write_put_simple(lines, put),
            TxnResult::DeleteRange(delete) => keys::write_delete_simple(lines, delete),
            TxnResult::Txn(nested) => write_txn_simple(lines, nested),
        }
    }
}

fn write_txn_fields(lines: &mut OutputBuffer, response: &TxnResponse) {
    lines.write_header_fields(&response.header);
    lines.write_field("Succeeded", response.succeeded);
    for result in operation_results(response) {
        match result {
            TxnResult::Range(range) => keys::write_range_fields(lines, range),
            TxnResult::Put(put) => keys::write_put_fields(lines, put),
            TxnResult::DeleteRange(delete) => keys::write_delete_fields(lines, delete),
            TxnResult::Txn(nested) => write_txn_fields(lines, nested),
        }
    }
}

/// Formats `response` as etcdctl's JSON. Each result appears under its name in etcdctl 3.4 and under that of later
/// versions, because scripts exist for both.
fn to_json(response: &TxnResponse) -> String {
    let summary = json(&TxnResponse {
        header: response.header.clone(),
        succeeded: response.succeeded,
        responses: vec![],
    });
    let (start, Some(_)) = (&summary[..summary.len() - 1], operation_results(response).next()) else {
        return summary;
    };
    let list = json_list(operation_results(response).map(|result| {
        let (old_name, name, body) = match result {
            TxnResult::Range(range) => ("Range", "range", json(range)),
            TxnResult::Put(put) => ("Put", "put", json(put)),
            TxnResult::DeleteRange(delete) => ("DeleteRange", "delete_range", json(delete)),
            TxnResult::Txn(nested) => ("Txn", "txn", to_json(nested)),
        };
        format!(r#"{{"Response":{{"Response{old_name}":{body},"response_{name}":{body}}}}}"#)
    }));
    format!(r#"{start}{}"responses":{list}}}"#, if start == "{" { "" } else { "," })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_comparison_has_a_quoted_key_and_operand() {
        let compare = parse_compare(br#"lease("a) \"b") != "1f""#).unwrap();
        assert_eq!((&compare.key[..], compare.result()), (&b"a) \"b"[..], CompareResult::NotEqual));
        assert_eq!(compare.target_union, Some(CompareOperand::Lease(31)));
        for line in ["(", "mod(\"a\"", "mod(\"a\") = 1", "mod(\"a\") >= \"1\"", "mod(\"a\") = \"1"] {
            assert!(parse_compare(line.as_bytes()).is_err(), "{line}");
        }
    }
}
