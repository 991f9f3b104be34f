//! Runs the shipped patch drivers without a machine: apt in a root directory of its own, and dnf from recorded output.

use std::fs;
use std::process::Command;

use tempfile::TempDir;

const CHECKOUT: &str = env!("CARGO_MANIFEST_DIR");

/// Runs a shell script in `directory`, and returns its status and standard output. `driver NAME VERB` runs a driver.
fn run(directory: &TempDir, script: &str) -> (i32, String) {
    let prelude = r#"
        export MUSTER_PATCH_DIR=$PWD/frozen MUSTER_PATCH_STATE_DIR=$PWD/state PATH=$PWD/bin:$PATH
        export APT_CONFIG=$PWD/apt.conf DPKG_ROOT=$PWD/root DPKG_ADMINDIR=$PWD/root/var/lib/dpkg DPKG_FORCE=script-chrootless
        publish() { "$CHECKOUT/contrib/dummy-package" "$@"; }
        driver() {
            [ $2 != freeze ] || { rm -rf frozen; mkdir -p frozen state; }
            "$CHECKOUT/units/patch-drivers/$1" $2
        }"#;
    let mut shell = Command::new("bash");
    shell.args(["-ec", &format!("{prelude}\n{script}")]).env("CHECKOUT", CHECKOUT).current_dir(directory);
    let output = shell.output().expect("run a shell");
    println!("$ {script}\n{}", String::from_utf8_lossy(&output.stderr));
    (output.status.code().unwrap_or(-1), String::from_utf8_lossy(&output.stdout).into())
}

/// Returns the sorted lines of a freeze that concern packages.
#[track_caller]
fn freeze(directory: &TempDir, script: &str) -> Vec<String> {
    let (status, output) = run(directory, script);
    assert_eq!(status, 0, "{script}");
    let lines = output.lines().filter(|line| !line.starts_with("platform ") && !line.starts_with("repair "));
    let mut lines = Vec::from_iter(lines.map(String::from));
    lines.sort();
    lines
}

/// Creates a root directory for apt, with an ordinary and a security archive.
const APT_ROOT: &str = r#"
    mkdir -p main security root/{etc/apt/{apt.conf.d,preferences.d},var/lib/{dpkg/{info,updates},apt/lists},var/{cache,log}/apt}
    touch root/var/lib/dpkg/status
    printf 'Origin: Debian\nLabel: Debian\nCodename: old\n' >main/fields
    printf 'Origin: Debian\nLabel: Debian-Security\n' >security/fields
    echo "Dir \"$PWD/root\"; APT::Sandbox::User root; DPkg::Options { \"--root=$PWD/root\"; \"--log=/dev/null\"; };" >apt.conf
    printf "deb [trusted=yes] copy:$PWD/%s ./\n" main security >root/etc/apt/sources.list"#;

fn apt_root(script: &str) -> TempDir {
    let directory = TempDir::new().expect("create a directory");
    assert_eq!(run(&directory, &format!("{APT_ROOT}\n{script}")).0, 0);
    directory
}

/// Installs version 1 of some packages, empties apt's lists as cloud images do, and publishes updates.
const APT_SETUP: &str = r#"
    names='app held lib phased stuck tool user'
    for name in $names; do publish main $name 1; done
    publish security other 1
    apt-get update && apt-get -y install $names && apt-mark hold held && rm root/var/lib/apt/lists/_*
    publish security app 2; publish main app 3; publish main tool 2; publish security held 2
    publish security lib 2 '' 'Depends: new'; publish main new 1
    publish main stuck 2 '' 'Breaks: user'; publish main phased 2 '' 'Phased-Update-Percentage: 30'"#;

