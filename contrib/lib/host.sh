# shellcheck shell=bash
# Checks whether this computer can boot lab machines.

# Prints why machines cannot boot here, or nothing if they can. Installs missing tools, as "up" does.
host_obstacle() {
    if [ "$EUID" != 0 ]; then
        echo "not running as root"
    elif ! unshare --mount --net --pid --fork --mount-proc true 2>/dev/null; then
        echo "no permission to create namespaces"
    elif ! host_has_cgroups 2>/dev/null; then
        echo "no writable cgroup version 2 hierarchy of Linux 5.14 or later"
    elif ! host_has_overlays 2>/dev/null; then
        echo "no overlay mounts in $MUSTER_LAB_DIR"
    elif ! (locked image_tools "" && systemd-nspawn --version >/dev/null) >&2; then
        echo "systemd-nspawn or another tool is missing and cannot be installed"
    fi
}

host_has_cgroups() (
    cgroup_find_hierarchies
    probe=$(mktemp -d "$unified/muster-probe.XXXXXX") || exit
    trap 'rmdir "$probe"' EXIT
    [ -e "$probe/cgroup.kill" ]
)

host_has_overlays() (
    mkdir -p "$MUSTER_LAB_DIR" && probe=$(mktemp -d "$MUSTER_LAB_DIR/probe.XXXXXX") || exit
    trap 'rm -rf "$probe"' EXIT
    mkdir "$probe"/{lower,upper,work,root}
    unshare --mount mount -t overlay overlay -o "lowerdir=$probe/lower,upperdir=$probe/upper,workdir=$probe/work" "$probe/root"
)
