//! `--require-data`, and the question before a unit starts away from its newest data.

use muster_base::ids::UnitName;

use crate::Failure;
use crate::terminal::password::{confirm_on_terminal, is_interactive};

#[derive(clap::Args, Clone, Copy, Debug, Default)]
pub(crate) struct DataArgs {
    /// Change nothing and exit with 1 if a unit may start without its newest data
    #[arg(long)]
    pub require_data: bool,
}

/// The starts without data that one command would cause. Its warnings have named the data.
pub(crate) struct EmptyStarts<'a> {
    pub units: &'a [UnitName],
    /// The user may not read where the data is.
    pub is_unchecked: bool,
    /// `None` for a command without `--require-data`.
    pub args: Option<DataArgs>,
}

impl EmptyStarts<'_> {
    fn names(&self) -> String {
        Vec::from_iter(self.units.iter().map(UnitName::as_str)).join(", ")
    }

    /// Applies `--require-data`. A dry run calls only this.
    pub(crate) fn require_none(&self) -> Result<(), Failure> {
        let reason = match self.units {
            _ if !self.args.is_some_and(|args| args.require_data) => return Ok(()),
            [] if self.is_unchecked => "you may not read the homes and moves of all units".into(),
            [] => return Ok(()),
            _ => format!("{} may start without its newest data", self.names()),
        };
        Err(Failure::new(format!("nothing was changed because of --require-data: {reason}")))
    }

    /// Asks on a terminal, unless a flag `has_confirmed` the plan. Otherwise it warns, because scripts rely on going on.
    pub(crate) fn confirm(&self, has_confirmed: bool) -> Result<(), Failure> {
        self.require_none()?;
        if self.units.is_empty() {
            return Ok(());
        } else if is_interactive() && !has_confirmed {
            return confirm_on_terminal(&format!("Start {} without that data?", self.names()));
        }
        let hint = if self.args.is_some() { "; --require-data refuses such a change" } else { "" };
        errln!("muster: warning: {} may start without its newest data{hint}", self.names());
        Ok(())
    }
}
