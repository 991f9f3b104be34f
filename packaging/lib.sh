# shellcheck shell=bash disable=SC2034 # the variables are used by the scripts that source this file
# Shared by the packaging scripts: argument parsing, version, timestamp and file staging.

checkout=$(dirname "$(dirname "$(realpath "${BASH_SOURCE[0]}")")")
maker=${0##*/}

# Prints a string of [workspace.package] in Cargo.toml: manifest_value KEY
manifest_value() { sed -n "s/^$1 = \"\([^\"]*\)\".*/\1/p" "$checkout/Cargo.toml"; }
repository=$(manifest_value repository)

wrong() {
    printf '%s: %s; see packaging/%s --help\n' "$maker" "$1" "$maker" >&2
    exit 64
}

# Exits if a required program is missing: need DEBIAN-PACKAGE PROGRAM...
need() {
    local package=$1 program
    shift
    for program in "$@"; do
        command -v "$program" >/dev/null || { echo "$maker: needs $program; install $package" >&2; exit 1; }
    done
}

architecture_usage() {
    cat <<'TEXT'

For another architecture:

  --arch NAME      x86_64 or aarch64, also as amd64 or arm64; must be that of BINARY, which is the default
  --native BINARY  a Muster of the same version that runs here, to write the manual pages and completions
TEXT
}

# Prints the kernel's name of an architecture.
architecture_name() {
    case $1 in
        amd64 | x86-64) echo x86_64 ;;
        arm64) echo aarch64 ;;
        '') wrong "--arch needs a name such as aarch64" ;;
        *) echo "$1" ;;
    esac
}

# Sets architecture, and the programs native and strip. A binary for another architecture is never run.
choose_architecture() {
    local actual
    # e_machine in the ELF header
    case $(od -An -tx1 -j18 -N2 "$binary" | tr -d ' ') in
        3e00) actual=x86_64 ;;
        b700) actual=aarch64 ;;
        *) actual=$(uname -m) ;;
    esac
    [ "${architecture:=$actual}" = "$actual" ] || wrong "$binary is for $actual, not for $architecture"
    if [ "$architecture" = "$(uname -m)" ]; then
        strip=strip native=${native:-$binary}
    else
        strip=$architecture-linux-gnu-strip
        [ -x "$native" ] || wrong "a binary for $architecture needs --native"
    fi
    need "binutils-${architecture/_/-}-linux-gnu" "$strip"
}

# Parses BINARY [DIR] and the options that the caller allows: arguments "--uncompressed ..." "$@"
# Sets binary, folder, version, architecture, and option_NAME=yes.
arguments() {
    local known=" $1 " words=()
    architecture='' native=''
    shift
    version=$(manifest_value version)
    while [ $# -gt 0 ]; do
        case $1 in
            -h | --help) usage; architecture_usage; exit ;;
            --arch) architecture=$(architecture_name "${2:-}"); shift ;;
            --native) native=$(realpath "${2:-}"); shift ;;
            --version)
                [[ ${2:-} =~ ^[0-9][0-9A-Za-z.+~-]*$ ]] || wrong "--version needs a number such as 0.2.0 or 0.2.0-rc.1"
                version=$2
                shift
                ;;
            --*)
                [[ $known == *" $1 "* ]] || wrong "unknown option $1"
                declare -g "option_${1#--}=yes"
                ;;
            *) words+=("$1") ;;
        esac
        shift
    done
    [ ${#words[@]} = 1 ] || [ ${#words[@]} = 2 ] || wrong "expected a binary and at most one directory"
    binary=$(realpath "${words[0]}")
    if [ ! -f "$binary" ] || [ ! -x "$binary" ]; then wrong "$binary is not an executable file"; fi
    choose_architecture
    folder=$(realpath -m "${words[1]:-.}")
    mkdir -p "$folder"
    # Use the sources' timestamp instead of the build time, for reproducibility.
    SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$checkout" log -1 --format=%ct 2>/dev/null || stat -c %Y "$checkout/CHANGELOG.md")}
    export SOURCE_DATE_EPOCH
    umask 022
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    chmod 0755 "$work"
}

# Converts a semantic version for dpkg and rpm, which sort "~" before the release and read "-" as the start of a package revision.
package_version() { sed -E 's/^([0-9.]+)-/\1~/; s/-/./g' <<<"$1"; }

# Copies a binary without its symbols: strip_binary SOURCE TARGET
strip_binary() { "${strip:-strip}" --strip-unneeded --remove-section=.comment -o "$2" "$1"; }

# Stages all of Muster's files in a directory: lay ROOT
lay() {
    local root=$1 source place mode name
    while read -r source place mode; do
        case $source in
            '' | '#'*) continue ;;
            BINARY)
                mkdir -p "$root/$(dirname "$place")"
                strip_binary "$binary" "$root/$place"
                chmod "$mode" "$root/$place"
                ;;
            */) (cd "$checkout/$source" && find . ! -type d -exec install -D -m "$mode" {} "$root/$place{}" ';') ;;
            *) install -D -m "$mode" -t "$root/$place" "$checkout/$source" ;;
        esac
    done <"$checkout/packaging/files"
    pages=$work/pages
    [ -d "$pages" ] || "$native" manual "$pages"
    for name in "$pages"/muster*; do
        lay_page "$root" "${name##*/}"
    done
    # zsh's completion directory differs between Debian and other systems.
    lay_completion "$root" bash usr/share/bash-completion/completions/muster
    lay_completion "$root" fish usr/share/fish/vendor_completions.d/muster.fish
    lay_completion "$root" zsh "${zsh_completions:-usr/share/zsh/site-functions}/_muster"
}

lay_completion() {
    mkdir -p "$1/$(dirname "$3")"
    "$native" completion "$2" >"$1/$3"
    chmod 0644 "$1/$3"
}

lay_page() {
    local section=${2##*.}
    mkdir -p "$1/usr/share/man/man$section"
    gzip -9n <"$pages/$2" >"$1/usr/share/man/man$section/$2.gz"
    chmod 0644 "$1/usr/share/man/man$section/$2.gz"
}

# Prints the names of the compatibility packages.
link_packages() { grep -v '^#' "$checkout/packaging/links" | cut -d' ' -f1 | uniq; }

# Stages a package's links and their manual pages: lay_links ROOT PACKAGE. Call "lay" first.
lay_links() {
    local package link
    mkdir -p "$1/usr/bin"
    while read -r package link; do
        [ "$package" = "$2" ] || continue
        ln -s muster "$1/usr/bin/$link"
        lay_page "$1" "$link.1"
    done <"$checkout/packaging/links"
}

# Sets all timestamps in a directory to SOURCE_DATE_EPOCH.
settle() { find "$1" -exec touch --no-dereference --date="@$SOURCE_DATE_EPOCH" {} +; }
