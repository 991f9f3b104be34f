//! Commands that change units: first those are made known that are not, then something is wanted of them, then that is waited for.

use std::path::Path;

use serde_json::json;

use super::fleet::Fleet;
use super::line::Line;
use super::lists::is_global;
use super::wait::{Waiter, wait_active};
use crate::agent::api::fleet::entity::{self, Unit, UnitOption};
use crate::cli::Failure;
use crate::cli::unit::{expand, unit_name, verify};
use crate::ids::UnitName;
use crate::model::unitfile;

/// Names as people write them.
fn names(words: &[String]) -> Result<Vec<(String, UnitName)>, Failure> {
    let named = |word: String| {
        let unit = unit_name(&word).map_err(|error| Failure::new(error.message))?;
        Ok((word, unit))
    };
    expand(words)?.into_iter().map(named).collect()
}

/// The file that a word names, as options.
fn file(path: &Path) -> Result<Option<Vec<UnitOption>>, Failure> {
    if !path.is_file() {
        return Ok(None);
    }
    let text = std::fs::read(path)
        .map_err(|error| error.to_string())
        .and_then(|bytes| unitfile::decode(&bytes))
        .map_err(|error| Failure::new(format!("cannot read {}: {error}", path.display())))?;
    Ok(Some(entity::options(&text)))
}

/// Makes those units known that are not: from a file, or as an instance of a template, in the cluster or beside.
async fn create(fleet: &Fleet, words: &[String], line: &Line) -> Result<Vec<UnitName>, Failure> {
    let told = |error: Failure| Failure::new(format!("Error creating units: {}", error.message));
    let (words, units): (Vec<String>, Vec<UnitName>) = names(words).map_err(told)?.into_iter().unzip();
    for (index, (word, name)) in words.iter().zip(&units).enumerate() {
        create_one(fleet, word, name, line.is_on("replace"))
            .await
            .map_err(stopped_at(&units, index))
            .map_err(told)?;
    }
    Ok(units)
}

/// Returns a function that adds the units from `index` on to the error of a command for several units.
fn stopped_at(units: &[UnitName], index: usize) -> impl Fn(Failure) -> Failure {
    move |failure| {
        if units.len() < 2 {
            return failure;
        }
        let names: Vec<&str> = units[index..].iter().map(UnitName::as_str).collect();
        Failure::with_code(failure.code, format!("{}\nNot completed: {}", failure.message, names.join(" ")))
    }
}

async fn create_one(fleet: &Fleet, word: &str, name: &UnitName, replace: bool) -> Result<(), Failure> {
    let on_disk = file(Path::new(word))?;
    if let Some(known) = fleet.unit(name).await? {
        match on_disk.filter(|options| known.options.as_ref() != Some(options)) {
            Some(options) if replace => {
                verify(&[(name.clone(), entity::text(&options).map_err(Failure::new)?)]).await?;
                fleet.put(name, &json!({ "name": name, "options": options })).await?;
            }
            Some(_) => errln!(
                "WARNING: Unit {name} in registry differs from local unit file {word}. Add --replace to override."
            ),
            None => {}
        }
        return Ok(());
    }
    let mut is_stored = false;
    let options = match (on_disk, name.template()) {
        (Some(options), _) => Some(options),
        (None, Some(template)) => match fleet.unit(&template).await? {
            Some(known) => {
                is_stored = true;
                known.options
            }
            None => file(&Path::new(word).with_file_name(template.as_str()))?,
        },
        (None, None) => None,
    };
    let Some(options) = options else {
        return Err(Failure::new(format!("unable to find Unit({name}) in Registry or on filesystem")));
    };
    if !is_stored {
        verify(&[(name.clone(), entity::text(&options).map_err(Failure::new)?)]).await?;
    }
    let wish = json!({ "name": name, "desiredState": "inactive", "options": options });
    fleet.put(name, &wish).await?;
    // One that runs everywhere has no state, and fleetctl prints none.
    let made = fleet.unit(name).await?.and_then(|unit| unit.current_state).unwrap_or_default();
    outln!("Unit {name} {made}");
    Ok(())
}

/// Those of the named units that are known.
async fn known(fleet: &Fleet, words: &[String]) -> Result<Vec<(UnitName, Unit)>, Failure> {
    let mut known = Vec::new();
    for (_, name) in names(words)? {
        if let Some(unit) = fleet.unit(&name).await? {
            known.push((name, unit));
        }
    }
    if known.is_empty() {
        // With fleetctl that is no failure.
        errln!("Units not found in registry");
    }
    Ok(known)
}

