//! Bash completion. Bash splits words at `@`, `:` and `=` (`COMP_WORDBREAKS` in bash(1)), which occur in unit names and
//! URLs.

use std::ffi::OsString;
use std::io::{Result, Write};
use std::path::Path;

use clap::Command;
use clap_complete::env::EnvCompleter;

/// Connects clap's completion engine to bash.
///
/// Bash treats `@`, `:` and `=` as word breaks, which would split unit names and URLs. The generated script therefore
/// matches whole arguments, and gives bash only the part of each match that follows the last word break.
#[derive(Debug)]
pub(super) struct BashCompleter;

// Key names are untrusted, so the script quotes shell metacharacters in candidates.
const COMPLETION_SCRIPT: &str = r#"_muster() {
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

impl EnvCompleter for BashCompleter {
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
        writer: &mut dyn Write,
    ) -> Result<()> {
        let script = COMPLETION_SCRIPT
            .replace("VARIABLE", variable)
            .replace("BINARY", binary)
            .replace("COMPLETER", completer);
        writer.write_all(script.as_bytes())
    }

    fn write_complete(
        &self,
        command: &mut Command,
        words: Vec<OsString>,
        directory: Option<&Path>,
        writer: &mut dyn Write,
    ) -> Result<()> {
        clap_complete::env::Bash.write_complete(command, words, directory, writer)
    }
}
