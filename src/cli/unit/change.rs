//! Commands that change what is wanted: submit, start, stop, destroy.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, stream};

use super::failures::{aborted, with_unit_names};
use super::progress::Goal;
use super::source;
use super::verify::{verify, verify_new_files};
use super::view::View;
use super::{Wait, names, summary, unit_name, unit_names, wait};
use crate::cli::terminal::machines::Machines;
use crate::cli::{Failure, budget};
use crate::client::Client;
use crate::ids::UnitName;
use crate::model::options::Options;
use crate::model::unit::{Desired, UnitRecord};
use crate::model::unitfile;
use crate::model::vital::vital;
use crate::registry::{
    self, RegistryError, Stored, Text, change, change_all, change_seen, drop_texts, forget_all, put_new,
};

/// For how many units something is asked at a time.
const AT_A_TIME: usize = 16;

pub(super) async fn submit(client: &Client, arguments: &[String], replace: bool) -> Result<(), Failure> {
    let abort = aborted("submitted", arguments);
    let view = expect_free_names(client, &unit_names(arguments)?).await.map_err(abort)?;
    verify_new_files(arguments, &view, replace).await.map_err(abort)?;
    let submit_one = async |argument: &String| {
        let unit = unit_name(argument)?;
        let word = match registry::stored(client, &unit).await? {
            None => {
                let text = source::find(client, argument, &unit).await?;
                create(client, argument, &unit, text).await?;
                "submitted"
            }
            Some(stored) => match another_text(client, argument, &unit, &stored, replace).await? {
                None => "known already",
                Some(_) if !replace => {
                    return Err(Failure::new(format!("{unit} is stored with another text; see --replace")));
                }
                Some(text) => {
                    put_in_place(client, &unit, &text, |_| {}).await?;
                    tell_instances(&view, &unit, &text);
                    "replaced"
                }
            },
        };
        outln!("{unit}: {word}");
        Ok(())
    };
    all(arguments, submit_one).await.map(drop)
}

pub(super) async fn start(
    client: &Client,
    arguments: &[String],
    replace: bool,
    how: Wait,
) -> Result<(), Failure> {
    let abort = aborted("started", arguments);
    let arguments = &names::with_patterns(client, arguments).await.map_err(abort)?;
    let view = expect_free_names(client, &unit_names(arguments)?).await.map_err(abort)?;
    for argument in arguments {
        source::runnable(argument, &view)?;
    }
    verify_new_files(arguments, &view, replace).await.map_err(abort)?;
    let launch = |record: &mut UnitRecord| record.desired = Desired::Launched;
    let ask = async |argument: &String| {
        let unit = unit_name(argument)?;
        let mut seen = view.stored(&unit);
        if seen.is_none() && view.unreadable.contains_key(&unit) {
            seen = registry::stored(client, &unit).await?;
        }
        match &seen {
            None => {
                let mut text = source::find(client, argument, &unit).await?;
                text.record.desired = Desired::Launched;
                if let Some(generation) = create(client, argument, &unit, text).await? {
                    return Ok((unit, Goal::Started(generation)));
                }
            }
            Some(stored) => match another_text(client, argument, &unit, stored, replace).await? {
                Some(text) if replace => {
                    // Text and start are one request: the machine starts it once.
                    let generation = put_in_place(client, &unit, &text, launch).await?;
                    return Ok((unit, Goal::Started(generation)));
                }
                Some(_) => {
                    errln!(
                        "muster: {unit} is stored with another text than the file's: the stored one is started; \
                         --replace takes the file's"
                    );
                }
                None => {}
            },
        }
        let generation = change_seen(client, &unit, seen, launch).await?;
        Ok((unit, Goal::Started(generation)))
    };
    // systemd refuses a socket whose service runs already.
    let (services, others): (Vec<String>, Vec<String>) = arguments
        .iter()
        .cloned()
        .partition(|argument| unit_name(argument).is_ok_and(|unit| unit.suffix() == "service"));
    // Nor does it start a socket or a timer before it knows the service of that.
    let stem = |argument: &String| unit_name(argument).map(|unit| unit.stem().to_string()).ok();
    let is_needed = |service: &&String| others.iter().any(|other| stem(other) == stem(service));
    let needed: Vec<String> = services.iter().filter(is_needed).cloned().collect();
    let prepare = async |argument: &String| {
        let unit = create_if_new(client, argument).await?;
        let load = |record: &mut UnitRecord| record.desired = record.desired.max(Desired::Loaded);
        change(client, &unit, load).await.map_err(Failure::from)
    };
    summary(both(&needed, prepare).await.1).map_err(abort)?;
    let (mut goals, mut failures) = both(&others, &ask).await;
    let (more, worse) = both(&services, &ask).await;
    goals.extend(more);
    failures.extend(worse);
    finish(client, goals, failures, how).await
}

