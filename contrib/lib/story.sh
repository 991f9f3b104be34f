# shellcheck shell=bash
# The steps of contrib/demo. Each shows the real output of commands and checks the result.

checks=0

# Use colours only on a terminal.
bold='' red='' green='' plain=''
[ ! -t 1 ] || { bold=$'\e[1m' red=$'\e[31m' green=$'\e[32m' plain=$'\e[0m'; }

say() { printf '\n%s%s%s\n' "$bold" "$*" "$plain"; }

on() { contrib/lab shell "$@"; }

# Runs a command on the first machine where it succeeds.
on_any() {
    local machine
    for machine in 1 2 3; do
        on "$machine" "$@" 2>/dev/null && return
    done
    return 1
}

# Runs a command on a machine and shows it with its output: show M COMMAND...
show() {
    local machine=$1
    shift
    printf '\nm%s# %s\n' "$machine" "$*"
    on "$machine" "$@"
}

# Runs a command of the lab on this computer and shows it: lab COMMAND...
lab() {
    printf '\n# contrib/lab %s\n' "$*"
    contrib/lab "$@"
}

# Ends the demo unless a command succeeds: check WHAT COMMAND...
check() {
    local what=$1
    shift
    "$@" || { printf '  %s✗ failed: %s%s\n' "$red" "$what" "$plain"; exit 1; }
    checks=$((checks + 1))
    printf '  %s✓%s %s\n' "$green" "$plain" "$what"
}

# Waits for a command to succeed: eventually SECONDS COMMAND...
eventually() {
    local end=$((SECONDS + $1))
    shift
    until "$@"; do
        [ "$SECONDS" -lt "$end" ] || return 1
        sleep 0.1
    done
}

milliseconds() { echo $((${EPOCHREALTIME/./} / 1000)); }

every_machine() {
    local machine
    for machine in 1 2 3; do
        "$@" "$machine" || return 1
    done
}

is_active() { on "$2" systemctl is-active --quiet "$1" 2>/dev/null; }

# The number of active units on a machine whose names match: active_count PATTERN M
active_count() { on "$2" systemctl list-units --plain --no-legend --state=active "$1" | wc -l; }

