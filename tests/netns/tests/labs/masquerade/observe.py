"""Prints what programs see of masquerading, one case in each line.

Arguments: the network namespaces of two allocations, their node and a peer; the peer's address; an unused port.
"""

import ctypes
import errno
import hashlib
import socket
import struct
import subprocess
import sys
import threading

FIRST, SECOND, NODE, PEER, PEER_ADDRESS = sys.argv[1:6]
FAMILY = socket.AF_INET6 if ":" in PEER_ADDRESS else socket.AF_INET
TCP, UDP = socket.SOCK_STREAM, socket.SOCK_DGRAM
PORTS = iter(range(int(sys.argv[6]), 65536))
EXPERIMENTAL_PROTOCOL = 253


def enter(namespace):
    with open(namespace) as file:
        assert ctypes.CDLL(None).setns(file.fileno(), 0) == 0


def bound(namespace, kind, port=0, protocol=0):
    enter(namespace)
    made = socket.socket(FAMILY, kind, protocol)
    made.settimeout(20)
    if made.family == socket.AF_INET6 and made.type == socket.SOCK_STREAM:
        # The run for IPv4 has left the same ports in TIME_WAIT.
        made.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
    made.bind(("", port))
    return made


def server(kind):
    made = bound(PEER, kind)
    if kind == TCP:
        made.listen()
    return made


def connect(namespace, listener, port):
    """Returns both ends, and the client's address as the server sees it."""
    client = bound(namespace, listener.type, port)
    client.connect((PEER_ADDRESS, listener.getsockname()[1]))
    if listener.type == TCP:
        return client, *listener.accept()
    client.send(b"hello")
    return client, listener, listener.recvfrom(100)[1]


def error_of(action):
    try:
        return f"no error: {action()}"
    except OSError as error:
        return errno.errorcode.get(error.errno, "timeout")


def source(kind):
    # A flow keeps its port unless another happens to have its slot.
    seen = {port: connect(FIRST, server(kind), port)[2] for port in (next(PORTS), next(PORTS))}
    return seen[min(seen)][0], any(address[1] == port for port, address in seen.items())


def low_port(kind):
    client, accepted, seen = connect(FIRST, server(kind), next(PORTS) - 30000)
    accepted.sendto(b"reply", seen)
    return client.recv(100), seen[1] >= 32768


def same_port(kind, *namespaces):
    listener, port = server(kind), next(PORTS)
    flows = [connect(namespace, listener, port) for namespace in namespaces]
    received = []
    for number, (client, accepted, seen) in enumerate(flows):
        accepted.sendto(b"%d" % number, seen)
        client.send(client.recv(100))
        data, sender = accepted.recvfrom(100)
        assert kind == TCP or sender == seen
        received.append(data)
    return received


def bulk():
    client, accepted, _ = connect(FIRST, server(TCP), next(PORTS) - 30000)
    data = bytes(range(251)) * 10_000
    sums = []
    for sender, receiver in (client, accepted), (accepted, client):
        threading.Thread(target=lambda end=sender: (end.sendall(data), end.shutdown(socket.SHUT_WR))).start()
        sums.append(hashlib.sha256(receiver.makefile("rb").read()).digest() == hashlib.sha256(data).digest())
    return sums


def fragments():
    client, accepted, seen = connect(FIRST, server(UDP), next(PORTS) - 30000)
    data = bytes(range(251)) * 30
    client.send(data)
    accepted.sendto(accepted.recv(65536), seen)
    return client.recv(65536) == data


def reset():
    client, accepted, _ = connect(FIRST, server(TCP), 0)
    accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    accepted.close()
    return error_of(lambda: client.recv(1))


def closed_at_peer(kind):
    client = bound(FIRST, kind, next(PORTS) - 30000)
    return error_of(lambda: (client.connect((PEER_ADDRESS, 1)), client.send(b"x"), client.recv(1)))


def closed_at_allocation():
    client, accepted, seen = connect(FIRST, server(UDP), next(PORTS) - 30000)
    client.close()
    accepted.connect(seen)
    accepted.send(b"x")
    return error_of(lambda: accepted.recv(1))


def stranger():
    client, listener = bound(FIRST, UDP), server(UDP)
    client.sendto(b"x", (PEER_ADDRESS, listener.getsockname()[1]))
    seen = listener.recvfrom(1)[1]
    server(UDP).sendto(b"stranger", seen)
    listener.sendto(b"peer", seen)
    return client.recv(100)


def ping(namespace, *flags):
    enter(namespace)
    output = subprocess.run(["ping", "-nc1", "-W20", *flags, PEER_ADDRESS], capture_output=True, text=True, check=False)
    return [word for word in ("1 received", "exceeded", "BAD", "wrong") if word in output.stdout]


def same_echo_id():
    identifier = next(PORTS)
    protocol, request, reply, start = (1, 8, 0, 20) if FAMILY == socket.AF_INET else (58, 128, 129, 0)
    answers = []
    for sequence, namespace in enumerate((FIRST, NODE, SECOND, NODE, FIRST)):
        raw = bound(namespace, socket.SOCK_RAW, 0, protocol)
        checksum = 0xFFFF - (request * 256 + identifier + sequence) % 0xFFFF
        raw.sendto(struct.pack("!BBHHH", request, 0, checksum, identifier, sequence), (PEER_ADDRESS, 0))
        while (answer := raw.recv(1500)[start:])[0] != reply:
            pass
        answers.append(struct.unpack("!HH", answer[4:8]) == (identifier, sequence))
    return answers


def other_protocol():
    client, peer = (bound(namespace, socket.SOCK_RAW, 0, EXPERIMENTAL_PROTOCOL) for namespace in (FIRST, PEER))
    client.sendto(b"request!", (PEER_ADDRESS, 0))
    seen = peer.recvfrom(100)[1]
    peer.sendto(b"response", seen)
    return seen[0], client.recv(100)[-8:]


for name, kind in ("tcp", TCP), ("udp", UDP):
    print(name, "source:", source(kind))
    print(name, "port outside the range:", low_port(kind))
    print(name, "one port, allocations first:", same_port(kind, FIRST, SECOND, NODE))
    print(name, "one port, node first:", same_port(kind, NODE, FIRST, SECOND))
    print(name, "closed port:", closed_at_peer(kind))
for case in bulk, fragments, reset, closed_at_allocation, stranger, same_echo_id, other_protocol:
    print(f"{case.__name__}:", case())
for flags in (), ("-s4000",), ("-t1",), ("-t2",):
    print("ping", *flags, ping(FIRST, *flags), ping(NODE, *flags))
