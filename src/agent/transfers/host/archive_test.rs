use super::*;

fn sh(directory: &Path, script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).current_dir(directory).output().unwrap();
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into()
}

/// Creates the directories `from`, `to` and `outside`, and runs `script` beside them.
fn prepare(script: &str) -> tempfile::TempDir {
    let root = tempfile::tempdir().unwrap();
    sh(root.path(), &format!("mkdir from to outside; {script}"));
    root
}

fn exported(root: &Path) -> Vec<u8> {
    export(&root.join("from"), File::create(root.join("stream")).unwrap()).unwrap();
    fs::read(root.join("stream")).unwrap()
}

fn import_error(root: &Path, stream: &[u8]) -> String {
    StagingDirectory::create(&root.join("to"), 1).unwrap().import(stream).unwrap_err().to_string()
}

#[test]
fn a_copy_sets_the_old_data_aside_and_keeps_all_metadata() {
    let root = prepare(
        "mkdir to/lost+found to/stale to/.muster-move-00000000; touch to/lost+found/kept to/old; cd from
         mkdir -p a/lost+found lost+found .muster-move-mine; echo x > a/file; ln a/file hard; ln -s /etc/passwd link; mkfifo pipe
         printf y > \"$(printf 'odd\\n\\377')\"; truncate -s 5G sparse; echo z >> sparse; chmod 4750 a/file
         touch -d '2001-02-03 04:05:06.789' a/file a; touch -d 2099-01-01 pipe; chmod 710 .",
    );
    let (root, to) = (root.path(), root.path().join("to"));
    let stream = exported(root);
    assert!(stream.len() < 1 << 20, "the holes are in the archive");
    StagingDirectory::create(&to, 7).unwrap().import(&stream[..]).unwrap();
    assert!(to.join("old").exists());
    StagingDirectory::open(&to, 7).unwrap().install(7).unwrap();
    assert_eq!(sh(root, "ls to.muster-old-00000007"), "old\nstale\n");
    let list = "find . -path ./lost+found -prune -o -printf '%p %M %U:%G %T@ %l' ! -type d -printf ' %n %s' -printf '\\n' \
                -o -printf '\\n' | sort";
    assert_eq!(sh(&to, list), sh(&root.join("from"), list));
    assert!(fs::metadata(to.join("sparse")).unwrap().blocks() < 2048);
    assert!(to.join("lost+found/kept").exists());
}

#[test]
fn a_damaged_stream_is_refused() {
    let root = prepare("yes needle | head -c 300000 > from/file");
    let mut stream = exported(root.path());
    for length in [0, 1024, 200_000, stream.len() - TRAILER_BYTES, stream.len() - 1] {
        assert!(import_error(root.path(), &stream[..length]).contains("stopped sending"), "{length}");
    }
    let content = stream.windows(6).position(|it| it == b"needle").unwrap();
    stream[content] = b'N';
    assert!(import_error(root.path(), &stream).contains("differs from the original"));
}

#[test]
fn an_archive_writes_nothing_outside_its_directory() {
    let rename = |name: &str| format!("tar -P -b 512 -rf ../stream --transform \"s,^evil$,{name},\" evil");
    for script in [
        rename("../../../outside/victim"),
        rename("$PWD/../outside/victim"),
        format!("ln -s $PWD/../outside door; tar -cf ../stream door; {}", rename("door/victim")),
        format!("ln -s ../../../outside door; tar -cf ../stream door; {}", rename("door/victim")),
        format!("ln -s ../../../outside/victim door; tar -cf ../stream door; {}", rename("door")),
        format!(
            "ln ../outside/victim door; tar -P -cf ../stream $PWD/../outside/victim door; {}",
            rename("door")
        ),
    ] {
        let root = prepare(&format!("echo good > outside/victim; cd from; echo evil > evil; {script}"));
        let stream = [fs::read(root.path().join("stream")).unwrap(), trailer(0).into_bytes()].concat();
        import_error(root.path(), &stream);
        assert_eq!(sh(root.path(), "ls outside; cat outside/victim"), "victim\ngood\n", "{script}");
    }
}
