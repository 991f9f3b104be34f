//! Decisions about reboots, without I/O: the lock, its queue, the phases, health, the method and triggers.

pub mod health;
pub(crate) mod lifecycle;
pub mod method;
pub(super) mod outline;
pub(super) mod queue;
pub mod semaphore;
pub(crate) mod trigger_policy;
