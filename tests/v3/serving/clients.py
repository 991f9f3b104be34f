"""Uses a node through etcd3 (gRPC) and etcd3gw (JSON). Arguments: URL [CA_FILE]."""
import os
import signal
import sys
import threading
import urllib.parse

import etcd3
import grpc
from etcd3gw.client import Etcd3Client

signal.alarm(120)
url, ca = urllib.parse.urlparse(sys.argv[1]), (sys.argv[2:] or [None])[0]


def status_of(call):
    try:
        call()
    except grpc.RpcError as error:
        return error.code().name, error.details()


def use_grpc():
    client = etcd3.client(url.hostname, url.port, ca_cert=ca, grpc_options=[("grpc.enable_http_proxy", 0)])
    first = client.put("/g/a", "1").header.revision
    events, cancel = client.watch_prefix("/g/", start_revision=first, prev_kv=True)
    assert client.replace("/g/a", "1", "2") and not client.replace("/g/a", "1", "3")
    assert [(event.value, event.prev_value) for event in (next(events), next(events))] == [(b"1", b""), (b"2", b"1")]
    cancel()
    lease = client.lease(600)
    client.put("/g/leased", "x", lease=lease)
    assert lease.refresh()[0].TTL == 600 and list(lease.keys) == [b"/g/leased"] and 0 < lease.remaining_ttl <= 600
    lease.revoke()
    assert client.get("/g/leased") == (None, None)
    with client.lock("lock", ttl=600) as lock:
        assert lock.is_acquired()
    for number in range(8):
        client.put(f"/g/large/{number}", str(number) * 300_000)
    assert [value for value, _ in client.get_prefix("/g/large/")] == [b"%d" % number * 300_000 for number in range(8)]
    assert client.delete_prefix("/g/").deleted == 9
    assert status_of(lambda: client.put("/g/a", "x" * 1_700_000)) == ("INVALID_ARGUMENT", "etcdserver: request is too large")
    assert status_of(lambda: client.put("/g/a", "x" * 3_000_000))[0] == "RESOURCE_EXHAUSTED"
    check = client.channel.unary_unary("/grpc.health.v1.Health/Check")
    assert check(b"") == b"\x08\x01" and status_of(lambda: check(b"\x0a\x01x"))[0] == "NOT_FOUND"
    assert next(client.channel.unary_stream("/grpc.health.v1.Health/Watch")(b"")) == b"\x08\x01"
    assert status_of(lambda: client.channel.unary_unary("/etcdserverpb.KV/Nothing")(b""))[0] == "UNIMPLEMENTED"
    assert status_of(lambda: client.channel.unary_unary("/etcdserverpb.KV/Put")(b"\xff"))[0] == "INTERNAL"


def send_a_burst_of_small_messages():
    channel = etcd3.client(url.hostname, url.port, ca_cert=ca, grpc_options=[("grpc.enable_http_proxy", 0)]).channel
    # Each request creates a watch on the key "k". No response is read until all requests have been sent.
    sent = threading.Event()

    def requests():
        yield from [b"\x0a\x03\x0a\x01k"] * 10_000
        sent.set()

    responses = channel.stream_stream("/etcdserverpb.Watch/Watch")(requests())
    assert sent.wait(60)
    assert len({next(responses) for _ in range(10_000)}) == 10_000
    responses.cancel()


def use_a_list_of_addresses():
    # gRPC's C library sends the whole list as the authority, and again whenever other headers have evicted it.
    target = "ipv4:" + ",".join([url.netloc] * 3)
    check = grpc.insecure_channel(target, options=[("grpc.enable_http_proxy", 0)]).unary_unary
    for number in range(200):
        assert status_of(lambda: check(f"/etcdserverpb.KV/{'x' * 100}{number}")(b""))[0] == "UNIMPLEMENTED"
        assert check("/grpc.health.v1.Health/Check")(b"") == b"\x08\x01"


def use_gateway():
    client = Etcd3Client(url.hostname, url.port, protocol=url.scheme, ca_cert=ca)
    client.session.trust_env = False
    events, cancel = client.watch_prefix("/j/")
    assert client.create("/j/a", "1") and not client.create("/j/a", "2") and client.replace("/j/a", "1", "3")
    assert [next(events)["kv"]["value"] for _ in range(2)] == [b"1", b"3"]
    lease = client.lease(600)
    client.put("/j/leased", "x", lease=lease)
    assert lease.refresh() == 600 and lease.keys() == [b"/j/leased"] and lease.revoke()
    assert [value for value, _ in client.get_prefix("/j/")] == [b"3"] and client.delete("/j/a")


use_grpc()
if not ca:
    send_a_burst_of_small_messages()
    use_a_list_of_addresses()
use_gateway()
print("ok", flush=True)
# The libraries leave threads behind that wait for events.
os._exit(0)
