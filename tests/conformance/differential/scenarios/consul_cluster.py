"""Consul's routes and commands about the agent and the cluster: members, status, operator, snapshots, coordinates."""

import http.client
import json
import socket
import stat

from client import scenario
from scenarios.more_agents import KEY, OTHER_KEY, agent, wait_for

ENCRYPT = f'encrypt = "{KEY}"'
COORDINATE = {"Vec": [0.1, 0, 0, 0, 0, 0, 0, 0], "Error": 1, "Adjustment": 0, "Height": 0.25}
MEMBER = ("Port", "Tags.build", "Tags.id", "Tags.port")


def names(members):
    return sorted([member["Name"], member["Tags"]["role"], member["Status"]] for member in members)


def wait_until_left(api, name):
    """Consul keeps listing a member that has left, and its catalog may take a minute to follow."""
    left = 3
    api.until("/v1/agent/members", lambda members: any(m["Name"] == name and m["Status"] == left for m in members))
    assert api.is_real or api.get(f"/v1/catalog/node/{name}", record=False).json is None


def described(reply):
    """The parts of `agent/self` that do not describe Consul's internals."""
    settings = ("NodeName", "Datacenter", "ServerMode", "HTTPPort", "HTTPSPort", "DNSPort", "HTTPAddrs", "DNSDomain")
    stats = {"consul": ("server", "leader", "acl"), "raft": ("state", "num_peers"), "serf_lan": ("members", "failed")}
    return reply | {
        "DebugConfig": {key: reply["DebugConfig"][key] for key in (*settings, "ACLsEnabled", "AdvertiseAddrLAN")},
        "Stats": {section: {key: reply["Stats"][section][key] for key in keys} for section, keys in stats.items()},
    }


@scenario("consul", config=ENCRYPT)
def agent_and_status(api):
    varying = ("Config.Version", *(f"Member.{field}" for field in MEMBER))
    own = api.get("/v1/agent/self", view=described, varying=varying).json
    members = api.get("/v1/agent/members", values=False).json
    api.compare("the agent is among its members", own["Member"] == members[0])
    api.get("/v1/agent/members", name="names", view=names)
    api.get("/v1/agent/members?wan=1", view=names)
    api.get("/v1/agent/members?segment=x")
    leader = api.get("/v1/status/leader").json
    api.compare("the leader is this member", leader == f"{own['Member']['Addr']}:{own['Member']['Tags']['port']}")
    api.get("/v1/status/peers")
    for path in ("leader", "peers"):
        api.get(f"/v1/status/{path}?dc=dc1")
        api.get(f"/v1/status/{path}?dc=unknown")
        api.put(f"/v1/status/{path}")
    host = ("Memory", "CPU", "Host", "Disk", "CollectionTime", "Errors")
    api.get("/v1/agent/host", view=lambda reply: [key for key in host if key in reply])
    api.get("/v1/agent/metrics", view=lambda reply: {key: type(value).__name__ for key, value in reply.items()})
    api.get("/v1/agent/monitor?loglevel=loud")
    api.put("/v1/agent/reload")
    api.get("/v1/agent/reload")

    api.cli("info", expect=("leader = true", "server = true", "state = Leader", "members = 1"))
    api.cli("members", expect=("n1", "alive", "server", "dc1"))
    api.cli("members", "-wan", "-detailed", expect=("n1.dc1", "role=consul"))
    api.cli("members", "-status", "failed", name="none")
    api.cli("reload", expect=("Configuration reload triggered",))
    api.cli("monitor", "-log-level", "loud", name="invalid level", expect=("Unknown log level",))

    connection = http.client.HTTPConnection("127.0.0.1", 8500, timeout=10)
    connection.request("GET", "/v1/agent/monitor?loglevel=debug")
    log = connection.getresponse()
    api.put("/v1/agent/reload", record=False)
    api.compare("log lines have a level", b"] " in log.readline())
    api.cli("monitor", "-log-level", "trace", "-log-json", stop_after=1)
    api.cli("debug", "-duration", "10s", "-interval", "5s", "-archive=false", "-output", "debug", expect=("Saved",))
    captured = {path.name for path in (api.directory / "debug").rglob("*")}
    api.compare("debug files", sorted(captured & {"agent.json", "host.json", "cluster.json", "metrics.json"}))


