"""Consul's catalog, health and summaries, with registrations through the catalog."""

import contextlib
import signal
import subprocess
import time

from client import scenario
from scenarios.catalog_helpers import (
    ANY_TEXT,
    check_blocking,
    check_read_options,
    dns,
    dns_once_known,
    transaction,
    wrong_methods,
)

REGISTER, DEREGISTER = "/v1/catalog/register", "/v1/catalog/deregister"
NODE_ID = "40e4a748-2192-161a-0510-9bf59fe950b5"
#: The `consul` service has the versions and the port of each program.
OF_SERVERS = {"varying": ("ServiceMeta", "Meta", "Port", "ServicePort")}
FULL = {
    "ID": NODE_ID,
    "Node": "db1",
    "Address": "192.0.2.1",
    "TaggedAddresses": {"wan": "198.51.100.1"},
    "NodeMeta": {"rack": "a"},
    "Service": {
        "ID": "db-1",
        "Service": "db",
        "Tags": ["primary", "v1"],
        "Address": "192.0.2.11",
        "TaggedAddresses": {"wan": {"Address": "198.51.100.11", "Port": 15432}},
        "Meta": {"version": "16"},
        "Port": 5432,
        "Weights": {"Passing": 10, "Warning": 2},
        "EnableTagOverride": True,
    },
    "Checks": [
        {"CheckID": "up", "Name": "Up", "Status": "passing", "Notes": "n", "Output": "o", "ServiceID": "db-1"},
        {"Name": "disk", "Status": "warning", "Definition": {"TCP": "192.0.2.1:22", "Interval": "5s", "Timeout": "1s"}},
    ],
}
BARE = {"Node": "db2", "Address": "192.0.2.2", "Service": {"Service": "db", "Port": 5433}}


def register(api, body):
    return api.put(REGISTER, body, record=False)


def sorted_tags(services):
    return {name: sorted(tags) for name, tags in services.items()}


def with_empty_tags(value):
    """The routes of Consul's web interface have `null` or `[]` for no tags, depending on how they were stored."""
    if isinstance(value, list):
        return [with_empty_tags(item) for item in value]
    if isinstance(value, dict):
        return {
            key: sorted(item or []) if key in ("Tags", "ServiceTags") else with_empty_tags(item)
            for key, item in value.items()
        }
    return value


