//! `put`, `get`, `del` and `compaction`.

use std::io::Read;

use muster_proto::{
    Bytes, CompactionRequest, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest,
    RangeResponse, SortOrder, SortTarget, prefix_range_end,
};

use super::arguments::V3CommandArgs;
use super::context::V3Context;
use super::go_text;
use super::output::{OutputBuffer, OutputFormat, ResponsePrinter, bad_arguments, unsupported_error};
use crate::Failure;

/// Maximum size of a value read from standard input. It is far above any server's request limit.
pub(super) const MAX_INPUT_BYTES: u64 = 256 << 20;
/// A single zero byte: the lowest possible key or, as a `range_end`, "no upper bound".
pub(super) const ZERO_BYTE: Bytes = Bytes::from_static(b"\0");

/// Returns the start and the end of the range of all keys with `prefix`.
pub(super) fn prefix_range(prefix: &[u8]) -> (Bytes, Bytes) {
    (if prefix.is_empty() { ZERO_BYTE } else { Bytes::copy_from_slice(prefix) }, prefix_range_end(prefix))
}

/// Returns the range that the operands, `--prefix` and `--from-key` select.
fn key_range_from_args(args: &V3CommandArgs, command: &str) -> Result<(Bytes, Bytes), Failure> {
    args.require_operands(
        1..,
        &format!("{command} command needs one argument as key and an optional argument as range_end"),
    )?;
    let key = args.operand(0);
    match (args.is_flag_enabled("prefix"), args.is_flag_enabled("from-key")) {
        (false, false) => Ok((key, args.operand(1))),
        (true, true) => {
            Err(bad_arguments("`--prefix` and `--from-key` cannot be set at the same time, choose one"))
        }
        _ if args.operands.len() > 1 => Err(bad_arguments(
            "too many arguments, only accept one argument when `--prefix` or `--from-key` is set",
        )),
        (true, false) => Ok(prefix_range(&key)),
        (false, true) => Ok((prefix_range(&key).0, ZERO_BYTE)),
    }
}

pub(super) fn put_request(args: &V3CommandArgs, input: impl Read) -> Result<PutRequest, Failure> {
    const MISSING_VALUE_MESSAGE: &str = "put command needs 1 argument and input from stdin or 2 arguments";
    args.require_operands(1.., MISSING_VALUE_MESSAGE)?;
    let (ignore_value, mut value) = (args.is_flag_enabled("ignore-value"), args.operand(1));
    if ignore_value {
        args.require_operands(1..=1, "put command needs only 1 argument when 'ignore-value' is set")?;
    } else if args.operands.len() == 1 {
        let mut bytes = Vec::new();
        match input.take(MAX_INPUT_BYTES).read_to_end(&mut bytes)? as u64 {
            0 => return Err(bad_arguments(MISSING_VALUE_MESSAGE)),
            MAX_INPUT_BYTES => {
                return Err(bad_arguments(format!(
                    "the value is too large: the limit is {} MiB",
                    MAX_INPUT_BYTES >> 20
                )));
            }
            _ => value = bytes.into(),
        }
    }
    let lease =
        go_text::parse_int(if args.has_flag("lease") { args.string_flag_value("lease") } else { "0" }, 16)
            .map_err(|error| bad_arguments(format!("bad lease ID ({error}), expecting ID in Hex")))?;
    let (prev_kv, ignore_lease) = (args.is_flag_enabled("prev-kv"), args.is_flag_enabled("ignore-lease"));
    Ok(PutRequest { key: args.operand(0), value, lease, prev_kv, ignore_value, ignore_lease })
}

pub(super) fn is_serializable(args: &V3CommandArgs) -> Result<bool, Failure> {
    match args.string_flag_value("consistency") {
        "l" => Ok(false),
        "s" => Ok(true),
        other => Err(unsupported_error(format!("unknown consistency flag {other:?}"))),
    }
}

pub(super) fn range_request(args: &V3CommandArgs) -> Result<RangeRequest, Failure> {
    let (key, range_end) = key_range_from_args(args, "get")?;
    let serializable = is_serializable(args)?;
    let order = match &*args.string_flag_value("order").to_uppercase() {
        "" => SortOrder::None,
        "ASCEND" => SortOrder::Ascend,
        "DESCEND" => SortOrder::Descend,
        _ => return Err(unsupported_error(format!("bad sort order {}", args.string_flag_value("order")))),
    };
    let target = match &*args.string_flag_value("sort-by").to_uppercase() {
        "" | "KEY" => SortTarget::Key,
        "CREATE" => SortTarget::Create,
        "MODIFY" => SortTarget::Mod,
        "VALUE" => SortTarget::Value,
        "VERSION" => SortTarget::Version,
        _ => return Err(unsupported_error(format!("bad sort target {}", args.string_flag_value("sort-by")))),
    };
    // Send no sort order for ascending keys, which is the default. The server can then stop reading at the limit.
    let order = if (target, order) == (SortTarget::Key, SortOrder::Ascend) { SortOrder::None } else { order };
    Ok(RangeRequest {
        key,
        range_end,
        limit: args.integer_flag_value("limit"),
        revision: args.integer_flag_value("rev").max(0),
        sort_order: order.into(),
        sort_target: target.into(),
        serializable,
        keys_only: args.is_flag_enabled("keys-only"),
        count_only: args.is_flag_enabled("count-only"),
        min_create_revision: args.integer_flag_value("min-create-rev"),
        max_create_revision: args.integer_flag_value("max-create-rev"),
        min_mod_revision: args.integer_flag_value("min-mod-rev"),
        max_mod_revision: args.integer_flag_value("max-mod-rev"),
    })
}

