use muster_model::unitfile;
use muster_ops::UnitCommand;

use super::*;
use crate::local_units::read_and_parse;

/// Returns a directory with these files.
pub(crate) fn folder_with(files: &[(&str, &str)]) -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    for (name, text) in files {
        std::fs::create_dir_all(folder.path().join(name).parent().unwrap()).unwrap();
        std::fs::write(folder.path().join(name), text).unwrap();
    }
    folder
}

fn read(folder: &tempfile::TempDir, name: &str) -> Result<String, String> {
    let argument = folder.path().join(name).display().to_string();
    let found = read_local_unit(&argument, &unit_name(&argument).unwrap());
    found.map(|parsed| parsed.unwrap().text).map_err(|failure| failure.to_string())
}

#[test]
fn container_file_is_found_by_each_of_its_names() {
    let folder = folder_with(&[
        ("web.container", "[Container]\nImage=a\nVolume=d.volume:/d\n"),
        ("d.volume", "[Volume]\n"),
    ]);
    for name in ["web", "web.service", "web.container"] {
        assert!(read(&folder, name).unwrap().ends_with("\n[d.volume/Volume]\n"), "{name}");
    }
    assert!(read(&folder, "d.volume").unwrap_err().contains("is not a unit"));
    std::fs::write(folder.path().join("web.service"), "[Service]\nExecStart=/a\n").unwrap();
    assert!(read(&folder, "web").unwrap().starts_with("[Service]"));
    assert!(read(&folder, "web.container").unwrap().starts_with("[Container]"));
}

#[test]
fn container_examples_are_valid() {
    let argument = concat!(env!("CARGO_MANIFEST_DIR"), "/../../contrib/examples/container/cache@.container");
    let parsed = read_local_unit(argument, &unit_name(argument).unwrap()).unwrap().unwrap();
    assert!(parsed.record.options.quadlet && parsed.text.contains("[backend.network/Network]"));
}

#[test]
fn a_link_out_of_the_folder_must_lead_to_a_drop_in() {
    let outside =
        folder_with(&[("limits", "[Service]\nNice=1\n"), ("credentials", "[default]\nkey = hunter2\n")]);
    for (target, is_accepted) in [("limits", true), ("credentials", false)] {
        let folder = folder_with(&[("a.service", "[Service]\nExecStart=/a\n"), ("a.service.d/0.conf", "")]);
        std::os::unix::fs::symlink(outside.path().join(target), folder.path().join("a.service.d/1.conf"))
            .unwrap();
        match read(&folder, "a.service") {
            Ok(text) => assert!(is_accepted && text.contains("Nice=1"), "{text}"),
            Err(error) => assert!(!is_accepted && error.contains("outside the unit's folder"), "{error}"),
        }
    }
}

#[test]
fn drop_ins_count_toward_the_limit_of_the_text() {
    let large = format!("[Service]\n{}", "Environment=A=b\n".repeat(70_000));
    let files = [
        ("a.service", "[Service]\nExecStart=/a\n"),
        ("a.service.d/1.conf", &large),
        ("a.service.d/2.conf", &large),
    ];
    assert!(read(&folder_with(&files[..2]), "a.service").is_ok());
    assert!(read(&folder_with(&files), "a.service").unwrap_err().contains("limit of 2 MiB"));
}

#[test]
fn drop_ins_apply_in_the_order_of_their_names_and_the_most_specific_wins() {
    let folder = folder_with(&[
        ("a-b@.service", "[Service]\nExecStart=/a\n"),
        ("service.d/1.conf", "[Service]\nUser=hidden\n"),
        ("service.d/2.conf", "[Service]\nUser=2\n"),
        ("service.d/4.conf", "[Service]\nUser=masked\n"),
        ("a-.service.d/1.conf", "[Service]\nUser=1\n"),
        ("a-b@.service.d/5.conf.bak", "[Service]\nUser=backup\n"),
        ("a-b@x.service.d/3.conf", "[Service]\nUser=3\n"),
    ]);
    std::os::unix::fs::symlink("/dev/null", folder.path().join("a-b@.service.d/4.conf")).unwrap();
    let users = |name| {
        let entries = unitfile::parse(&read(&folder, name).unwrap()).unwrap();
        entries.into_iter().filter(|it| it.key == "User").map(|it| it.value).collect::<String>()
    };
    assert_eq!([users("a-b@"), users("a-b@x")], ["12", "123"]);
}