/// Instances keep the text that their template had when they were made.
fn tell_instances(view: &View, template: &UnitName, text: &Text) {
    let is_behind = |(unit, record): &(&UnitName, &UnitRecord)| {
        let is_own = view.indices.contains_key(*unit);
        is_own && unit.template().as_ref() == Some(template) && record.hash != text.record.hash
    };
    let behind: Vec<&str> = view.units.iter().filter(is_behind).map(|(unit, _)| unit.as_str()).collect();
    if !behind.is_empty() {
        let names = behind.join(" ");
        errln!(
            "muster: instances keep their text; to start them with this one: muster unit start --replace {names}"
        );
    }
}

/// Refuses units whose names belong to the machines, as far as that is known, or would be seen by nobody, before
/// anything is done.
async fn expect_free_names(client: &Client, units: &[UnitName]) -> Result<View, Failure> {
    units.iter().try_for_each(expect_visible)?;
    let vital = |unit: &UnitName| Some(Failure::new(format!("{unit} is refused: {}", vital(unit)?)));
    summary(units.iter().filter_map(vital).collect())?;
    let view = View::of_units(client).await?;
    summary(units.iter().filter_map(|unit| view.refusal(unit)).map(Failure::new).collect())?;
    Ok(view)
}

/// A unit that names its machine must name one that is there, or a whole id, or the eight digits that lists show: such a machine
/// may be yet to come.
async fn expect_machine(client: &Client, unit: &UnitName, options: &Options) -> Result<(), Failure> {
    let Some(wanted) = &options.machine_id else { return Ok(()) };
    if matches!(wanted.len(), 8 | 32) && wanted.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Ok(());
    }
    let found = Machines::load(client, []).await?.find(wanted);
    found
        .map(drop)
        .map_err(|failure| Failure::new(format!("{unit}: MachineID={wanted}: {}", failure.message)))
}

/// systemd takes names that begin with `_`; a key that does is hidden from listings, so no machine would hear of it.
fn expect_visible(unit: &UnitName) -> Result<(), Failure> {
    if unit.as_str().starts_with('_') {
        return Err(Failure::usage(format!("unit name \"{unit}\" must not begin with '_'")));
    }
    Ok(())
}

pub(super) async fn stop(client: &Client, arguments: &[String], how: Wait) -> Result<(), Failure> {
    let abort = aborted("stopped", arguments);
    let (units, records) = names::known_with_records(client, arguments).await.map_err(abort)?;
    budget::ask(
        client,
        &names::instances(client, &units).await.map_err(abort)?,
        "stopped by hand",
        how.force,
    )
    .await
    .map_err(abort)?;
    let halt = |record: &mut UnitRecord| record.desired = record.desired.min(Desired::Loaded);
    let asked = change_all(client, &units, &records, halt).await;
    let (goals, failures) = sorted(asked, Goal::Stopped);
    finish(client, goals, failures, how).await
}

pub(super) async fn destroy(client: &Client, arguments: &[String], how: Wait) -> Result<(), Failure> {
    let abort = aborted("destroyed", arguments);
    let (units, records) = names::known_with_records(client, arguments).await.map_err(abort)?;
    budget::ask(
        client,
        &names::instances(client, &units).await.map_err(abort)?,
        "destroyed by hand",
        how.force,
    )
    .await
    .map_err(abort)?;
    let mut texts = BTreeSet::new();
    let forgotten = forget_all(client, &units, &records).await;
    let (goals, mut failures) = sorted(forgotten, |text| {
        texts.extend(text);
        Goal::Gone("gone")
    });
    failures.extend(drop_texts(client, texts).await.err().map(Failure::from));
    finish(client, goals, failures, how).await
}

/// What to wait for, of units that could be asked, and why the others could not.
pub(super) fn sorted<T>(
    asked: Vec<(UnitName, Result<T, RegistryError>)>,
    mut goal: impl FnMut(T) -> Goal,
) -> (Vec<(UnitName, Goal)>, Vec<Failure>) {
    let (mut goals, mut failures) = (Vec::new(), Vec::new());
    for (unit, outcome) in asked {
        match outcome {
            Ok(value) => goals.push((unit, goal(value))),
            Err(error) => failures.push((unit.to_string(), error.into())),
        }
    }
    (goals, with_unit_names(failures))
}

/// Waits for what could be asked, and tells of what could not.
pub(super) async fn finish(
    client: &Client,
    goals: Vec<(UnitName, Goal)>,
    mut failures: Vec<Failure>,
    how: Wait,
) -> Result<(), Failure> {
    if !how.no_block && !goals.is_empty() {
        failures.extend(wait::wait(client, goals.into_iter().collect::<BTreeMap<_, _>>(), how).await.err());
    }
    summary(failures)
}

