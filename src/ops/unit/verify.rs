//! Verifies unit files before they are stored, with systemd-analyze(1) and podman's generator if they are installed.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::process::Command;

use muster_base::ids::UnitName;
use muster_base::util::private_temp_dir;
use muster_model::unitfile::lint;
use muster_model::unitfile::quadlet::{self, QuadletFiles};
use muster_systemd::quadlet_generator::{self, GeneratorError};

use crate::OpsError;

/// Timeout for systemd-analyze. If it expires, the unit files are stored unverified, and any errors appear later on the
/// machines.
const ANALYZE_TIMEOUT: Duration = Duration::from_secs(30);

/// End of the line that systemd-analyze prints for a unit that systemd would not load.
const BAD_SETTING_MESSAGE_SUFFIX: &str = " has a bad unit file setting.";

/// Checks unit files with `systemd-analyze verify` and returns its warnings. Fails if systemd would refuse to load a
/// file. Missing executables are ignored, because they may exist on the machines that run the units.
pub async fn verify_units(texts: &[(UnitName, String)]) -> Result<Vec<String>, OpsError> {
    if texts.is_empty() {
        return Ok(Vec::new());
    }
    let (mut files_to_analyze, mut warnings) = (Vec::new(), Vec::new());
    for (unit, text) in texts {
        lint::check_unit_file(text).map_err(|error| OpsError::Refused(format!("{unit}: {error}")))?;

        let text = &quadlet::translate_dependencies(text).unwrap_or_else(|| text.clone());
        if let Ok(Some(files)) = QuadletFiles::parse(text) {
            warnings.extend(verify_quadlet(unit, &files).await?);
            files_to_analyze.push((unit.clone(), quadlet::to_systemd_analyze_input(text)));
        } else {
            files_to_analyze.push((unit.clone(), text.clone()));
        }
    }
    warnings.extend(analyze_unit_files(&files_to_analyze).await?);
    Ok(warnings)
}

/// Checks Quadlet files with the local podman generator. Succeeds without a check if podman is not installed here.
async fn verify_quadlet(unit: &UnitName, files: &QuadletFiles) -> Result<Option<String>, OpsError> {
    let Some(generator) = quadlet_generator::installed_path() else { return Ok(None) };
    match quadlet_generator::generate(&generator, &files.generator_input(unit)).await {
        Ok(_) => Ok(None),
        Err(error @ GeneratorError::Rejected(_)) => Err(OpsError::refused(unit, error)),
        Err(error) => Ok(Some(format!("{unit}: not verified: {error}"))),
    }
}

async fn analyze_unit_files(texts: &[(UnitName, String)]) -> Result<Vec<String>, OpsError> {
    let refused =
        |error: std::io::Error| OpsError::Refused(format!("cannot write the unit files to verify: {error}"));
    let folder = private_temp_dir().map_err(refused)?;
    let files = texts.iter().map(|(unit, text)| {
        let path = folder.path().join(unit.as_str());
        std::fs::write(&path, text).map(|()| path)
    });
    let files: Vec<_> = files.collect::<Result<_, _>>().map_err(refused)?;
    let mut analyze = Command::new("systemd-analyze");
    analyze.args(["verify", "--man=no"]).args(&files);
    // Skip this computer's own units: they are irrelevant and slow to load.
    analyze.env("SYSTEMD_UNIT_PATH", folder.path());
    analyze.env("SYSTEMD_LOG_TARGET", "console").env("SYSTEMD_LOG_LEVEL", "info").env("SYSTEMD_COLORS", "0");
    analyze.stdin(std::process::Stdio::null()).kill_on_drop(true);
    let output = match tokio::time::timeout(ANALYZE_TIMEOUT, analyze.output())
        .await
        .unwrap_or_else(|elapsed| Err(elapsed.into()))
    {
        Ok(output) => output,
        // The CLI may run on a computer without systemd.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Ok(vec![format!("unit files were not verified: systemd-analyze: {error}")]),
    };
    let output = String::from_utf8_lossy(&output.stderr);
    let (mut refusals, mut warnings) = (Vec::new(), Vec::new());
    for ((unit, text), file) in texts.iter().zip(&files) {
        let prefix = format!("{}:", file.display());
        match rejection_reason(unit, &output, &prefix) {
            Some(reason) => refusals.push(reason),
            None => warnings.extend(
                extract_warnings(unit, text, &output, &prefix).iter().map(|it| format!("{unit}: {it}")),
            ),
        }
    }
    if refusals.is_empty() { Ok(warnings) } else { Err(OpsError::Refused(refusals.join("\nmuster: "))) }
}

