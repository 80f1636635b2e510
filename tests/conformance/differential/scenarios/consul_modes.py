"""Consul's agent without root: several at one address, before they have servers, and across a restart."""

import socket
import struct

from client import scenario
from scenarios import unprivileged


def resolve(port, name):
    """The address in the last record of the answer to an A query, or None."""
    labels = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        udp.settimeout(2)
        udp.sendto(struct.pack("!6H", 1, 0, 1, 0, 0, 0) + labels + struct.pack("!BHH", 0, 1, 1), ("127.0.0.1", port))
        reply = udp.recv(512)
    return socket.inet_ntoa(reply[-4:]) if struct.unpack("!H", reply[6:8])[0] else None


@scenario("consul", compare=False)
def agents_without_root(api):
    joins = {"retry_join": ["127.0.0.1:8301"]}
    with unprivileged.agent(api, "a", 18500, {}) as first, unprivileged.agent(api, "b", 18510, joins) as second:
        nodes = first.api.get("/v1/catalog/nodes")
        assert nodes.status == 500 and nodes.text.startswith("No known Consul servers"), nodes.text
        service = {"Name": "web", "Address": "192.0.2.7", "Port": 80}
        assert first.api.put("/v1/agent/service/register", service).status == 200
        assert first.api.put("/v1/agent/join/127.0.0.1:8301").status == 200
        before = api.until("/v1/catalog/nodes", lambda nodes: len(nodes) == 3)
        for name in ("web.service.consul", "web.virtual.consul"):
            unprivileged.eventually(lambda name=name: resolve(18514, name) == "192.0.2.7")
        second.process.kill()
        second.process.wait()
        with unprivileged.agent(api, "b", 18510, {}) as restarted:
            after = restarted.api.until("/v1/catalog/nodes", bool)
            assert [node["ID"] for node in after] == [node["ID"] for node in before]
        first.stop()
