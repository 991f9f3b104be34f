//! `muster unit diff`.

use std::process::Stdio;

use tokio::process::Command;

use muster_base::ids::UnitName;
use muster_client::Client;
use muster_ops as ops;

use crate::arguments::unit_name;
use crate::commands::unit::source;
use crate::temp_dir::PrivateTempDir;
use crate::{Failure, Format};

/// Exit status of `muster unit diff` if the files differ.
const FILES_DIFFER_EXIT_STATUS: u8 = 2;

/// One of the two unit files that `muster unit diff` compares, with its label.
struct LabeledText {
    label: String,
    text: String,
}

pub(super) async fn print_diff(
    client: &Client,
    argument: &str,
    from: Option<u64>,
    to: Option<u64>,
    format: Format,
) -> Result<(), Failure> {
    let unit = &unit_name(argument)?;
    let record = ops::require_record(client, unit).await?;
    let revision = async |number: u64| {
        let text = ops::read_revision(client, unit, &record, number).await?;
        Ok::<_, Failure>(LabeledText { label: format!("{unit} (revision {number})"), text })
    };
    let local = if to.is_none() { source::read_local_unit(argument, unit)? } else { None };
    let (old, new) = match local {
        Some(mut local) => {
            match ops::SecretPinner::new(client).pin(unit, &mut local, Some(&record)).await {
                Err(ops::OpsError::Refused(reason)) => errln!("muster: warning: {reason}"),
                pinned => pinned?,
            }
            let new = LabeledText { label: format!("{unit} (local file)"), text: local.text };
            (revision(from.unwrap_or(ops::current_revision(&record))).await?, new)
        }
        None => {
            let to = to.unwrap_or(ops::current_revision(&record));
            let new = revision(to).await?;
            (revision(from.unwrap_or(to - 1)).await?, new)
        }
    };
    let diff = if old.text == new.text { String::new() } else { unified_diff(unit, &old, &new).await? };
    if format == Format::Json {
        let fields = serde_json::json!({"unit": unit, "from": old.label, "to": new.label, "diff": diff});
        jsonln!(serde_json::to_string_pretty(&fields)?);
    } else {
        out!("{diff}");
    }
    if diff.is_empty() { Ok(()) } else { Err(Failure::with_code(FILES_DIFFER_EXIT_STATUS, "")) }
}

/// Compares two different texts with diff(1).
async fn unified_diff(unit: &UnitName, old: &LabeledText, new: &LabeledText) -> Result<String, Failure> {
    let (old_dir, new_dir) = (PrivateTempDir::new()?, PrivateTempDir::new()?);
    let mut command = Command::new("diff");
    command.args(["-u", "-L", &old.label, "-L", &new.label]).stdin(Stdio::null());
    command.args([old_dir.write(unit, &old.text)?, new_dir.write(unit, &new.text)?]);
    let output = command.output().await.map_err(|error| Failure::new(format!("cannot run diff: {error}")))?;
    match output.status.code() {
        Some(1) => Ok(String::from_utf8_lossy(&output.stdout).into()),
        _ => Err(Failure::new(format!("diff failed: {}", String::from_utf8_lossy(&output.stderr).trim()))),
    }
}
