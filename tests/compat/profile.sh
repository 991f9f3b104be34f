# Sourced before every step. Points all programs at the test's own directory and servers.
# shellcheck shell=sh disable=SC2034 # The transcripts use the variables.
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

etcdctl3() {
    ETCDCTL_API=3 etcdctl --command-timeout 60s --dial-timeout 60s "$@"
}

# Writes a unit file that runs /bin/true, with further lines: unit FILE [LINE...]
unit() {
    file=$1
    shift
    printf '%s\n' '[Service]' 'ExecStart=/bin/true' "$@" >"$file"
}

# Prints every occurrence of some JSON fields with its value, which must not contain a comma: fields 'NAME|NAME...'
fields() {
    sed 's/": /":/g' | grep -oE "\"($1)\":[^,}]*" | tr -d '"'
}

# Reports a machine's part in the latest patch rollout, as its rebootd would: patch_report MACHINE JSON-FIELDS
patch_report() {
    order=$(muster kv get /muster/patch/default/rollout) || return
    order=$(echo "$order" | grep -oE '"(number|since|attempt)":[^,}]*' | sed 's/number/rollout/; s/since/rollout_since/')
    muster kv set "/muster/patch/default/packages/$1" '{"openssl":"3.0.2"}' >&2 &&
        muster kv set "/muster/patch/default/machines/$1" "{$(echo "$order" | tr '\n' ,)\"platform\":\"debian 12 amd64\",$2}" >&2
}

# Waits for a stage of the latest patch rollout, also while recording: await_rollout stage:STAGE wave:INDEX
await_rollout() {
    for _ in $(seq 100); do
        found=$(muster kv get /muster/patch/default/progress | fields 'stage|wave' | sort | xargs)
        test "$found" != "$*" || return 0
        sleep 0.2
    done
    return 1
}
