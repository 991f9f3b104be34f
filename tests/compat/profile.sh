# Sourced before every step. Points all programs at the test's own directory and servers.
export PATH="$PWD:/usr/bin:/bin" TMPDIR="$PWD" MUSTER_CONFIG="$PWD/muster.toml"
export DBUS_SYSTEM_BUS_ADDRESS="unix:path=$PWD/no-bus"
export MUSTER_ENDPOINTS="$STORE" ETCDCTL_ENDPOINTS="$STORE" LOCKSMITHCTL_ENDPOINT="$STORE"
export MUSTER_CLIENT_ENDPOINTS="$STORE" MUSTER_CLIENT_REQUEST_TIMEOUT=60s
: >>muster.toml
test -e systemctl || { ln -sf /bin/false journalctl; ln -sf /bin/false systemctl; }
NODE="--data-dir data --listen-client-urls $STORE --advertise-client-urls $STORE"
NODE="$NODE --listen-peer-urls $PEER --initial-advertise-peer-urls $PEER"
M1=1a000000000000000000000000000000
M2=2a000000000000000000000000000000
M5=5a000000000000000000000000000000

# Succeeds if the first finding of `muster doctor` accepts the arguments as lines of a configuration file.
validate() {
    printf '%s\n' "$@" >validated.toml
    finding=$(muster --config validated.toml doctor | head -n 1)
    echo "$finding" >&2
    echo "$finding" | grep -q '^ok  *configuration'
}

# Prints the value of the first key below /muster that matches a pattern.
record() {
    muster kv get "$(muster kv ls -r /muster | grep -m 1 "$1")"
}

etcdctl3() {
    ETCDCTL_API=3 etcdctl --command-timeout 60s --dial-timeout 60s "$@"
}

# Calls the dashboard's API on the first endpoint: dashboard PATH [CURL-ARGUMENT...]
dashboard() {
    path=$1
    shift
    curl -sf -H 'Muster-Dashboard: 1' -H 'Content-Type: application/json' "$@" "${MUSTER_ENDPOINTS%%,*}/ui/api/$path"
}
