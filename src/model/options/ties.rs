//! The dependencies of a unit that systemd can resolve only on one machine. [`crate::groups`] turns them into groups.

use serde::{Deserialize, Serialize};

use muster_base::ids::UnitName;

use crate::unitfile::UnitFileEntry;
use crate::unitfile::quadlet::service_name;
use crate::unitfile::reserved_units::reserved_name_reason;
use crate::unitfile::specifiers::{HostSpecifiers, expand};

/// Names need not be those of cluster units. In a template, another template's name stands for the same instance of it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Ties {
    /// Units without which this one cannot start: `Requires=`, `Requisite=`, `BindsTo=`, a pod, or a container whose
    /// network it joins.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub requires: Vec<UnitName>,
    /// A target's `Wants=`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub wants: Vec<UnitName>,
    /// `PartOf=`, and the targets in `WantedBy=` and `RequiredBy=`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub part_of: Vec<UnitName>,
    /// `StopPropagatedFrom=`, which ties nothing.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub stopped_by: Vec<UnitName>,
    /// The reverse of `stopped_by`: `PropagatesStopTo=`, and the services in `RequiredBy=`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub stops: Vec<UnitName>,
    /// `OnFailure=` and `OnSuccess=` in `[Unit]`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub handlers: Vec<UnitName>,
    /// The `.network` files that a container or pod names. They tie nothing.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<String>,
}

/// Identifies two or more units that are placed and moved together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnitGroup {
    /// The first of its units.
    pub name: UnitName,
    /// One of its units is sticky.
    #[serde(rename = "sticky")]
    pub is_sticky: bool,
}

impl Ties {
    /// Skips what is no unit name, as systemd does, and the names that no cluster unit can have.
    pub fn parse(unit: &UnitName, entries: &[UnitFileEntry]) -> Self {
        let mut ties = Self::default();
        for entry in entries {
            let words = || entry.value.split_whitespace().map(|word| word.trim_matches(['"', '\'']));
            let names = || words().filter_map(|word| dependency_name(unit, word));
            match (&*entry.section, entry.key.as_str()) {
                ("Unit", "Requires" | "Requisite" | "BindsTo") | ("Container", "Pod") => {
                    ties.requires.extend(names())
                }
                ("Unit", "Wants") if unit.suffix() == "target" => ties.wants.extend(names()),
                ("Unit", "StopPropagatedFrom") => ties.stopped_by.extend(names()),
                ("Unit", "PropagatesStopTo") => ties.stops.extend(names()),
                ("Unit", "PartOf") => ties.part_of.extend(names()),
                ("Unit", "OnFailure" | "OnSuccess") => ties.handlers.extend(names()),
                ("Install", "WantedBy" | "RequiredBy") => {
                    ties.stops.extend(
                        names().filter(|name| entry.key == "RequiredBy" && name.suffix() == "service"),
                    );
                    ties.part_of.extend(names().filter(|name| name.suffix() == "target"))
                }
                ("Container" | "Pod", "Network") => match entry.value.split(':').next().unwrap_or_default() {
                    name if name.ends_with(".network") => ties.networks.push(name.into()),
                    name if name.ends_with(".container") => ties.requires.extend(dependency_name(unit, name)),
                    _ => {}
                },
                _ => {}
            }
        }
        for names in [&mut ties.requires, &mut ties.wants, &mut ties.part_of, &mut ties.handlers] {
            names.sort();
            names.dedup();
        }
        ties
    }

    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the units with which systemd stops this one.
    pub fn stops_with(&self) -> impl Iterator<Item = &UnitName> {
        self.requires.iter().chain(&self.part_of).chain(&self.stopped_by)
    }

    /// Returns the units that belong on this unit's machine.
    pub fn tied_units(&self) -> impl Iterator<Item = &UnitName> {
        self.requires.iter().chain(&self.wants).chain(&self.part_of)
    }
}

/// Translates the name of a Quadlet file to that of its service.
fn dependency_name(unit: &UnitName, word: &str) -> Option<UnitName> {
    let word = expand(word, unit, &HostSpecifiers::new()).ok()?;
    let name = service_name(&word).unwrap_or(word);
    name.parse().ok().filter(|name| name != unit && reserved_name_reason(name).is_none())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::unitfile;

    fn ties(unit: &str, text: &str) -> String {
        serde_json::to_string(&Ties::parse(&unit.parse().unwrap(), &unitfile::parse(text).unwrap())).unwrap()
    }

    #[test]
    fn quadlet_names_become_services_and_system_units_are_left_out() {
        let text = "[Unit]\nRequires=db.container network-online.target\nBindsTo=\"db.service\" nonsense\nWants=a.service\n\
                    [Container]\nPod=shop.pod\nNetwork=back.network:alias=web\nNetwork=vpn.container\n\
                    [Install]\nWantedBy=multi-user.target shop.target other.service";
        assert_eq!(
            ties("web.service", text),
            r#"{"requires":["db.service","shop-pod.service","vpn.service"],"part_of":["shop.target"],"networks":["back.network"]}"#
        );
    }

    #[test]
    fn only_a_target_is_tied_by_wants() {
        assert_eq!(ties("shop.target", "[Unit]\nWants=web.service"), r#"{"wants":["web.service"]}"#);
        assert_eq!(ties("shop.service", "[Unit]\nWants=web.service"), "{}");
    }

    #[test]
    fn specifiers_are_expanded() {
        let text = "[Unit]\nRequires=db@%i.service\nOnFailure=mail@%n.service";
        assert_eq!(
            ties("web@2.service", text),
            r#"{"requires":["db@2.service"],"handlers":["mail@web@2.service.service"]}"#
        );
        assert!(ties("web@.service", text).starts_with(r#"{"requires":["db@.service"]"#));
    }
}