/// Returns whether `name` in the output of systemd-analyze refers to `unit`. systemd-analyze reports a template under a
/// placeholder instance name, such as `a@i.service`.
fn name_refers_to_unit(name: &str, unit: &UnitName) -> bool {
    name == unit.as_str() || name.parse::<UnitName>().is_ok_and(|name| name.template().as_ref() == Some(unit))
}

/// Extracts the warnings about one unit file from the output of systemd-analyze. Omits warnings about missing programs
/// and dependencies, because those may exist on other machines.
fn extract_warnings(unit: &UnitName, text: &str, output: &str, file_prefix: &str) -> Vec<String> {
    let warning = |line: &str| {
        let Some(rest) = line.strip_prefix(file_prefix) else {
            let (name, message) = line.split_once(": ")?;
            return (name_refers_to_unit(name, unit) && message.to_lowercase().contains("ignoring"))
                .then(|| message.to_string());
        };
        let (number, message) = rest.split_once(": ")?;
        let source = text.lines().nth(number.parse::<usize>().ok()?.saturating_sub(1)).unwrap_or_default();
        // In a template, systemd-analyze replaces `%i` with a placeholder, which causes false warnings for values such
        // as port numbers.
        let has_placeholder = unit.is_template() && source.to_lowercase().contains("%i");
        (!has_placeholder || message.starts_with("Unknown")).then(|| format!("line {rest}"))
    };
    let mut seen = BTreeSet::new();
    output.lines().filter_map(warning).filter(|warning| seen.insert(warning.clone())).collect()
}

/// Returns the reason why systemd-analyze rejected `unit`, if it did. `output` is the program's output, in which lines
/// about the unit's file start with `file_prefix`.
fn rejection_reason(unit: &UnitName, output: &str, file_prefix: &str) -> Option<String> {
    let refused = output
        .lines()
        .filter_map(|line| line.strip_prefix("Unit ")?.strip_suffix(BAD_SETTING_MESSAGE_SUFFIX));
    let refused = refused.into_iter().find(|name| name_refers_to_unit(name, unit))?;
    let parse_reason = |line: &str| {
        let line = line.strip_prefix(file_prefix).map(|rest| format!("line {rest}")).or_else(|| {
            let reason = line.strip_prefix(refused)?.strip_prefix(": ")?;
            Some(reason.strip_suffix(" Refusing.").unwrap_or(reason).to_string())
        });
        line.filter(|line| !line.contains("is not executable"))
    };
    let reasons: Vec<String> = output.lines().filter_map(parse_reason).collect();
    let reasons = if reasons.is_empty() { "it has a bad setting".into() } else { reasons.join("; ") };
    Some(format!("{unit} is refused by systemd: {reasons}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_units_that_systemd_rejects_get_a_rejection_reason() {
        // This output comes from systemd-analyze in systemd 252.
        let output = "/tmp/v/a@.service:3: Unknown key 'Typo' in section [Service], ignoring.\n\
            a@i.service: Service has no ExecStart=, ExecStop=, or SuccessAction=. Refusing.\n\
            Unit a@i.service has a bad unit file setting.\n\
            /tmp/v/b.service:3: Missing '=', ignoring line.\n\
            d.timer: Timer unit lacks value setting. Refusing.\n\
            Unit d.timer has a bad unit file setting.\n\
            b.service: Command /nope is not executable: No such file or directory\n";
        let reason_for =
            |name: &str| rejection_reason(&name.parse().unwrap(), output, &format!("/tmp/v/{name}:"));
        let template = reason_for("a@.service").unwrap();
        assert_eq!(
            template,
            "a@.service is refused by systemd: line 3: Unknown key 'Typo' in section [Service], ignoring.; \
             Service has no ExecStart=, ExecStop=, or SuccessAction=."
        );
        assert_eq!(
            reason_for("d.timer").unwrap(),
            "d.timer is refused by systemd: Timer unit lacks value setting."
        );
        assert_eq!((reason_for("b.service"), reason_for("i.service")), (None, None));
    }

    #[test]
    fn warnings_omit_host_specific_problems() {
        let output = "/v/a@.service:2: Unknown key 'Enviroment'\n\
            /v/a@.service:3: Failed to parse CPU affinity 'i'\n\
            /v/b.service:1: Unknown section 'Sevice'. Ignoring.\n\
            a@i.service: RuntimeMaxSec= has no effect. Ignoring.\n\
            a@i.service: Command /nope is not executable: No such file or directory\n";
        let text = "[Service]\nEnviroment=A=%i\nCPUAffinity=%i";
        assert_eq!(
            extract_warnings(&"a@.service".parse().unwrap(), text, &output.repeat(2), "/v/a@.service:"),
            ["line 2: Unknown key 'Enviroment'", "RuntimeMaxSec= has no effect. Ignoring."]
        );
    }
}
