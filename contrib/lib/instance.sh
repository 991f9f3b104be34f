# shellcheck shell=bash
# A whole lab: up, down, status.

instance_exists() { [ -e "$lab_dir/m1/layers" ]; }

instance_expect() { instance_exists || die "there is no lab named \"$MUSTER_LAB\"; \"contrib/lab up\" makes one"; }

# Boots machines with nothing of Muster, with its package, or as one cluster: instance_up COUNT nothing|package|cluster
instance_up() {
    local count=$1 with=$2 i began=$SECONDS owner=
    if [ -n "${MUSTER_LAB_OWNER:-}" ]; then
        owner=$(process_mark "$MUSTER_LAB_OWNER") || die "there is no process $MUSTER_LAB_OWNER, which MUSTER_LAB_OWNER names"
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
    say "up after $((SECONDS - began)) s; \"$lab shell 1\" gets in, \"$lab down\" ends it"
}

# Waits for the end of a machine's boot and says how it went.
instance_await() {
    local i=$1 state
    wait_until 120 machine_await_boot "$i" ||
        { instance_explain "$i"; die "m$i has not finished booting after 120 s (it says: $(machine_state "$i"))"; }
    state=$(machine_state "$i")
    say "m$i  $(machine_address "$i")  $state"
    if [ "$state" = degraded ]; then
        (machine_shell "$i" systemctl list-units --failed --plain --no-legend --no-pager) >&2
    fi
}

# What a machine that does not get ready is doing, for whoever must find out why.
instance_explain() {
    { (machine_shell "$1" systemctl list-jobs --no-pager) && (machine_shell "$1" journalctl -b -p warning -n 30 --no-pager); } >&2 || true
}

# Makes the machines one cluster as a person does: "muster init" on the first, "muster join" on the others.
instance_join() {
    local count=$1 i line log=$lab_dir/join.log
    say "making them one cluster"
    line=$( (machine_shell 1 muster init) 2>"$log") || instance_apart 1 "$log"
    # The line that init prints lets in two.
    if [ "$count" -gt 3 ]; then
        line=$( (machine_shell 1 muster token create --machines "$((count - 1))") 2>>"$log") || instance_apart 1 "$log"
    fi
    for ((i = 2; i <= count; i++)); do
        (machine_shell "$i" muster join -) <<<"$line" >>"$log" 2>&1 || instance_apart "$i" "$log"
    done
}

# Gives up with what the machines said: instance_apart I LOG
instance_apart() {
    cat "$2" >&2
    instance_explain "$1"
    die "m$1 does not get into the cluster"
}

# Lets a muster on this computer find the cluster and speak as root of its first machine, unless it is told otherwise.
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
    say "lab \"$MUSTER_LAB\" is gone; its images stay in $MUSTER_LAB_DIR"
}

# Removes what there is of this lab, running or broken.
instance_clean() {
    cgroup_kill
    cgroup_remove
    network_down
    # Mounts are in the supervisors' namespaces, which ended with them: nothing is mounted below.
    rm -rf "$lab_dir"
}

# Removes labs whose owner has gone without a word, such as a test that was killed.
instance_reap() {
    local owner name pid mark
    for owner in "$MUSTER_LAB_DIR"/labs/*/owner; do
        # It may be about to be written, or to go with its lab.
        mark=$(cat "$owner" 2>/dev/null) || continue
        [ -n "$mark" ] || continue
        pid=${mark% *}
        [ "$(process_mark "$pid")" != "$mark" ] || continue
        name=$(basename "$(dirname "$owner")")
        say "removing lab \"$name\": its owner, process $pid, is gone"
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
