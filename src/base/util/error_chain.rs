//! Formats an error with its causes for display.

/// Joins the messages of `error` and its sources with colons.
pub fn format_error_chain(error: &dyn std::error::Error) -> String {
    std::iter::successors(Some(error), |error| error.source())
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(": ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("cannot read {0}")]
    struct Outer(&'static str, #[source] std::io::Error);

    #[test]
    fn causes_follow_the_outer_error() {
        let error = Outer("/etc/machine-id", std::io::Error::other("no disk"));
        assert_eq!(format_error_chain(&error), "cannot read /etc/machine-id: no disk");
    }
}
