# shellcheck shell=bash disable=SC2034 # the variables are used by the scripts that source this file
# Shared by the packaging scripts: argument parsing, version, timestamp and file staging.

checkout=$(dirname "$(dirname "$(realpath "${BASH_SOURCE[0]}")")")
maker=${0##*/}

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

# Parses BINARY [DIR] and the options that the caller allows: arguments "--uncompressed ..." "$@"
# Sets binary, folder, version, and option_NAME=yes.
arguments() {
    local known=" $1 " words=()
    shift
    version=$(sed -n 's/^version = "\(.*\)"/\1/p' "$checkout/Cargo.toml")
    while [ $# -gt 0 ]; do
        case $1 in
            -h | --help) usage; exit ;;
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

# Stages all of Muster's files in a directory: lay ROOT
lay() {
    local root=$1 source place mode name
    while read -r source place mode; do
        case $source in
            '' | '#'*) continue ;;
            BINARY)
                mkdir -p "$root/$(dirname "$place")"
                strip --strip-unneeded --remove-section=.comment -o "$root/$place" "$binary"
                chmod "$mode" "$root/$place"
                ;;
            */) (cd "$checkout/$source" && find . ! -type d -exec install -D -m "$mode" {} "$root/$place{}" ';') ;;
            *) install -D -m "$mode" -t "$root/$place" "$checkout/$source" ;;
        esac
    done <"$checkout/packaging/files"
    pages=$work/pages
    [ -d "$pages" ] || "$binary" manual "$pages"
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
    "$binary" completion "$2" >"$1/$3"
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
