# shellcheck shell=bash
# Commands on a whole lab: up, down, status.

instance_exists() { [ -e "$lab_dir/m1/layers" ]; }

instance_expect() { instance_exists || die "there is no lab named \"$MUSTER_LAB\"; \"contrib/lab up\" creates one"; }

# Boots machines without Muster, with its package, or as a cluster: instance_up COUNT nothing|package|cluster
instance_up() {
    local count=$1 with=$2 i began=$SECONDS owner=
    if [ -n "${MUSTER_LAB_OWNER:-}" ]; then
        owner=$(process_mark "$MUSTER_LAB_OWNER") || die "MUSTER_LAB_OWNER: process $MUSTER_LAB_OWNER not found"
    fi
    locked image_ensure
    locked instance_reap
    instance_clean
    mkdir -p "$lab_dir"
    [ -z "$owner" ] || echo "$owner" >"$lab_dir/owner"
    [ "${MUSTER_LAB_SYNC:-yes}" = yes ] || touch "$lab_dir/volatile"
    cgroup_create_lab "${MUSTER_LAB_WEIGHT:-100}"
    payload_make "$count" "$with"
    network_up "$count"
    for ((i = 1; i <= count; i++)); do
        machine_prepare "$i"
    done
    say "booting $count machine(s) in lab \"$MUSTER_LAB\""
    for i in $(machine_numbers); do
        machine_start "$i"
    done
    for i in $(machine_numbers); do
        instance_await "$i"
    done
    [ "$with" != cluster ] || instance_join "$count"
    local lab=contrib/lab
    [ "$MUSTER_LAB" = lab ] || lab="MUSTER_LAB=$MUSTER_LAB $lab"
    say "up after $((SECONDS - began)) s; \"$lab shell 1\" opens a shell, \"$lab down\" removes the lab"
}

# Waits for a machine to finish booting and prints its state.
instance_await() {
    local i=$1 state
    wait_until 120 machine_await_boot "$i" ||
        { instance_explain "$i"; die "m$i has not finished booting after 120 s (state: $(machine_state "$i"))"; }
    state=$(machine_state "$i")
    say "m$i  $(machine_address "$i")  $state"
    if [ "$state" = degraded ]; then
        (machine_shell "$i" systemctl list-units --failed --plain --no-legend --no-pager) >&2
    fi
}

# Prints a machine's pending jobs and recent warnings, for diagnosis.
instance_explain() {
    { (machine_shell "$1" systemctl list-jobs --no-pager) && (machine_shell "$1" journalctl -b -p warning -n 30 --no-pager); } >&2 || true
}

# Forms a cluster as a user would: "muster init" on the first machine, "muster join" on the others.
instance_join() {
    local count=$1 i line log=$lab_dir/join.log
    say "forming the cluster"
    line=$( (machine_shell 1 muster init) 2>"$log") || instance_apart 1 "$log"
    # The token that init prints admits only two machines.
    if [ "$count" -gt 3 ]; then
        line=$( (machine_shell 1 muster token create --machines "$((count - 1))") 2>>"$log") || instance_apart 1 "$log"
    fi
    for ((i = 2; i <= count; i++)); do
        (machine_shell "$i" muster join -) <<<"$line" >>"$log" 2>&1 || instance_apart "$i" "$log"
    done
}

# Prints the join log and diagnostics, then exits: instance_apart I LOG
instance_apart() {
    cat "$2" >&2
    instance_explain "$1"
    die "m$1 failed to join the cluster"
}

# Exports the cluster's endpoints and m1's root certificate for muster on the host, unless MUSTER_ENDPOINTS is set.
instance_access() {
    local tls i urls=
    tls=$(machine_dir 1)/upper/etc/muster/tls
    [ -e "$tls/root.crt" ] && [ -z "${MUSTER_ENDPOINTS:-}" ] || return 0
    for i in $(machine_numbers | head -n 3); do
        urls+="${urls:+,}https://$(machine_address "$i"):2379"
    done
    export MUSTER_ENDPOINTS=$urls MUSTER_CACERT=$tls/ca.crt MUSTER_CERT=$tls/root.crt MUSTER_KEY=$tls/root.key
}

instance_down() {
    instance_clean
    say "lab \"$MUSTER_LAB\" was removed; its images stay in $MUSTER_LAB_DIR"
}

# Removes this lab, whatever its state.
instance_clean() {
    cgroup_kill
    cgroup_remove
    network_down
    # Nothing is mounted here any more: the mounts ended with the supervisors' namespaces.
    rm -rf "$lab_dir"
}

# Removes labs whose owner process has exited, such as a killed test.
instance_reap() {
    local owner name pid mark
    for owner in "$MUSTER_LAB_DIR"/labs/*/owner; do
        # Another process may be writing or removing this file.
        mark=$(cat "$owner" 2>/dev/null) || continue
        [ -n "$mark" ] || continue
        pid=${mark% *}
        [ "$(process_mark "$pid")" != "$mark" ] || continue
        name=$(basename "$(dirname "$owner")")
        say "removing lab \"$name\": its owner, process $pid, has exited"
        MUSTER_LAB=$name "$here/lab" down
    done
}

instance_status() {
    local i state boot
    instance_expect
    printf '%-8s %-12s %-6s %-10s %s\n' MACHINE ADDRESS LINK STATE BOOT
    for i in $(machine_numbers); do
        state=$(machine_state "$i")
        boot=-
        case $state in
            off | paused | booting) ;;
            *) boot=$(machine_shell "$i" cat /proc/sys/kernel/random/boot_id) ;;
        esac
        printf '%-8s %-12s %-6s %-10s %s\n' "m$i" "$(machine_address "$i")" \
            "$(network_is_cut "$i" && echo cut || echo up)" "$state" "$boot"
    done
}
