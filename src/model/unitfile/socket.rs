//! Sockets that start a service for each connection: `Accept=yes`, see systemd.socket(5).

use muster_base::ids::UnitName;

use super::UnitFileError;
use crate::unitfile;

/// Returns the service template that an `Accept=yes` socket starts for each connection, such as `echo@.service` for
/// `echo.socket`. Returns `None` for other units.
pub fn per_connection_template(unit: &UnitName, text: &str) -> Result<Option<UnitName>, UnitFileError> {
    if unit.suffix() != "socket" {
        return Ok(None);
    }
    let entries = unitfile::parse(text)?;
    let accepts = unitfile::is_option_true(&entries, "Socket", "Accept");
    Ok(accepts.then(|| format!("{}@.service", unit.prefix()).parse().ok()).flatten())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_socket_that_accepts_needs_a_template() {
        let needs = |unit: &str, text: &str| {
            per_connection_template(&unit.parse().unwrap(), text).unwrap().map(|unit| unit.to_string())
        };
        assert_eq!(needs("echo.socket", "[Socket]\nAccept=yes").as_deref(), Some("echo@.service"));
        assert_eq!(needs("echo@1.socket", "[Socket]\nAccept=True").as_deref(), Some("echo@.service"));
        assert_eq!(needs("echo.socket", "[Socket]\nAccept=yes\nAccept=no"), None);
        assert_eq!(needs("echo.socket", "[Socket]\nListenStream=7"), None);
        assert_eq!(needs("echo.service", "[Socket]\nAccept=yes"), None);
    }
}
