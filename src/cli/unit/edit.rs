//! `muster unit edit`.

use std::env;
use std::process::Command;

use super::change::{finish, put_in_place};
use super::folder::Folder;
use super::progress::Goal;
use super::verify::verify;
use super::{Wait, source, unit_name};
use crate::cli::Failure;
use crate::client::Client;
use crate::model::unit::Desired;
use crate::registry;

/// Where an editor is looked for, in this order, as `systemctl edit` does; then these.
const VARIABLES: [&str; 3] = ["SYSTEMD_EDITOR", "VISUAL", "EDITOR"];
const EDITORS: [&str; 4] = ["editor", "nano", "vim", "vi"];

/// Opens a unit's text in an editor and puts what comes of it in the place of the old one.
pub(super) async fn edit(client: &Client, argument: &str, how: Wait) -> Result<(), Failure> {
    let unit = unit_name(argument)?;
    let stored = registry::stored(client, &unit).await?;
    let record = stored.ok_or_else(|| source::not_known(&unit))?.record;
    let before = registry::text(client, &unit, &record.hash).await?;
    let folder = Folder::new()?;
    let path = folder.write(&unit, &before)?;
    let text = loop {
        run_editor(&path)?;
        let read = std::fs::read_to_string(&path);
        let text = read.map_err(|error| Failure::new(format!("{}: {error}", path.display())))?;
        if text == before {
            outln!("{unit}: unchanged");
            return Ok(());
        }
        let checked = match registry::checked(&unit, text) {
            Ok(text) => verify(&[(unit.clone(), text.text.clone())]).await.map(|()| text),
            Err(error) => Err(error.into()),
        };
        match checked {
            Ok(text) => break text,
            Err(failure) if ask_again(&failure)? => {}
            Err(failure) => return Err(failure),
        }
    };
    let generation = put_in_place(client, &unit, &text, |_| {}).await?;
    outln!("{unit}: replaced");
    if record.desired != Desired::Launched {
        return Ok(());
    }
    finish(client, vec![(unit, Goal::Started(generation))], Vec::new(), how).await
}

/// Whether the editor is to be opened once more after this complaint.
fn ask_again(failure: &Failure) -> Result<bool, Failure> {
    err!("muster: {}\nEdit it again? [Y/n] ", failure.message);
    let mut answer = String::new();
    let read = std::io::stdin().read_line(&mut answer).map_err(Failure::new)?;
    Ok(read > 0 && !answer.trim().eq_ignore_ascii_case("n"))
}

fn run_editor(path: &std::path::Path) -> Result<(), Failure> {
    let named =
        VARIABLES.iter().find_map(|name| env::var(name).ok().filter(|value| !value.trim().is_empty()));
    let choices: Vec<String> = match named {
        Some(named) => vec![named],
        None => EDITORS.map(String::from).into(),
    };
    for editor in &choices {
        let mut words = editor.split_whitespace();
        let Some(program) = words.next() else { continue };
        match Command::new(program).args(words).arg(path).status() {
            Ok(status) if status.success() => return Ok(()),
            Ok(status) => {
                return Err(Failure::new(format!("{program} ended with {status}: nothing was changed")));
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => return Err(Failure::new(format!("{program}: {error}"))),
        }
    }
    Err(Failure::new(format!("there is no {}: set EDITOR", choices.join(", "))))
}
