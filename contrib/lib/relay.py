#!/usr/bin/env python3
"""relay.py NETNS COMMAND...: runs COMMAND inside a network namespace, with a free port of 127.0.0.1 as its last argument,
and relays that port from this computer until COMMAND ends."""
import ctypes
import signal
import socket
import subprocess
import sys
import threading

CLONE_NEWNET = 0x40000000


def copy(source, target):
    try:
        while data := source.recv(65536):
            target.sendall(data)
        target.shutdown(socket.SHUT_RDWR)
    except OSError:
        pass


def relay(outside, port):
    try:
        with outside, socket.create_connection(("127.0.0.1", port)) as inside:
            threading.Thread(target=copy, args=(inside, outside), daemon=True).start()
            copy(outside, inside)
    except OSError:
        pass


def accept(listener, port):
    while True:
        threading.Thread(target=relay, args=(listener.accept()[0], port), daemon=True).start()


def main():
    # A socket stays in the namespace in which it was created.
    listener = socket.create_server(("127.0.0.1", 0))
    port = listener.getsockname()[1]
    with open(sys.argv[1]) as namespace:
        if ctypes.CDLL(None).setns(namespace.fileno(), CLONE_NEWNET) != 0:
            sys.exit(f"relay.py: cannot enter {sys.argv[1]}")
    threading.Thread(target=accept, args=(listener, port), daemon=True).start()
    command = subprocess.Popen([*sys.argv[2:], str(port)])
    for number in signal.SIGINT, signal.SIGTERM:
        signal.signal(number, lambda number, _: command.send_signal(number))
    sys.exit(command.wait())


main()
