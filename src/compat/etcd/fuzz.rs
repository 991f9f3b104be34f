//! Fuzz target for `etcd --config-file`.

/// A file is either read or refused with a message that names it.
pub fn config_file(input: &[u8]) {
    if let Err(message) = super::config_file::parse("etcd.yaml", &String::from_utf8_lossy(input)) {
        assert!(message.contains("etcd.yaml"), "{message}");
    }
}
