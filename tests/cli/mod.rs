//! The command line, the links that stand in for etcd and etcdctl, and the files that packages install.

mod calendar;
mod conditions;
mod demo;
mod etcd_current_flags;
mod etcd_link;
mod etcdctl_link;
mod etcdctl_pairs;
mod live;
mod package_build;
mod status_watch;
mod unit_exec;
mod unit_files;
mod units_security;
pub(crate) mod usage;