@scenario("consul")
def reads(api):
    api.get("/v1/catalog/datacenters")
    api.get("/v1/catalog/nodes", name="new agent")
    api.get("/v1/catalog/services", name="new agent")
    for path in ("catalog/service/consul", "health/service/consul", "catalog/node/n1", "catalog/node-services/n1"):
        api.get(f"/v1/{path}", **OF_SERVERS)
    api.get("/v1/health/node/n1")
    api.compare("DNS consul.service", dns_once_known("consul.service.consul"))
    api.compare("DNS consul.service.dc1", dns("consul.service.dc1.consul"))
    api.compare("DNS nomad.service", dns("nomad.service.consul"))
    api.put(REGISTER, FULL)
    api.put(REGISTER, BARE)
    for query in ("", "?node-meta=rack:a", "?node-meta=rack:b", "?node-meta=rack", "?node-meta=rack:a&node-meta=x:y"):
        api.get(f"/v1/catalog/nodes{query}")
        api.get(f"/v1/catalog/services{query}", view=sorted_tags)
        for path in ("catalog/service/db", "health/service/db", "health/checks/db", "health/state/any"):
            api.get(f"/v1/{path}{query}")
    for query in ("tag=v1", "tag=V1", "tag=v1&tag=primary", "tag=v1&tag=none", "near=_agent", "near=nobody"):
        api.get(f"/v1/catalog/service/db?{query}")
        api.get(f"/v1/health/service/db?{query}")
    for query in ("passing", "passing=true", "passing=false", "passing=maybe", "cached"):
        api.get(f"/v1/health/service/db?{query}", text="passing" if "maybe" in query else None)
    for name in ("db1", "DB1", "db2", "nobody", ""):
        for path in ("catalog/node", "catalog/node-services", "health/node"):
            api.get(f"/v1/{path}/{name}")
        api.get(f"/v1/internal/ui/node/{name}", view=with_empty_tags)
    for node_id in (NODE_ID, NODE_ID[:8]):
        api.get(f"/v1/catalog/node/{node_id}")
        api.get(f"/v1/catalog/node-services/{node_id}")
    for name in ("DB", "nothing", ""):
        for path in ("catalog/service", "catalog/connect", "health/service", "health/connect", "health/checks"):
            api.get(f"/v1/{path}/{name}")
    for state in ("passing", "warning", "critical", "unknown", "maintenance", "bogus", ""):
        api.get(f"/v1/health/state/{state}")
    api.get("/v1/internal/ui/nodes", view=with_empty_tags, **OF_SERVERS)
    api.get("/v1/internal/ui/services", view=with_empty_tags)
    for path, expression in (
        ("catalog/nodes", "Meta.rack == a"),
        ("catalog/service/db", "v1 in ServiceTags"),
        ("catalog/service/db", "ServiceMeta.version != 16"),
        ("catalog/node/db1", "Port == 5432"),
        ("catalog/node/db1", "Port == 1"),
        ("catalog/node-services/db1", "primary in Tags"),
        ("catalog/node-services/db1", "Service == web"),
        ("health/service/db", "Service.Meta.version == 16"),
        ("health/service/db", "Checks.Status == warning"),
        ("health/service/db", "Service.Meta is empty"),
        ("health/checks/db", "Status == passing"),
        ("health/node/db1", 'ServiceID == ""'),
        ("health/state/any", "Node == db1"),
        ("internal/ui/nodes", "Node == db2"),
        ("internal/ui/services", "Service.Port == 5433"),
    ):
        api.get(f"/v1/{path}?filter={expression}", view=with_empty_tags if "/ui/" in path else None)
    for path in ("catalog/nodes", "catalog/node/db1", "catalog/service/db", "health/service/db", "health/state/any"):
        api.get(f"/v1/{path}?filter=Nothing == 1", text="Selector")
        api.get(f"/v1/{path}?filter=(", text="Failed to create boolean expression evaluator")
    for path in (
        *("catalog/nodes", "catalog/services", "catalog/service/db", "catalog/node/db1", "catalog/node-services/db1"),
        *("health/service/db", "health/checks/db", "health/node/db1", "health/state/any", "internal/ui/services"),
    ):
        check_read_options(api, f"/v1/{path}")
        wrong_methods(api, "DELETE", f"/v1/{path}")
    wrong_methods(api, "GET", REGISTER, DEREGISTER)
    wrong_methods(api, "PUT", "/v1/catalog/datacenters", "/v1/internal/ui/nodes")
    api.get("/v1/catalog/nothing", **ANY_TEXT)
    api.get("/v1/health/nothing", **ANY_TEXT)


@scenario("consul")
def blocking_queries(api):
    register(api, FULL)
    paths = ("catalog/services", "catalog/service/db", "catalog/node/db1", "catalog/node-services/db1")
    for number, path in enumerate((*paths, "health/service/db")):
        changed = FULL | {"Service": FULL["Service"] | {"Tags": [str(number)]}}
        check_blocking(api, f"/v1/{path}", lambda body=changed: register(api, body))
    for number, path in enumerate(("health/checks/db", "health/node/db1", "health/state/any", "health/service/db")):
        changed = {"Node": "db1", "SkipNodeUpdate": True, "Address": "192.0.2.1"}
        changed |= {"Check": FULL["Checks"][0] | {"Output": str(number)}}
        check_blocking(api, f"/v1/{path}", lambda body=changed: register(api, body))
    check_blocking(api, "/v1/catalog/nodes", lambda: register(api, BARE))
    check_blocking(api, "/v1/catalog/service/db", lambda: register(api, BARE | {"NodeMeta": {"a": "b"}}))
    check_blocking(api, "/v1/health/service/new", lambda: register(api, BARE | {"Service": {"Service": "new"}}))


