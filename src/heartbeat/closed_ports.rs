//! Keeps clients from a copy whose port is closed, as it is while the copy starts.
//!
//! Such a copy keeps its heartbeat, because the probe can be wrong: a service may listen on loopback behind a proxy. It is
//! therefore passed over only while another copy of its service accepts clients.

use std::collections::BTreeSet;

use muster_model::records::heartbeat::{HeartbeatName, HeartbeatRecord};

/// The services that have a copy whose port is open.
pub struct OpenServices(BTreeSet<String>);

impl OpenServices {
    pub fn new<'a>(heartbeats: impl Iterator<Item = (&'a HeartbeatName, &'a HeartbeatRecord)>) -> Self {
        let open = heartbeats.filter(|(_, beat)| beat.service_info.port.is_some() && !beat.port_closed);
        Self(open.map(|(name, beat)| beat.service_info.service_name(name).into()).collect())
    }

    /// Returns whether the clients of this copy's service must not get it.
    pub fn passes_over(&self, name: &HeartbeatName, beat: &HeartbeatRecord) -> bool {
        beat.port_closed && self.0.contains(beat.service_info.service_name(name))
    }
}
