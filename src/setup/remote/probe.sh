#!/bin/sh
# Prints what `muster init DESTINATION...` and `muster upgrade` need to know about a machine, as lines of "muster.KEY=VALUE". Changes nothing.

fact() { printf 'muster.%s=%s\n' "$1" "$2"; }
flag() {
    name=$1
    shift
    if "$@" >/dev/null 2>&1; then fact "$name" yes; fi
}
has_unit() {
    for prefix in /etc /run /usr/local/lib /usr/lib /lib; do
        [ ! -e "$prefix/systemd/system/$1" ] || return 0
    done
    return 1
}
# An interrupted installation lacks one of these.
is_installed() {
    [ -x /usr/bin/muster ] && getent passwd muster && getent group muster-keys && [ -d /etc/muster/tls ] &&
        has_unit muster-agent.service && has_unit muster-rebootd.service && has_unit muster-store.service
}
is_running() { systemctl is-active muster-agent.service && systemctl is-active muster-rebootd.service; }
runs_replaced_binary() { readlink "/proc/$(systemctl show -P MainPID "$1")/exe" 2>/dev/null | grep -q ' (deleted)$'; }
is_busy() { systemctl show -P ActiveState "$1" 2>/dev/null | grep -q '^activ'; }

tls=/etc/muster/tls config=/etc/muster/muster.toml

fact time "$(date +%s)"
fact hostname "$(uname -n)"
fact architecture "$(uname -m)"
fact machine_id "$(cat /etc/machine-id 2>/dev/null)"
fact glibc "$(getconf GNU_LIBC_VERSION 2>/dev/null | cut -d' ' -f2)"
[ ! -d /run/systemd/system ] || fact systemd "$(systemctl --version | sed -n '1s/^systemd \([0-9]*\).*/\1/p')"
flag dbus test -S /run/dbus/system_bus_socket
flag writable_usr test -w /usr/bin
ip -o address 2>/dev/null | sed -n 's|.* inet6\{0,1\} \([^/ ]*\).*|muster.address=\1|p'
cat /proc/net/tcp /proc/net/tcp6 2>/dev/null | sed -n 's/^ *[0-9]*: [0-9A-F]*:\([0-9A-F]*\) [0-9A-F:]* 0A .*/muster.port=\1/p'

if is_installed >/dev/null 2>&1; then
    fact version "$(/usr/bin/muster --version </dev/null | cut -d' ' -f2)"
    flag running is_running
    flag deb dpkg -S /usr/bin/muster
    flag rpm rpm -qf /usr/bin/muster
    # An upgrade restarts these.
    systemctl list-units --plain --no-legend --full muster-agent.service muster-rebootd.service muster-store.service \
        muster-dns.service muster-notify.service 'muster-heartbeat@*.service' 2>/dev/null | while read -r unit _ state _; do
        ! runs_replaced_binary "$unit" || fact outdated "$unit"
        case $state in activating | deactivating | failed) fact down "$unit";; esac
    done
    ! is_busy muster-store-restart.service || fact outdated muster-store.service
fi
if [ -e "$config" ]; then
    fact config "$(head -n 1 "$config")"
    sed -n 's|^advertise_client_urls = \["https://\(.*\):2379"\]$|muster.advertised_host=\1|p' "$config"
fi
flag member test -e "$tls/store.crt"
# A failed join leaves the CA certificate alone, which binds the machine to no cluster.
for file in "$tls/machine.crt" "$tls/store.crt" "$tls/authority.key" /etc/credstore.encrypted/muster-authority.key; do
    if [ -e "$file" ] && [ -e "$tls/ca.crt" ]; then
        sed 's/^/muster.ca=/' "$tls/ca.crt"
        break
    fi
done
fact end yes