#[test]
fn apt_tells_security_updates_from_others_and_kept_from_held_ones() {
    let directory = apt_root(APT_SETUP);
    let (lib, new, held) = ("package lib 2 security", "package new 1", "note held: held");
    let all = ["held held", "kept stuck", held, "package app 3 security", lib, new, "package tool 2"];
    assert_eq!(freeze(&directory, "driver apt freeze"), all);
    let quiet = r#"echo 'quiet "2";' >root/etc/apt/apt.conf.d/quiet; driver apt freeze"#;
    assert_eq!(freeze(&directory, quiet), all);
    let security = ["held held", held, "only security", "package app 2 security", lib, new];
    assert_eq!(freeze(&directory, "MUSTER_PATCH_SECURITY=1 driver apt freeze"), security);
    let install = "MUSTER_PATCH_SECURITY=1 driver apt install >&2; dpkg-query -Wf '${Version}' app lib tool";
    assert_eq!(run(&directory, install), (0, "221".into()));

    // Neither a pin nor an old version in the security archive leads to a downgrade.
    let pin = r"printf 'Package: lib\nPin: version 1\nPin-Priority: 1001' >root/etc/apt/preferences; publish security lib 1";
    assert_eq!(
        freeze(&directory, &format!("{pin}; MUSTER_PATCH_SECURITY=1 driver apt freeze")),
        ["held held", held, "only security"]
    );
    let new_release = "rm root/etc/apt/preferences; publish main base-files 12; dpkg -i main/base-files_12.deb; publish main base-files 13";
    let (status, output) =
        run(&directory, &format!("{new_release}; MUSTER_PATCH_SECURITY=1 driver apt freeze 2>&1"));
    assert!(status != 0 && output.contains("another release"), "{output}");

    let (status, output) = run(
        &directory,
        "rm main/base-files_*; sed -i s/old/new/ main/fields; publish main; driver apt freeze 2>&1",
    );
    assert!(status != 0 && output.contains("changed its 'Codename'"), "{output}");
    assert_eq!(run(&directory, "apt-get update >&2; driver apt freeze").0, 0);
    let (status, output) = run(
        &directory,
        "sed -i /security/d root/etc/apt/sources.list; MUSTER_PATCH_SECURITY=1 driver apt freeze 2>&1",
    );
    assert!(status != 0 && output.contains("no security archive"), "{output}");
}

#[test]
fn apt_obeys_each_way_to_rank_archives_and_names_the_fixes_that_it_hides() {
    let directory =
        apt_root(&format!("{APT_SETUP}; publish main ssl 1; dpkg -i main/ssl_1.deb; publish security ssl 2"));
    let pin = |packages: &str, pin: &str| {
        format!(r"printf 'Package: {packages}\nPin: {pin}\nPin-Priority: 900' >$PINS")
    };
    let cases = [
        (pin("*", "release n=old"), Some("kept ssl")),
        ("echo 'APT::Default-Release old;' >$SETTINGS".into(), Some("kept ssl")),
        (pin("*", "release o=Debian"), Some("package ssl 2 security")),
        (pin("ssl", "version 1"), None),
    ];
    let reset =
        "PINS=root/etc/apt/preferences SETTINGS=root/etc/apt/apt.conf.d/release; rm -f $PINS $SETTINGS";
    for (ranking, expected) in cases {
        for security in ["", "1"] {
            let script = format!("{reset}; {ranking}; MUSTER_PATCH_SECURITY={security} driver apt freeze");
            let lines = freeze(&directory, &script);
            assert_eq!(
                lines.iter().find(|line| line.contains(" ssl")).map(String::as_str),
                expected,
                "{script}"
            );
        }
    }

    // A vendor's repository lists only its newest version.
    let vendor = r"mkdir vendor; echo 'Origin: Vendor' >vendor/fields; publish vendor tool 1.1; dpkg -i vendor/tool_1.1.deb >&2
        rm vendor/tool_1.1.deb; publish vendor tool 5; publish security tool 4
        echo deb [trusted=yes] copy:$PWD/vendor ./ >>root/etc/apt/sources.list";
    let script = format!(
        "{reset}; {vendor}; {}; MUSTER_PATCH_SECURITY=1 driver apt freeze",
        pin("*", "release o=Vendor")
    );
    let lines = freeze(&directory, &script);
    assert!(lines.contains(&"package tool 5 security".into()), "{lines:?}");
}

