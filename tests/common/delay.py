"""Delays the IP packets that routing table 100 gets: delay.py SECONDS ADDRESS...

Only packets from or to an ADDRESS are delayed. Prints a line when it is ready, and ends when its input closes.
It stands in for tc-netem(8), which not every kernel has. Making a TUN device would need unsafe code in Rust.
"""

import collections
import fcntl
import os
import select
import socket
import struct
import subprocess
import sys
import time

TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000

delay = float(sys.argv[1])
distant = {socket.inet_aton(address) for address in sys.argv[2:]}
tun = os.open("/dev/net/tun", os.O_RDWR)
fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH22x", b"delay", IFF_TUN | IFF_NO_PI))
subprocess.run("ip link set delay up txqueuelen 10000".split(), check=True)
subprocess.run("ip route add default dev delay table 100".split(), check=True)
print("ready", flush=True)

queue = collections.deque()
while True:
    while queue and queue[0][0] <= time.monotonic():
        os.write(tun, queue.popleft()[1])
    timeout = max(queue[0][0] - time.monotonic(), 0) if queue else None
    readable, _, _ = select.select([tun, sys.stdin], [], [], timeout)
    if sys.stdin in readable:
        break
    if tun in readable:
        packet = os.read(tun, 65536)
        source, destination = packet[12:16], packet[16:20]
        if source in distant or destination in distant:
            queue.append((time.monotonic() + delay, packet))
        else:
            os.write(tun, packet)
