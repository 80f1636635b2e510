"""Consul's commands for the catalog, keys, services, events and locks."""

import json
import threading

from client import scenario


@scenario("consul")
def catalog_and_services(api):
    api.cli("services", "register", "-name=web", "-port=80", "-tag=a", "-meta=k=v", expect=("Registered service: web",))
    definition = api.file("db.hcl", 'service {\n name = "db"\n port = 5432\n check { ttl = "10m" }\n}')
    api.cli("services", "register", definition, name="file", expect=("Registered service: db",))
    api.cli("services", "register", name="no name")
    api.until("/v1/catalog/services", lambda services: {"db", "web"} <= set(services))
    api.cli("catalog", "datacenters", expect=("dc1",))
    api.cli("catalog", "nodes", expect=("n1", "127.0.0.1", "dc1"))
    api.cli("catalog", "nodes", "-detailed", "-near=_agent", name="detailed", expect=("lan=127.0.0.1",))
    api.cli("catalog", "nodes", "-service=web", name="service", expect=("n1",))
    api.cli("catalog", "nodes", "-filter=Node == nobody", name="filter", expect=("No nodes match",))
    api.cli("catalog", "services", expect=("consul\ndb\nweb\n",))
    api.cli("catalog", "services", "-tags", "-node=n1", name="node", expect=("consul", "web"))
    api.cli("catalog", "services", "-datacenter=nowhere", name="unknown datacenter", expect=("No path to datacenter",))
    api.cli("maint", "-enable", "-reason=upgrade", name="enable", expect=("Node maintenance is now enabled",))
    api.cli("maint", "-enable", "-service=web", name="service", expect=("Service maintenance is now enabled",))
    api.cli("maint", expect=("Reason: upgrade", "ID:     web"))
    api.cli("maint", "-disable", name="disable", expect=("Node maintenance is now disabled",))
    api.cli("maint", "-enable", "-service=nothing", name="unknown service")
    api.put("/v1/kv/dir/a", "1", record=False)
    api.cli("event", "-name=deploy", "payload", expect=("Event ID:",))
    api.cli("event", "-name=deploy", "-tag=a", name="tag without service")
    api.until("/v1/event/list", bool)
    for kind, arguments, phrase in (
        ("key", ["-key=dir/a"], '"MQ=="'),
        ("keyprefix", ["-prefix=dir/"], '"dir/a"'),
        ("services", [], '"web"'),
        ("nodes", [], '"n1"'),
        ("service", ["-service=db"], "5432"),
        ("checks", ["-state=critical"], "service:db"),
        ("event", ["-name=deploy"], '"deploy"'),
    ):
        api.cli("watch", f"-type={kind}", *arguments, name=kind, expect=(phrase,))
    threading.Timer(0.7, lambda: api.put("/v1/kv/dir/a", "2", record=False)).start()
    api.cli("watch", "-type=key", "-key=dir/a", "cat", name="handler", stop_after=1.5, expect=('"Mg=="',))
    api.cli("services", "deregister", "-id=web", expect=("Deregistered service: web",))
    api.cli("services", "deregister", definition, name="file", expect=("Deregistered service: db",))


@scenario("consul")
def keys_and_locks(api):
    api.cli("kv", "put", "dir/a", "1", expect=("Success! Data written to: dir/a",))
    api.cli("kv", "put", "-flags=7", "dir/b", "-", stdin="two", name="stdin", expect=("Success!",))
    api.cli("kv", "put", "-cas", "-modify-index=1", "dir/a", "2", name="stale", expect=("CAS failed",))
    api.cli("kv", "get", "dir/b", expect=("two",))
    api.cli("kv", "get", "-detailed", "dir/b", name="detailed", expect=("Flags            7", "Session          -"))
    api.cli("kv", "get", "-recurse", "dir", name="recurse", expect=("dir/a:1\ndir/b:two",))
    api.cli("kv", "get", "-keys", name="keys", expect=("dir/",))
    api.cli("kv", "get", "missing", expect=("No key exists",))
    exported = api.cli("kv", "export", "dir").stdout
    api.compare("kv export", json.loads(exported))
    api.cli("kv", "delete", "dir/a", expect=("Success! Deleted key: dir/a",))
    api.cli("kv", "delete", "-recurse", "dir", name="recurse", expect=("Success! Deleted keys with prefix: dir",))
    api.cli("kv", "import", "-", stdin=exported, expect=("Imported: dir/a", "Imported: dir/b"))
    session = api.put("/v1/session/create", record=False).json["ID"]
    api.cli("kv", "put", "-acquire", f"-session={session}", "held", name="acquire", expect=("Lock acquired",))
    api.cli("kv", "put", "-release", f"-session={session}", "held", name="release", expect=("Lock released",))
    api.cli("lock", "job", "echo holding", expect=("holding",))
    api.cli("lock", "-n=2", "pool", "echo one of two", name="semaphore", expect=("one of two",))
    api.cli("lock", "-child-exit-code", "job", "exit 3", name="failing child")
    api.put(f"/v1/kv/busy/.lock?acquire={session}&flags=3304740253564472344", record=False)
    api.cli("lock", "-timeout=200ms", "busy", "echo never", name="held", expect=("Shutdown triggered or timeout",))
    # `consul lock` destroys its session in the background and may exit first, so only its locks can be compared.
    for prefix in ("job", "pool", "busy"):
        entries = api.get(f"/v1/kv/{prefix}/?recurse", record=False)
        held = [entry["Key"] for entry in entries.json if entry.get("Session")] if entries.status == 200 else []
        api.compare(f"keys held below {prefix}", held)
    # Remote execution is off by default in Consul, and does not exist in meshctl.
    api.cli("exec", "-wait=200ms", "-wait-repl=10ms", "true", expect=("0 / 0 node(s) completed",))


@scenario("consul")
def service_mesh(api):
    entry = api.file("web.hcl", 'Kind = "service-defaults"\nName = "web"\nProtocol = "http"')
    api.cli("config", "write", entry)
    api.cli("config", "list", "-kind=service-defaults")
    api.cli("config", "read", "-kind=service-defaults", "-name=web")
    api.cli("config", "delete", "-kind=service-defaults", "-name=web")
    configuration = api.cli("connect", "ca", "get-config").stdout
    api.cli("connect", "ca", "set-config", f"-config-file={api.file('ca.json', configuration or '{}')}")
