# shellcheck shell=bash
# "contrib/bench units": measures Muster's overhead over plain systemd on lab machines.

on() { contrib/lab shell "$@"; }

# Prints a script to run on a machine. The script prints "NAME VALUE" lines, with times in microseconds.
on_one_machine() {
    cat <<'SCRIPT'
set -euo pipefail
times=$1 many=$2
cd /root
now() { echo "${EPOCHREALTIME/./}"; }
entered() {
    local object
    object=$(busctl call org.freedesktop.systemd1 /org/freedesktop/systemd1 org.freedesktop.systemd1.Manager LoadUnit s "$1")
    object=${object#o \"}
    set -- $(busctl get-property org.freedesktop.systemd1 "${object%\"}" org.freedesktop.systemd1.Unit ActiveEnterTimestamp)
    echo "$2"
}
manager() { busctl call org.freedesktop.systemd1 /org/freedesktop/systemd1 org.freedesktop.systemd1.Manager "$@" >/dev/null; }
median() { sort -n | awk '{ all[NR] = $1 } END { print all[int((NR + 1) / 2)] }'; }
text='[Unit]
StartLimitIntervalSec=0
[Service]
ExecStart=/bin/sleep infinity'

echo "$text" >bench.service
muster unit start bench.service >/dev/null
loaded='' alone='' new=''
for _ in $(seq "$times"); do
    muster unit stop bench >/dev/null
    began=$(now); muster unit start bench >/dev/null; loaded+="$(($(entered bench.service) - began))"$'\n'
    systemctl stop bench
    began=$(now); manager StartUnit ss bench.service replace
    until systemctl is-active --quiet bench; do :; done
    alone+="$(($(entered bench.service) - began))"$'\n'
done
for number in $(seq "$times"); do
    echo "$text" >"new$number.service"
    began=$(now); muster unit start "new$number.service" >/dev/null; new+="$(($(entered "new$number.service") - began))"$'\n'
done
muster unit destroy bench 'new*' >/dev/null
echo "loaded $(printf %s "$loaded" | median)"
echo "new $(printf %s "$new" | median)"
echo "alone $(printf %s "$alone" | median)"

for round in 1 2 3; do
    for number in $(seq "$many"); do echo "$text" >"u$number.service"; done
    names=$(seq -f 'u%g.service' "$many")
    began=$(now); muster unit start $names >/dev/null; echo "start_many $(($(now) - began))"
    muster unit stop $names >/dev/null
    began=$(now); for name in $names; do manager StartUnit ss "$name" replace; done; echo "start_many_alone $(($(now) - began))"
    began=$(now); systemctl stop $names; echo "stop_many_alone $(($(now) - began))"
    muster unit start $names >/dev/null
    began=$(now); muster unit destroy $names >/dev/null; echo "destroy_many $(($(now) - began))"
done
SCRIPT
}

# Prints a script like that of on_one_machine, for units that are spread over all machines.
on_all_machines() {
    cat <<'SCRIPT'
set -euo pipefail
cd /root
timed() { local name=$1 began=${EPOCHREALTIME/./}; shift; "$@" | cat >/dev/null; echo "$name $((${EPOCHREALTIME/./} - began))"; }
for _ in $(seq 21); do
    timed status muster status
    timed unit_ls muster unit ls
    timed machine_ls muster machine ls
done
text='[Service]\nExecStart=/bin/sleep infinity\n'
printf %b "$text" >/run/systemd/system/plain@.service
systemctl daemon-reload
for count in 100 300; do
    printf %b "${text}[X-Muster]\nReplicas=$count\n" >web@.service
    for _ in 1 2 3 4 5; do
        timed "plain_$count" systemctl start $(seq -f plain@%g "$count")
        systemctl stop 'plain@*'
        sleep 2
        timed "replicas_$count" muster unit start --wait 5m ./web@.service
        sleep 1
        timed "status_$count" muster unit status web@
        muster unit destroy web@.service >/dev/null
        sleep 2
    done
done
SCRIPT
}

# Prints "NAME VALUE" lines with the sums over the Muster processes of all machines, and the flushes of m1's log.
usage_counters() {
    local machine
    for machine in 1 2 3; do
        on "$machine" bash -s <<'SCRIPT'
for process in /proc/[0-9]*; do
    [ "$(cat "$process/comm" 2>/dev/null)" != muster ] || cat "$process/status" "$process"/task/*/schedstat
done
SCRIPT
    done | awk '$1 == "RssAnon:" { kib += $2 } /^[0-9]/ { ns += $1 } END { printf "anonymous_kib %d\ncpu_us %.0f\n", kib, ns / 1000 }'
    on 1 'cd /etc/muster/tls && curl -sSfk --cert root.crt --key root.key https://m1:2379/metrics' |
        awk '$1 == "etcd_disk_wal_fsync_duration_seconds_count" { print "flushes", $2 }'
}

measure_idle_cluster() {
    local figures cpu flushes
    sleep 15
    figures=$(usage_counters)
    cpu=$(of cpu_us) flushes=$(of flushes)
    sleep 60
    figures=$(usage_counters)
    row "idle cluster: flushes per member and minute" "$(($(of flushes) - flushes))" 40
    row "idle cluster: CPU of all processes, share of a core" "$(ratio "$(($(of cpu_us) - cpu))" 600000) %" "Nomad x 0.25"
    row "idle cluster: anonymous memory of all processes" "$(($(of anonymous_kib) / 1024)) MiB" "Nomad x 0.6"
}

measure_replicas() {
    local figures command count
    figures=$(on_all_machines | on 1 bash -s)
    for command in status unit_ls machine_ls; do row "muster ${command/_/ }" "$(ms "$(of "$command")")" "40 ms"; done
    for count in 100 300; do
        row "starting $count replicas : one systemctl start on one machine" "$(ratio "$(of "replicas_$count")" "$(of "plain_$count")")" 1.3
    done
    row "muster unit status of 100 replicas, into a pipe" "$(ms "$(of status_100)")" "400 ms"
}

# The median of a figure: of NAME
of() { awk -v name="$1" '$1 == name { print $2 }' <<<"$figures" | sort -n | awk '{ all[NR] = $1 } END { print all[int((NR + 1) / 2)] }'; }

row() { printf '%-74s %12s %12s\n' "$@"; }

ratio() { awk -v a="$1" -v b="$2" 'BEGIN { printf "%.2f", a / b }'; }

ms() { awk -v us="$1" 'BEGIN { printf "%.1f ms", us / 1000 }'; }

measure_units() {
    local times=21 many=100 idle=300 figures began index cpu writes seconds machine address
    contrib/lab up 3 >&2
    trap 'contrib/lab down >&2' EXIT
    row figure measured target
    measure_idle_cluster
    measure_replicas
    # Keep all units on m1.
    on 1 muster machine cordon m2 >&2
    on 1 muster machine cordon m3 >&2
    figures=$(on_one_machine | on 1 bash -s "$times" "$many")
    on 1 muster machine uncordon m2 >&2
    on 1 muster machine uncordon m3 >&2
    row "start of a loaded unit, beyond systemd's own time" "$(ms "$(($(of loaded) - $(of alone)))")" "25 ms"
    row "start of a new unit, beyond systemd's own time" "$(ms "$(($(of new) - $(of alone)))")" "50 ms"
    row "$many units until all are active : StartUnit one after the other" "$(ratio "$(of start_many)" "$(of start_many_alone)")" 1.2
    row "destroying $many units : systemctl stop of the same" "$(ratio "$(of destroy_many)" "$(of stop_many_alone)")" 1.5

    on 1 sh -c "printf '[Service]\nExecStart=/bin/sleep infinity\n' >/root/idle@.service && muster unit start --wait 5m '/root/idle@{1..$idle}.service'" >/dev/null
    index() { on 1 muster -o json kv get /muster/lease/engine | grep -oE '"(modifiedIndex|index|etcdIndex)": *[0-9]+' | grep -oE '[0-9]+' | sort -n | tail -n 1; }
    # Ticks of 10 ms in user and kernel mode, proc(5). The lab's systemd does not count them.
    used() { for machine in 1 2 3; do on "$machine" sh -c "cat /proc/\$(systemctl show -P MainPID muster-agent)/stat"; done | awk '{ sum += $14 + $15 } END { print sum }'; }
    sleep 15
    index=$(index) cpu=$(used) began=${EPOCHREALTIME/./}
    sleep 60
    writes=$(($(index) - index)) cpu=$(($(used) - cpu)) seconds=$(((${EPOCHREALTIME/./} - began) / 1000000))
    row "idle, $idle units on 3 machines: an agent's share of a core" "$(awk -v cpu="$cpu" -v s="$seconds" 'BEGIN { printf "%.2f %%", cpu / s / 3 }')" "0.3 %"
    row "idle, $idle units on 3 machines: writes a second for each machine" "$(awk -v n="$writes" -v s="$seconds" 'BEGIN { printf "%.2f", n / s / 3 }')" 1

    # Pick a unit on m3, because the commands run on m1.
    address=$(on 1 muster unit ls 'idle@*' | awk '$2 ~ /^m3/ { print $1; exit }')
    began=${EPOCHREALTIME/./}
    contrib/lab kill 3
    until on 1 systemctl is-active --quiet "$address" || on 2 systemctl is-active --quiet "$address"; do sleep 0.1; done
    row "a machine is killed: its units are active elsewhere" "$(((${EPOCHREALTIME/./} - began) / 1000)) ms" "11000 ms"
}
