# Sourced before every step. Points all programs at the test's own directory and servers.
export PATH="$PWD:/usr/bin:/bin" TMPDIR="$PWD" MUSTER_CONFIG="$PWD/muster.toml"
export DBUS_SYSTEM_BUS_ADDRESS="unix:path=$PWD/no-bus"
export MUSTER_ENDPOINTS="$STORE" ETCDCTL_ENDPOINTS="$STORE" LOCKSMITHCTL_ENDPOINT="$STORE"
export MUSTER_CLIENT_ENDPOINTS="$STORE" MUSTER_CLIENT_REQUEST_TIMEOUT=60s
: >>muster.toml
NODE="--data-dir data --listen-client-urls $STORE --advertise-client-urls $STORE"
NODE="$NODE --listen-peer-urls $PEER --initial-advertise-peer-urls $PEER"
M1=1a000000000000000000000000000000
M2=2a000000000000000000000000000000
