use super::*;
use crate::fuzz;

/// Attaches `content` as each file that `text` names, except those that are missing or directories.
fn with_files(text: &str, content: &[u8]) -> Result<(String, CredentialOptions), String> {
    let text = attach_files(text.into(), |path| {
        Ok(match path {
            "missing" | "missing.json" => LocalPath::Missing,
            "empty" => LocalPath::Directory(Vec::new()),
            "site" => LocalPath::Directory(vec!["site/a".into(), "site/css/b".into()]),
            _ => LocalPath::File(content.into()),
        })
    })?;
    let options = CredentialOptions::of_unit_file(&text).map_err(|error| error.to_string())?;
    Ok((text, options))
}

fn rewritten(text: &str) -> String {
    let (text, options) = with_files(text, b"A=b\n").unwrap();
    options.rewrite_unit_file(&text, "/D")
}

#[test]
fn any_content_survives_and_stays_data() {
    let (all_bytes, long_line): (Vec<u8>, _) = ((0..=255).collect(), "€".repeat(20_000));
    let texts = [
        "",
        "\n",
        "a",
        " a \r\n\r\n",
        "[Service]\nExecStart=/x \\\n# c\n",
        "\u{feff}\"%i\" $A\u{ffff}",
        &long_line,
    ];
    texts.map(str::as_bytes).into_iter().chain([&all_bytes[..]]).for_each(fuzz::attached_file);
}

#[test]
fn stored_text_can_be_submitted_again_unless_the_file_differs() {
    let (text, _) = with_files("[X-Muster]\nFile=./a", b"# one\n").unwrap();
    assert_eq!(text, "[X-Muster]\nFile=./a\n\n[X-Muster-File a]\nLine=\"# one\"\n");
    assert_eq!(with_files(&text, b"# one\n").unwrap().0, text);
    assert!(with_files(&text, b"# two\n").unwrap_err().contains("differs"));
}

#[test]
fn service_loads_credentials_and_variables() {
    let own = "[X-Muster]\nFile=missing\nFile=\nFile=conf/a.env\nSecret=db\nSecretEnvironment=T=token\n";
    assert_eq!(
        rewritten(&format!("[Service]\nEnvironmentFile=-%d/a.env\n{own}")),
        format!(
            "[Service]\nEnvironmentFile=/D/environment/0\n{own}\n[Service]\nLoadCredential=a.env:/D/files/conf/a.env\n\
             LoadCredential=db:/D/secrets/db\nEnvironment=CREDENTIALS_DIRECTORY=%d\nEnvironmentFile=/D/variables\n"
        )
    );
}

#[test]
fn container_mounts_private_copies_and_keeps_podmans_secrets() {
    let text = rewritten(
        "[Container]\nEnvironmentFile=\"/a b\" \\\n .env\nVolume=./c:/c:z,ro\nExec=x %d/argument\n\
         Secret=own db,target=pw,uid=5,mode=0400\nSecret=token,type=env\nPodmanArgs=--authfile=%d/registry\n\
         [X-Muster]\nSecret=db token registry argument plain\n",
    );
    assert!(
        text.contains("EnvironmentFile=\"/a b\" /D/environment/0\n\nExec=x %d/argument\nSecret=own\n\n"),
        "{text}"
    );
    let end = "ExecStartPre=chown 5:0 /D/mounts/1\n\n[Container]\nEnvironmentFile=/D/variables\n\
               Volume=/D/mounts/0:/c:ro,Z\nVolume=/D/mounts/1:/run/secrets/pw:ro,Z\n\
               Volume=/D/mounts/2:%d/argument:ro,Z\nVolume=/D/mounts/3:/run/secrets/plain:ro,Z\n";
    assert!(text.ends_with(end), "{text}");
}

#[test]
fn read_only_directory_travels_and_writable_one_holds_data() {
    let lines = "[Container]\nVolume=./site/:/www:ro\nVolume=./empty:/a\nVolume=./missing:/b:Z\n";
    let (text, options) = with_files(lines, b"x").unwrap();
    assert_eq!(with_files(&text, b"x").unwrap().0, text);
    assert_eq!(Vec::from_iter(&options.data_directories), ["empty", "missing"]);
    assert!(options.rewrite_unit_file(&text, "/D").ends_with("Volume=/D/directories/0:/www:ro,Z\n"));
    let delivered = options.delivered_files(&SecretValues::new()).unwrap();
    assert!(delivered.iter().any(|it| it.path == "directories/0/css/b" && it.mode == 0o444));
}

