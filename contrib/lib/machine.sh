# shellcheck shell=bash
# One machine: its files, its boot, its supervisor, and commands inside it.

# Creates the machine's directories, host name, machine ID and network configuration: machine_prepare I
machine_prepare() {
    local i=$1 dir etc image
    dir=$(machine_dir "$i")
    image=$(image_of "$i")
    etc=$dir/upper/etc
    mkdir -p "$dir"/{upper,work,root} "$etc/systemd/network"
    echo "$(payload_dir "$image"):$image" >"$dir/layers"
    [ ! -x "$image/usr/bin/podman" ] || mkdir "$dir/containers"
    echo "m$i" >"$etc/hostname"
    tr -d - </proc/sys/kernel/random/uuid >"$etc/machine-id"
    cat >"$etc/systemd/network/10-host0.network" <<TEXT
[Match]
Name=host0

[Network]
Address=$(machine_address "$i")/24
Gateway=$subnet.1
LinkLocalAddressing=no
IPv6AcceptRA=no
TEXT
}

# Boots a machine. Its supervisor runs in the background in its own cgroup and mount namespace, so that its mounts
# disappear even if it is killed.
machine_start() {
    local i=$1 dir
    machine_booted "$i" && die "m$i is already running"
    # The machine may still be shutting down.
    wait_until 20 cgroup_empty "m$i" || die "m$i is already running"
    dir=$(machine_dir "$i")
    setsid unshare --mount --propagation private \
        env MUSTER_LAB="$MUSTER_LAB" MUSTER_LAB_DIR="$MUSTER_LAB_DIR" "$here/lab" supervise "$i" "$(readlink /proc/self/ns/mnt)" \
        </dev/null >>"$dir/supervisor.log" 2>&1 &
    wait_until 10 cgroup_populated "m$i" || die "m$i failed to start; see $dir/supervisor.log"
}

# Boots the machine, and again after each reboot, until it is powered off or killed. The second argument is the
# caller's mount namespace, which must differ from the supervisor's.
machine_supervise() {
    local i=$1 dir code options
    case ${2:-} in
        '' | "$(readlink /proc/self/ns/mnt)") wrong "supervise is an internal command; boot a machine with \"contrib/lab start $i\"" ;;
    esac
    dir=$(machine_dir "$i")
    cgroup_join "m$i/keeper"
    options=lowerdir=$(<"$dir/layers"),upperdir=$dir/upper,workdir=$dir/work
    if [ -e "$lab_dir/volatile" ]; then
        options+=,volatile
        # The previous mount's marker would refuse this one. Nothing was lost: the page cache outlives a killed machine.
        rm -rf "$dir/work/work/incompat"
    fi
    mount -t overlay overlay -o "$options" "$dir/root"
    # systemd-nspawn keeps locks and sockets by machine name here; other labs have machines of the same names.
    mkdir -p /run/systemd/nspawn
    mount -t tmpfs -o mode=0755 tmpfs /run/systemd/nspawn
    while :; do
        code=0
        machine_boot "$i" || code=$?
        echo "$(date +%T) systemd-nspawn exited with status $code"
        # systemd-nspawn exits with 133 to request a reboot.
        [ "$code" = 133 ] || break
        wait_until 20 cgroup_empty "m$i/box"
    done
}

machine_boot() (
    local dir podman=()
    dir=$(machine_dir "$1")
    # Podman cannot put an overlay on the machine's overlay, and crun needs system calls that systemd-nspawn forbids.
    [ ! -d "$dir/containers" ] || podman=(--bind="$dir/containers:/var/lib/containers" --system-call-filter="bpf @keyring")
    # systemd 256 and later do not use cgroup version 1, which the host may mount alongside version 2.
    # shellcheck disable=SC2016 # for dpkg-query
    if dpkg --compare-versions "$(dpkg-query --admindir="$dir/root/var/lib/dpkg" --show --showformat='${Version}' systemd)" ge 256; then
        export SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1
    fi
    # Sockets with unsent data keep a killed machine's link alive, and systemd-nspawn needs its name.
    ip -netns "$netns" link delete "vb-m$1" 2>/dev/null || true
    cgroup_join "m$1/box"
    exec nsenter --net="/run/netns/$netns" systemd-nspawn --quiet --directory="$dir/root" --boot \
        --machine="m$1" --hostname="m$1" --network-bridge="p$1" --register=no --keep-unit \
        --link-journal=no --resolv-conf=off --timezone=off --console=read-only "${podman[@]}" </dev/null >>"$dir/console.log" 2>&1
)

