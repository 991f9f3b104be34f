//! A unit that belongs to the host and not to the cluster, as [`crate::systemd1::host_services`] reads it.

use std::collections::BTreeSet;

use muster_base::ids::UnitName;
use muster_model::records::host::BootRemedy;
use muster_model::records::host_containers::HostContainer;
use muster_model::records::unit_event::{REFUSED_START, describe_failure};

use crate::UnitStatus;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostUnit {
    /// Has the states, and the restarts and the failure of a service.
    pub status: UnitStatus,
    pub startup: Startup,
    /// Set if `startup` is [`Startup::Manual`].
    pub remedy: BootRemedy,
    /// The active timer that starts the unit. Like `has_started`, it is read only for a unit that has failed, was named or
    /// `is_timer_run`.
    pub timer: Option<UnitName>,
    /// The unit has been started since the boot.
    pub has_started: bool,
    /// The service is enabled but has no process, although it neither starts on demand nor has finished its work. This is
    /// read only for a unit that was named.
    pub is_missing: bool,
    /// The unit was due at the boot or at its timer's last elapse, and systemd has not started it.
    pub is_refused: bool,
    /// The programs that a login has left running, as with nohup or tmux.
    pub detached_programs: BTreeSet<String>,
    /// The service is in the middle of a run of `timer`.
    pub is_timer_run: bool,
    /// Description of the failure of a container, or of its engine.
    pub container_fault: Option<String>,
    /// The container has a health check, whose results systemd does not signal.
    pub has_health_check: bool,
}

/// The mechanism that would start an active unit again after a reboot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Startup {
    /// The unit is enabled, or a unit that starts by itself pulls it in or triggers it.
    Automatic,
    /// Only a unit of the cluster pulls it in.
    Cluster,
    /// Nothing would.
    Manual,
    /// The unit is not meant to outlast a reboot, as one of `systemd-run`.
    Transient,
    /// The unit is not active, or says nothing about the host's job: it serves a login, a connection, D-Bus or Muster.
    Incidental,
}

impl HostUnit {
    pub fn new(status: UnitStatus) -> Self {
        Self {
            status,
            startup: Startup::Incidental,
            remedy: BootRemedy::default(),
            timer: None,
            has_started: false,
            is_missing: false,
            is_refused: false,
            detached_programs: BTreeSet::new(),
            is_timer_run: false,
            container_fault: None,
            has_health_check: false,
        }
    }

    pub fn name(&self) -> &UnitName {
        &self.status.name
    }

    pub fn is_container(&self) -> bool {
        HostContainer::of_unit(self.name().as_str()).is_some()
    }

    pub fn has_processes(&self) -> bool {
        (self.name().suffix() == "service" || self.is_container())
            && self.status.active.is_running()
            && self.status.sub != "exited"
    }

    /// Returns whether the unit belongs to a login, and so ends with each session.
    pub fn is_login(&self) -> bool {
        let prefix = self.name().prefix();
        prefix.contains("getty") || ["user", "user-runtime-dir"].contains(&prefix)
    }

    /// Says how the unit has failed, also if it is a service that waits for its restart.
    pub fn failure(&self) -> Option<String> {
        if self.is_container() {
            return self.container_fault.clone();
        } else if self.is_refused {
            return Some(
                if self.status.load == "loaded" { REFUSED_START } else { "its unit file is invalid" }.into(),
            );
        }
        let UnitStatus { active, sub, result, exit_status, .. } = &self.status;
        let awaits_restart = sub.starts_with("auto-restart") && !matches!(result.as_str(), "" | "success");
        (active.is_failed() || awaits_restart).then(|| describe_failure(result, exit_status.map(Into::into)))
    }

    /// Returns whether the unit's file is gone or masked, which says that the unit is no longer wanted.
    pub fn is_removed(&self) -> bool {
        matches!(self.status.load.as_str(), "not-found" | "masked")
    }
}
