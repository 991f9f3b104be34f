//! Changes the log level at run time. The setter is global, like the logger.

use std::sync::OnceLock;

use tracing::level_filters::LevelFilter;

type LogLevelSetter = Box<dyn Fn(LevelFilter) -> Result<(), String> + Send + Sync>;

static LOG_LEVEL_SETTER: OnceLock<LogLevelSetter> = OnceLock::new();

/// Registers the function that changes the level. Called when logging starts; later calls are ignored.
pub fn install_setter(setter: impl Fn(LevelFilter) -> Result<(), String> + Send + Sync + 'static) {
    // A second logger cannot be started in one process.
    let _ = LOG_LEVEL_SETTER.set(Box::new(setter));
}

/// Sets the log level. Fails if no setter is installed or the logger rejects the change.
pub fn set(level: LevelFilter) -> Result<(), String> {
    LOG_LEVEL_SETTER.get().ok_or("logging is not initialized")?(level)
}

/// Parses an etcd log level (`pkg/capnslog`): its name in capitals, its first letter, or a digit.
pub fn parse(name: &str) -> Option<LevelFilter> {
    match name {
        "CRITICAL" | "C" | "ERROR" | "E" | "0" => Some(LevelFilter::ERROR),
        "WARNING" | "W" | "1" => Some(LevelFilter::WARN),
        "NOTICE" | "N" | "2" | "INFO" | "I" | "3" => Some(LevelFilter::INFO),
        "DEBUG" | "D" | "4" => Some(LevelFilter::DEBUG),
        "TRACE" | "T" | "5" => Some(LevelFilter::TRACE),
        _ => None,
    }
}
