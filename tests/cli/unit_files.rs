//! The commands that read and store the files of `File=`.

use std::fs;
use std::os::unix::fs::symlink;

use crate::cli::conditions::expect;
use crate::common::store::Cluster;

const SERVICE: &str = "[Service]\nExecStart=/bin/true\n[X-Muster]\n";

fn write(cluster: &Cluster, path: &str, text: &str) {
    let path = cluster.directory().join(path);
    fs::create_dir_all(path.parent().expect("a folder")).expect("create the folder");
    fs::write(path, text).expect("write a file");
}

#[test]
fn changed_file_is_a_new_revision() {
    let cluster = Cluster::start(1, &[]);
    write(&cluster, "app/web@.service", &format!("{SERVICE}File=conf/web.conf app.targets\n"));
    for name in ["conf/web.conf", "app.targets", "unused.txt"] {
        write(&cluster, &format!("app/{name}"), "# one\n");
    }
    expect(&cluster, "apply app", 0, "skipped: unused.txt\n");
    expect(&cluster, "apply app", 0, "nothing to change");
    write(&cluster, "app/conf/web.conf", " # one\r\n");
    expect(&cluster, "unit diff app/web@.service", 2, "-Line=\"# one\"\n+Line=\" # one\\r\"\n");
    expect(&cluster, "apply app", 0, "1 change(s)");
    expect(&cluster, "unit submit web@1", 0, "");
    expect(&cluster, "unit cat web@1", 0, "[X-Muster-File conf/web.conf]\nLine=\" # one\\r\"\n");
    expect(&cluster, "unit rollback web@", 0, "");
    expect(&cluster, "unit cat web@", 0, "[X-Muster-File conf/web.conf]\nLine=\"# one\"\n");
}

#[test]
fn files_outside_the_folder_are_refused() {
    let cluster = Cluster::start(1, &[]);
    let submit = |lines: &str, status: i32, expected: &str| {
        write(&cluster, "app/a.service", &format!("{SERVICE}{lines}\n"));
        expect(&cluster, "unit submit --replace app/a.service", status, expected);
    };
    write(&cluster, "app-other/key", "private");
    write(&cluster, "app/conf/real", "text");
    write(&cluster, "app/large", &"x".repeat(1 << 20));
    write(&cluster, "app/lines", &"\n".repeat(1 << 19));
    for (link, target) in [("out", "../app-other/key"), ("up", "../app-other"), ("in", "conf/real")] {
        symlink(target, cluster.directory().join("app").join(link)).expect("create a link");
    }
    for path in ["../app-other/key", "out", "up/key"] {
        submit(&format!("File={path}"), 1, "leaves the unit's folder");
    }
    submit("File=conf", 1, "is a directory");
    submit("File=lost", 1, "lost was not found");
    submit("File=large", 1, "limit is 1 MiB");
    submit("File=lines", 1, "exceeds 2 MiB");
    submit("[Service]\nSecret=db", 1, "did you mean [X-Muster]");
    submit("File=in", 0, "");
    expect(&cluster, "unit destroy a", 0, "");
}

#[test]
fn drop_ins_are_stored_with_their_unit() {
    let cluster = Cluster::start(1, &[]);
    write(&cluster, "app/sub/a@.service", SERVICE);
    write(&cluster, "app/sub/a@.service.d/user.conf", "[Service]\nUser=nobody\n");
    expect(&cluster, "unit submit app/sub/a@.service", 0, "");
    expect(&cluster, "unit cat a@", 0, "# Drop-in a@.service.d/user.conf\n[Service]\nUser=nobody\n");
    expect(&cluster, "apply app", 1, "use --recursive");
    expect(&cluster, "apply app --recursive", 0, "nothing to change");
    write(&cluster, "app/service.d/all.conf", "[X-Muster]\nMemory=much\n");
    expect(&cluster, "apply app --recursive", 1, "(service.d/all.conf begins in line 6");
    write(&cluster, "app/service.d/all.conf", "[X-Muster]\nMemory=1M\n");
    expect(&cluster, "apply app --recursive", 0, "1 change(s)");
    write(&cluster, "app/b@.service", SERVICE);
    expect(&cluster, "apply app --prune", 0, "1 change(s)");
    expect(&cluster, "unit cat a@", 0, "Memory=1M");
}
