//! Runs the contracts on the models. `tests/etcd/client.rs` and `tests/lab/contract.rs` run them on the real things.

#[path = "../contracts/store.rs"]
mod store;
#[path = "../contracts/systemd.rs"]
mod systemd;

use std::path::PathBuf;

use muster_base::ids::UnitName;
use muster_client::Client;
use muster_systemd::Systemd;

use crate::faults::Fault;
use crate::machine::endpoint;
use crate::process::{Process, Role};
use crate::script::{inject, until, wait};
use crate::store::MemberState;
use crate::world::{Setup, seconds, simulate, with};

struct Models;

#[test]
fn the_store_model_keeps_the_contract() {
    let cases = async {
        with(|world| (0..3).for_each(|number| world.power_on(number, false)));
        wait(3).await;
        store::run_without_faults(&store::Members::client(&Models, 0)).await;
        store::run_with_faults(&Models).await;
    };
    simulate(1, Setup::default(), async || Process::new(None, Role::Operator).enter(cases).await)
        .assert_no_finding("the store's contract");
}

#[test]
fn the_systemd_model_keeps_the_contract() {
    let cases = async || {
        with(|world| world.power_on(0, false));
        systemd::run(Models).await;
    };
    simulate(1, Setup::default(), cases).assert_no_finding("systemd's contract");
}

impl store::Members for Models {
    fn client(&self, member: usize) -> Client {
        crate::services::client(None).with_endpoint(endpoint(member).parse().expect("a URL"))
    }

    fn leader(&self) -> usize {
        with(|world| world.store.leader.expect("a leader"))
    }

    fn set_hung(&self, member: usize, is_hung: bool) {
        inject(member, Fault::Member(MemberState::Hung, seconds(if is_hung { 3600 } else { 0 })));
    }
}

impl systemd::Machine for Models {
    fn directory(&self) -> PathBuf {
        with(|world| world.machines[0].root.clone())
    }

    fn state_directories(&self) -> PathBuf {
        with(|world| world.machines[0].state_directories())
    }

    async fn connect(&self) -> Systemd {
        with(|world| world.disconnect_bus(0));
        crate::systemd::bus::connect(&Process::new(Some(0), Role::Agent))
    }

    async fn tell(&self, unit: &UnitName, word: &str) {
        until(&format!("a process of {unit}"), |world| world.machines[0].manager.has_processes(unit)).await;
        with(|world| {
            world.systemd(0, |manager| match word {
                "ping" => {}
                "ready" => manager.notify(unit, "READY=1"),
                status => manager.exit(unit, status.parse().expect("an exit status")),
            })
        });
    }
}
