//! Identifies the current boot.

use std::io;

pub const BOOT_ID_PATH: &str = "/proc/sys/kernel/random/boot_id";

/// Environment variable that holds the boot id. Muster's unit files set it with `Environment=MUSTER_BOOT_ID=%b`.
const BOOT_ID_VARIABLE: &str = "MUSTER_BOOT_ID";

/// Returns the boot id, formatted as a UUID with dashes.
///
/// Uses the value that systemd passes in the environment, and falls back to /proc. In a container, /proc may show the
/// host's boot id instead of the container's.
pub fn boot_id() -> io::Result<String> {
    if let Some(id) = std::env::var(BOOT_ID_VARIABLE).ok().and_then(|id| to_dashed_uuid(&id)) {
        return Ok(id);
    }
    Ok(std::fs::read_to_string(BOOT_ID_PATH)?.trim().into())
}

/// Converts systemd's 32 hexadecimal digits to the kernel's dashed format.
fn to_dashed_uuid(id: &str) -> Option<String> {
    let is_valid = id.len() == 32 && id.bytes().all(|digit| digit.is_ascii_hexdigit());
    is_valid.then(|| format!("{}-{}-{}-{}-{}", &id[..8], &id[8..12], &id[12..16], &id[16..20], &id[20..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boot_id_converts_to_a_dashed_uuid() {
        let kernels = "c2051a27-ec0e-41d1-9ad9-199b14bdedd3";
        assert_eq!(to_dashed_uuid(&kernels.replace('-', "")).as_deref(), Some(kernels));
        for other in ["", "%b", kernels, "ä2051a27ec0e41d19ad9199b14bdedd"] {
            assert_eq!(to_dashed_uuid(other), None, "{other}");
        }
    }

    #[test]
    fn boot_id_defaults_to_the_kernel_value() {
        let kernels = std::fs::read_to_string(BOOT_ID_PATH).unwrap();
        assert_eq!(boot_id().unwrap(), kernels.trim());
    }
}
