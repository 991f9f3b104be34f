pub(crate) mod node;
mod recorded;
mod recorded_v3;
