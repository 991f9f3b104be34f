//! Short durations for tables and notes.

/// Formats a duration in its two largest units, such as `1h5m`.
pub fn format_duration(seconds: u64) -> String {
    let parts =
        [(seconds / 86_400, "d"), (seconds / 3600 % 24, "h"), (seconds / 60 % 60, "m"), (seconds % 60, "s")];
    let first = parts.iter().position(|(count, _)| *count > 0).unwrap_or(3);
    let largest = parts[first..].iter().take(2);
    let nonzero = largest.filter(|(count, _)| *count > 0 || seconds == 0);
    nonzero.map(|(count, unit)| format!("{count}{unit}")).collect()
}