/// Does `work` for all `items` side by side: what came of those that went well, and the failures of the others.
pub(super) async fn both<I: ToString, T>(
    items: &[I],
    work: impl AsyncFn(&I) -> Result<T, Failure>,
) -> (Vec<T>, Vec<Failure>) {
    let (mut good, mut bad) = (Vec::new(), Vec::new());
    let all = stream::iter(items.iter().map(|item| work(item))).buffered(AT_A_TIME);
    for (item, outcome) in items.iter().zip(all.collect::<Vec<_>>().await) {
        match outcome {
            Ok(value) => good.push(value),
            Err(failure) => bad.push((item.to_string(), failure)),
        }
    }
    (good, with_unit_names(bad))
}

async fn all<I: ToString, T>(
    items: &[I],
    work: impl AsyncFn(&I) -> Result<T, Failure>,
) -> Result<Vec<T>, Failure> {
    let (good, bad) = both(items, work).await;
    summary(bad).map(|()| good)
}

/// The file's text, if there is a file with another text than the stored one. To replace that, also the text of the template.
pub(super) async fn another_text(
    client: &Client,
    argument: &str,
    unit: &UnitName,
    stored: &Stored,
    replace: bool,
) -> Result<Option<Text>, Failure> {
    let mut text = source::on_disk(argument, unit)?;
    if text.is_none() && replace {
        text = source::of_template(client, argument, unit).await?;
    }
    let Some(text) = text.filter(|text| text.record.hash != stored.record.hash) else { return Ok(None) };
    if replace {
        return Ok(Some(text));
    }
    // Others, such as fleetctl, store the same with other blanks.
    let known = registry::text(client, unit, &stored.record.hash).await?;
    Ok((!unitfile::is_same(&text.text, &known)).then_some(text))
}

/// Makes the template known that a socket needs beside it, from the socket's folder, unless it is known.
async fn expect_template(
    client: &Client,
    argument: &str,
    socket: &UnitName,
    text: &Text,
) -> Result<(), Failure> {
    let Some(template) = &text.record.template else { return Ok(()) };
    if registry::stored(client, template).await?.is_some() {
        return Ok(());
    }
    let beside = std::path::Path::new(argument).with_file_name(template.as_str());
    let found = source::on_disk(&beside.to_string_lossy(), template)?.ok_or_else(|| {
        Failure::new(format!(
            "{socket} has Accept=yes, which needs {template}: it is neither in the store nor a file here"
        ))
    })?;
    verify(&[(template.clone(), found.text.clone())]).await?;
    put_new(client, template, found).await?;
    Ok(())
}

/// Makes the unit that an argument names known, unless it is.
pub(super) async fn create_if_new(client: &Client, argument: &str) -> Result<UnitName, Failure> {
    let unit = unit_name(argument)?;
    expect_free_names(client, std::slice::from_ref(&unit)).await?;
    if registry::stored(client, &unit).await?.is_none() {
        let text = source::find(client, argument, &unit).await?;
        create(client, argument, &unit, text).await?;
    }
    Ok(unit)
}

/// Gives a known unit another text and changes its record by `also`, as one request, whose generation it gives back.
pub(super) async fn put_in_place(
    client: &Client,
    unit: &UnitName,
    text: &Text,
    also: impl Fn(&mut UnitRecord),
) -> Result<u64, Failure> {
    expect_machine(client, unit, &text.record.options).await?;
    let before = names::instances(client, std::slice::from_ref(unit)).await?;
    if before.first().is_some_and(|first| first != unit) && text.record.options.replicas.is_none() {
        budget::ask(client, &before, "its template has no replicas any more", false).await?;
        errln!("muster: {unit} has no Replicas= any more: its {} instances end", before.len());
    }
    Ok(registry::put_in_place(client, unit, text, also).await?)
}

/// Makes a unit known that an argument names, and gives back its record's generation. `None`: it is known by now, and stays as it is.
async fn create(
    client: &Client,
    argument: &str,
    unit: &UnitName,
    text: Text,
) -> Result<Option<u64>, Failure> {
    expect_machine(client, unit, &text.record.options).await?;
    expect_template(client, argument, unit, &text).await?;
    Ok(put_new(client, unit, text).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unit_that_no_list_would_show_is_wrong_use() {
        assert!(expect_visible(&"a_b.service".parse().unwrap()).is_ok());
        let failure = expect_visible(&"_a.service".parse().unwrap()).unwrap_err();
        assert_eq!(failure.code, crate::cli::USAGE);
        assert!(failure.message.contains("\"_a.service\" must not begin with '_'"), "{}", failure.message);
    }
}