pub(super) fn delete_request(args: &V3CommandArgs) -> Result<DeleteRangeRequest, Failure> {
    args.require_operands(
        ..=2,
        "del command needs one argument as key and an optional argument as range_end",
    )?;
    let (key, range_end) = key_range_from_args(args, "del")?;
    Ok(DeleteRangeRequest { key, range_end, prev_kv: args.is_flag_enabled("prev-kv") })
}

/// Rejects surplus operands, which usually come from missing quotes. When running as `etcdctl`, ignores them.
fn reject_surplus_operands(args: &V3CommandArgs, context: &V3Context) -> Result<(), Failure> {
    if context.is_etcdctl() {
        Ok(())
    } else {
        args.require_operands(..=2, "too many arguments; quote a key or value with spaces")
    }
}

pub(super) async fn put(args: &V3CommandArgs, context: &V3Context) -> Result<(), Failure> {
    reject_surplus_operands(args, context)?;
    let response = context.call(put_request(args, std::io::stdin())?).await?;
    context.printer.print(
        &response,
        |lines| write_put_simple(lines, &response),
        |lines| write_put_fields(lines, &response),
    )
}

pub(super) async fn get(args: &V3CommandArgs, context: &V3Context) -> Result<(), Failure> {
    reject_surplus_operands(args, context)?;
    let (request, is_simple) = (range_request(args)?, context.printer.has_format(OutputFormat::Simple));
    if args.is_flag_enabled("print-value-only") && !is_simple {
        return Err(bad_arguments("print-value-only is only for `--write-out=simple`"));
    }
    let response = context.call(request).await?;
    let mut lines = context.printer.new_buffer();
    if args.is_flag_enabled("count-only") && is_simple {
        lines.write_line(response.count);
    } else if args.is_flag_enabled("print-value-only") {
        response.kvs.iter().for_each(|pair| lines.write_data(&pair.value));
    } else {
        return print_range(context.printer, &response);
    }
    lines.print()
}

pub(super) async fn delete(args: &V3CommandArgs, context: &V3Context) -> Result<(), Failure> {
    reject_surplus_operands(args, context)?;
    if args.operands.len() == 2 && !context.is_etcdctl() && !args.is_flag_enabled("range") {
        return Err(bad_arguments(
            "two keys name a range: pass --range to delete it, or delete one key at a time",
        ));
    }
    let response = context.call(delete_request(args)?).await?;
    context.printer.print(
        &response,
        |lines| write_delete_simple(lines, &response),
        |lines| write_delete_fields(lines, &response),
    )
}

pub(super) async fn compact(args: &V3CommandArgs, context: &V3Context) -> Result<(), Failure> {
    let revision = go_text::parse_int(&args.single_operand("compaction command needs 1 argument")?, 10)?;
    let response =
        context.call(CompactionRequest { revision, physical: args.is_flag_enabled("physical") }).await?;
    context.print_confirmation(&response, &format!("compacted revision {revision}"))
}

pub(super) fn print_range(printer: ResponsePrinter, response: &RangeResponse) -> Result<(), Failure> {
    printer.print(
        response,
        |lines| lines.write_key_values(&response.kvs),
        |lines| write_range_fields(lines, response),
    )
}

pub(super) fn write_put_simple(lines: &mut OutputBuffer, response: &PutResponse) {
    lines.write_line("OK");
    lines.write_key_values(&response.prev_kv);
}

pub(super) fn write_delete_simple(lines: &mut OutputBuffer, response: &DeleteRangeResponse) {
    lines.write_line(response.deleted);
    lines.write_key_values(&response.prev_kvs);
}

pub(super) fn write_put_fields(lines: &mut OutputBuffer, response: &PutResponse) {
    lines.write_header_fields(&response.header);
    lines.write_key_value_fields("Prev", &response.prev_kv);
}

pub(super) fn write_range_fields(lines: &mut OutputBuffer, response: &RangeResponse) {
    lines.write_header_fields(&response.header);
    lines.write_key_value_fields("", &response.kvs);
    lines.write_field("More", response.more);
    lines.write_field("Count", response.count);
}

pub(super) fn write_delete_fields(lines: &mut OutputBuffer, response: &DeleteRangeResponse) {
    lines.write_header_fields(&response.header);
    lines.write_field("Deleted", response.deleted);
    lines.write_key_value_fields("Prev", &response.prev_kvs);
}
