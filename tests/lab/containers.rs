//! Quadlet files as units, on machines with podman.

use crate::common::TIMEOUT;
use crate::common::lab::{Lab, Machine, wait_for};

const WEB: &str = "[Container]
Image=localhost/web:1
Volume=data.volume:/data
Network=app.network
PublishPort=808%i:80
RunInit=true
Exec=sh -c 'echo serving; exec httpd -f -p 80 -h /www'
[Install]
WantedBy=multi-user.target
[X-Muster]
Replicas=2
MaxPerMachine=1
Sticky=no
HealthCheck=http://127.0.0.1:808%i/";

/// Starts a registry on the machine's loopback address, with the account me:secret and the image `app:2`.
const REGISTRY: &str = r#"
echo 'me:$2b$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW' >/etc/docker/registry/htpasswd
sed -i 's/addr: :5000/addr: 127.0.0.1:5000/' /etc/docker/registry/config.yml
systemctl start docker-registry
curl --silent --retry 60 --retry-delay 1 --retry-connrefused http://127.0.0.1:5000/
lab-image 127.0.0.1:5000/app:2
podman push --quiet --tls-verify=false --creds me:secret 127.0.0.1:5000/app:2
podman rmi 127.0.0.1:5000/app:2"#;

#[test]
fn quadlet_files_run_as_units() {
    let lab = Lab::up_with_releases(2, "trixie+podman");
    for machine in lab.machines() {
        machine.ok(&["lab-image", "localhost/web:1"]);
    }
    step!(invalid_files_are_refused(lab.machine(1)));
    step!(replicas_run_with_their_volume_and_network(&lab));
    step!(edited_service_is_drift(&lab));
    step!(destroy_keeps_only_the_volume(&lab));
    step!(pruned_unit_returns_to_its_data(&lab));
    step!(replicas_share_neither_volumes_nor_ports(&lab));
    step!(dns_enable_leaves_other_names_to_their_servers(&lab));
    step!(pod_runs_with_its_containers_and_resolves_cluster_names(lab.machine(2)));
    step!(old_version_runs_until_the_image_is_pulled(lab.machine(1)));
    step!(a_revision_keeps_its_image_when_the_tag_moves(lab.machine(1)));
}

fn invalid_files_are_refused(m1: Machine<'_>) {
    for (line, reason) in
        [("Imag=x", "unsupported key 'Imag'"), ("Volume=lost.volume:/a", "lost.volume was not found")]
    {
        m1.write("/root/bad.container", &format!("[Container]\nImage=localhost/web:1\n{line}"));
        let output = m1.run(&["muster", "unit", "submit", "/root/bad.container"]);
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(1) && error.contains(reason), "{error}");
    }
    assert!(!m1.succeeds(&["muster", "unit", "cat", "bad"]));
}

fn replicas_run_with_their_volume_and_network(lab: &Lab) {
    let m1 = lab.machine(1);
    m1.write("/root/web@.container", WEB);
    m1.write("/root/data.volume", "[Volume]\r\nLabel=app=web\r");
    m1.write("/root/app.network", "[Network]");
    let started = m1.ok(&["muster", "unit", "start", "--wait", "3m", "/root/web@.container"]);
    assert_eq!(started, "web@.service: 2 active");
    assert!(m1.ok(&["muster", "unit", "cat", "web@"]).contains("[data.volume/Volume]\nLabel=app=web\n"));
    let host = lab.machine_running("web@1.service");
    wait_for("the page", TIMEOUT, || page(host, 8081) == "localhost/web:1");
    let inspected = host.ok(&["podman", "inspect", "systemd-web_1"]);
    for expected in ["\"systemd-data\"", "\"systemd-app\"", "\"MUSTER_GENERATION="] {
        assert!(inspected.contains(expected), "no {expected} in {inspected}");
    }
    wait_for("the container's output", TIMEOUT, || {
        m1.ok(&["muster", "unit", "logs", "web@1.container"]).lines().any(|line| line.ends_with(": serving"))
    });
    wait_for("both heartbeats", TIMEOUT, || {
        let listed = m1.ok(&["muster", "heartbeat", "ls"]);
        listed.contains("web@1.service") && listed.contains("web@2.service")
    });
}