#[test]
fn apt_finds_the_versions_of_new_packages_that_fit_a_security_update() {
    let directory = apt_root(
        r#"for name in base exact ordinary newer nested pinned hopeless; do publish local $name 1; done; dpkg -i local/*.deb
        fix() { publish security $1 2 '' "Depends: $2"; }
        fix exact 'a (= 2)'; publish security a 2; publish main a 3
        fix ordinary 'b (= 2), only'; publish main only 1; publish local b 2; publish main b 3; cp local/b_2.deb main
        fix newer 'c (>= 3)'; publish security c 2; publish main c 3
        fix nested d; publish main d 3 '' 'Depends: base (>= 2)'; publish main base 2
        publish security d 2 '' 'Pre-Depends: e (<< 3)'; publish security e 2; publish main e 3
        fix pinned 'f (= 2)'; publish security f 2; publish main f 3
        printf 'Package: f\nPin: version 3\nPin-Priority: 900' >root/etc/apt/preferences
        fix hopeless 'c (= 2)'"#,
    );
    let lines =
        freeze(&directory, "export MUSTER_PATCH_SECURITY=1; driver apt freeze; driver apt install >&2");
    assert_eq!(lines[..3], ["kept hopeless", "kept pinned", "only security"]);
    let installed =
        "a=2 b=2 base=1 c=3 d=2 e=2 exact=2 hopeless=1 nested=2 newer=2 only=1 ordinary=2 pinned=1 ";
    assert_eq!(run(&directory, "dpkg-query -Wf '${Package}=${Version} '").1, installed);
    assert_eq!(run(&directory, "apt-mark showauto | xargs").1, "a b c d e only\n");
}

/// Adds a vendor's source in a stanza that also names the ordinary archive, and installs packages from both.
const VENDOR_SETUP: &str = r#"
    mkdir -m 700 vendor keys; printf 'Origin: Vendor\nCodename: first\n' >vendor/fields
    printf "deb [trusted=yes] copy:$PWD/security ./" >root/etc/apt/sources.list; mkdir root/etc/apt/sources.list.d
    printf '%s\n' '# A comment' '' 'Types: deb' 'Enabled: no' 'URIs: copy:/unused' 'Suites: ./' '' \
        'Types: deb' "URIs: copy:$PWD/main" " copy:$PWD/vendor" 'Suites: ./' 'Trusted: yes' >root/etc/apt/sources.list.d/all.sources
    publish main app 1; publish main tool 1; publish security other 1
    publish vendor agent 1; publish vendor database 1
    sed s/Lab/Vendor/ "$CHECKOUT/contrib/dummy-package" | bash -s vendor server 1
    apt-get update; apt-get -y install app tool agent database server; rm root/var/lib/apt/lists/_*
    publish security app 2; publish main tool 2; publish vendor agent 2; publish main server 2; publish vendor server 3"#;

/// Freezes and installs, and returns the lines about packages and the line about the failed source.
#[track_caller]
fn patch_without_source(directory: &TempDir, script: &str) -> (Vec<String>, String) {
    let lines = freeze(directory, &format!("{script}; driver apt freeze; driver apt install >&2"));
    let (mut failed, others): (Vec<_>, _) =
        lines.into_iter().partition(|line| line.starts_with("failed-source "));
    assert_eq!(failed.len(), 1, "{failed:?}");
    (others, failed.remove(0))
}

