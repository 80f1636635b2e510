"""Prints what a program sees of TCP connections between two network namespaces, one "case: result" per line.

usage: observe.py CLIENT_NETNS SERVER_NETNS DESTINATION SERVER_ADDRESS [--timeouts]

DESTINATION is the IP:PORT that clients dial, and SERVER_ADDRESS the one that it leads to. Nothing may listen there.
"""

import contextlib
import ctypes
import errno
import os
import select
import socket
import struct
import sys
import time

LIMIT = 15
CLONE_NEWNET = 0x40000000
IP_MTU = 14
IP_BIND_ADDRESS_NO_PORT = 24
TCP_FASTOPEN_CONNECT = 30
ABORT = struct.pack("ii", 1, 0)
SOCKET, IP, TCP = socket.SOL_SOCKET, socket.IPPROTO_IP, socket.IPPROTO_TCP


def address(text):
    ip, port = text.split(":")
    return ip, int(port)


CLIENT, SERVER = sys.argv[1:3]
DESTINATION, SERVER_ADDRESS = address(sys.argv[3]), address(sys.argv[4])
opened = contextlib.ExitStack()


def new_socket(netns, options=(), family=socket.AF_INET, kind=socket.SOCK_STREAM):
    with open(netns) as namespace:
        assert ctypes.CDLL(None).setns(namespace.fileno(), CLONE_NEWNET) == 0
    created = opened.enter_context(socket.socket(family, kind))
    created.settimeout(LIMIT)
    for option in options:
        created.setsockopt(*option)
    return created


def own_ip():
    """The address with which the client's namespace reaches the server. Nothing is sent."""
    probe = new_socket(CLIENT, kind=socket.SOCK_DGRAM)
    probe.connect(SERVER_ADDRESS)
    return probe.getsockname()[0]


def listen(ip="0.0.0.0", options=(), backlog=16):
    family = socket.AF_INET6 if ":" in ip else socket.AF_INET
    listener = new_socket(SERVER, [(SOCKET, socket.SO_REUSEADDR, 1), *options], family)
    listener.bind((ip, SERVER_ADDRESS[1]))
    listener.listen(backlog)
    return listener


def dial(options=(), bind=None, family=socket.AF_INET, limit=LIMIT):
    client = new_socket(CLIENT, options, family)
    if bind:
        client.bind(bind)
    client.settimeout(limit)
    client.connect(DESTINATION if family == socket.AF_INET else ("::ffff:" + DESTINATION[0], DESTINATION[1]))
    return client


def accept(listener):
    server = opened.enter_context(listener.accept()[0])
    server.settimeout(LIMIT)
    return server


def pair(**client):
    listener = listen()
    return dial(**client), accept(listener)


def exchange(listener=None, **client):
    listener = listener or listen()
    dial(**client).sendall(b"x")
    return accept(listener).recv(9)


def abort(end):
    end.setsockopt(SOCKET, socket.SO_LINGER, ABORT)
    end.close()


def wait_for_data(end):
    assert select.select([end], [], [], LIMIT)[0]


def nonblocking_connect():
    client = new_socket(CLIENT)
    client.setblocking(False)
    started = client.connect_ex(DESTINATION)
    select.select([], [client], [], LIMIT)
    return errno.errorcode[started], errno.errorcode.get(client.getsockopt(SOCKET, socket.SO_ERROR))


def retry_after_refusal():
    client = new_socket(CLIENT)
    refused = client.connect_ex(DESTINATION)
    return errno.errorcode.get(refused), exchange()


def fast_open():
    listener = listen(options=[(TCP, socket.TCP_FASTOPEN, 16)])
    client = new_socket(CLIENT)
    client.setblocking(True)
    client.sendto(b"x", socket.MSG_FASTOPEN, DESTINATION)
    return accept(listener).recv(9)


def kept_option(level, name, value):
    client, _ = pair(options=[(level, name, value)])
    return client.getsockopt(level, name)


def peer_at_server():
    listener = listen()
    client = dial()
    server, peer = listener.accept()
    opened.enter_context(server)
    return peer == server.getpeername(), peer[0], peer[1] == client.getsockname()[1]


def half_close(first, second):
    first.sendall(b"question")
    first.shutdown(socket.SHUT_WR)
    received = second.recv(99), second.recv(99)
    second.sendall(b"answer")
    second.close()
    return received, first.recv(99), first.recv(99)


def reset(first, second):
    abort(first)
    return second.recv(9)


def close_with_unread_data(first, second):
    second.sendall(b"x")
    wait_for_data(first)
    first.close()
    return second.recv(9)


def write_after_close(first, second):
    first.close()
    assert second.recv(9) == b""
    deadline = time.monotonic() + LIMIT
    while time.monotonic() < deadline:
        second.sendall(b"x")
        time.sleep(0.01)


