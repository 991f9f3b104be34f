//! A machine removes the container images that it has pulled, and no others.

use crate::common::TIMEOUT;
use crate::common::lab::{Lab, Machine, wait_for};

const REPOSITORY: &str = "10.77.0.11:5000/site";

pub fn start_registry(machine: Machine<'_>) {
    let config = "version: 0.1\nstorage: {filesystem: {rootdirectory: /srv/registry}}\nhttp: {addr: ':5000'}";
    machine.write("/root/registry.yml", config);
    machine.write(
        "/etc/containers/registries.conf.d/lab.conf",
        "[[registry]]\nlocation = '10.77.0.11:5000'\ninsecure = true",
    );
    machine.ok(&["systemd-run -u registry docker-registry serve /root/registry.yml &&
        curl -s --retry 60 --retry-delay 1 --retry-connrefused http://127.0.0.1:5000/"]);
}

/// Pushes an image with `version` in its content, and keeps no local copy.
pub fn publish(machine: Machine<'_>, version: &str, tag: &str) {
    let local = format!("localhost/{version}");
    machine.ok(&[&format!(
        "lab-image {local} && podman push -q {local} {REPOSITORY}:{tag} && podman rmi {local}"
    )]);
}

/// Writes `/root/site.container`.
pub fn write_container(machine: Machine<'_>, tag: &str) {
    let unit = format!(
        "[Container]\nImage={REPOSITORY}:{tag}\nExec=sleep infinity\nNetwork=none\nRunInit=true\n[X-Muster]\nUpdateHealthy=0"
    );
    machine.write("/root/site.container", &unit);
}

fn image_count(machine: Machine<'_>) -> usize {
    machine.ok(&["podman images -aq | sort -u"]).lines().count()
}

/// Expects `site.service` to run the tag `1`, which the machine has pulled.
pub fn only_pulled_images_go_with_their_unit(machine: Machine<'_>) {
    publish(machine, "theirs", "theirs");
    let theirs = machine.ok(&[&format!("podman pull -q {REPOSITORY}:theirs")]);
    write_container(machine, "theirs");
    machine.ok(&["muster unit start --replace /root/site.container"]);
    // The removal of another unit's image shows that the agent has also judged that of the first revision.
    publish(machine, "brief", "brief");
    machine.ok(&["sed s/:theirs/:brief/ /root/site.container >/root/brief.container &&
        muster unit start /root/brief.container && muster unit destroy brief"]);
    let has_tag =
        |tag: &str| machine.succeeds(&["podman", "image", "exists", &format!("{REPOSITORY}:{tag}")]);
    wait_for("the removal", TIMEOUT, || !has_tag("brief"));
    assert!(has_tag("1"));
    machine.ok(&["muster unit destroy site"]);
    wait_for("the removal", TIMEOUT, || image_count(machine) == 1);
    assert!(machine.succeeds(&["podman", "image", "exists", &theirs]));
}

#[test]
#[ignore = "takes minutes; tests/run --long runs it"]
fn long_twenty_updates_leave_the_images_of_the_kept_revisions() {
    let lab = Lab::up_with_releases(1, "trixie+podman");
    let machine = lab.machine(1);
    start_registry(machine);
    publish(machine, "v0", "stable");
    write_container(machine, "stable");
    machine.ok(&["muster unit start /root/site.container"]);
    let report = |label: &str| {
        let size = machine.ok(&["du -sxm /var/lib/containers/storage | cut -f1"]);
        println!("{label}: {} images, {size} MiB", image_count(machine));
    };
    for update in 1..=20 {
        publish(machine, &format!("v{update}"), "stable");
        machine.ok(&["muster unit update site --pull --watch"]);
        report(&format!("update {update}"));
    }
    wait_for("the removal", TIMEOUT, || image_count(machine) == 10);
    report("at the end");
    machine.ok(&["systemctl stop registry && muster unit rollback site --to 12"]);
    assert_eq!(machine.ok(&["podman exec systemd-site cat /www/index.html"]), "localhost/v11");
}
