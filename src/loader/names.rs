//! The unit that a command's argument names.

use muster_base::ids::{UNIT_SUFFIXES, UnitName};
use muster_base::util::limited_read;
use muster_model::nearest::most_similar_word;
use muster_model::options::credentials::MAX_TEXT_BYTES;
use muster_model::unitfile::quadlet;
use muster_ops::OpsError;

/// Parses an argument as a unit name. Strips the directory and appends `.service` if there is no suffix.
/// `web.container` names `web.service`, and `app.pod` names `app-pod.service`.
pub fn unit_name(argument: &str) -> Result<UnitName, OpsError> {
    let name = argument.rsplit('/').next().unwrap_or_default();
    // Older releases accepted a plain service in a file such as `a.pod`, as `a.pod.service`.
    let is_plain_service = name.ends_with(quadlet::POD_SUFFIX)
        && limited_read::text_file(argument, MAX_TEXT_BYTES)
            .is_ok_and(|text| text.contains("ExecStart=") && !text.contains("[Pod]"));
    if let Some(service) = quadlet::service_name(name).filter(|_| !is_plain_service) {
        return service.parse().map_err(usage);
    }
    if let Some((stem, suffix)) = name.rsplit_once('.')
        && name.parse::<UnitName>().is_err()
        && format!("{name}.service").parse::<UnitName>().is_ok()
        && let Some(meant) = most_similar_word(suffix, UNIT_SUFFIXES.iter().map(|suffix| &suffix[1..]))
    {
        return Err(OpsError::Usage(format!(
            "unknown unit type in \"{name}\": did you mean {stem}.{meant} or {name}.service?"
        )));
    }
    let service = || format!("{name}.service").parse();
    let has_suffix = UNIT_SUFFIXES.iter().any(|suffix| name.ends_with(suffix));
    name.parse()
        .or_else(|refusal| {
            service().map_err(|other| if has_suffix || name.is_empty() { refusal } else { other })
        })
        .map_err(usage)
}

fn usage(error: impl ToString) -> OpsError {
    OpsError::Usage(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unit_name_defaults_to_service_and_ignores_directories() {
        for (argument, name) in [
            ("web", "web.service"),
            ("web@1", "web@1.service"),
            ("units/a.timer", "a.timer"),
            ("a.b", "a.b.service"),
            ("units/web@.container", "web@.service"),
        ] {
            assert_eq!(unit_name(argument).unwrap().as_str(), name);
        }
        assert!(unit_name("web@3.servic").unwrap_err().to_string().contains("web@3.service"));
        assert!(unit_name("units/").is_err());
        assert!(!unit_name(&"x".repeat(300)).unwrap_err().to_string().contains("must end in"));
        assert!(unit_name("a b").unwrap_err().is_usage());
    }
}