def urgent_data():
    client, server = pair()
    client.send(b"a!", socket.MSG_OOB)
    ordinary = server.recv(9)
    server.setblocking(False)
    return ordinary, server.recv(1, socket.MSG_OOB)


def close_listener_before_accept():
    listener = listen()
    client = dial()
    wait_for_data(listener)
    listener.close()
    return client.recv(9)


def full_backlog():
    listener = listen(backlog=0)
    dial()
    wait_for_data(listener)
    dial(limit=0.7)


def backlog_drains():
    listener = listen(backlog=0)
    dial()
    wait_for_data(listener)
    waiting = new_socket(CLIENT)
    waiting.setblocking(False)
    waiting.connect_ex(DESTINATION)
    is_early = bool(select.select([], [waiting], [], 0.3)[1])
    accept(listener)
    return is_early, bool(select.select([], [waiting], [], LIMIT)[1]), waiting.getsockopt(SOCKET, socket.SO_ERROR)


ON_ETH0 = [(SOCKET, socket.SO_BINDTODEVICE, b"eth0")]
CASES = {
    "closed port": dial,
    "closed port, without blocking": nonblocking_connect,
    "closed port, and then an open one": retry_after_refusal,
    "listener on loopback": lambda: exchange(listen("127.0.0.1")),
    "listener on its own address": lambda: exchange(listen(SERVER_ADDRESS[0])),
    "listener for both families": lambda: exchange(listen("::", [(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)])),
    "listener for IPv6 only": lambda: exchange(listen("::", [(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)])),
    "listener on a device": lambda: exchange(listen(options=ON_ETH0)),
    "listener with SO_REUSEPORT": lambda: exchange(listen(options=[(SOCKET, socket.SO_REUSEPORT, 1)])),
    "listener with TCP_DEFER_ACCEPT": lambda: exchange(listen(options=[(TCP, socket.TCP_DEFER_ACCEPT, 5)])),
    "client on any address": lambda: exchange(bind=("0.0.0.0", 0)),
    "client on its own address": lambda: exchange(bind=(own_ip(), 0)),
    "client with a late port": lambda: exchange(bind=(own_ip(), 0), options=[(IP, IP_BIND_ADDRESS_NO_PORT, 1)]),
    "client on loopback": lambda: exchange(bind=("127.0.0.1", 0)),
    "client on a device": lambda: exchange(options=ON_ETH0),
    "client of the IPv6 family": lambda: exchange(family=socket.AF_INET6),
    "client with TCP_FASTOPEN_CONNECT": lambda: exchange(options=[(TCP, TCP_FASTOPEN_CONNECT, 1)]),
    "client with MSG_FASTOPEN": fast_open,
    "SO_KEEPALIVE": lambda: kept_option(SOCKET, socket.SO_KEEPALIVE, 1),
    "SO_MARK": lambda: kept_option(SOCKET, socket.SO_MARK, 0x10),
    "SO_PRIORITY": lambda: kept_option(SOCKET, socket.SO_PRIORITY, 3),
    "SO_RCVBUF": lambda: kept_option(SOCKET, socket.SO_RCVBUF, 65536),
    "IP_TOS": lambda: kept_option(IP, socket.IP_TOS, 0x10),
    "IP_TTL": lambda: kept_option(IP, socket.IP_TTL, 32),
    "TCP_NODELAY": lambda: kept_option(TCP, socket.TCP_NODELAY, 1),
    "TCP_USER_TIMEOUT": lambda: kept_option(TCP, socket.TCP_USER_TIMEOUT, 30000),
    "IP_MTU": lambda: pair()[0].getsockopt(IP, IP_MTU),
    "client's peer": lambda: pair()[0].getpeername(),
    "client's address": lambda: pair()[0].getsockname()[0],
    "client's address on any address": lambda: pair(bind=("0.0.0.0", 0))[0].getsockname()[0],
    "server's peer": peer_at_server,
    "server's address": lambda: pair()[1].getsockname(),
    "urgent data": urgent_data,
    "listener closes before accept": close_listener_before_accept,
}
for ending in [half_close, reset, close_with_unread_data, write_after_close]:
    CASES[f"{ending.__name__} by the client"] = lambda ending=ending: ending(*pair())
    CASES[f"{ending.__name__} by the server"] = lambda ending=ending: ending(*reversed(pair()))
# These come last, because an abandoned attempt may still reach the listener of the next case.
if "--timeouts" in sys.argv:
    CASES["backlog drains"] = backlog_drains
    CASES["full backlog"] = full_backlog

for name, case in CASES.items():
    with opened:
        try:
            result = case()
        except TimeoutError:
            result = "timed out"
        except OSError as error:
            result = os.strerror(error.errno)
    print(f"{name}: {result}", flush=True)
