# shellcheck shell=bash
# All processes of a lab run below the cgroup muster-lab/NAME. One write kills or freezes a whole machine, with no
# lookup by process name or by a PID that may have been reused.
#
#   muster-lab/NAME/mI/keeper   the loop that boots machine I again after a reboot
#   muster-lab/NAME/mI/box      systemd-nspawn and the machine

# Sets "hierarchies" to the mount points of all cgroup hierarchies, "unified" to that of version 2, which can kill and
# freeze, and "lab_cgroup" to this lab's group there.
cgroup_find_hierarchies() {
    local mounts mount type
    hierarchies=() unified=
    # One pass: "read" on the file itself seeks after each line, and loses its place when another lab mounts something.
    mapfile -t mounts </proc/self/mounts
    for mount in "${mounts[@]}"; do
        [[ $mount == *" cgroup"* ]] || continue
        mount=${mount#* }
        type=${mount#* }
        case $type in
            "cgroup "*) hierarchies+=("${mount%% *}") ;;
            "cgroup2 "*) hierarchies+=("${mount%% *}") unified=${unified:-${mount%% *}} ;;
        esac
    done
    [ -n "$unified" ] || die "no cgroup version 2 hierarchy is mounted"
    lab_cgroup=$unified/muster-lab/$MUSTER_LAB
}

# Creates this lab's group with its share of the processors: cgroup_create_lab WEIGHT
cgroup_create_lab() {
    local hierarchy group
    for hierarchy in "${hierarchies[@]}"; do
        cgroup_make "$hierarchy" "muster-lab/$MUSTER_LAB"
        group=$hierarchy/muster-lab/$MUSTER_LAB
        [ ! -e "$group/cpu.weight" ] || echo "$1" >"$group/cpu.weight"
        [ ! -e "$group/cpu.shares" ] || echo "$(($1 * 1024 / 100))" >"$group/cpu.shares"
    done
}

# Moves this shell (not its parent) into a group of every hierarchy: cgroup_join BELOW
# Machines need separate groups, because two systemd instances cannot manage the same one.
cgroup_join() {
    local hierarchy
    mkdir -p "${hierarchies[@]/%//muster-lab/$MUSTER_LAB/$1}"
    for hierarchy in "${hierarchies[@]}"; do
        cgroup_make "$hierarchy" "muster-lab/$MUSTER_LAB/$1"
        echo "$BASHPID" >"$hierarchy/muster-lab/$MUSTER_LAB/$1/cgroup.procs"
    done
}

# Creates a group and its ancestors, and enables their controllers: cgroup_make HIERARCHY GROUP
cgroup_make() {
    local at=$1 part controller file value
    for part in ${2//\// }; do
        if [ -e "$at/cgroup.subtree_control" ]; then
            for controller in cpu io memory pids; do
                [[ " $(<"$at/cgroup.controllers") " == *" $controller "* ]] || continue
                # The controller may be in use elsewhere; machines boot without it.
                echo "+$controller" 2>/dev/null >"$at/cgroup.subtree_control" || true
            done
        fi
        [ -d "$at/$part" ] || mkdir -p "$at/$part"
        # A version 1 cpuset accepts processes only once it has CPUs and memory nodes.
        if [ -e "$at/cpuset.cpus" ] && [ ! -e "$at/cgroup.controllers" ]; then
            for file in cpuset.cpus cpuset.mems; do
                read -r value <"$at/$file"
                echo "$value" >"$at/$part/$file"
            done
        fi
        at=$at/$part
    done
}

cgroup_populated() {
    local event
    read -r event 2>/dev/null <"$lab_cgroup/${1:-}/cgroup.events" && [ "$event" = "populated 1" ]
}

cgroup_empty() { ! cgroup_populated "${1:-}"; }

# SIGKILLs everything in a group, at once: cgroup_kill [BELOW]
cgroup_kill() {
    local group=$lab_cgroup/${1:-}
    [ -d "$group" ] || return 0
    echo 0 >"$group/cgroup.freeze"
    echo 1 >"$group/cgroup.kill"
    wait_until 20 cgroup_empty "${1:-}" || die "processes in $group did not exit"
}

# Removes the empty groups of a lab or of one machine: cgroup_remove [BELOW]
# The group muster-lab stays: another lab may be creating its own group there.
cgroup_remove() {
    local hierarchy group
    for hierarchy in "${hierarchies[@]}"; do
        group=$hierarchy/muster-lab/$MUSTER_LAB${1:+/$1}
        [ ! -d "$group" ] || find "$group" -depth -type d -delete
    done
}