#[test]
fn apt_goes_on_without_a_vendor_and_leaves_its_packages_alone() {
    let expired = "echo 'Valid-Until: Mon, 01 Jan 2024 00:00:00 UTC' >>vendor/fields; publish vendor";
    let expired_key = r#"export GNUPGHOME=$PWD/keys; past='gpg --batch --faked-system-time 20200101T000000!'
        $past --passphrase '' --quick-gen-key vendor ed25519 sign never; gpg --clearsign -o vendor/InRelease vendor/Release
        ${past/0101T/0102T} --quick-set-expire $(gpg --with-colons -k | awk -F : '/^fpr/ { print $10 }') 1d
        gpg --export >vendor.gpg; gpgconf --kill gpg-agent; sed -i '/^ copy/d' root/etc/apt/sources.list.d/all.sources
        echo "deb [signed-by=$PWD/vendor.gpg] copy:$PWD/vendor ./" >root/etc/apt/sources.list.d/vendor.list"#;
    let cases = [
        ("apt-get update", "rm -r vendor", "no such file"),
        (
            "driver apt freeze",
            "sed -i s/first/second/ vendor/fields; publish vendor",
            "changed its 'codename'",
        ),
        ("driver apt freeze", expired, "is expired"),
        ("echo 'Acquire::GzipIndexes true;' >>apt.conf; apt-get update", expired_key, "exp"),
    ];
    for (earlier, failure, reason) in cases {
        let directory = apt_root(&format!("{VENDOR_SETUP}; {earlier}; publish main database 2; {failure}"));
        let (lines, failed) = patch_without_source(&directory, "true");
        let kept = ["kept agent", "kept database", "kept server"];
        assert_eq!(lines, [&kept[..], &["package app 2 security", "package tool 2"]].concat());
        let source = format!("failed-source copy:{}/vendor ./: ", directory.path().display());
        assert!(failed.starts_with(&source) && failed.to_lowercase().contains(reason), "{failed}");
        // The next freeze still knows the source as it was.
        let (lines, failed) = patch_without_source(&directory, "true");
        assert!(lines == kept && failed.to_lowercase().contains(reason), "{lines:?} {failed}");
    }
}

#[test]
fn apt_needs_the_archives_that_it_knows_as_the_distributions() {
    let directory = apt_root(VENDOR_SETUP);
    let succeeds_without = |sources: &str, security: &str| {
        let script = format!(
            "mkdir -p away; mv {sources} away; trap 'mv away/* .' EXIT; MUSTER_PATCH_SECURITY={security} driver apt freeze"
        );
        run(&directory, &script).0 == 0
    };
    for (earlier, is_unknown) in [("rm -rf state", true), ("driver apt freeze", false)] {
        for (sources, expected) in
            [("vendor", [true, true]), ("main", [is_unknown, true]), ("security", [is_unknown, false])]
        {
            let outcomes = ["", "1"]
                .map(|security| run(&directory, earlier).0 == 0 && succeeds_without(sources, security));
            assert_eq!(outcomes, expected, "{earlier}, without {sources}");
        }
    }
    let hook = r#"echo 'APT::Update::Pre-Invoke { false; };' >root/etc/apt/apt.conf.d/hook; trap 'rm root/etc/apt/apt.conf.d/hook' EXIT"#;
    assert_ne!(run(&directory, &format!("{hook}; driver apt freeze")).0, 0);

    // Only the maintainer tells that a package has come from a source that is unknown.
    let refused = "rm -r state; echo 'Acquire::Retries 0;' >>apt.conf
        sed -i 's| copy:.*vendor| http://user:secret@127.0.0.1:1/vendor|' root/etc/apt/sources.list.d/all.sources";
    let (lines, failed) = patch_without_source(&directory, refused);
    assert_eq!(lines, ["kept server", "package app 2 security", "package tool 2"]);
    assert!(failed.starts_with("failed-source http://127.0.0.1:1/vendor ./: Could not connect"), "{failed}");
}

