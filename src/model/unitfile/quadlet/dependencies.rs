//! Dependencies that name a Quadlet file instead of its service, such as `Requires=db.container`. systemd ignores them,
//! and podman translates them only since version 5.5, and only among the files that it sees.

use std::collections::BTreeMap;

use muster_base::util::collect::CollectMap;

use super::bundle::{QuadletFiles, companion_service_name};
use crate::unitfile::sections::replace_entries;
use crate::unitfile::{self, UnitFileEntry};

/// The options that list units (systemd.unit(5)).
const UNIT_LIST_KEYS: [&str; 19] = [
    "After",
    "Before",
    "BindsTo",
    "Conflicts",
    "JoinsNamespaceOf",
    "OnFailure",
    "OnSuccess",
    "PartOf",
    "PropagatesReloadTo",
    "PropagatesStopTo",
    "ReloadPropagatedFrom",
    "RequiredBy",
    "Requires",
    "Requisite",
    "StopPropagatedFrom",
    "UpheldBy",
    "Upholds",
    "WantedBy",
    "Wants",
];

/// Returns the text of any unit with services in place of Quadlet files, or `None` if no dependency names such a file.
pub fn translate_dependencies(text: &str) -> Option<String> {
    let files = QuadletFiles::parse(text).ok()?.unwrap_or_default();
    let service = |word: &str| {
        let file = word.trim_matches(['"', '\'']);
        super::service_name(file)
            .or_else(|| files.companions.contains_key(file).then(|| companion_service_name(file)))
    };
    let translate = |entry: &UnitFileEntry| {
        let lists_units = matches!(entry.section.rsplit('/').next(), Some("Unit" | "Install"))
            && UNIT_LIST_KEYS.contains(&entry.key.as_str());
        let words = || entry.value.split_whitespace();
        (lists_units && words().any(|word| service(word).is_some())).then(|| {
            let units: Vec<String> = words().map(|word| service(word).unwrap_or(word.into())).collect();
            (entry.line, format!("{}={}", entry.key, units.join(" ")))
        })
    };
    let replacements: BTreeMap<_, _> = unitfile::parse(text).ok()?.iter().filter_map(translate).collect_map();
    (!replacements.is_empty()).then(|| replace_entries(text, &replacements))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_names_become_services_only_in_lists_of_units() {
        let text = "[Unit]\nDescription=for db.container\nRequires=db@%i.container \\\n a.socket\nPartOf=\"app.pod\"\n\
                    [Install]\nWantedBy=web.container\n";
        let expected = "[Unit]\nDescription=for db.container\nRequires=db@%i.service a.socket\nPartOf=app-pod.service\n\
                        [Install]\nWantedBy=web.service\n";
        assert_eq!(translate_dependencies(text).as_deref(), Some(expected));
        assert_eq!(translate_dependencies(expected), None);
    }

    #[test]
    fn only_a_bundled_network_has_a_service() {
        let text = "[Unit]\nAfter=a.network b.network\n[Container]\nImage=i\n[a.network/Network]\n";
        assert!(translate_dependencies(text).unwrap().contains("After=a-network.service b.network\n"));
    }
}