@scenario("consul")
def registrations(api):
    for name, node, service in (
        ("loopback", "127.0.0.1", {"Address": "127.0.0.2", "Port": 80}),
        ("host", "192.0.2.3", {"Address": "db.example", "Port": 80}),
        ("inherited", "db.example", {"Port": 80}),
        ("portless", "192.0.2.4", {}),
        ("six", "2001:db8::1", {"Port": 80}),
        ("empty", "192.0.2.5", {"Port": 80, "Tags": [], "Meta": {}, "TaggedAddresses": {}, "Weights": None}),
        ("native", "192.0.2.6", {"Port": 80, "Connect": {"Native": True}}),
        ("proxy", "192.0.2.7", {"Port": 80, "Kind": "connect-proxy", "Proxy": {"DestinationServiceName": "native"}}),
    ):
        api.put(REGISTER, {"Node": name, "Address": node, "Service": service | {"Service": name}}, name=name)
        api.get(f"/v1/catalog/service/{name}")
        api.get(f"/v1/health/service/{name}")
        api.compare(f"DNS SRV of {name}", dns_once_known(f"{name}.service.consul", 33))
        api.compare(f"DNS A of {name}", dns(f"{name}.service.consul"))
    api.get("/v1/catalog/connect/native")
    api.get("/v1/health/connect/native")

    api.put(REGISTER, {"Node": "portless", "Address": "192.0.2.44"}, name="new address")
    api.get("/v1/catalog/service/portless", name="new address")
    skipping = {"Node": "skip", "Address": "192.0.2.8", "SkipNodeUpdate": True, "NodeMeta": {"a": "1"}}
    api.put(REGISTER, skipping, name="SkipNodeUpdate of a new node")
    api.put(REGISTER, skipping | {"Address": "192.0.2.9", "NodeMeta": {"a": "2"}}, name="SkipNodeUpdate")
    api.put(REGISTER, {"Node": "bare", "SkipNodeUpdate": True}, name="SkipNodeUpdate without an address")
    api.get("/v1/catalog/node/skip")
    api.get("/v1/catalog/node/bare")
    api.put(REGISTER, {"ID": NODE_ID, "Node": "old", "Address": "192.0.2.10"}, name="ID")
    api.put(REGISTER, {"ID": NODE_ID, "Node": "new", "Address": "192.0.2.10"}, name="renamed")
    api.get("/v1/catalog/node/old")
    api.get("/v1/catalog/node/new")

    of_agent = {"Node": "n1", "Address": "127.0.0.1", "SkipNodeUpdate": True}
    added = {"Service": {"Service": "added", "Port": 81}, "Check": {"Name": "c", "ServiceID": "added"}}
    api.put(REGISTER, of_agent | added, name="node with an agent")
    api.get("/v1/health/service/added")
    api.get("/v1/catalog/nodes", view=lambda nodes: [node["Node"] for node in nodes])
    api.put(DEREGISTER, {"Node": "n1", "ServiceID": "added"}, name="node with an agent")
    api.get("/v1/health/service/added")

    node = {"Node": "x", "Address": "192.0.2.20"}
    for name, (body, text) in {
        "invalid ID": (node | {"ID": "nonsense"}, "Bad node ID"),
        "unknown service": (node | {"Check": {"Name": "c", "ServiceID": "nothing"}}, "Missing service registration"),
        "check without a name": (node | {"Check": {"Status": "passing"}}, ""),
    }.items():
        api.put(REGISTER, body, name=name, text=text)
    for name, body in {
        "no node": {"Address": "192.0.2.20"},
        "no address": {"Node": "x"},
        "unknown datacenter": node | {"Datacenter": "nowhere"},
        "no service name": node | {"Service": {"ID": "a"}},
        "unspecified address": node | {"Service": {"Service": "a", "Address": "0.0.0.0"}},
        "proxy without destination": node | {"Service": {"Service": "a", "Port": 1, "Kind": "connect-proxy"}},
        "check of another node": node | {"Check": {"Name": "c", "Node": "y"}},
        "invalid status": node | {"Check": {"Name": "c", "Status": "well"}},
    }.items():
        api.put(REGISTER, body, name=name)
    api.put(REGISTER, node | {"Check": {"Name": "d", "Definition": {"Interval": "soon"}}}, text="invalid duration")
    for body in ("", "{", "[]", '{"Node": 1}'):
        api.put(REGISTER, body, name=f"body {body}", text="Request decode failed")
        api.put(DEREGISTER, body, name=f"body {body}", text="Request decode failed")

    register(api, FULL)
    for body in ({"CheckID": "disk"}, {"CheckID": "none"}, {"ServiceID": "none"}, {"ServiceID": "db-1"}, {}):
        api.put(DEREGISTER, {"Node": "db1"} | body, name=str(body))
        api.get("/v1/health/node/db1", name=f"without {body}")
        api.get("/v1/catalog/node/db1", name=f"without {body}")
    api.put(DEREGISTER, {"Node": "nobody"}, name="unknown node")
    api.put(DEREGISTER, {}, name="no node")
    api.put(DEREGISTER, {"Node": "new", "Datacenter": "nowhere"}, name="unknown datacenter")