#[test]
fn apt_installs_security_updates_while_only_their_archive_works() {
    let pin = r"printf 'Package: server\nPin: release o=Vendor\nPin-Priority: 900' >root/etc/apt/preferences";
    let directory = apt_root(&format!(
        "{VENDOR_SETUP}; {pin}; apt-get update; publish security server 2; rm -r main vendor"
    ));
    let lines =
        freeze(&directory, "export MUSTER_PATCH_SECURITY=1; driver apt freeze; driver apt install >&2");
    assert!(lines[..2].iter().all(|line| line.starts_with("failed-source ")), "{lines:?}");
    assert_eq!(lines[2..], ["kept server", "only security", "package app 2 security"]);
}

#[test]
fn apt_skips_the_servers_of_proxmox_but_not_its_clients() {
    let directory = apt_root(APT_SETUP);
    let install = |name: &str| format!("publish local {name} 1; dpkg -i local/{name}_1.deb >&2");
    for name in ["pve-manager", "proxmox-backup-server", "pmg-api"] {
        let script = format!(
            "{}; driver apt freeze; find frozen -name '*Packages*'; dpkg -r {name} >&2",
            install(name)
        );
        let (status, output) = run(&directory, &script);
        assert_eq!((status, output.lines().count()), (0, 1), "{output}");
        assert!(output.starts_with("skip ") && output.contains("--allow-removals"), "{output}");
        let script =
            format!("{}; MUSTER_PATCH_REMOVALS=1 driver apt freeze; dpkg -r {name} >&2", install(name));
        assert!(freeze(&directory, &script).contains(&"package tool 2".into()));
    }
    // The removed servers have left their configuration files.
    let others = ["proxmox-backup-client", "proxmox-kernel-6.8"].map(install).join(";");
    assert!(freeze(&directory, &format!("{others}; driver apt freeze")).contains(&"package tool 2".into()));
}

#[test]
fn apt_removes_only_what_the_freeze_has_shown() {
    let directory = apt_root(APT_SETUP);
    let allowed = |script: &str| format!("export MUSTER_PATCH_REMOVALS=1; {script}");
    let lines = freeze(
        &directory,
        &allowed(
            "publish main stuck 2 '' 'Breaks: user, late, muster' 'Priority: required'; driver apt freeze",
        ),
    );
    assert!(
        ["package stuck 2", "remove user"].iter().all(|line| lines.contains(&line.to_string())),
        "{lines:?}"
    );
    let (status, output) =
        run(&directory, &allowed("publish local late 1; dpkg -i local/late_1.deb; driver apt install 2>&1"));
    assert!(status != 0 && output.contains("would also remove: late"), "{output}");
    let muster = allowed(
        "dpkg -P late >&2; publish local muster 1; dpkg -i local/muster_1.deb >&2; driver apt freeze",
    );
    assert_eq!(freeze(&directory, &muster), ["skip the updates would remove muster"]);
    let install = "{ dpkg -P muster; driver apt freeze; driver apt install; } >&2; dpkg-query -Wf '${db:Status-Status} ' stuck user";
    assert_eq!(run(&directory, &allowed(install)), (0, "installed config-files ".into()));
}

#[test]
fn apt_skips_a_machine_with_a_half_configured_package_unless_an_update_replaces_that() {
    let directory = apt_root(&format!("{APT_SETUP}; publish local old 1 false; ! dpkg -i local/old_1.deb"));
    assert_eq!(
        freeze(&directory, "driver apt freeze"),
        ["skip not completely installed: old; run: dpkg --configure -a"]
    );
    let lines = freeze(&directory, "publish main old 2; driver apt freeze; driver apt install >&2");
    assert!(lines.contains(&"package old 2".into()), "{lines:?}");
}