/// Wants `desired` of units that are known; gives back those to wait for.
async fn want(
    fleet: &Fleet,
    units: &[UnitName],
    desired: &str,
    verb: &str,
) -> Result<Vec<UnitName>, Failure> {
    let mut waited = Vec::new();
    for (index, name) in units.iter().enumerate() {
        let Some(unit) = fleet.unit(name).await.map_err(stopped_at(units, index))? else {
            return Err(Failure::new(format!("{name} has gone")));
        };
        // What is started is loaded, and stays so.
        if verb == "load" && unit.desired_state.as_deref() == Some("launched") {
            continue;
        }
        if unit.desired_state.as_deref() != Some(desired) {
            fleet
                .put(name, &json!({ "name": name, "desiredState": desired }))
                .await
                .map_err(stopped_at(units, index))?;
        } else if unit.current_state.as_deref() == Some(desired) {
            continue;
        }
        if is_global(&unit) {
            outln!("Triggered global unit {name} {verb}");
        } else {
            waited.push(name.clone());
        }
    }
    Ok(waited)
}

pub(super) async fn submit(fleet: &Fleet, words: &[String], line: &Line) -> Result<(), Failure> {
    create(fleet, words, line).await.map(drop)
}

pub(super) async fn load(fleet: &Fleet, words: &[String], line: &Line) -> Result<(), Failure> {
    let told = |error: Failure| Failure::new(format!("Error loading units: {}", error.message));
    let units = create(fleet, words, line).await?;
    let waited = want(fleet, &units, "loaded", "load").await.map_err(told)?;
    Waiter::new(fleet, line, "load").await?.wait(&waited, "loaded").await
}

pub(super) async fn start(fleet: &Fleet, words: &[String], line: &Line) -> Result<(), Failure> {
    let told = |error: Failure| Failure::new(format!("Error starting units: {}", error.message));
    let units = create(fleet, words, line).await?;
    let waited = want(fleet, &units, "launched", "start").await.map_err(told)?;
    Waiter::new(fleet, line, "start").await?.wait(&waited, "launched").await?;
    if line.is_on("no-block") { Ok(()) } else { wait_active(fleet, &waited).await }
}

pub(super) async fn stop(fleet: &Fleet, words: &[String], line: &Line) -> Result<(), Failure> {
    let known = known(fleet, words).await?;
    for (name, unit) in &known {
        if unit.current_state.as_deref() == Some("inactive") {
            return Err(Failure::new(format!("Unable to stop unit {name} in state inactive")));
        }
    }
    back(fleet, &known, "loaded", ("stop", "stopped"), line).await
}

pub(super) async fn unload(fleet: &Fleet, words: &[String], line: &Line) -> Result<(), Failure> {
    let known = known(fleet, words).await?;
    back(fleet, &known, "inactive", ("unload", "unloaded"), line).await
}

/// Takes units back to `desired`.
async fn back(
    fleet: &Fleet,
    known: &[(UnitName, Unit)],
    desired: &str,
    (verb, done): (&str, &str),
    line: &Line,
) -> Result<(), Failure> {
    if known.is_empty() {
        return Ok(());
    }
    let units: Vec<UnitName> = known.iter().map(|(name, _)| name.clone()).collect();
    let waited = want(fleet, &units, desired, verb).await?;
    Waiter::new(fleet, line, verb).await?.wait(&waited, desired).await?;
    if !line.is_on("no-block") {
        let names: Vec<&str> = waited.iter().map(UnitName::as_str).collect();
        errln!("Successfully {done} units [{}].", names.join(" "));
    }
    Ok(())
}

pub(super) async fn restart(fleet: &Fleet, words: &[String], line: &Line) -> Result<(), Failure> {
    let units = create(fleet, words, line).await?;
    for name in units {
        let one = std::slice::from_ref(&name);
        let waited = want(fleet, one, "loaded", "stop").await?;
        Waiter::new(fleet, line, "restart").await?.wait(&waited, "loaded").await?;
        let waited = want(fleet, one, "launched", "start").await?;
        Waiter::new(fleet, line, "restart").await?.wait(&waited, "launched").await?;
        wait_active(fleet, &waited).await?;
    }
    Ok(())
}

pub(super) async fn destroy(fleet: &Fleet, words: &[String]) -> Result<(), Failure> {
    let units: Vec<UnitName> = known(fleet, words).await?.into_iter().map(|(name, _)| name).collect();
    for (index, name) in units.iter().enumerate() {
        let path = format!("units/{name}").replace('\\', "%5C");
        fleet
            .ask(hyper::Method::DELETE, &path, None)
            .await
            .map_err(stopped_at(&units, index))
            .map_err(|error| Failure::new(format!("Error destroying units: {}", error.message)))?;
        outln!("Destroyed {name}");
    }
    Ok(())
}
