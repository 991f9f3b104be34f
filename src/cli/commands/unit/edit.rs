//! `muster unit edit`.

use std::env;
use std::process::Command;

use muster_base::util::limited_read;
use muster_base::util::private_temp_dir;
use muster_client::Client;
use muster_config::ClientSettings;
use muster_loader::{unit_name, verify_unit_texts};
use muster_model::options::credentials::MAX_TEXT_BYTES;
use muster_model::unitfile::secret_versions;
use muster_ops::OpsError;
use muster_ops::{self as ops, ChangeRequest, Plan};

use super::change::{Replacement, caller};
use super::{EditUnitArgs, WaitArgs};
use crate::Failure;
use crate::terminal::password::read_line;
use crate::terminal::say::print_warning;

/// Variables that select the editor, in order of precedence. `FALLBACK_EDITORS` applies if none is set.
const EDITOR_VARIABLES: [&str; 3] = ["SYSTEMD_EDITOR", "VISUAL", "EDITOR"];
const FALLBACK_EDITORS: [&str; 4] = ["editor", "nano", "vim", "vi"];

/// Opens a unit's text in an editor and stores the result.
pub(super) async fn edit(
    client: &Client,
    settings: &ClientSettings,
    args: &EditUnitArgs,
) -> Result<(), Failure> {
    let wait_args = WaitArgs { no_block: args.no_block, wait: None, force: args.force };
    let unit = unit_name(&args.unit)?;
    ops::require_not_adopted(client, std::slice::from_ref(&unit)).await?;
    let stored = ops::read_record(client, &unit).await?;
    let record = stored.ok_or_else(|| OpsError::UnknownUnit(unit.clone()))?.record;
    let before = secret_versions::unpin(&ops::read_stored_unit_file(client, &unit, &record.hash).await?);
    let directory = private_temp_dir()?;
    let path = directory.path().join(unit.as_str());
    std::fs::write(&path, &before)?;
    let text = loop {
        run_editor(&path)?;
        let read = limited_read::text_file(&path, MAX_TEXT_BYTES);
        let text = read.map_err(|error| Failure::new(format!("{}: {error}", path.display())))?;
        if text == before {
            outln!("{unit}: unchanged");
            return Ok(());
        }
        let checked = match ops::parse_unit(&unit, text) {
            Ok(text) => {
                verify_unit_texts(&[(unit.clone(), text.text.clone())], print_warning).await.map(|()| text)
            }
            Err(error) => Err(error),
        };
        match checked.map_err(Failure::from) {
            Ok(text) => break text,
            Err(failure) if prompt_retry(&failure)? => {}
            Err(failure) => return Err(keep_edit(directory, &path, failure)),
        }
    };
    let change = ChangeRequest::replacement(unit.clone(), text, &record.hash);
    let replace = async {
        let plan = Plan::all_or_nothing(client, vec![change], caller(args.force)).await?;
        Replacement::apply(client, plan, args.safeguards).await
    };
    let replacement = replace.await.map_err(|failure| keep_edit(directory, &path, failure))?;
    outln!("{unit}: replaced");
    replacement.wait(client, settings, wait_args).await
}

fn keep_edit(directory: tempfile::TempDir, path: &std::path::Path, failure: Failure) -> Failure {
    drop(directory.keep());
    Failure::with_code(failure.code, format!("{}; your edit is kept in {}", failure.message, path.display()))
}

/// Prints `failure` and asks whether to reopen the editor.
fn prompt_retry(failure: &Failure) -> Result<bool, Failure> {
    err!("muster: {}\nEdit it again? [Y/n] ", failure.message);
    let answer = read_line()?;
    Ok(!answer.is_empty() && !answer.trim().eq_ignore_ascii_case("n"))
}

fn run_editor(path: &std::path::Path) -> Result<(), Failure> {
    let configured =
        EDITOR_VARIABLES.iter().find_map(|name| env::var(name).ok().filter(|value| !value.trim().is_empty()));
    let choices: Vec<String> = match configured {
        Some(configured) => vec![configured],
        None => FALLBACK_EDITORS.map(String::from).into(),
    };
    for editor in &choices {
        let mut words = editor.split_whitespace();
        let Some(program) = words.next() else { continue };
        match Command::new(program).args(words).arg(path).status() {
            Ok(status) if status.success() => return Ok(()),
            Ok(status) => {
                return Err(Failure::new(format!("{program} failed ({status}); nothing was changed")));
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => return Err(Failure::new(format!("{program}: {error}"))),
        }
    }
    Err(Failure::new(format!("no editor found (tried {}); set EDITOR", choices.join(", "))))
}