#[test]
fn apt_tells_a_new_release_from_a_point_release() {
    let directory = apt_root("publish security other 1");
    for (old, new, is_new_release) in [
        ("13ubuntu10", "13.6ubuntu2", true),
        ("13ubuntu10", "13ubuntu10.3", false),
        ("12.4+deb12u5", "12.4+deb12u11", false),
        ("12.4+deb12u5", "13.8", true),
    ] {
        let script = format!(
            "publish main base-files {old}; dpkg -i main/base-files_*; publish main base-files {new}; driver apt freeze 2>&1"
        );
        let (status, output) = run(&directory, &script);
        assert_eq!(
            (status != 0, output.contains("another release")),
            (is_new_release, is_new_release),
            "{output}"
        );
    }
}

/// Replays what dnf 4.24, 5.4 and, with two repositories, 4.23 have printed. `dnf.conf` is that of RHEL and its rebuilds.
/// `FAULT` breaks the repository `vendor` or the disk, and `BASE` renames the other repository.
const DNF: &str = r#"#!/bin/bash
options=" $* "
mkdir -p frozen/cache
has() { [[ $options == *" $1 "* ]]; }
replay() { cat "$RECORDED/$1.txt"; exit ${2:-0}; }
download() {
    [ ! -e "$RECORDED/security.txt" ] || touch frozen/cache/updateinfo.xml
    sed '/^Skipping/,$d; s/ 0:/ /' "$RECORDED/$1.txt" | awk '$2 == "noarch" { print $1 ".noarch", $3 >("frozen/cache/" $1 ".rpm") }'
    replay "$@"
}
! has --version || replay version
if has repolist && ! has --verbose; then sed "s/^baseos/${BASE:-baseos}/" "$RECORDED/repolist.txt"; exit; fi
! has --installed || replay origins
if [ "${FAULT:-}" = gone ] && ! has --disablerepo=vendor && [[ $options != *--repo=[!v]* ]]; then replay gone 1; fi
if has repoquery; then
    if [[ $options == *disable_excludes* ]]; then sed 's/[.]/ /' "$RECORDED/repoquery.txt"; echo ${HELD:+$HELD noarch}; exit; fi
    case $options in *repoid*) replay offers ;; *arch*) replay repoquery ;; *) replay base-updates ;; esac
fi
has upgrade || exit 0
if grep -qx best=True "$RECORDED/../dnf.conf" && ! has --setopt=best=False && ! has --nobest; then
    replay ../4-two-repositories/best 1
fi
if has --disablerepo=vendor && has --exclude=shared; then download base-upgrade; fi
if [ "${FAULT:-}" = wrong-key ] && ! has --disablerepo=vendor && ! has app; then download wrong-key 1; fi
[ "${FAULT:-}" != full-disk ] || { echo 'Error: No space left on device'; exit 1; }
if has --security && [ -e "$RECORDED/security.txt" ]; then download security; else download upgrade; fi"#;
const RPM: &str = r#"#!/bin/sh
if [ $1 = -qa ]; then printf '%s\n' agent app gone lib shared stuck tool user; else shift 4; cat "$@"; fi"#;
const TWO_REPOSITORIES: &str = "export RECORDED=$CHECKOUT/tests/data/dnf/4-two-repositories";

fn recorded_dnf() -> TempDir {
    let directory = TempDir::new().expect("create a directory");
    fs::write(directory.path().join("dnf"), DNF).expect("write a file");
    fs::write(directory.path().join("rpm"), RPM).expect("write a file");
    assert_eq!(run(&directory, "install -Dt bin dnf rpm").0, 0);
    directory
}

#[test]
fn dnf_keeps_back_only_the_update_that_it_cannot_install() {
    let directory = recorded_dnf();
    for (security, count) in [("", 7), ("1", 4)] {
        let script = format!(
            "{TWO_REPOSITORIES}; export MUSTER_PATCH_SECURITY={security}; driver dnf freeze; driver dnf install >&2"
        );
        let lines = freeze(&directory, &script);
        assert_eq!(lines[0], "kept stuck");
        assert_eq!(lines.iter().filter(|line| line.starts_with("package ")).count(), count, "{lines:?}");
    }
}

