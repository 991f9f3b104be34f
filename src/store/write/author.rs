//! Tracks the user on whose behalf a task proposes commands. The user name is written to the Raft log with the
//! commands, so that the change journal can show who made each change.

/// Maximum length of a user name that is recorded as the author of a change. Longer names are omitted.
const MAX_AUTHOR_BYTES: usize = 256;

tokio::task_local! {
    static AUTHOR: Option<String>;
}

/// Runs `work` and attributes the commands that it proposes to `user`. `work` must authenticate the user first.
pub(crate) fn with_author<F: Future>(user: Option<String>, work: F) -> impl Future<Output = F::Output> {
    AUTHOR.scope(user.filter(|name| name.len() <= MAX_AUTHOR_BYTES), work)
}

pub(crate) fn current_author() -> Option<String> {
    AUTHOR.try_with(Clone::clone).ok().flatten()
}