#[test]
fn refusal_names_the_cause() {
    for (lines, expected) in [
        ("File=../a", "leaves the unit's folder"),
        ("File=/etc/a", "leaves the unit's folder"),
        ("File=missing", "line 2: File=missing: missing was not found"),
        ("File=a\n[Service]\nExecCondition=x %d/a", "use ExecStartPre="),
        ("File=%i.conf", "specifiers"),
        ("File=\"a b\"", "only ASCII"),
        ("File=a/db\nSecret=db", "also delivered as %d/db"),
        ("Secret=db,type=env", "[Container]"),
        ("Secret=../db", "must not contain"),
        ("SecretEnvironment=db", "VARIABLE=SECRET"),
        ("SecretEnvironment=A=a A=b", "already comes from"),
        ("SecretEnvironment=A=a\n[Container]\nEnvironment=B=1 A=2", "already comes from"),
        ("Secret=a\n[Service]\nLoadCredential=a:/a", "already provides"),
        ("File=a\n[Service]\nEnvironmentFile=a", "%d/a"),
        ("Secret=a\n[Container]\nSecret=a,mode=9", "invalid option"),
        ("[Container]\nVolume=./a:/a:rw", "cannot be writable"),
        ("[Container]\nVolume=./site:/a", "cannot be writable"),
        ("[Container]\nVolume=./empty:/a:ro", "is empty"),
        ("[Container]\nVolume=./missing.json:/a", "was not found"),
        ("[Container]\nVolume=./missing:/a\nVolume=./missing/b:/b", "overlaps ./missing"),
        ("[Container]\nVolume=./s:/a:ro\n[X-Muster-File s/../../a]\nLine=\"\"", "leaves the unit's folder"),
        ("File=site", "is a directory"),
        ("[Container]\nVolume=a/../../b:/a:ro", "leaves the unit's folder"),
        ("[Container]\nEnvironmentFile=\"/a\" ../b", "leaves the unit's folder"),
        ("[X-Muster-File ../a]\nLine=\"\"", "no line names"),
        ("File=a\n[X-Muster-File a]\nReplicas=2", "expected Line="),
    ] {
        let error = with_files(&format!("[X-Muster]\n{lines}"), b"").unwrap_err();
        assert!(error.contains(expected), "{lines}: {error}");
    }
    for content in [&b"A=\xe9"[..], b"A=\0", b"A=1\rB=2"] {
        assert!(with_files("[Container]\nEnvironmentFile=a", content).is_err(), "{content:?}");
    }
}

#[test]
fn values_must_fit_their_use() {
    let fits = |lines: &str, value: &[u8]| {
        let (_, options) = with_files(&format!("[X-Muster]\n{lines}"), b"").unwrap();
        options.check_values(|_| Some(SecretShape::of(value))).is_ok()
    };
    let largest = vec![b'x'; MAX_CREDENTIAL_BYTES - 1];
    assert!(
        fits("Secret=a", &largest) && !fits("Secret=ab", &largest) && !fits("Secret=a\nFile=b", &largest)
    );
    assert!(fits("Secret=a", b"\0") && !fits("SecretEnvironment=A=a", b"\0"));
    assert!(fits("SecretEnvironment=A=a", b"a\n") && !fits("SecretEnvironment=A=a", &largest));
    assert!(!fits("Secret=a\n[Container]\nSecret=a,type=env", b"a\n"));
}

#[test]
fn only_a_sandboxed_service_gets_a_second_mount() {
    let text = "[X-Muster]\nFile=b\n[Service]\nExecStart=a %d/b\nExecReload=a %d/b +%%d\nPrivateTmp=yes\n";
    assert!(rewritten(text).contains("ExecStart=a %d/b\nExecReload=a /run/muster-credentials/b +%%d\n"));
    assert!(rewritten(text).contains("BindReadOnlyPaths=-%d:/run/muster-credentials\n"));
    assert!(!rewritten(&format!("{text}PrivateTmp=no")).contains("muster-credentials"));
}

#[test]
fn warning_names_the_missing_line() {
    let warnings =
        |lines: &str| credential_warnings(&format!("[X-Muster]\nSecret=db\n[Service]\n{lines}")).concat();
    assert!(warnings("ExecStart=a %d/bd").contains("Secret=bd"));
    assert_eq!(warnings("ExecStart=a %d/db +%%d/x\nEnvironmentFile=-/a"), "");
    assert_eq!(warnings("ExecStart=a %d/b\nImportCredential=*"), "");
}

#[test]
fn lines_that_cannot_work_are_rejected() {
    let refusal = |lines: &str| {
        let text = format!("[X-Muster]\nSecret=db\n[Service]\n{lines}");
        crate::unitfile::lint::check_unit_file(&text).unwrap_err().to_string()
    };
    assert!(refusal("ExecStart=-%d/db").contains("/bin/sh"));
    assert!(refusal("EnvironmentFile=a.env").contains("add File=a.env"));
    let file = "EnvironmentFile=%d/a\n[X-Muster]\nFile=a\n[X-Muster-File a]\nLine=\"exports=1\"\nLine=\" export A=1\"";
    assert!(refusal(file).starts_with("a: line 2 would set no variable"));
    let options = CredentialOptions::of_unit_file("[X-Muster]\nSecret=db\n[Service]\nEnvironmentFile=%d/db");
    let refusal = options.unwrap().check_values(|_| Some(SecretShape::of(b"export A=1"))).unwrap_err();
    assert!(refusal.starts_with("secret db: line 1 would set no variable"));
}

#[test]
fn larger_pages_hold_fewer_files() {
    let files = (0..65).map(|number| (format!("{number}"), vec![0])).collect();
    let options = CredentialOptions { files, ..Default::default() };
    assert_eq!(options.check_size(|_| None, 4 << 10), Ok(()));
    assert!(options.check_size(|_| None, 16 << 10).unwrap_err().contains("1040 KiB in pages of 16 KiB"));
}

#[test]
fn an_environment_file_has_one_name_before_each_value() {
    for (text, line) in [
        ("A=1\ndeclare -x B=2", Some(2)),
        ("A=\"1\n2 3\"\nB: 2", Some(3)),
        ("# a b\n\n A = 1 2\nB\nC=1\\\n2 3\nD='\n-----BEGIN A-----\n'", None),
    ] {
        assert_eq!(SecretShape::of(text.as_bytes()).stray_line, line, "{text}");
    }
}
