//! `--yes`, and the questions that it answers. Without a terminal, the answer is no.

use std::io::{self, IsTerminal};

use super::password::read_line;
use crate::Failure;

#[derive(clap::Args, Clone, Copy, Debug, Default)]
pub(crate) struct Consent {
    /// Answer yes to every question; without a terminal, the answer is otherwise no
    #[arg(long)]
    pub yes: bool,
}

impl Consent {
    /// Fails unless the user answers each of `questions` with "yes". Callers ask before they change anything.
    pub(crate) fn confirm(self, questions: impl IntoIterator<Item = impl AsRef<str>>) -> Result<(), Failure> {
        self.confirm_or(questions, "nothing was changed")
    }

    /// Like [`Self::confirm`], for a command that has changed something already. `outcome` says what a no means.
    pub(crate) fn confirm_or(
        self,
        questions: impl IntoIterator<Item = impl AsRef<str>>,
        outcome: &str,
    ) -> Result<(), Failure> {
        let questions = Vec::from_iter(questions.into_iter().map(|question| question.as_ref().to_string()));
        if self.yes || questions.is_empty() {
            return Ok(());
        } else if !has_terminal() {
            return Err(Failure::new(format!(
                "{}\nmuster: {outcome}, because there is no terminal to ask on; --yes answers yes",
                questions.join("\nmuster: ")
            )));
        }
        for question in questions {
            if ask(&format!("{question} Type yes: "))? != "yes" {
                return Err(Failure::new(format!("cancelled; {outcome}")));
            }
        }
        Ok(())
    }
}

/// Returns the question for a repeated command that lacks flags which have protected `subject` so far.
pub(crate) fn dropped_flags_question<const N: usize>(
    subject: &str,
    flags: [(&str, bool); N],
) -> Option<String> {
    let dropped =
        Vec::from_iter(flags.into_iter().filter(|(_, is_dropped)| *is_dropped).map(|(flag, _)| flag));
    (!dropped.is_empty()).then(|| format!("Drop the earlier {} of {subject}?", dropped.join(" and ")))
}

pub(crate) fn has_terminal() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

pub(crate) fn ask(prompt: &str) -> Result<String, Failure> {
    err!("{prompt}");
    Ok(read_line()?.trim().into())
}
