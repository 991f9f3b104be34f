//! The processor time and memory that a unit claims.

use serde::{Deserialize, Serialize};

use super::unitfile::{UnitFileEntry, UnitFileError};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ResourceOptions {}

impl ResourceOptions {
    pub const OPTIONS: &[&str] = &[];

    pub fn parse(_entries: &[UnitFileEntry]) -> Result<Self, UnitFileError> {
        Ok(Self {})
    }

    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }

    pub fn to_unit_file_lines(&self) -> Vec<String> {
        Vec::new()
    }
}