@scenario("consul", config=ENCRYPT)
def operator(api):
    api.get("/v1/operator/raft/configuration", varying=("Index", "ID"))
    api.get("/v1/operator/raft/configuration?stale", values=False)
    api.get("/v1/operator/raft/configuration?dc=unknown")
    for query in ("", "?id=x", "?address=127.0.0.9:1", "?id=x&address=127.0.0.9:1"):
        api.delete(f"/v1/operator/raft/peer{query}")
    api.get("/v1/operator/raft/peer")

    path = "/v1/operator/autopilot/configuration"
    api.get(path, values=False)
    settings = {"CleanupDeadServers": False, "LastContactThreshold": "1.5s", "MaxTrailingLogs": 100, "MinQuorum": 0}
    settings["ServerStabilizationTime"] = "1m0s"
    api.put(path, settings)
    index = api.get(path, name="changed").json["ModifyIndex"]
    api.put(path + "?cas={index}", settings, index=index + 100, name="stale")
    api.put(path + "?cas={index}", settings, index=index)
    api.put(path + "?cas=x", settings, text="Error parsing cas value")
    api.put(path, "x", name="no JSON", text="Error parsing autopilot config")
    api.put(path, settings | {"LastContactThreshold": "soon"}, name="invalid duration", text="")
    api.delete(path)
    api.until("/v1/operator/autopilot/health", lambda health: health["Healthy"])
    api.get("/v1/operator/autopilot/health", values=False)

    api.get("/v1/operator/keyring", maps=("*.Keys",))
    api.get("/v1/operator/keyring?local-only=true", maps=("*.Keys",))
    api.get("/v1/operator/keyring?relay-factor=9")
    api.get("/v1/operator/keyring?local-only=x", text="Error parsing local-only")
    for method in ("POST", "PUT", "DELETE"):
        api.request(method, "/v1/operator/keyring", {"Key": OTHER_KEY})
    for path in ("area", "segment", "license"):
        api.get(f"/v1/operator/{path}", text="")

    api.cli("operator", "raft", "list-peers", expect=("n1", "leader", "true"))
    api.cli("operator", "raft", "remove-peer", "-address", "127.0.0.9:1", expect=("was not found",))
    api.cli("operator", "autopilot", "set-config", "-max-trailing-logs", "77", expect=("Configuration updated",))
    api.cli("operator", "autopilot", "get-config", expect=("MaxTrailingLogs = 77", "LastContactThreshold = 1.5s"))
    api.cli("keygen", expect=("=",))
    api.cli("keyring", "-list", expect=("dc1 (LAN)", "[1/1]"))
    api.cli("keyring", "-install", KEY, name="install")

    api.put("/v1/kv/kept", "1", record=False)
    saved = api.get("/v1/snapshot", text="").raw
    api.get("/v1/snapshot?dc=unknown")
    api.post("/v1/snapshot")
    api.cli("snapshot", "save", "saved.snap", expect=("Saved and verified",))
    api.cli("snapshot", "inspect", "saved.snap", expect=("Index", "Term", "Size"))
    for restore in (lambda: api.put("/v1/snapshot", saved), lambda: api.cli("snapshot", "restore", "saved.snap")):
        api.delete("/v1/kv/kept", record=False)
        api.put("/v1/kv/later", "2", record=False)
        restore()
        api.get("/v1/kv/?keys", name="restored")
    for name, body in (("empty", b""), ("no archive", b"x"), ("truncated", saved[: len(saved) // 2])):
        api.put("/v1/snapshot", body, name=name, text="")
    api.get("/v1/kv/?keys", name="after failed restores")


@scenario("consul")
def coordinates(api):
    api.get("/v1/operator/keyring", text="Keyring is empty")
    api.put("/v1/catalog/register", {"Node": "far", "Address": "192.0.2.1"}, record=False)
    for node in ("far", "n1", "unknown"):
        api.put("/v1/coordinate/update", {"Node": node, "Coord": COORDINATE}, name=node)
    api.put("/v1/coordinate/update", {"Node": "far", "Coord": {"Vec": [1]}}, name="dimensions")
    api.put("/v1/coordinate/update", "x", name="no JSON", text="Request decode failed")
    api.until("/v1/coordinate/nodes", lambda nodes: len(nodes) == 2)
    api.get("/v1/coordinate/nodes", values=False)
    api.get("/v1/coordinate/nodes?segment=x")
    api.get("/v1/coordinate/nodes?dc=unknown")
    api.get("/v1/coordinate/node/far")
    api.get("/v1/coordinate/node/unknown", text="")
    api.get("/v1/coordinate/datacenters", varying=("Coord",))
    api.cli("rtt", "far", expect=("Estimated far <-> n1 rtt",))
    api.cli("rtt", "-wan", "n1.dc1", expect=("using WAN coordinates",))
    api.cli("rtt", "unknown", expect=("Could not find a coordinate",))


@scenario("consul", config=ENCRYPT)
def joining_and_leaving(api):
    api.put("/v1/agent/join/127.0.0.1:1", text="Failed to join 127.0.0.1")
    api.put("/v1/agent/join/127.0.0.1", name="itself")
    api.put("/v1/agent/join/127.0.0.1:1?wan=1", text="")
    api.get("/v1/agent/join/127.0.0.1")
    api.get("/v1/agent/leave")
    api.put("/v1/agent/force-leave/unknown")
    api.cli("join", "127.0.0.1:1", expect=("Failed to join any nodes",))
    api.cli("force-leave", "unknown", expect=("No node found",))

    with agent(api, "stranger", 9000, {"encrypt": OTHER_KEY}) as stranger:
        stranger.api.put("/v1/agent/join/127.0.0.1:8301", name="another key", text="Failed to join")

    with agent(api, "s2", 9010, {"encrypt": KEY, "server": True}) as server:
        server.api.get("/v1/status/leader", name="a server without a cluster")
        server.api.get("/v1/agent/members", name="a server without a cluster", view=names)
        api.put("/v1/agent/join/{serf}", serf=server.serf)
        wait_for(server.api, "/v1/status/peers", lambda peers: len(peers) == 2)
        wait_for(server.api, "/v1/coordinate/nodes", lambda _: True)

        with agent(api, "c1", 9020, {"encrypt": KEY}) as client, agent(api, "c2", 9030, {"encrypt": KEY}) as other:
            client.api.get("/v1/status/leader", name="a client without servers")
            client.api.put("/v1/agent/join/{serf}", serf=server.serf, name="a client")
            api.cli("join", f"-http-addr={other.http}", "127.0.0.1:8301", expect=("Successfully joined",))
            api.until("/v1/catalog/nodes", lambda nodes: len(nodes) == 4)
            client.api.until("/v1/agent/members", lambda members: len(members) == 4)
            client.api.get("/v1/agent/members", name="four", view=names)

            api.cli("leave", f"-http-addr={client.http}", expect=("Graceful leave complete",))
            api.compare("a client exits after leaving", client.process.wait(10))
            wait_until_left(api, "c1")
            other.process.kill()
            api.until("/v1/health/node/c2", lambda checks: checks[0]["Status"] == "critical", seconds=60)
            api.cli("force-leave", "c2", name="failed")
            wait_until_left(api, "c2")

        server.api.put("/v1/agent/leave")
        api.compare("a server exits after leaving", server.process.wait(15))
        api.until("/v1/status/peers", lambda peers: len(peers) == 1)


@scenario("consul", acl=True)
def permissions(api):
    management = api.put("/v1/acl/bootstrap", record=False).json["SecretID"]

    def token(rules):
        name = f"p{len(rules)}"
        api.put("/v1/acl/policy", {"Name": name, "Rules": rules}, token=management, record=False)
        created = api.put("/v1/acl/token", {"Policies": [{"Name": name}]}, token=management, record=False)
        return created.json["SecretID"]

    tokens = {"anonymous": "", "operator": token('operator = "read"')}
    tokens["agent"] = token('agent_prefix "" { policy = "read" }')
    reads = ["agent/self", "agent/host", "agent/members", "status/leader", "snapshot", "coordinate/nodes"]
    reads += ["operator/raft/configuration", "operator/autopilot/configuration"]
    writes = ["agent/reload", "agent/leave", "agent/join/127.0.0.1:1", "agent/force-leave/x", "snapshot"]
    for name, secret in tokens.items():
        statuses = {f"GET {path}": api.get(f"/v1/{path}", token=secret, record=False).status for path in reads}
        statuses |= {f"PUT {path}": api.put(f"/v1/{path}", token=secret, record=False).status for path in writes}
        api.compare(f"statuses for the {name} token", statuses)


@scenario("consul")
def unix_socket_and_headers(api):
    path = api.directory / "consul.sock"
    settings = {"addresses": {"http": f"127.0.0.1 unix://{path}"}, "unix_sockets": {"mode": "0660", "group": "65534"}}
    settings["http_config"] = {"response_headers": {"Access-Control-Allow-Origin": "*"}}
    with agent(api, "c1", 9000, settings | {"retry_join": ["127.0.0.1"]}) as client:
        api.compare("the socket's mode and group", [stat.S_IMODE(path.stat().st_mode), path.stat().st_gid])
        connection = http.client.HTTPConnection("consul.example")
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.connect(str(path))
        connection.request("GET", "/v1/agent/self")
        api.compare("the name through the socket", json.load(connection.getresponse())["Config"]["NodeName"])
        reply = client.api.get("/v1/agent/self", headers={"Origin": "https://ui.example"}, record=False)
        api.compare("a request of a web page", [reply.status, reply.headers.get("access-control-allow-origin")])
        api.cli("members", f"-http-addr=unix://{path}", expect=("c1",))
