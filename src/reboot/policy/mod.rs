//! Decisions about reboots, without I/O: the lock, its queue, the phases, health, the method and triggers.

pub mod health;
pub mod lifecycle;
pub mod method;
pub(super) mod queue;
pub mod semaphore;
pub mod trigger_policy;
