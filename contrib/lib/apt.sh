# shellcheck shell=bash
# Installs missing Debian packages. Installed packages are never changed without the user's permission.

# Installs packages: apt_install PACKAGE...
# If that would upgrade or remove other packages, lists them and fails, unless MUSTER_MAY_UPGRADE=yes.
apt_install() {
    local changes
    command -v apt-get >/dev/null || { echo "needs $*; install them with your package manager" >&2; return 1; }
    [ "$EUID" = 0 ] || { echo "packages are missing; run as root: apt-get install --no-install-recommends $*" >&2; return 1; }
    apt-get update -q >&2
    changes=$(apt_changes "$@") || { echo "apt-get cannot install $*" >&2; return 1; }
    if [ -n "$changes" ] && [ "${MUSTER_MAY_UPGRADE:-no}" != yes ]; then
        cat >&2 <<TEXT
Installing $* would also change installed packages: $changes
Nothing was installed. Upgrade those first (apt-get install $changes), or allow it with MUSTER_MAY_UPGRADE=yes.
TEXT
        return 1
    fi
    echo "installing $*" >&2
    DEBIAN_FRONTEND=noninteractive apt-get install -q -y --no-install-recommends "$@" >&2
}

# Prints the packages that an installation would upgrade or remove, on one line: apt_changes PACKAGE...
apt_changes() {
    apt-get install --simulate --no-install-recommends "$@" |
        awk '$1 == "Remv" || $1 == "Inst" && $3 ~ /^\[/ { printf "%s%s", separator, $2; separator = " " }'
}
