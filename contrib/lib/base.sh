# shellcheck shell=bash
# Paths and helper functions shared by the lab's scripts.

MUSTER_LAB=${MUSTER_LAB:-lab}
MUSTER_LAB_DIR=${MUSTER_LAB_DIR:-/var/lib/muster-lab}
[[ $MUSTER_LAB_DIR == /* ]] || MUSTER_LAB_DIR=$(realpath -m "$MUSTER_LAB_DIR")

# The lab's private copies of programs; see image_nspawn.
PATH=$PATH:$MUSTER_LAB_DIR/tools/bin

# Directory with all files of this lab.
lab_dir=$MUSTER_LAB_DIR/labs/$MUSTER_LAB
# First three octets of the machines' addresses. Each lab has its own network namespace, so all labs can use them.
subnet=10.77.0

say() { printf 'lab: %s\n' "$*" >&2; }

die() {
    printf 'lab: %s\n' "$*" >&2
    exit 1
}

wrong() {
    printf 'lab: %s\n' "$*" >&2
    exit 64
}

# Runs a function under the lock shared by all labs, for example to build an image or remove a lab.
locked() {
    mkdir -p "$MUSTER_LAB_DIR"
    exec 8>"$MUSTER_LAB_DIR/lock"
    flock 8
    "$@"
    exec 8>&-
}

# Waits until a command succeeds: wait_until SECONDS COMMAND...
wait_until() {
    local deadline=$((SECONDS + $1))
    shift
    until "$@"; do
        [ "$SECONDS" -lt "$deadline" ] || return 1
        sleep 0.1
    done
}

# Prints a process ID and its start time, which together are safe against PID reuse.
process_mark() {
    local stat
    stat=$(cat "/proc/$1/stat" 2>/dev/null) || return 1
    # The command name may contain spaces and parentheses, so count fields from the last parenthesis.
    # shellcheck disable=SC2086
    set -- "$1" ${stat##*) }
    printf '%s %s\n' "$1" "${21}"
}

machine_dir() { printf '%s/m%s' "$lab_dir" "$1"; }

machine_address() { printf '%s.%s' "$subnet" "$(($1 + 10))"; }

# Prints the numbers of this lab's machines.
machine_numbers() {
    local dir
    for dir in "$lab_dir"/m[0-9]*; do
        [ -d "$dir" ] && printf '%s\n' "${dir##*/m}"
    done | sort -n
}
