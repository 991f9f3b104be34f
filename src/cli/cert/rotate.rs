//! `muster cert rotate-ca`.

use std::time::Duration;

use serde_json::json;

use crate::cli::cluster::{expect_root, progress};
use crate::cli::{Context, Failure, Format, block_on, token};
use crate::client::Client;
use crate::clock::wall_time;
use crate::enrollment::{Bearer, Change, EnrollmentError, File, Folder, Rotation, Scene};
use crate::model::lookup::{self, Known};
use crate::model::rights;

/// Between two looks at how far everybody is.
const PAUSE: Duration = Duration::from_millis(500);

/// How many looks in a row may show the same before it is said what can be done about it.
const PATIENCE: u32 = 20;

/// Give the cluster a new authority, without any interruption
///
/// Run it as root on a member of the store: once in some years, and whenever somebody may have got the authority's key, such as
/// with a member of the store that was stolen. Afterwards the old key is worth nothing.
///
/// First all machines come to trust the new authority beside the old one, then everybody gets certificates from it, and then
/// the old one is forgotten. Who is missing is named and waited for. It can be broken off at any time: run again, on any
/// member of the store, it goes on from there.
#[derive(clap::Args, Debug)]
pub(super) struct RotateCa {
    /// Do not wait for these machines and people: they are locked out at the end. Machines come back by `muster leave --force`
    /// and `muster join`, people by `muster user cert`
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    without: Vec<String>,

    /// Only say how far a change is that was begun
    #[arg(long, conflicts_with = "without")]
    status: bool,
}

impl RotateCa {
    pub fn run(self, context: &Context) -> Result<(), Failure> {
        let client = Client::new(&context.client_settings()?).map_err(Failure::new)?;
        if self.status {
            return block_on(status(&client, context.output));
        }
        expect_root()?;
        let folder = Folder::system().map_err(Failure::new)?;
        if folder.read(File::Store).map_err(Failure::new)?.is_none() {
            return Err(Failure::new(
                "run this on a member of the store: only those have the authority's key",
            ));
        }
        let rotation = Rotation::new(client.clone(), folder);
        let scene = block_on(async {
            let scene = rotation.look(wall_time()).await.map_err(Failure::new)?;
            let without = named(&scene, &self.without)?;
            if scene.trusted.change.is_some() {
                progress!("going on with a change that was begun before");
            }
            rotation.begin(&without, wall_time()).await.map_err(Failure::new)?;
            wait(&rotation).await?;
            let scene = rotation.look(wall_time()).await.map_err(Failure::new)?;
            token::end_all(&client).await?;
            Ok::<_, Failure>(scene)
        })?;
        let signs = scene.authorities.first().cloned().unwrap_or_default();
        match context.output {
            Format::Json => jsonln!(json!({ "authority": signs, "since": scene.trusted.since })),
            Format::Simple | Format::Extended => {
                outln!("the cluster has a new authority, SHA-256 {signs}");
                outln!("join tokens from before let nobody in any more: muster token create makes new ones");
            }
        }
        Ok(())
    }
}

/// Goes from stage to stage until the end, and tells how far it is.
async fn wait(rotation: &Rotation) -> Result<(), Failure> {
    let (mut said, mut looks) = (String::new(), 0);
    loop {
        let (line, change) = match rotation.step(wall_time()).await {
            Ok(None) => return Ok(()),
            Ok(Some(change)) => (change.to_string(), Some(change)),
            Err(EnrollmentError::Store(error)) if error.is_unavailable() => {
                (format!("waiting for the store: {error}"), None)
            }
            Err(error) => return Err(Failure::new(error)),
        };
        looks = if line == said { looks + 1 } else { 0 };
        if looks == 0 {
            progress!("{line}");
        }
        said = line;
        match change {
            Some(change) if change.missing.is_empty() => continue,
            Some(change) if looks == PATIENCE => progress!("{}", advice(&change)),
            _ => {}
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn status(client: &Client, format: Format) -> Result<(), Failure> {
    let scene = Scene::read(client, wall_time()).await.map_err(Failure::new)?;
    let scene = scene.ok_or_else(|| Failure::new(EnrollmentError::NoAuthority))?;
    match (format, Change::of(&scene)) {
        (Format::Json, change) => {
            let change = change.map(|change| {
                let missing: Vec<&String> = change.missing.iter().map(|bearer| &bearer.shown).collect();
                json!({ "stage": change.stage, "all": change.all, "missing": missing })
            });
            jsonln!(json!({ "authorities": scene.authorities, "change": change }));
        }
        (_, Some(change)) => outln!("{change}"),
        (_, None) => outln!("the authority is not being changed"),
    }
    Ok(())
}

/// The common names of those whom a person names.
fn named(scene: &Scene, texts: &[String]) -> Result<Vec<String>, Failure> {
    let known = |bearer: &Bearer| {
        let hostname = bearer.shown.rsplit_once('/').map(|(hostname, _)| hostname.to_string());
        Some(Known { id: bearer.machine.clone()?, hostname })
    };
    let machines: Vec<Known> = scene.bearers.iter().filter_map(known).collect();
    let find = |text: &String| {
        let is_person = |bearer: &&Bearer| bearer.machine.is_none() && bearer.name == *text;
        match scene.bearers.iter().find(is_person) {
            Some(person) => Ok(person.name.clone()),
            None => lookup::find(&machines, text).map(rights::machine_name).map_err(Failure::new),
        }
    };
    texts.iter().map(find).collect()
}

/// What a person can do about those who are missing.
fn advice(change: &Change) -> String {
    let mut lines: Vec<String> = Vec::new();
    if change.missing.iter().any(|bearer| bearer.machine.is_some()) {
        lines.push(
            "machines that are away must be started; on others journalctl -u muster-agent says what is wrong"
                .into(),
        );
    }
    for person in change.missing.iter().filter(|bearer| bearer.machine.is_none()) {
        lines.push(format!("{0} needs another certificate: muster user cert {0}", person.name));
    }
    let names: Vec<&str> = change.missing.iter().map(|bearer| bearer.shown.as_str()).collect();
    lines.push(format!(
        "to lock them out instead, break this off and run: muster cert rotate-ca --without {}",
        names.join(",")
    ));
    lines.join("\n")
}