#[test]
fn quadlet_files_get_their_own_drop_ins_and_those_of_their_service() {
    let folder = folder_with(&[
        ("web.container", "[Container]\n"),
        ("container.d/a.conf", "[Container]\nImage=a\nNetwork=n.network\n"),
        ("web.service.d/a.conf", "[Service]\nRestart=always\n"),
        ("n.network", "[Network]\n"),
        ("n.network.d/a.conf", "[Network]\nInternal=true\n"),
    ]);
    let text = read(&folder, "web").unwrap();
    assert!(
        text.contains("Restart=always") && text.ends_with("[n.network/Network]\nInternal=true\n"),
        "{text}"
    );
}

#[test]
fn nearest_network_is_taken_from_within_the_checkout() {
    let container = "[Container]\nImage=a\nNetwork=n.network\n";
    let folder = folder_with(&[
        ("repo/.git", ""),
        ("repo/apps/a/a.container", container),
        ("repo/apps/b/b.container", container),
        ("repo/apps/b/net/n.network", "[Network]\nLabel=b\n"),
        ("repo/nets/n.network", "[Network]\nLabel=far\n"),
        ("repo/c/c.container", container),
        ("other/.git", ""),
        ("other/d.container", container),
    ]);
    for name in ["repo/apps/a/a", "repo/apps/b/b"] {
        assert!(read(&folder, name).unwrap().ends_with("Label=b\n"), "{name}");
    }
    assert!(read(&folder, "repo/c/c").unwrap_err().contains("which differ"));
    let (path, unit) = (folder.path().join("other/d.container"), "d.service".parse().unwrap());
    let mut reader = UnitReader::default();
    assert!(reader.read(&path, &unit).unwrap().unwrap().ends_with("[n.network/Network]\n"));
    assert!(reader.warnings.first().unwrap().starts_with("n.network was not found"));
    let applied = read_and_parse(&mut UnitReader::for_folder(folder.path().join("other")), Some(path), &unit);
    assert!(applied.unwrap_err().to_string().contains("n.network was not found"));
}

#[test]
fn pod_and_its_containers_are_offered_together() {
    let folder = folder_with(&[
        ("app.pod", "[Pod]\n"),
        ("web.container", "[Container]\nImage=a\nPod=app.pod\n"),
        ("tool.container", "[Container]\nImage=a\nPod=app.pod\nStartWithPod=false\n"),
        ("old.pod", "[Service]\nExecStart=/a\n"),
    ]);
    assert!(read(&folder, "app-pod").unwrap().ends_with("PodName=systemd-app\n"));
    assert_eq!(read(&folder, "old.pod").unwrap(), "[Service]\nExecStart=/a\n");
    let added = |names: &[&str], request| {
        let arguments: Vec<_> =
            names.iter().map(|name| folder.path().join(name).display().to_string()).collect();
        pod_arguments(&arguments, request)
            .iter()
            .map(|it| unit_name(it).unwrap().to_string())
            .collect::<Vec<_>>()
    };
    assert_eq!(added(&["web", "tool"], UnitCommand::Submit), ["app-pod.service"]);
    assert_eq!(added(&["app.pod"], UnitCommand::Start), ["web.service"]);
    assert!(added(&["app.pod", "web"], UnitCommand::Start).is_empty());
}

#[test]
fn data_directory_cannot_be_shared() {
    let container = |path: &str| format!("[Container]\nImage=a\nVolume={path}:/d\n");
    let [a, b, c] = ["./data", "./data/sub", "./other"].map(container);
    let folder =
        folder_with(&[("a.container", &a), ("b.container", &b), ("c.container", &c), ("other/.gitkeep", "")]);
    assert!(read(&folder, "a").unwrap_err().contains("b.container also mounts ./data"));
    assert_eq!(read(&folder, "c"), Ok(c));
}
