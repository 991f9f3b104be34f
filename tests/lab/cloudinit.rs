//! Machines form a cluster using only the drop-in that cloud-init wrote for etcd 0.4.

use crate::common;

use common::lab::{Lab, Machine, wait_for};
use common::{TIMEOUT, http};

/// File name of cloud-init's drop-in for the etcd unit.
const DROP_IN: &str = "20-cloudinit.conf";

fn store_url(machine: Machine<'_>) -> String {
    format!("http://{}:4001", machine.address())
}

#[track_caller]
fn wait_until_serving(url: &str) {
    wait_for(&format!("{url} to serve"), TIMEOUT, || {
        http::request(url, "GET", "/v2/keys/?quorum=true", None).is_ok_and(|response| response.status == 200)
    });
}

#[test]
fn cloud_init_drop_in_bootstraps_cluster() {
    // The drop-in configures no TLS, as was usual with etcd 0.4.
    let lab = Lab::up_installed(4);
    lab.enter_network();
    let service = lab.machine(4);
    service.write("/etc/muster/muster.toml", "[store]\nlisten_client_urls = [\"http://0.0.0.0:2379\"]");
    service.ok(&["systemctl", "start", "muster-store.service"]);
    let service_url = format!("http://{}:2379", service.address());
    wait_until_serving(&service_url);
    let url = http::request(&service_url, "GET", "/new?size=3", None).expect("a response").text();

    for number in 1..=3 {
        let machine = lab.machine(number);
        let address = machine.address();
        let drop_in = format!(
            "[Service]\nEnvironment=\"ETCD_ADDR={address}:4001\"\nEnvironment=\"ETCD_PEER_ADDR={address}:7001\"\n\
             Environment=\"ETCD_DISCOVERY={url}\"\n"
        );
        // One machine uses the unit name that cloud-init expects, `etcd.service`.
        let unit = if number == 3 { "etcd.service" } else { "muster-store.service" };
        if number == 3 {
            let link = "/etc/systemd/system/etcd.service";
            machine.ok(&["ln", "-s", "/usr/lib/systemd/system/muster-store.service", link]);
        }
        machine.write(&format!("/run/systemd/system/{unit}.d/{DROP_IN}"), &drop_in);
        machine.ok(&["systemctl", "daemon-reload"]);
        machine.ok(&["systemctl", "start", "--no-block", unit]);
    }
    for number in 1..=3 {
        let machine = lab.machine(number);
        wait_for("the unit to be ready", TIMEOUT, || {
            machine.succeeds(&["systemctl", "is-active", "--quiet", "muster-store.service"])
        });
        wait_until_serving(&store_url(machine));
    }
    let list = || http::request(&store_url(lab.machine(1)), "GET", "/v2/members", None).expect("a response");
    // A member serves reads before it has published its client URLs.
    wait_for("all client URLs to be published", TIMEOUT, || {
        let listed = list().text();
        (1..=3).all(|number| listed.contains(&store_url(lab.machine(number))))
    });
    let members = list().json();
    for number in 1..=3 {
        let machine = lab.machine(number);
        let members = members["members"].as_array().expect("members");
        let own =
            members.iter().find(|member| member["name"] == machine.name().as_str()).expect("it is a member");
        assert_eq!(own["clientURLs"][0], store_url(machine));
        assert_eq!(own["peerURLs"][0], format!("http://{}:7001", machine.address()));
        machine.ok(&["test", "-d", &format!("/var/lib/muster/{}.muster", machine.name())]);
    }

    // A restart works after the discovery service in the drop-in is gone.
    service.kill();
    let second = lab.machine(2);
    second.ok(&["systemctl", "restart", "muster-store.service"]);
    wait_until_serving(&store_url(second));
    let put = http::request(&store_url(second), "PUT", "/v2/keys/a", Some("value=x")).expect("a response");
    assert_eq!(put.status, 201, "{}", put.text());
}
