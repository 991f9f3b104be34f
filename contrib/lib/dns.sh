# shellcheck shell=bash
# Compares the query throughput of `muster dns` and NSD, with the same names on one CPU.

# Number of services, each on its own machine.
dns_services=1000
# Duration of a run in seconds, and number of runs per server.
dns_seconds=10
dns_runs=3

dns_port() { perl -MIO::Socket::INET -e 'print IO::Socket::INET->new(Listen => 1, LocalAddr => "127.0.0.1")->sockport'; }

# Writes the machine and heartbeat records that agents would write: dns_fill URL
dns_fill() {
    local url=$1 i id keys
    # shellcheck disable=SC2016 # expanded by the inner shell
    for ((i = 1; i <= dns_services; i++)); do
        id=$(printf '%032x' "$i")
        keys=$url/v2/keys/muster/machines/$id
        printf '%s\0' "$keys/info" "value={\"id\":\"$id\",\"hostname\":\"m$i\",\"boot_id\":\"b\",\"addresses\":[\"10.1.$((i / 250)).$((i % 250 + 1))\"]}"
        printf '%s\0' "$keys/beats/s$i.service" 'value={"since":"2026-01-31T12:00:00Z","ttl":10,"source":"agent","port":80}'
    done | xargs -0 -n 2 -P 8 sh -c 'curl --silent --show-error --fail --output /dev/null -X PUT "$1" --data-urlencode "$2"' put
}

# Prints queries per second and the number of lost queries: dns_ask PORT
dns_ask() {
    taskset -c 1 dnsperf -s 127.0.0.1 -p "$1" -d "$dns_folder/questions" -l "$dns_seconds" -T 1 -c 16 -q 200 2>/dev/null |
        awk '/Queries lost/ { lost = $3 } /Queries per second/ { printf "%.0f %s\n", $4, lost }'
}

measure_dns() {
    local program=$1 store peer ours theirs i run us them lost
    if ! command -v dnsperf >/dev/null || ! command -v nsd >/dev/null || ! command -v dig >/dev/null; then
        echo "bench: installing dnsperf, nsd and dig" >&2
        apt_install dnsperf nsd bind9-dnsutils
    fi
    dns_folder=$(mktemp -d)
    # Stop all background jobs on exit.
    trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$dns_folder"' EXIT
    store=$(dns_port) peer=$(dns_port) ours=$(dns_port) theirs=$(dns_port)
    "$program" store --data-dir "$dns_folder/data" --listen-client-urls "http://127.0.0.1:$store" --advertise-client-urls "http://127.0.0.1:$store" \
        --listen-peer-urls "http://127.0.0.1:$peer" --initial-advertise-peer-urls "http://127.0.0.1:$peer" \
        --initial-cluster "default=http://127.0.0.1:$peer" 2>"$dns_folder/store.log" &
    until curl --silent --fail --output /dev/null "http://127.0.0.1:$store/health"; do sleep 0.1; done
    dns_fill "http://127.0.0.1:$store"
    taskset -c 0 "$program" --endpoints "http://127.0.0.1:$store" dns --listen "127.0.0.1:$ours" 2>"$dns_folder/dns.log" &

    # shellcheck disable=SC2016 # zone file directives
    printf '$ORIGIN muster.\n$TTL 0\n@ SOA ns hostmaster 1 3600 600 86400 1\n@ NS ns\nns A 127.0.0.1\n' >"$dns_folder/zone"
    for ((i = 1; i <= dns_services; i++)); do
        echo "s$i.service A 10.1.$((i / 250)).$((i % 250 + 1))" >>"$dns_folder/zone"
        echo "s$i.service.muster A" >>"$dns_folder/questions"
    done
    cat >"$dns_folder/nsd.conf" <<TEXT
server:
    ip-address: 127.0.0.1@$theirs
    username: ""
    server-count: 1
    database: ""
    pidfile: ""
    zonesdir: "$dns_folder"
    zonelistfile: "$dns_folder/list"
    xfrdfile: "$dns_folder/xfrd"
    xfrdir: "$dns_folder"
remote-control:
    control-enable: no
zone:
    name: muster
    zonefile: zone
TEXT
    taskset -c 0 "$(command -v nsd)" -d -c "$dns_folder/nsd.conf" 2>"$dns_folder/nsd.log" &
    for i in "$ours" "$theirs"; do
        until dig +short +tries=1 +time=1 @127.0.0.1 -p "$i" "s$dns_services.service.muster" A 2>/dev/null | grep -q '^10\.'; do sleep 0.1; done
    done
    for ((run = 1; run <= dns_runs; run++)); do
        read -r us lost < <(dns_ask "$ours")
        read -r them _ < <(dns_ask "$theirs")
        echo "run $run: muster dns answers $us queries per second on one CPU ($lost lost), NSD $them: $(awk "BEGIN { printf \"%.2f\", $us / $them }") : 1"
    done
}