/// Appends a line to its volume at each start.
const STICKY: &str = "[Container]
Image=localhost/web:1
Volume=./data:/data
RunInit=true
Exec=sh -c 'echo started >>/data/log; exec sleep infinity'
[X-Muster]
Sticky=yes";

fn volume_log(machine: Machine<'_>, volume: &str) -> String {
    let output = machine.run(&["cat", &format!("/var/lib/containers/storage/volumes/{volume}/_data/log")]);
    String::from_utf8_lossy(&output.stdout).into()
}

fn pruned_unit_returns_to_its_data(lab: &Lab) {
    let m1 = lab.machine(1);
    let apply =
        |flags: &str| m1.ok(&[&format!("muster apply --prune --yes /root/site {flags} || [ $? = 2 ]")]);
    let assert_has = |plan: String, text: String| assert!(plan.contains(&text), "no \"{text}\" in {plan}");
    m1.write("/root/site/db.container", STICKY);
    m1.write(
        "/root/site/cache.service",
        "[Unit]\nRequires=db.service\n[Service]\nExecStart=/bin/sleep infinity",
    );
    m1.write("/root/site/fcos.bu", "variant: fcos");
    m1.write("/root/site/de.po", "msgid \"\"");
    apply("--wait 3m");
    let home = lab.machine_running("db.service");
    let data = format!("the data in muster-db_data on {}", home.name());
    wait_for("the first start", TIMEOUT, || volume_log(home, "muster-db_data") == "started\n");

    m1.ok(&["mv /root/site/db.container /root/site/main.container"]);
    assert_has(apply("--dry-run"), format!("may start empty: db.service leaves {data}"));
    m1.ok(&["mv /root/site/main.container /root/db.container"]);
    assert_has(apply("--dry-run"), "stops, and cannot start again without db.service".into());
    assert_has(apply("--no-block"), format!("leaves {data}"));
    assert_has(m1.ok(&["muster", "unit", "data"]), "muster-db_data".into());
    wait_for("the container to stop", TIMEOUT, || !home.succeeds(&["systemctl", "is-active", "db.service"]));

    m1.ok(&["mv /root/db.container /root/site/"]);
    assert_has(apply("--wait 3m"), format!("returns to {data}"));
    wait_for("the second start", TIMEOUT, || volume_log(home, "muster-db_data") == "started\nstarted\n");
    assert_eq!(lab.machine_running("cache.service").name(), home.name());
    m1.ok(&["muster unit destroy --wait 3m db cache && muster unit forget db"]);
    assert_eq!(m1.ok(&["muster", "unit", "data", "-o", "json"]), "[]");
}

fn replicas_share_neither_volumes_nor_ports(lab: &Lab) {
    let m1 = lab.machine(1);
    m1.write(
        "/root/pair/part@.container",
        &format!("{STICKY}\nReplicas=2\n[X-Fleet]\nMachineMetadata=pair=yes"),
    );
    m1.ok(&["muster machine label m1 pair=yes && muster apply --wait 3m /root/pair && muster apply --dry-run /root/pair"]);
    for volume in ["muster-part_data.1", "muster-part_data.2"] {
        wait_for(volume, TIMEOUT, || volume_log(m1, volume) == "started\n");
    }
    let text = "[Container]\nImage=localhost/web:1\nRunInit=true\nExec=sleep infinity\nPublishPort=7800:80\n[X-Muster]\nReplicas=3";
    m1.write("/root/port@.container", text);
    m1.ok(&["muster", "unit", "start", "--no-block", "/root/port@.container"]);
    wait_for("a pending replica", TIMEOUT, || {
        m1.ok(&["muster", "why", "port@3"]).contains("port 7800 for port@")
    });
    m1.ok(&["muster", "unit", "destroy", "--wait", "3m", "part@", "port@"]);
}

fn edited_service_is_drift(lab: &Lab) {
    let host = lab.machine_running("web@1.service");
    host.ok(&["muster", "unit", "drift"]);
    host.ok(&["echo '# edited' >>/run/muster/units/web@1.service && systemctl daemon-reload"]);
    wait_for("drift", TIMEOUT, || host.run(&["muster", "unit", "drift"]).status.code() == Some(2));
}

