# shellcheck shell=bash
# A lab's network is a namespace with the bridge "sw", on which the host is 10.77.0.1. Each machine has its own bridge
# ("p1"), connected to "sw" by a veth pair ("sw-1"/"up-1"). The machine's link attaches to p1 and is recreated at each
# boot. "cut" takes the veth pair down, so a partition survives reboots and the machine's own link stays up.

netns=muster-$MUSTER_LAB

network_exists() { [ -e "/run/netns/$netns" ]; }

network_up() {
    local count=$1 i
    ip netns add "$netns"
    {
        echo "link set lo up"
        echo "link add sw type bridge"
        echo "address add $subnet.1/24 dev sw"
        echo "link set sw up"
        for ((i = 1; i <= count; i++)); do
            echo "link add p$i type bridge"
            echo "link add sw-$i type veth peer name up-$i"
            echo "link set sw-$i master sw up"
            echo "link set up-$i master p$i up"
            echo "link set p$i up"
        done
    } | ip -netns "$netns" -batch -
}

network_down() {
    network_exists && ip netns del "$netns"
    return 0
}

# Runs a host command inside the lab's network.
# "ip netns exec" would remount /sys and hide the cgroups from systemd-nspawn.
network_exec() { exec nsenter --net="/run/netns/$netns" "$@"; }

machine_cut() { ip -netns "$netns" link set "sw-$1" down; }

machine_heal() { ip -netns "$netns" link set "sw-$1" up; }

network_is_cut() { ! ip -netns "$netns" -brief link show "sw-$1" | grep -qw 'UP'; }
