//! Drop-ins (systemd.unit(5), podman-systemd.unit(5)). They are appended to the unit's text, so that the scheduler, the
//! checks and the machines all see their settings.

use muster_base::util::text::strip_bom;

use crate::unitfile::{self, quadlet};

pub const DROP_IN_SUFFIX: &str = ".conf";

/// Start of the comment that precedes each appended drop-in.
const MARKER: &str = "# Drop-in ";

/// Returns the names of the directories with drop-ins for the unit file or Quadlet file `file`. A drop-in hides those of
/// the same name in later directories.
pub fn directory_names(file: &str) -> Vec<String> {
    let (stem, kind) = file.rsplit_once('.').unwrap_or_default();
    let (prefix, instance) = stem.split_once('@').map_or((stem, None), |(prefix, it)| (prefix, Some(it)));
    let dashes = prefix.rmatch_indices('-').filter(|(index, _)| *index > 0);
    let prefixes: Vec<&str> = dashes.map(|(index, _)| &prefix[..=index]).collect();
    let mut stems = vec![stem.to_string()];
    stems.extend(instance.map(|_| format!("{prefix}@")));
    // Quadlet and systemd rank the prefixes of a template differently.
    if quadlet::service_name(file).is_some() || quadlet::is_companion_file(file) {
        for prefix in prefixes {
            stems.extend(instance.map(|_| format!("{prefix}@")).into_iter().chain([prefix.to_string()]));
        }
    } else {
        stems.extend(prefixes.iter().map(|prefix| prefix.to_string()));
        for (prefix, instance) in prefixes.iter().filter_map(|prefix| Some((prefix, instance?))) {
            stems.extend([format!("{prefix}@{instance}"), format!("{prefix}@")]);
        }
    }
    stems.dedup();
    stems.iter().map(|stem| format!("{stem}.{kind}.d")).chain([format!("{kind}.d")]).collect()
}

/// Appends the drop-in `name`, such as `a.service.d/user.conf`, unless `text` has it already, as the output of
/// `muster unit cat` does.
///
/// # Errors
/// The drop-in has invalid syntax.
pub fn append(text: &mut String, name: &str, drop_in: &str) -> Result<(), String> {
    if unitfile::parse(drop_in).map_err(|error| format!("{name}: {error}"))?.is_empty() {
        return Ok(());
    }
    let lines = strip_bom(drop_in).lines().map(|line| format!("{line}\n"));
    let block = format!("{MARKER}{}\n{}", name.escape_debug(), lines.collect::<String>());
    if !text.contains(&block) {
        // An empty line ends a line continuation.
        text.push_str(if text.ends_with('\n') { "\n" } else { "\n\n" });
        text.push_str(&block);
    }
    Ok(())
}

/// Returns a note for messages with line numbers of `text`, which says where each drop-in begins.
pub fn line_number_note(text: &str) -> Option<String> {
    let start = |(index, line): (usize, &str)| {
        Some(format!("{} begins in line {}", line.strip_prefix(MARKER)?, index + 2))
    };
    let starts: Vec<String> = text.lines().enumerate().filter_map(start).collect();
    (!starts.is_empty()).then(|| format!(" ({})", starts.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_are_ranked_as_by_systemd_and_quadlet() {
        for (file, expected) in [
            ("a.timer", "a.timer.d timer.d"),
            ("a@.service", "a@.service.d service.d"),
            ("a-b-c.volume", "a-b-c.volume.d a-b-.volume.d a-.volume.d volume.d"),
            ("a-b@1-2.pod", "a-b@1-2.pod.d a-b@.pod.d a-@.pod.d a-.pod.d pod.d"),
            ("a-b@1.path", "a-b@1.path.d a-b@.path.d a-.path.d a-@1.path.d a-@.path.d path.d"),
        ] {
            assert_eq!(directory_names(file).join(" "), expected);
        }
    }

    #[test]
    fn drop_in_is_appended_once_and_never_continues_a_line() {
        let mut text = "[Service]\nExecStart=/a \\".to_string();
        for _ in 0..2 {
            append(&mut text, "service.d/u.conf", "\u{feff}[Service]\r\nUser=nobody").unwrap();
        }
        assert_eq!(
            text,
            "[Service]\nExecStart=/a \\\n\n# Drop-in service.d/u.conf\n[Service]\nUser=nobody\n"
        );
        assert_eq!(line_number_note(&text).unwrap(), " (service.d/u.conf begins in line 5)");
        let error = append(&mut text, "service.d/u.conf", "User=nobody").unwrap_err();
        assert_eq!(error, "service.d/u.conf: line 1: User= appears before the first [Section]");
    }
}