# The units that Muster runs on a machine, with their main processes.
# shellcheck disable=SC2016 # the shell on the machine expands it
main_processes() { on "$1" sh -c 'for unit in $(systemctl list-units --plain --no-legend --state=active "web@*" "roam@*" "beater*" | cut -d" " -f1); do
    echo "$unit $(systemctl show -P MainPID "$unit")"; done'; }

all_main_processes() { every_machine main_processes; }

boot_id() { on "$1" cat /proc/sys/kernel/random/boot_id 2>/dev/null; }

# Prints the cluster's status, ignoring the exit status of a degraded cluster.
status() { on "$1" muster status 2>/dev/null || true; }

leader() { status "$1" | awk '$3 == "leader" { print $1 }'; }

# Succeeds if all three nodes are healthy and have the same index.
indexes_agree() {
    local indexes
    indexes=$(status 1 | awk '$4 == "healthy" { print $5 }')
    [ "$(wc -w <<<"$indexes")" = 3 ] && [ "$(sort -u <<<"$indexes" | wc -l)" = 1 ]
}

# Writes standard input to /root/units/NAME on machine 2: unit_file NAME
unit_file() { on 2 sh -c "mkdir -p /root/units && cat >/root/units/$1"; }

# ---- background writer

# Writes keys from the host in a loop, and records each acknowledged write with its time.
writer_begin() {
    rm -f "$work/acknowledged"
    (
        # Exit with the demo, even if it is killed.
        for ((n = 1; ; n++)); do
            kill -0 $$ 2>/dev/null || exit
            contrib/lab exec "$MUSTER_BIN" kv set "/demo/$1/$n" "$n" >/dev/null 2>&1 || continue
            echo "$n $(milliseconds)" >>"$work/acknowledged"
        done
    ) &
    writer=$!
}

writer_end() {
    [ -n "${writer:-}" ] || return 0
    kill "$writer" 2>/dev/null || true
    wait "$writer" 2>/dev/null || true
    writer=
}

longest_gap() { awk 'NR > 1 && $2 - last > gap { gap = $2 - last } { last = $2 } END { print gap + 0 }' "$work/acknowledged"; }

# Succeeds if every acknowledged write of a run is in the store: nothing_lost RUN
nothing_lost() {
    on 1 muster kv ls "/demo/$1" | sed 's,.*/,,' | sort >"$work/stored"
    cut -d' ' -f1 "$work/acknowledged" | sort >"$work/wanted"
    [ -s "$work/wanted" ] && [ -z "$(comm -23 "$work/wanted" "$work/stored")" ]
}

# ---- demo steps

same_leader() {
    local machine first
    first=$(leader 1)
    [ -n "$first" ] || return 1
    for machine in 2 3; do
        [ "$(leader "$machine")" = "$first" ] || return 1
    done
}

one_cluster() {
    say "a. Three fresh machines form a cluster with TLS and access control."
    local token machine began=$SECONDS
    printf '\nm1# muster init\n'
    token=$(on 1 muster init)
    echo "$token"
    for machine in 2 3; do
        printf '\nm%s# %s\n' "$machine" "$token"
        on "$machine" muster join - <<<"$token"
    done
    echo "  that took $((SECONDS - began)) s"
    check "all machines report the same leader" eventually 20 same_leader
    check "all three nodes have the same index" eventually 20 indexes_agree
    show 1 muster status || true # exits with 1 while the cluster is degraded
    check "all members use only TLS" members_speak_tls
    show 1 curl --silent --cacert /etc/muster/tls/ca.crt https://m2:2379/v2/keys/
    check "anonymous clients cannot read keys" strangers_are_refused
}

members_speak_tls() { [ "$(status 1 | grep -c 'https://.*https://')" = 3 ] && ! status 1 | grep -q http://; }

strangers_are_refused() {
    [ "$(on 1 curl --silent --output /dev/null --write-out '%{http_code}' --cacert /etc/muster/tls/ca.crt https://m2:2379/v2/keys/)" = 401 ]
}

one_unit_each() {
    say "b. The scheduler places six units: three that must not share a machine, and three without constraints."
    unit_file web@.service <<'TEXT'
[Unit]
Description=Web server %i

[Service]
ExecStart=/bin/sleep infinity

[X-Fleet]
Conflicts=web@*.service
TEXT
    unit_file roam@.service <<'TEXT'
[Unit]
Description=Worker %i

[Service]
ExecStart=/bin/sleep infinity
TEXT
    show 2 muster unit submit /root/units/web@.service /root/units/roam@.service
    show 2 muster unit start web@1.service web@2.service web@3.service
    show 2 muster unit start roam@1.service roam@2.service roam@3.service
    show 2 muster unit ls
    check "each machine runs one web@" every_machine has_one 'web@*'
    check "each machine runs one roam@" every_machine has_one 'roam@*'
}

has_one() { [ "$(active_count "$1" "$2")" = 1 ]; }

lose_a_machine() {
    say "c. Machine 3 loses power while a client keeps writing."
    web_of_3=$(on 3 systemctl list-units --plain --no-legend 'web@*' | cut -d' ' -f1)
    roam_of_3=$(on 3 systemctl list-units --plain --no-legend 'roam@*' | cut -d' ' -f1)
    kept=$(main_processes 1; main_processes 2)
    local began
    writer_begin loss
    eventually 10 test -s "$work/acknowledged"
    began=$(milliseconds)
    lab kill 3
    # The presence TTL is 10 s; allow 2 s more to place and start the unit.
    check "$roam_of_3 runs elsewhere within 12 s" eventually 13 runs_on_1_or_2 "$roam_of_3"
    local took=$(($(milliseconds) - began))
    check "failover took $took ms" test "$took" -le 12000
    writer_end
    show 1 muster unit ls
    check "$web_of_3 is pending, and the reason is shown" cannot_be_placed "$web_of_3"
    echo "  the longest gap between two successful writes: $(longest_gap) ms, in $(wc -l <"$work/acknowledged") writes"
    check "no acknowledged write is lost" nothing_lost loss
}

runs_on_1_or_2() { is_active "$1" 1 || is_active "$1" 2; }

cannot_be_placed() { on 1 muster unit ls | grep "^$1 " | grep -q conflicts; }

the_machine_returns() {
    say "d. Machine 3 comes back."
    lab start 3
    check "its store node has caught up: all three have the same index" eventually 60 indexes_agree
    check "$web_of_3 runs again" eventually 30 is_active "$web_of_3" 3
    show 3 muster unit ls
    check "the units on the other machines kept running" still_there "$kept"
}

# Succeeds if each listed unit still has the same main process: still_there LIST
still_there() {
    local missing
    missing=$(comm -23 <(sort <<<"$1") <(all_main_processes | sort))
    [ -z "$missing" ]
}

reboot_in_turn() {
    say "e. All three machines request a reboot; the lock lets them reboot one at a time."
    local before=() machine
    for machine in 1 2 3; do
        before[machine]=$(boot_id "$machine")
    done
    writer_begin reboots
    for machine in 1 2 3; do
        show "$machine" muster reboot request
    done
    echo
    watch_reboots
    writer_end
    check "at most one machine at a time was down or held the lock" true
    check "all three machines have rebooted" all_rebooted
    show 1 muster reboot status
    check "the lock is free" lock_is_free
    echo "  the longest gap between two successful writes: $(longest_gap) ms, in $(wc -l <"$work/acknowledged") writes"
    check "no acknowledged write is lost" nothing_lost reboots
}

# Prints the lock holder and its phase until all machines have rebooted and the lock is free.
watch_reboots() {
    local end=$((SECONDS + 180)) away machine held line last=
    until all_rebooted && lock_is_free; do
        [ "$SECONDS" -lt "$end" ] || { contrib/lab status; check "the reboots end within 180 s" false; }
        away=()
        for machine in 1 2 3; do
            [ -n "$(boot_id "$machine")" ] || away+=("m$machine")
        done
        [ ${#away[@]} -le 1 ] || check "at most one machine is down (now: ${away[*]})" false
        mapfile -t held < <(holders)
        [ ${#held[@]} -le 1 ] || check "at most one machine holds the lock (now: ${held[*]})" false
        [ ${#held[@]} = 1 ] || continue
        line="${held[0]%%/*} holds the lock: ${held[0]#* }"
        [ "$line" = "$last" ] || echo "  $line"
        last=$line
    done
}

# Each machine that holds the lock, with its phase.
holders() { on_any muster reboot status | awk '$2 == "held" { print $1, $3 }'; }

# Succeeds if every machine's boot ID differs from the one in the caller's array "before".
all_rebooted() {
    local machine now
    for machine in 1 2 3; do
        now=$(boot_id "$machine")
        [ -n "$now" ] && [ "$now" != "${before[machine]}" ] || return 1
    done
}

lock_is_free() { on_any muster reboot status | grep -q '^Available: 1'; }

a_heartbeat_stops() {
    say "f. A service hangs: systemd still reports it as active, but its heartbeats stop."
    unit_file beater.service <<'TEXT'
[Unit]
Description=Service that sends its own heartbeats

[Service]
ExecStart=/bin/sh -c 'while :; do muster heartbeat beat beater --ttl 5s && touch /run/beaten; sleep 1; done'
TEXT
    show 2 muster unit start /root/units/beater.service
    local home watcher beaten lost took
    for home in 1 2 3; do
        is_active beater.service "$home" && break
    done
    watcher=$((home % 3 + 1))
    on "$watcher" systemd-run --quiet --unit=watcher muster heartbeat watch \
        --exec "echo \"\$MUSTER_HEARTBEAT_NAME: \$MUSTER_HEARTBEAT_EVENT\" >>/root/events" beater
    check "the service sends heartbeats" eventually 10 heartbeat_is_alive "$watcher"
    show "$watcher" muster heartbeat ls
    # Stop the service right after a heartbeat, so that none is in flight.
    beaten=$(changed_at "$home" /run/beaten)
    eventually 10 has_changed "$home" /run/beaten "$beaten"
    show "$home" systemctl kill --signal=STOP beater.service
    check "the hook on machine $watcher reports the lost heartbeat" eventually 10 hook_said "$watcher" lost
    beaten=$(changed_at "$home" /run/beaten) lost=$(changed_at "$watcher" /root/events)
    took=$((lost - beaten))
    # The file is touched a moment after the beat has arrived.
    check "the loss was reported $took ms after the last heartbeat" test "$took" -ge 4900 -a "$took" -le 6000
    check "systemd still reports the service as active" is_active beater.service "$home"
    show "$home" systemctl kill --signal=CONT beater.service
    check "the heartbeat is back after the service resumes" eventually 10 hook_said "$watcher" back
    show "$watcher" cat /root/events
    show "$watcher" muster heartbeat ls
}

# When a file was written, in milliseconds: changed_at M FILE
changed_at() { on "$1" stat -c %.3Y "$2" | tr -d .; }

has_changed() { [ "$(changed_at "$1" "$2")" != "$3" ]; }

heartbeat_is_alive() { on "$1" muster heartbeat ls | grep -q '^beater.*alive'; }

hook_said() { on "$1" grep -qs "beater: $2" /root/events; }

units_follow_conditions() {
    say "g. A key starts a service. Its standby runs while its heartbeat is missing."
    unit_file primary.service <<'TEXT'
[Service]
ExecStart=/bin/sleep infinity

[X-Muster]
RunWhile=key:/muster/flags/primary
Heartbeat=yes
HeartbeatTTL=3
TEXT
    unit_file standby.service <<'TEXT'
[Service]
ExecStart=/bin/sleep infinity

[X-Muster]
RunWhile=!heartbeat:primary
TEXT
    show 2 grep RunWhile /root/units/primary.service /root/units/standby.service
    show 2 muster unit start /root/units/primary.service
    show 1 muster kv set /muster/flags/primary on
    check "the key starts the service" on 1 muster wait heartbeat:primary --timeout 30
    show 2 muster unit start /root/units/standby.service
    local home
    for home in 1 2 3; do
        is_active primary.service "$home" && break
    done
    show "$home" systemctl kill --signal=KILL primary.service
    check "the lost heartbeat starts the standby" on 1 muster wait unit:standby --timeout 30
    show 1 muster why standby
    show 1 muster kv rm /muster/flags/primary
}

the_store_is_away() {
    say "h. All store nodes stop for 20 s, twice the presence TTL. systemd keeps the units running."
    local before machine
    before=$(all_main_processes)
    for machine in 1 2 3; do
        show "$machine" systemctl stop muster-store.service
    done
    sleep 20
    show 1 systemctl list-units --all --plain --no-legend muster-store.service 'web@*' 'roam@*' 'beater*'
    check "every unit runs with the same main process, without a store" still_there "$before"
    for machine in 1 2 3; do
        on "$machine" systemctl start --no-block muster-store.service
    done
    check "the store serves again" eventually 60 indexes_agree
    # No machine may be declared dead because of the outage.
    check "every machine is registered again" eventually 30 three_machines
    show 1 muster status || true # exits with 1 while the cluster is degraded
    check "every unit has kept its main process" still_there "$before"
}

three_machines() { [ "$(on 1 muster machine ls | grep -v unreachable | grep -cE '^[0-9a-f]{8} +m[123] ')" = 3 ]; }
