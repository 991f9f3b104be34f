//! Runs the scripts behind `muster patch history` without a machine: dpkg and rpm in a root directory of their own, and dnf
//! from a saved history.

use std::process::Command;

use tempfile::TempDir;

const CHECKOUT: &str = env!("CARGO_MANIFEST_DIR");

const DPKG: &str = r#"
    export DPKG_ROOT=$PWD/root DPKG_ADMINDIR=$PWD/root/var/lib/dpkg DPKG_FORCE=script-chrootless,not-root,bad-path,downgrade
    LOG=$DPKG_ROOT/var/log/dpkg.log DOC=$DPKG_ROOT/usr/share/doc NATIVE=$(dpkg --print-architecture)
    mkdir -p root/var/{lib/dpkg/{info,updates},log} $DOC; touch $DPKG_ADMINDIR/status
    history() { sh "$CHECKOUT/src/agent/api/patch_history/dpkg.sh" "$@"; }
    # changelog FILE SOURCE 'VERSION TEXT'...
    changelog() {
        mkdir -p "$(dirname $DOC/$1)"
        for entry in "${@:3}"; do
            printf '%s (%s) stable; urgency=low\n\n  * %b\n\n -- Lab <lab@example.org>\n\n' $2 ${entry%% *} "${entry#* }"
        done | gzip >$DOC/$1
    }
    # installed NAME VERSION [SOURCE]
    installed() {
        printf '%s\n' "Package: $1" 'Status: install ok installed' "Version: $2" "Source: ${3:-$1}" 'Architecture: all' \
            'Maintainer: Lab' 'Description: dummy' '' >>$DPKG_ADMINDIR/status
    }
    # logged NAME OLD NEW [TIME]
    logged() {
        local verb=upgrade time=${4:-2024-01-01 00:00:00}
        [ $2 != - ] || verb=install
        printf "$time %s\n" "$verb $1:all ${2/#-/<none>} $3" "status unpacked $1:all $3" "status installed $1:all $3" >>$LOG
    }"#;