@scenario("consul")
def transactions(api):
    def run(name, kind, verb, body, **rest):
        operation = {kind: {"Verb": verb, kind: body} | rest}
        return transaction(api, f"{kind} {verb}: {name}", [operation], exact=name != "unknown node")

    records = {
        "Node": ({"ID": NODE_ID, "Node": "t1", "Address": "192.0.2.1", "Meta": {"a": "b"}}, {}),
        "Service": ({"ID": "s1", "Service": "s", "Address": "db.example", "Tags": ["a"]}, {"Node": "t1"}),
        "Check": ({"Node": "t1", "CheckID": "c1", "Name": "c", "Status": "passing", "ServiceID": "s1"}, {}),
    }
    for kind, (body, rest) in records.items():
        run("missing", kind, "get", body, **rest)
        run("new", kind, "set", body, **rest)
        index = run("present", kind, "get", body, **rest)["Results"][0][kind]["ModifyIndex"]
        run("stale", kind, "cas", body | {"ModifyIndex": 1}, **rest)
        run("current", kind, "cas", body | {"ModifyIndex": index}, **rest)
        run("stale", kind, "delete-cas", body | {"ModifyIndex": 1}, **rest)
        run("unknown verb", kind, "lock", body, **rest)
    run("by ID", "Node", "get", {"ID": NODE_ID})
    run("of an agent", "Node", "get", {"Node": "n1"})
    run("of an agent", "Check", "get", {"Node": "n1", "CheckID": "serfHealth"})
    run("of an agent", "Service", "set", {"Service": "added", "Port": 80, "Tags": ["a"]}, Node="n1")
    run("unknown node", "Service", "set", {"Service": "s"}, Node="nobody")
    run("unknown node", "Check", "set", {"Node": "nobody", "CheckID": "c"})
    for kind, (body, rest) in reversed(records.items()):
        run("present", kind, "delete", body, **rest)
        run("missing", kind, "delete", body, **rest)
    together = [{kind: {"Verb": "set", kind: body} | rest} for kind, (body, rest) in records.items()]
    api.put("/v1/txn", [*together, {"KV": {"Verb": "get", "Key": "missing"}}], name="rolled back")
    api.get("/v1/catalog/node/t1", name="rolled back")
    api.put("/v1/txn", together, name="together")
    api.get("/v1/health/service/s")


@scenario("consul", config='datacenter = "east"\nnode_meta { rack = "r1" }\nnode_id = "' + NODE_ID + '"')
def node_settings(api):
    api.get("/v1/catalog/datacenters")
    api.compare("the node's ID", api.get("/v1/catalog/nodes?dc=east").json[0]["ID"] == NODE_ID)
    api.get("/v1/catalog/nodes?node-meta=rack:r1")
    api.get("/v1/catalog/nodes?dc=dc1")
    api.get(f"/v1/catalog/node/{NODE_ID}", view=lambda reply: reply["Node"])
    api.put("/v1/kv/a?dc=east", "1")
    api.put(REGISTER, BARE)
    api.get("/v1/catalog/service/db?dc=east")
    for name in ("db.service.east", "consul.service.east", "n1.node.east"):
        api.compare(f"DNS {name}", dns_once_known(f"{name}.consul"))


@scenario("consul", config='datacenter = "east"\nnode_meta { rack = "r1" }', compare=False)
def beside_nomad(api):
    """The node has another datacenter for jobs, and Nomad's server and client are services."""
    config = api.file("nomad.hcl", 'datacenter = "racks"\ndisable_update_check = true')
    command = [api.directory / "links/nomad", "agent", "-dev", "-config", config]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as nomad:
        try:
            services = once_served(api, "/v1/catalog/services", lambda names: {"nomad", "nomad-client"} <= set(names))
            assert sorted_tags(services) == {"consul": [], "nomad": ["http", "rpc", "serf"], "nomad-client": ["http"]}
            assert api.get("/v1/catalog/datacenters").json == ["east"]
            for query in ("dc=east", "dc=racks", "node-meta=rack:r1", "dc=east&stale", "dc=racks&stale"):
                (entry,) = api.get(f"/v1/health/service/nomad?tag=http&{query}").json
                assert (entry["Node"]["Datacenter"], entry["Service"]["Port"]) == ("east", 4646), entry
            assert dns_once_known("http.nomad.service.east.consul", 33)["answers"] == ["SRV 4646"]
            assert dns_once_known("consul.service.east.consul")["answers"]
        finally:
            nomad.send_signal(signal.SIGINT)


def once_served(api, path, condition):
    """Consul's port is closed for a moment while the node moves to Nomad's process."""
    for _ in range(50):
        with contextlib.suppress(OSError):
            return api.until(path, condition)
        time.sleep(0.1)
    raise TimeoutError(f"nothing serves {path}")