# Sets "leader" to the host PID of the machine's PID 1, and "scope" to its cgroup. Fails if there is no PID 1.
machine_find_leader() {
    local pids field
    for scope in "$lab_cgroup/m$1/box"/{payload/,}init.scope; do
        mapfile -t pids 2>/dev/null <"$scope/cgroup.procs" || continue
        for leader in "${pids[@]}"; do
            # The cgroup may also contain commands started from the host, or a newly forked child.
            process_field "$leader" NSpid && [[ $field == *$'\t'1 ]] && return 0
        done
    done
    return 1
}

# Sets "field" to a value from a process's status file; fails if the process is gone: process_field PID NAME
process_field() {
    local lines line
    mapfile -t lines 2>/dev/null <"/proc/$1/status" || return 1
    for line in "${lines[@]}"; do
        [[ $line == "$2:"* ]] && field=${line#*$'\t'} && return 0
    done
    return 1
}

machine_is_up_or_off() {
    local leader scope
    machine_find_leader "$1" || cgroup_empty "m$1"
}

# Runs a command in the machine in place of this shell: machine_shell I [COMMAND...]
machine_shell() {
    local i=$1 leader scope hierarchy group field excess bit dropped=-sys_time
    shift
    { machine_find_leader "$i" && process_field "$leader" CapBnd; } || die "m$i is not running"
    # Drop the capabilities that the machine's PID 1 lacks, because the clock and kernel are the host's.
    excess=$((~16#$field))
    process_field self CapBnd
    for ((excess &= 16#$field, bit = 0; excess >> bit; bit++)); do
        ((excess >> bit & 1)) && dropped+=,-cap_$bit
    done
    # Join the cgroup of PID 1, so that freezing or killing the machine includes this command.
    for hierarchy in "${hierarchies[@]}"; do
        group=$hierarchy${scope#"$unified"}
        [ -d "$group" ] || group=$hierarchy/muster-lab/$MUSTER_LAB/m$i/box
        echo "$BASHPID" >"$group/cgroup.procs"
    done
    case $# in
        0) set -- bash --login ;;
        1) set -- bash -c "$1" ;;
    esac
    # As over ssh, the command gets only the standard streams. Bash closes its own script, 255, by itself.
    local descriptor
    for descriptor in "/proc/$BASHPID/fd"/*; do
        descriptor=${descriptor##*/}
        ((descriptor <= 2 || descriptor == 255)) || exec {descriptor}>&-
    done
    # A bash inside the machine waits for the command. If nsenter did, it would stop along with its child at shutdown,
    # never reap it, and block the shutdown. The command dies with that bash, whose own messages are discarded.
    exec nsenter --target="$leader" --all --no-fork env -i PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin \
        HOME=/root USER=root SHELL=/bin/bash LANG=C.UTF-8 TERM="${TERM:-dumb}" \
        bash -c 'exec 3>&2 2>/dev/null; setpriv --pdeathsig KILL "$@" 2>&3 3>&-; exit' \
        lab --bounding-set="$dropped" --inh-caps="$dropped" -- "$@"
}

machine_console() { cat "$(machine_dir "$1")/console.log"; }

machine_kill() {
    cgroup_kill "m$1"
    # The next boot needs new cgroups: Linux keeps killing some processes started from a killed cgroup (seen with 6.18).
    cgroup_remove "m$1"
}

machine_pause() { machine_freeze "$1" 1; }

machine_resume() { machine_freeze "$1" 0; }

machine_freeze() {
    cgroup_populated "m$1" || die "m$1 is not running"
    echo "$2" >"$lab_cgroup/m$1/box/cgroup.freeze"
    wait_until 10 grep -qx "frozen $2" "$lab_cgroup/m$1/box/cgroup.events" || die "timed out freezing or thawing m$1"
}

# Prints "off", "paused", "booting" or the output of "systemctl is-system-running".
machine_state() {
    cgroup_populated "m$1" || { echo off; return; }
    grep -qx 'frozen 1' "$lab_cgroup/m$1/box/cgroup.events" 2>/dev/null && { echo paused; return; }
    local said
    # systemctl fails for every state except "running". Empty output means that systemd is not listening yet.
    said=$( (machine_shell "$1" systemctl is-system-running) 2>/dev/null) || true
    echo "${said:-booting}"
}

# Succeeds once the machine has finished booting, even if it is degraded.
machine_booted() {
    local state
    state=$(machine_state "$1")
    [ "$state" = running ] || [ "$state" = degraded ]
}

# As machine_booted, but blocks for some seconds during a boot, which costs less than polling.
machine_await_boot() {
    local leader scope
    machine_find_leader "$1" && [ -S "/proc/$leader/root/run/systemd/private" ] || return 1
    (machine_shell "$1" timeout 5 systemctl is-system-running --wait) >/dev/null 2>&1 || machine_booted "$1"
}