#[test]
fn dnf_goes_on_without_a_vendor_and_leaves_its_packages_alone() {
    let directory = recorded_dnf();
    let not_found = "Status code: 404 for http://127.0.0.1:18472/gone/repodata/repomd.xml (IP: 127.0.0.1)";
    for (fault, reason) in [("gone", not_found), ("wrong-key", "GPG check FAILED")] {
        let script = format!("{TWO_REPOSITORIES}; export FAULT={fault}; driver dnf freeze");
        let lines = freeze(&directory, &format!("{script}; driver dnf install >&2"));
        assert_eq!(lines[..3], [&format!("failed-source vendor: {reason}"), "kept shared", "kept stuck"]);
        let packages = lines.iter().filter_map(|line| line.strip_prefix("package ")?.split('.').next());
        assert_eq!(Vec::from_iter(packages), ["app", "lib", "newdep", "tool", "user"]);
        assert_ne!(run(&directory, &format!("export BASE=mirror; {script}")).0, 0);
    }
    // The last fault also hits the base repository, since its id begins like the vendor's.
    for fault in ["FAULT=full-disk", "FAULT=gone BASE=vendor-baseos"] {
        assert_ne!(
            run(&directory, &format!("{TWO_REPOSITORIES}; {fault} driver dnf freeze")).0,
            0,
            "{fault}"
        );
    }
}

#[test]
fn the_output_of_dnf_4_and_5_is_understood() {
    let directory = recorded_dnf();
    for (version, obsolete) in [(4, "gone.noarch"), (5, "gone")] {
        let script = format!("RECORDED=$CHECKOUT/tests/data/dnf/{version} driver dnf freeze");
        let expected = [
            "kept stuck",
            &format!("note removed, because an update obsoletes them: {obsolete}"),
            "package app.noarch 3-1 security",
            "package lib.noarch 2-1 security",
            "package newdep.noarch 1-1",
            "package tool.noarch 3-1",
        ];
        assert_eq!(freeze(&directory, &script), expected);
        assert_eq!(freeze(&directory, &format!("HELD=ssl {script}"))[0], "held ssl");
        let (status, output) = run(&directory, &format!("MUSTER_PATCH_SECURITY=1 {script} 2>&1"));
        assert!(status != 0 && output.contains("has security advisories"), "{output}");
    }
    let on_amazon_linux = r#"echo ID=amzn >os-release; export -f driver; export RECORDED=$CHECKOUT/tests/data/dnf/4
        unshare --mount bash -c 'mount --bind os-release /etc/os-release && driver dnf freeze' 2>&1"#;
    let (status, output) = run(&directory, on_amazon_linux);
    assert!(status != 0 && output.contains("locked to one release"), "{output}");
}

#[test]
fn dnf_notices_that_a_frozen_version_is_no_longer_installed() {
    let directory = TempDir::new().expect("create a directory");
    let install = r#"
        export HOME=$PWD; mkdir frozen; echo "%_dbpath $PWD/database" >.rpmmacros
        for version in 1.9 1.10; do
            printf '%s\n' Name:app Version:$version Release:2 Summary:a License:a BuildArch:noarch %description %files >app.spec
            rpmbuild --quiet -bb app.spec
            rpm --install --justdb --nodeps rpmbuild/RPMS/noarch/app-$version-*
        done"#;
    assert_eq!(run(&directory, install).0, 0);
    let verify = |frozen: &str| {
        run(&directory, &format!("echo {frozen} >frozen/packages; HOME=$PWD driver dnf verify")).0
    };
    for (version, status) in
        [("1.10-2", 0), ("1.9-5", 0), ("1.10~rc1-3", 0), ("1.10-10", 10), ("1.10.1-1", 10), ("1:1-1", 10)]
    {
        assert_eq!(verify(&format!("app.noarch {version}")), status, "{version}");
    }
    assert_eq!(verify("removed.noarch 1-1"), 10);
}
