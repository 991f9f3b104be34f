//! Jobs that run on a schedule.

use serde::{Deserialize, Serialize};

use super::unitfile::{UnitFileEntry, UnitFileError};
use crate::ids::UnitName;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobOptions {}

impl JobOptions {
    pub const OPTIONS: &[&str] = &[];

    pub fn parse(_unit: &UnitName, _entries: &[UnitFileEntry]) -> Result<Self, UnitFileError> {
        Ok(Self {})
    }

    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }

    pub fn to_unit_file_lines(&self) -> Vec<String> {
        Vec::new()
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobState {}
