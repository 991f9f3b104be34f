//! `--require-data`, which refuses what would otherwise be a question.

use muster_base::ids::UnitName;

use crate::Failure;

#[derive(clap::Args, Clone, Copy, Debug, Default)]
pub(crate) struct DataArgs {
    /// Change nothing and exit with 1 if a unit may start without its newest data, even with --yes
    #[arg(long)]
    pub require_data: bool,
}

impl DataArgs {
    /// `is_unchecked` means that the user may not read where the data is.
    pub(crate) fn check(self, empty_starts: &[UnitName], is_unchecked: bool) -> Result<(), Failure> {
        let reason = match empty_starts {
            _ if !self.require_data => return Ok(()),
            [] if is_unchecked => "you may not read the homes and moves of all units".into(),
            [] => return Ok(()),
            units => {
                let names = Vec::from_iter(units.iter().map(UnitName::as_str)).join(", ");
                format!("{names} may start without its newest data")
            }
        };
        Err(Failure::new(format!("nothing was changed because of --require-data: {reason}")))
    }
}