fn destroy_keeps_only_the_volume(lab: &Lab) {
    lab.machine(1).ok(&["muster", "unit", "destroy", "--wait", "3m", "web@.container"]);
    for machine in lab.machines() {
        assert_eq!(machine.ok(&["podman", "ps", "--all", "--quiet"]), "");
        // The unit's last events stay on the machine until the store has confirmed them.
        wait_for("the removal of the unit's files", TIMEOUT, || {
            machine.ok(&["find", "/run/muster", "/run/systemd/system", "-name", "web@*"]).is_empty()
        });
        assert_eq!(machine.ok(&["podman", "volume", "ls", "--quiet"]), "systemd-data");
    }
}

fn dns_enable_leaves_other_names_to_their_servers(lab: &Lab) {
    let (m1, m2) = (lab.machine(1), lab.machine(2));
    m1.ok(&[&format!("systemd-run muster dns --domain corp.example --listen {}:53", m1.address())]);
    m2.ok(&["mkdir -p /etc/systemd/resolved.conf.d /etc/systemd/system/muster-agent.service.wants"]);
    m2.write("/etc/systemd/resolved.conf.d/own.conf", "[Resolve]\nDomains=corp.example");
    // Version 0.3 has set up this machine.
    m2.write(
        "/etc/systemd/resolved.conf.d/muster-dns.conf",
        "[Resolve]\nDNS=127.0.0.1:8600\nDomains=~muster",
    );
    m2.ok(&[
        "ln -s /usr/lib/systemd/system/muster-dns.service /etc/systemd/system/muster-agent.service.wants",
    ]);
    m2.ok(&["systemctl start systemd-resolved muster-dns && echo nameserver 127.0.0.53 >/etc/resolv.conf"]);
    m2.ok(&[&format!("resolvectl dns host0 {}", m1.address())]);
    let wait_for_name = |name| wait_for(name, TIMEOUT, || m2.succeeds(&["getent", "hosts", name]));
    wait_for_name("m1.machine.muster");
    m2.ok(&["muster dns enable"]);
    wait_for_name("m1.machine.corp.example");
    wait_for_name("m1.machine.muster");
}

fn pod_runs_with_its_containers_and_resolves_cluster_names(m2: Machine<'_>) {
    m2.ok(&["mkdir -p /root/pod/container.d /root/pod/net /root/pod/www"]);
    for (name, text) in [
        ("net/back.network", "[Network]"),
        ("shop.pod", "[Pod]\nNetwork=back.network\nPublishPort=8095:80\n[X-Fleet]\nMachineID=m2"),
        (
            "container.d/all.conf",
            "[Container]\nImage=localhost/web:1\nRunInit=true\n[X-Fleet]\nMachineOf=shop.pod",
        ),
        ("www/index.html", "from the folder"),
        (
            "front.container",
            "[Container]\nPod=shop.pod\nContainerName=front\nUser=1000\nVolume=./www:/srv:ro\nExec=sleep 1d\n\
             AddDevice=-/dev/full:/dev/given -/dev/missing",
        ),
        (
            "back.container",
            "[Unit]\nRequires=front.container\n[Container]\nPod=shop.pod\nVolume=./www:/srv:ro\nExec=httpd -f -p 80 -h /srv",
        ),
    ] {
        m2.write(&format!("/root/pod/{name}"), text);
    }
    m2.ok(&["muster", "apply", "--wait=3m", "/root/pod"]);
    wait_for("the pod's page", TIMEOUT, || page(m2, 8095) == "from the folder");
    assert!(m2.ok(&["systemctl", "show", "-p", "Requires", "back"]).contains("front.service"));
    m2.ok(&["podman exec front sh -c 'test -c /dev/given && cat /srv/index.html'"]);
    let wait_for_name = |name: &str| {
        wait_for(name, TIMEOUT, || m2.succeeds(&[&format!("podman exec front nslookup -type=a {name}")]));
    };
    wait_for_name("m1.machine.muster");
    wait_for_name("m1.machine.corp.example");
    m2.ok(&["muster dns disable && ! grep -r container_dns /etc/muster"]);
    // This name is in no cache.
    wait_for_name("m2.machine.corp.example");

    m2.write("/root/pod/twin.container", "[Container]\nContainerName=front");
    let output = m2.run(&["muster", "unit", "start", "--wait=3m", "/root/pod/twin"]);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("front.service already runs the container front"), "{error}");
    m2.ok(&["podman create --name mine $(podman inspect --format '{{.ImageName}}' front)"]);
    m2.write(
        "/root/taken.container",
        "[Container]\nImage=localhost/none\nContainerName=mine\n[X-Fleet]\nMachineID=m2",
    );
    let error = m2.ok(&["! muster unit start --wait=3m /root/taken 2>&1"]);
    assert!(error.contains("has its own container mine"), "{error}");
    m2.ok(&["muster unit destroy --wait=3m taken && podman rm mine"]);
    m2.ok(&["muster", "unit", "destroy", "--wait=3m", "twin", "back", "front", "shop.pod"]);
    assert_eq!(m2.ok(&["podman", "pod", "ls", "--quiet"]), "");
}

