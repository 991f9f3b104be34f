//! Results of applied commands.

use std::sync::Arc;

use super::KeyspaceEvent;
use super::auth::{AuthChange, AuthError};
use super::v3::V3Result;

/// Result of a successful command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedCommand {
    pub output: CommandOutput,
    /// Store index after the command.
    pub index: u64,
}

/// The part of a result that depends on the kind of command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandOutput {
    None,
    /// The command changed a v2 key.
    Event(Arc<KeyspaceEvent>),
    Auth(Box<Result<AuthChange, AuthError>>),
    V3(Box<V3Result>),
}

impl CommandOutput {
    pub fn event(&self) -> Option<&Arc<KeyspaceEvent>> {
        if let Self::Event(event) = self { Some(event) } else { None }
    }

    pub fn into_auth(self) -> Option<Result<AuthChange, AuthError>> {
        if let Self::Auth(result) = self { Some(*result) } else { None }
    }

    pub fn into_v3(self) -> Option<V3Result> {
        if let Self::V3(result) = self { Some(*result) } else { None }
    }
}
