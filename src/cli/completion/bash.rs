//! Bash completion. Bash splits words at `@`, `:` and `=` (`COMP_WORDBREAKS` in bash(1)), which occur in unit names and
//! URLs.

use std::ffi::OsString;
use std::io::{Result, Write};
use std::path::Path;

use clap::Command;
use clap_complete::env::EnvCompleter;

/// Passes unsplit words to the completer, and strips from each candidate the prefix that bash does not replace.
#[derive(Debug)]
pub(super) struct Bash;

// Key names are untrusted, so the script quotes shell metacharacters in candidates.
const SCRIPT: &str = r#"_muster() {
    local line=${COMP_LINE:0:COMP_POINT} word begin= found
    local -a words all
    read -ra words <<<"$line"
    [[ $line == *[[:space:]] ]] && words+=("")
    word=${words[${#words[@]} - 1]}
    mapfile -d $'\013' -t all < <(_CLAP_IFS=$'\013' _CLAP_COMPLETE_INDEX=$((${#words[@]} - 1)) VARIABLE=bash COMPLETER -- "${words[@]}" 2>/dev/null)
    # What stands before the last of these is in the line already, and not part of what bash replaces.
    case $word in
        *[@:=]*) [[ $COMP_WORDBREAKS == *@* || $word == *[:=]* ]] && begin=${word%"${word##*[@:=]}"} ;;
    esac
    COMPREPLY=()
    for found in "${all[@]}"; do
        found=${found#"$begin"}
        [[ -z $found ]] || printf -v found %q "$found"
        COMPREPLY+=("$found")
    done
    [[ ${#COMPREPLY[@]} == 1 && ${COMPREPLY[0]} == *[=/:,] ]] && compopt -o nospace
    return 0
}
complete -o nosort -o bashdefault -F _muster BINARY
"#;

impl EnvCompleter for Bash {
    fn name(&self) -> &'static str {
        "bash"
    }

    fn is(&self, name: &str) -> bool {
        name == "bash"
    }

    fn write_registration(
        &self,
        variable: &str,
        _: &str,
        binary: &str,
        completer: &str,
        into: &mut dyn Write,
    ) -> Result<()> {
        let script =
            SCRIPT.replace("VARIABLE", variable).replace("BINARY", binary).replace("COMPLETER", completer);
        into.write_all(script.as_bytes())
    }

    fn write_complete(
        &self,
        command: &mut Command,
        words: Vec<OsString>,
        folder: Option<&Path>,
        into: &mut dyn Write,
    ) -> Result<()> {
        clap_complete::env::Bash.write_complete(command, words, folder, into)
    }
}