/// Installs the packages that were left after the transactions in `dnf4.sql`.
const DNF: &str = r#"
    export MUSTER_PATCH_ROOT=$PWD/root PATH=$PWD/bin:$PATH
    DATA=$CHECKOUT/tests/data/patch-history
    DNF4=root/var/lib/dnf/history.sqlite DNF5=root/usr/lib/sysimage/libdnf5/transaction_history.sqlite
    mkdir -p bin ${DNF4%/*} ${DNF5%/*}
    printf '#!/bin/sh\nexec %s --dbpath %s "$@"\n' "$(command -v rpm)" $PWD/rpmdb >rpm
    printf '#!/bin/sh\necho x86_64\n' >uname
    install rpm uname bin; hash -r
    history() { sh "$CHECKOUT/src/agent/api/patch_history/dnf.sh" "$@"; }
    # Like dnf, leaves the data in the write-ahead log.
    load() {
        python3 -c 'import os, sqlite3, sys
db = sqlite3.connect(sys.argv[1]); db.executescript("PRAGMA journal_mode = WAL;" + sys.stdin.read()); os._exit(0)' $1
    }
    # installed TIME NAME EPOCH VERSION RELEASE ARCH 'VERSION|TEXT'...
    installed() {
        printf '%s\n' "Name: $2" "Version: $4" "Release: $5" 'Summary: dummy' 'License: MIT' >spec
        [ $3 = 0 ] || echo "Epoch: $3" >>spec
        printf '%s\n' %description %files %changelog >>spec
        for entry in "${@:7}"; do printf '* Mon Jan 01 2024 Lab <lab@example.org> %s\n- %s\n' "${entry%|*}" "${entry#*|}"; done >>spec
        rpmbuild --quiet -bb --target $6 -D "_topdir $PWD/build" -D '_rpmfilename new.rpm' spec >&2
        SOURCE_DATE_EPOCH=$1 rpm --install --justdb --force --nodeps --ignorearch --noplugins build/RPMS/new.rpm
    }
    load $DNF4 <$DATA/dnf4.sql
    APP=('- 1:1.0-2.1|CVE-2020-0003' '- 1:1.0-2|CVE-2020-0002' '- 1:1.0-1|CVE-2020-0001')
    installed 1799055662 app 1 1.0 2.el9_4.1 x86_64 "${APP[@]}"
    for arch in x86_64 i686; do installed 1799055659 lib 0 2 1 $arch '- 2-1|new' '- 1-1|first'; done
    installed 1799055660 kernel-core 0 5.14.0 2.el9 x86_64
    installed 1799055662 kernel-core 0 5.14.0 3.el9 x86_64 \
        '[5.14.0-3.el9]|{CVE-2021-0003}' '[5.14.0-2.el9]|{CVE-2021-0002}' '[5.14.0-1.el9]|{CVE-2021-0001}'
    installed 1799055657 bad 0 1 1 noarch
    installed 1799055663 heir 0 1 1 noarch
    installed 1799055823 hand 0 2 1 noarch '2-1|CVE-2022-0002' '1-1|CVE-2022-0001'
    installed 1799055859 good 0 3 1 noarch"#;

/// Runs a shell script in a new directory, and returns its standard output with spaces for tabs, or its standard error.
fn run(prelude: &str, script: &str) -> Result<Vec<String>, String> {
    let directory = TempDir::new().expect("create a directory");
    let mut shell = Command::new("bash");
    shell.args(["-ec", &format!("{prelude}\n{script}")]).current_dir(&directory);
    let output = shell.env("CHECKOUT", CHECKOUT).env("TZ", "UTC0").output().expect("run a shell");
    if !output.status.success() {
        assert!(output.stdout.is_empty(), "a failed script printed a part of the history");
        return Err(String::from_utf8_lossy(&output.stderr).into());
    }
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(!text.contains(' '), "{text}");
    Ok(text.lines().map(|line| line.replace('\t', " ")).collect())
}

/// Returns "PACKAGE OLD NEW CVES" for each change that the script prints.
#[track_caller]
fn changes(prelude: &str, script: &str) -> Vec<String> {
    let lines = run(prelude, script).expect("the script succeeds");
    assert!(lines[0].starts_with("begins "), "{lines:?}");
    lines[1..].iter().map(|line| line.splitn(3, ' ').last().unwrap_or_default().into()).collect()
}

#[track_caller]
fn assert_fails(prelude: &str, script: &str, reason: &str) {
    let error = run(prelude, script).expect_err(script);
    assert!(error.contains(reason), "{script}: {error}");
}

#[test]
fn dpkg_lists_only_completed_changes() {
    let script = r#"
        dpkg() { command dpkg --log=$LOG --force-architecture "$@" >&2; }
        # add NAME VERSION [FAILING_SCRIPT [CONTROL_LINE]]
        add() {
            rm -rf deb; install -d -m 755 deb deb/DEBIAN deb/etc; touch deb/etc/$1; echo /etc/$1 >deb/DEBIAN/conffiles
            printf '%s\n' "Package: $1" "Version: $2" "Architecture: ${ARCH:-all}" 'Maintainer: Lab' 'Description: dummy' \
                "${4:-}" >deb/DEBIAN/control
            [ -z "${3:-}" ] || { printf '#!/bin/sh\nexit 1\n' >deb/DEBIAN/$3; chmod 755 deb/DEBIAN/$3; }
            dpkg-deb -Znone --build deb new.deb >&2
            dpkg --install new.deb || [ -n "${3:-}" ]
        }
        add app 1; add app 1; ARCH=$NATIVE add app 2; add app 1; dpkg --remove app; add app 3; dpkg --remove app; dpkg --purge app
        add undone 1; add undone 2 preinst
        add stuck 1; add stuck 2 postinst
        add repaired 1; add repaired 2 postinst; add repaired 3
        add never 1 preinst; add never 2 postinst; dpkg --purge never
        add old 1; add heir 1 '' $'Conflicts: old\nReplaces: old'
        ARCH=m68k add lib 1.1; ARCH=m68k add lib 1.10
        history 0"#;
    let expected = [
        "app - 1 -",
        "app 1 2 ?",
        "app 2 1 -",
        "app 1 - -",
        "app - 3 ?",
        "app 3 - -",
        "undone - 1 -",
        "stuck - 1 -",
        "repaired - 1 -",
        "repaired 1 3 ?",
        "old - 1 -",
        "old 1 - -",
        "heir - 1 -",
        "lib:m68k - 1.1 -",
        "lib:m68k 1.1 1.10 ?",
    ];
    assert_eq!(changes(DPKG, script), expected);
}

#[test]
fn dpkg_reads_rotated_logs_in_local_time() {
    let script = r#"
        logged a - 1 '2024-01-01 01:00:00'; gzip <$LOG >$LOG.10.gz; rm $LOG
        logged b - 1 '2024-07-01 02:00:00'; gzip <$LOG >$LOG.2.gz; rm $LOG
        logged c - 1 '2024-10-27 02:50:00'; echo '2024-10-27 02:55:00 install d:all <none> 1' >>$LOG; mv $LOG $LOG.1
        printf '\0\0\0%s\n' '2024-10-27 02:10:00 status installed d:all 1' >$LOG-20241028
        logged e - 1 '2040-01-01 01:00:00'
        export TZ=CET-1CEST,M3.5.0,M10.5.0/3"#;
    let expected = [
        "begins 1704067200",
        "change 1719792000 b - 1 -",
        "change 1729990200 c - 1 -",
        "change 1729991400 d - 1 -",
        "change 2208988800 e - 1 -",
    ];
    assert_eq!(run(DPKG, &format!("{script}; history 1719792000")).expect("a history"), expected);
    assert_eq!(run(DPKG, "touch -d @1000 $LOG; history 0").expect("a history"), ["begins 1000"]);
}

#[test]
fn dpkg_fails_rather_than_shorten_the_history() {
    assert_fails(DPKG, "history 0", "no log");
    assert_fails(DPKG, "logged a - 1; history yesterday", "usage");
    assert_fails(DPKG, "logged a - 1; gzip <$LOG | head -c -9 >$LOG.2.gz; history 0", "dpkg.log.2.gz");
    assert_fails(DPKG, "logged a - 1; echo text >$LOG.1; history 0", "dpkg.log.1");
    assert_fails(DPKG, "logged a - 1; echo text >$DPKG_ADMINDIR/status; history 0", "status");
}

#[test]
fn dpkg_finds_the_ids_between_two_versions() {
    let script = r#"
        changelog app/changelog.Debian.gz app '1:2-4 tidy' '1:2-3 CVE-2024-0003, CVE-2024-0002\n    CVE-2024-0003.patch' \
            '1:2-2 CVE-2024-10001' '1:2-1 CVE-2024-0001'
        installed app 1:2-4; logged app 1:2-1 1:2-3; logged app 1:2-3 1:2-4
        installed link 1:2-4 app; ln -s app $DOC/link; logged link 1:2-2+deb12u1 1:2-4
        installed rebuilt 1:2-4+b2 'app (1:2-4)'; cp -r $DOC/app $DOC/rebuilt
        changelog rebuilt/changelog.Debian.$NATIVE.gz app '1:2-4+b2 Rebuild for CVE-2024-0009'
        logged rebuilt 1:2-3+b1 1:2-4+b1; logged rebuilt 1:2-4+b1 1:2-4+b2
        changelog native/changelog.gz native '1.10 CVE-2024-0005' '1.1 CVE-2024-0004'
        installed native 1.10; logged native 1.1 1.10
        installed other 5:9+1.10 'native (1.10)'; ln -s native $DOC/other; logged other 5:9+1.1 5:9+1.10
        changelog port/changelog.Debian.gz port '3-1~deb12u1 backport' '3-1 CVE-2024-0007' '2-1 CVE-2024-0006'
        installed port 3-1~deb12u1; logged port 2-1~deb12u1 3-1~deb12u1
        history 0"#;
    let expected = [
        "app 1:2-1 1:2-3 CVE-2024-0002,CVE-2024-0003,CVE-2024-10001",
        "app 1:2-3 1:2-4 -",
        "link 1:2-2+deb12u1 1:2-4 CVE-2024-0002,CVE-2024-0003",
        "rebuilt 1:2-3+b1 1:2-4+b1 -",
        "rebuilt 1:2-4+b1 1:2-4+b2 CVE-2024-0009",
        "native 1.1 1.10 CVE-2024-0005",
        "other 5:9+1.1 5:9+1.10 CVE-2024-0005",
        "port 2-1~deb12u1 3-1~deb12u1 CVE-2024-0007",
    ];
    assert_eq!(changes(DPKG, script), expected);
}

#[test]
fn dpkg_marks_what_it_cannot_know() {
    let script = r#"
        for name in trimmed stale corrupt; do changelog $name/changelog.Debian.gz $name '3 CVE-2024-0003' '2 tidy'; done
        installed trimmed 3; logged trimmed 1 2; logged trimmed 2 1; logged trimmed 1 3
        installed stale 4; logged stale 2 4
        installed corrupt 3; logged corrupt 2 3; truncate -s -4 $DOC/corrupt/*
        installed excluded 3; logged excluded 2 3
        installed stranger 3; ln -s stale $DOC/stranger; logged stranger 2 3
        installed unrelated 8.3 'stale (3)'; ln -s stale $DOC/unrelated; logged unrelated 6.2 7.2; logged unrelated 7.2 8.3
        history 0"#;
    let expected = [
        "trimmed 1 2 ?",
        "trimmed 2 1 -",
        "trimmed 1 3 CVE-2024-0003,?",
        "stale 2 4 CVE-2024-0003,?",
        "corrupt 2 3 ?",
        "excluded 2 3 ?",
        "stranger 2 3 ?",
        "unrelated 6.2 7.2 ?",
        "unrelated 7.2 8.3 CVE-2024-0003,?",
    ];
    assert_eq!(changes(DPKG, script), expected);
}

#[test]
fn dpkg_gives_a_new_kernel_the_fixes_since_the_previous_one() {
    let script = r#"
        image=linux-image-6.1.0
        changelog top linux-signed-amd64 '6.1.12+1 Sign kernel from linux 6.1.12-1\n\n  * CVE-2024-0012'
        changelog rest linux '6.1.11-1 CVE-2024-0011' '6.1.10-1 CVE-2024-0010' '6.1.9-1 CVE-2024-0009' '6.1.8-1 CVE-2024-0008'
        for name in $image-3-amd64 $image-3-rt-amd64 linux-image-amd64; do
            installed $name 6.1.12-1 'linux-signed-amd64 (6.1.12+1)'
            mkdir $DOC/$name; cat $DOC/{top,rest} >$DOC/$name/changelog.gz
        done
        installed $image-1-amd64 6.1.8-1
        logged $image-2-amd64 - 6.1.10-1; logged $image-3-amd64 - 6.1.12-1; logged $image-3-rt-amd64 - 6.1.12-1
        logged linux-image-amd64 6.1.11-1 6.1.12-1
        # Ubuntu's signed image
        changelog linux-image-6.8.0-2-generic/changelog.Debian.gz linux-signed '6.8.0-2.2 Main version' '6.8.0-1.1 Main version'
        installed linux-image-6.8.0-1-generic 6.8.0-1.1; installed linux-image-6.8.0-2-generic 6.8.0-2.2 linux-signed
        logged linux-image-6.8.0-2-generic - 6.8.0-2.2
        history 0"#;
    let expected = [
        "linux-image-6.1.0-2-amd64 - 6.1.10-1 CVE-2024-0009,CVE-2024-0010",
        "linux-image-6.1.0-3-amd64 - 6.1.12-1 CVE-2024-0011,CVE-2024-0012",
        "linux-image-6.1.0-3-rt-amd64 - 6.1.12-1 CVE-2024-0012,?",
        "linux-image-amd64 6.1.11-1 6.1.12-1 CVE-2024-0012",
        "linux-image-6.8.0-2-generic - 6.8.0-2.2 ?",
    ];
    assert_eq!(changes(DPKG, script), expected);
}

#[test]
fn dnf4_lists_completed_changes_and_those_of_plain_rpm() {
    let expected = [
        "begins 1799055657",
        "change 1799055659 app 1:1.0-1.el9 1:1.0-2.el9 CVE-2020-0002",
        "change 1799055659 lib.i686 1-1 2-1 -",
        "change 1799055659 lib 1-1 2-1 -",
        "change 1799055660 kernel-core - 5.14.0-2.el9 CVE-2021-0002",
        "change 1799055662 kernel-core - 5.14.0-3.el9 CVE-2021-0003",
        "change 1799055662 app 1:1.0-2.el9 1:1.0-2.el9_4.1 CVE-2020-0003",
        "change 1799055662 kernel-core 5.14.0-1.el9 - -",
        "change 1799055663 heir - 1-1 -",
        "change 1799055663 old 1-1 - -",
        "change 1799055664 tool 2-1 1-1 -",
        "change 1799055668 tool 1-1 - -",
        "change 1799055669 good 1-1 2-1 ?",
        "change 1799055700 stranger - 2-1 CVE-2022-0004,?",
        "change 1799055823 hand 1-1 2-1 CVE-2022-0002",
        "change 1799055859 good 2-1 3-1 ?",
    ];
    let script = "installed 1799055700 stranger 0 2 1 noarch '2-1|CVE-2022-0004' '1-1|CVE-2022-0003'
        before=$(find root -type f -exec cksum {} +); history 1799055659; [ \"$before\" = \"$(find root -type f -exec cksum {} +)\" ]";
    assert_eq!(run(DNF, script).expect("a history"), expected);
}

#[test]
fn dnf_adds_the_ids_of_cached_advisories() {
    let cache = |path: &str| format!("cache=root/var/cache/{path}/lab-1/repodata; mkdir -p $cache");
    let script = "gzip <$DATA/updateinfo.xml >$cache/1-updateinfo.xml.gz; history 0";
    let lines = changes(DNF, &format!("{}; {script}", cache("muster-patch/1/cache")));
    for expected in [
        "app - 1:1.0-1.el9 -",
        "kernel-core - 5.14.0-1.el9 CVE-2021-0001,?",
        "app 1:1.0-1.el9 1:1.0-2.el9 CVE-2020-0002,CVE-2023-0003",
        "app 1:1.0-2.el9 1:1.0-2.el9_4.1 CVE-2020-0003",
        "lib.i686 1-1 2-1 CVE-2023-0002",
        "lib 1-1 2-1 -",
        "good 1-1 2-1 CVE-2023-0002,?",
    ] {
        assert!(lines.contains(&expected.into()), "{expected}: {lines:?}");
    }
    let lines = changes(DNF, &format!("{}; echo text >$cache/updateinfo.xml.gz; history 0", cache("dnf")));
    assert!(lines.contains(&"lib 1-1 2-1 ?".into()), "{lines:?}");
}

#[test]
fn dnf5_continues_the_history_of_dnf4_and_keeps_the_completed_part_of_a_failed_transaction() {
    let script = r#"
        load $DNF5 <$DATA/dnf5.sql; rpm --erase --justdb --noplugins app heir
        installed 1799060005 app 1 1.1 1.fc41 x86_64 '- 1:1.1-1|CVE-2020-0005' '|CVE-2020-0004' "${APP[@]}"
        installed 1799060105 next 0 1 1 noarch
        history 1799055859"#;
    let upgrade = "app 1:1.0-2.el9_4.1 1:1.1-1.fc41 CVE-2020-0004,CVE-2020-0005";
    assert_eq!(changes(DNF, script), ["good 2-1 3-1 ?", upgrade, "next - 1-1 -", "heir 1-1 - -"]);
}

#[test]
fn dnf_fails_rather_than_shorten_the_history() {
    assert_fails(DNF, "rm $DNF4*; history 0", "no history");
    assert_fails(DNF, "echo text >$DNF5; history 0", "cannot read");
    assert_fails(DNF, "rm -r rpmdb; history 0", "rpm");
}
