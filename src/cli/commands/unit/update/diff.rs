//! `muster unit diff`.

use std::time::Duration;

use similar::TextDiff;

use muster_client::Client;
use muster_loader::{read_local_unit, unit_name};
use muster_ops as ops;

use crate::{Failure, Format};

/// Exit status of `muster unit diff` if the files differ.
const FILES_DIFFER_EXIT_STATUS: u8 = 2;

/// Time after which the comparison settles for a correct diff that is not the shortest.
const DIFF_TIMEOUT: Duration = Duration::from_secs(2);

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
    let local = if to.is_none() { read_local_unit(argument, unit)? } else { None };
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
    let diff = unified_diff(&old, &new);
    if format == Format::Json {
        let fields = serde_json::json!({"unit": unit, "from": old.label, "to": new.label, "diff": diff});
        jsonln!(serde_json::to_string_pretty(&fields)?);
    } else {
        out!("{diff}");
    }
    if diff.is_empty() { Ok(()) } else { Err(Failure::with_code(FILES_DIFFER_EXIT_STATUS, "")) }
}

/// Returns the difference in the format of `diff -u`; empty if the texts are equal.
fn unified_diff(old: &LabeledText, new: &LabeledText) -> String {
    let diff = TextDiff::configure().timeout(DIFF_TIMEOUT).diff_lines(&old.text, &new.text);
    diff.unified_diff().header(&old.label, &new.label).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_is_that_of_diff() {
        let text = |label: &str, text: &str| LabeledText { label: label.into(), text: text.into() };
        assert_eq!(unified_diff(&text("old", "a\n"), &text("new", "a\n")), "");
        assert_eq!(
            unified_diff(&text("old", "a\nb\n"), &text("new", "a\nc")),
            "--- old\n+++ new\n@@ -1,2 +1,2 @@\n a\n-b\n+c\n\\ No newline at end of file\n"
        );
    }
}
