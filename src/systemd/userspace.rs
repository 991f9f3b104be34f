//! Reads the time at which user space started. This detects a soft-reboot, which does not change the boot id.

use super::bus::{BusObject, MANAGER, UNIT_INTERFACE};
use super::{Bus, BusError, systemd1};

/// Returns when user space last started, in microseconds of the monotonic clock. A soft-reboot changes the value.
///
/// # Errors
/// The bus or systemd cannot be reached.
pub async fn userspace_start_time_us(bus: &Bus) -> Result<u64, BusError> {
    let (object, property) = userspace_start_property(systemd1::version(bus).await?);
    bus.property(object, property).await
}

/// Returns the D-Bus object and property that hold the start time of user space. In systemd 254 and 255, a soft-reboot
/// does not update the manager's own timestamp. For those versions, the activation time of `sysinit.target` is used
/// instead.
fn userspace_start_property(version: u32) -> (BusObject<'static>, &'static str) {
    let path = "/org/freedesktop/systemd1/unit/sysinit_2etarget";
    let sysinit = BusObject { path, interface: UNIT_INTERFACE, ..MANAGER };
    match version {
        254 | 255 => (sysinit, "ActiveEnterTimestampMonotonic"),
        _ => (MANAGER, "UserspaceTimestampMonotonic"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn soft_reboots_before_systemd_256_are_detected_by_sysinit_target() {
        let sysinit = "sysinit.target".parse().ok();
        assert!(sysinit.is_some());
        for (version, unit) in [(252, None), (254, sysinit.clone()), (255, sysinit), (256, None)] {
            let (object, _) = userspace_start_property(version);
            assert_eq!(crate::systemd1::path::parse_unit_path(object.path), unit, "{version}");
        }
    }
}