fn old_version_runs_until_the_image_is_pulled(m1: Machine<'_>) {
    m1.ok(&["sh", "-ec", REGISTRY]);
    m1.write("/etc/registry.json", r#"{"auths":{}}"#);
    let replace = |image: &str, wait: &str| {
        let text = format!(
            "[Container]\nImage={image}\nNetwork=host\nRunInit=true\nExec=httpd -f -p 8090 -h /www\n\
             PodmanArgs=--tls-verify=false\n\
             [Service]\nLoadCredential=registry:/etc/registry.json\nEnvironment=REGISTRY_AUTH_FILE=%d/registry\n\
             [X-Fleet]\nMachineID=m1\n[X-Muster]\nUpdateHealthy=0"
        );
        m1.write("/root/app.container", &text);
        m1.ok(&["muster", "unit", "start", "--replace", wait, "/root/app"]);
    };
    let has_error = || m1.ok(&["muster", "unit", "ls"]).contains("cannot pull 127.0.0.1:5000/app:2");
    let invocation = || m1.ok(&["systemctl", "show", "--value", "-p", "InvocationID", "app"]);
    replace("localhost/web:1", "--wait=3m");
    let first_invocation = invocation();

    replace("127.0.0.1:5000/app:2", "--no-block");
    wait_for("the pull to fail", TIMEOUT, has_error);
    assert!(m1.ok(&["muster", "unit", "ls"]).contains("authentication required"));
    wait_for("the old page", TIMEOUT, || page(m1, 8090) == "localhost/web:1");

    replace("localhost/web:1", "--wait=3m");
    wait_for("the error to clear", TIMEOUT, || !has_error());
    assert_eq!(invocation(), first_invocation, "the old version was restarted");

    m1.write("/etc/registry.json", r#"{"auths":{"127.0.0.1:5000":{"auth":"bWU6c2VjcmV0"}}}"#);
    replace("127.0.0.1:5000/app:2", "--wait=3m");
    wait_for("the new page", TIMEOUT, || page(m1, 8090) == "127.0.0.1:5000/app:2");
    assert_eq!(m1.ok(&["find", "/run/muster", "/run/systemd/system", "-name", "muster-pull-*"]), "");
    wait_for("systemd to unload the pulls", TIMEOUT, || {
        m1.ok(&["systemctl", "list-units", "--all", "--no-legend", "muster-pull-*"]).is_empty()
    });
}

/// Continues with the unit and the registry of the previous step.
fn a_revision_keeps_its_image_when_the_tag_moves(m1: Machine<'_>) {
    const TAG: &str = "127.0.0.1:5000/app:2";
    let push = format!("podman push --quiet --tls-verify=false --creds me:secret localhost/web:1 {TAG}");
    m1.ok(&["sh", "-ec", &push]);
    m1.ok(&["muster", "unit", "update", "--pull", "--watch", "app"]);
    wait_for("the page of the moved tag", TIMEOUT, || page(m1, 8090) == "localhost/web:1");
    assert!(m1.ok(&["muster", "unit", "diff", "/root/app.container"]).is_empty());
    m1.ok(&["muster", "unit", "rollback", "--wait=3m", "app"]);
    wait_for("the earlier page", TIMEOUT, || page(m1, 8090) == TAG);
    m1.ok(&["muster", "unit", "destroy", "--wait=3m", "app"]);
    wait_for("the removal of the digests", TIMEOUT, || {
        !m1.succeeds(&["muster", "kv", "get", "/muster/schedule/images/app.service"])
    });
}

fn page(machine: Machine<'_>, port: u16) -> String {
    let output = machine.run(&["curl", "--silent", "--max-time", "5", &format!("http://127.0.0.1:{port}/")]);
    String::from_utf8_lossy(&output.stdout).trim().into()
}
