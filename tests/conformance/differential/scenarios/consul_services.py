"""Services, checks and maintenance mode at Consul's agent."""

import threading
import time

from client import scenario
from scenarios.catalog_helpers import dns, dns_once_known, wrong_methods

REGISTER, CHECK = "/v1/agent/service/register", "/v1/agent/check/register"
FULL = {
    "ID": "web-1",
    "Name": "web",
    "Tags": ["v1", "a"],
    "Address": "192.0.2.1",
    "TaggedAddresses": {"wan": {"Address": "198.51.100.1", "Port": 8080}},
    "Meta": {"version": "1"},
    "Port": 80,
    "Weights": {"Passing": 5, "Warning": 0},
    "EnableTagOverride": True,
    "Check": {"TTL": "10m", "Notes": "n"},
}
HASHED = {"varying": ("ContentHash",)}


def in_catalog(api, name, condition=bool):
    api.until(f"/v1/health/service/{name}", condition)
    api.get(f"/v1/health/service/{name}")


@scenario("consul")
def services(api):
    api.get("/v1/agent/services", name="none")
    api.put(REGISTER, FULL)
    in_catalog(api, "web")
    api.get("/v1/catalog/service/web")
    for name, fields in {
        "bare": {},
        "own": {"Port": 80},
        "loopback": {"Address": "127.0.0.2", "Port": 80},
        "host": {"Address": "db.example", "Port": 80},
        "localhost": {"Address": "localhost", "Port": 80},
        "six": {"Address": "2001:db8::1", "Port": 80},
        "empty": {"Port": 80, "Tags": [], "Meta": {}, "Checks": [], "Check": {}},
        "native": {"Port": 80, "Connect": {"Native": True}},
        "proxy": {"Port": 81, "Kind": "connect-proxy", "Proxy": {"DestinationServiceName": "native"}},
        "snake": {"port": 80, "enable_tag_override": True, "check": {"ttl": "10m", "status": "passing"}},
    }.items():
        api.put(REGISTER, {"Name": name} | fields, name=name)
        api.get(f"/v1/agent/service/{name}", **HASHED)
        in_catalog(api, name)
    for name in ("own", "loopback", "host", "bare"):
        api.compare(f"DNS SRV of {name}", dns_once_known(f"{name}.service.consul", 33))
        api.compare(f"DNS A of {name}", dns(f"{name}.service.consul"))
    api.get("/v1/health/connect/native")
    api.put(REGISTER, {"Name": "slash", "ID": "a/b:c"}, name="ID with a slash")
    api.get("/v1/agent/service/a/b:c", **HASHED)
    api.get("/v1/agent/health/service/id/a/b:c")
    api.put("/v1/agent/service/deregister/a/b:c")
    api.get("/v1/agent/services")
    for expression in ("Port == 81", "v1 in Tags", "Meta.version == 1", 'Kind == "connect-proxy"'):
        api.get(f"/v1/agent/services?filter={expression}")
    api.get("/v1/agent/services?filter=(", text="")
    api.get("/v1/agent/service/nothing")
    api.get("/v1/agent/service/")

    overriding = {"Node": "n1", "Address": "127.0.0.1", "SkipNodeUpdate": True}
    service = {key: FULL[key] for key in FULL if key not in ("Name", "Check")} | {"Service": "web", "Tags": ["new"]}
    api.put("/v1/catalog/register", overriding | {"Service": service}, name="EnableTagOverride")
    api.get("/v1/catalog/service/web", name="overridden", view=lambda rows: rows[0]["ServiceTags"])

    content_hash = api.get("/v1/agent/service/own", record=False).headers["x-consul-contenthash"]
    threading.Timer(0.1, lambda: api.put(REGISTER, {"Name": "own", "Port": 82}, record=False)).start()
    api.get("/v1/agent/service/own?hash={hash}&wait=5s", hash=content_hash, **HASHED)
    api.get("/v1/agent/service/own?hash=other&wait=soon")

    for name, body in {
        "no name": {"Port": 80},
        "unspecified address": {"Name": "x", "Address": "0.0.0.0"},
        "zero weight": {"Name": "x", "Weights": {"Passing": 0, "Warning": 0}},
        "only a passing weight": {"Name": "x", "Weights": {"Passing": 3}},
        "reserved meta key": {"Name": "x", "Meta": {"consul-a": "b"}},
        "meta key with a dot": {"Name": "x", "Meta": {"a.b": "c"}},
        "name with a space": {"Name": "a b"},
        "check without an interval": {"Name": "x", "Check": {"HTTP": "http://127.0.0.1:1/"}},
        "check with a TTL and an interval": {
            "Name": "x",
            "Check": {"TCP": "127.0.0.1:1", "TTL": "1s", "Interval": "1s"},
        },
        "invalid status": {"Name": "x", "Check": {"TTL": "1s", "Status": "well"}},
        "script": {"Name": "x", "Check": {"Args": ["true"], "Interval": "1s"}},
        "proxy without destination": {"Name": "x", "Port": 1, "Kind": "connect-proxy"},
        "sidecar": {"Name": "x", "Port": 1, "Connect": {"SidecarService": {}}},
    }.items():
        api.put(REGISTER, body, name=name, text="Invalid check" if name.startswith("check with a") else None)
    api.put(REGISTER, {"Name": "x", "Check": {"TTL": "soon"}}, name="invalid TTL", text="invalid duration")
    for body in ("", "{", '{"Name": 1}', '{"Name": "x", "Prot": 1}'):
        api.put(REGISTER, body, name=f"body {body}", text="Request decode failed")

    api.put(REGISTER, FULL | {"Check": {"CheckID": "second", "TTL": "10m"}}, name="another check")
    api.get('/v1/agent/checks?filter=ServiceID == "web-1"', name="kept", view=sorted)
    api.put(f"{REGISTER}?replace-existing-checks=true", FULL)
    api.get('/v1/agent/checks?filter=ServiceID == "web-1"', name="replaced", view=sorted)
    for service_id in ("web-1", "web-1", ""):
        api.put(f"/v1/agent/service/deregister/{service_id}")
    in_catalog(api, "web", lambda rows: not rows)
    wrong_methods(api, "GET", REGISTER, "/v1/agent/service/deregister/own", "/v1/agent/service/maintenance/own")
    wrong_methods(api, "DELETE", "/v1/agent/services", "/v1/agent/service/own")


@scenario("consul")
def checks(api):
    def status(check):
        return api.get("/v1/agent/checks", record=False).json[check]["Status"]

    api.get("/v1/agent/checks", name="none")
    api.put(REGISTER, FULL, record=False)
    api.put(CHECK, {"Name": "disk", "TTL": "10m", "Notes": "n"})
    api.put(CHECK, {"ID": "a/b", "Name": "own", "TTL": "10m", "ServiceID": "web-1", "Status": "passing"})
    api.get("/v1/agent/checks")
    api.until("/v1/health/node/n1", lambda rows: len(rows) == 4)
    api.get("/v1/health/node/n1")
    api.get("/v1/agent/checks?filter=Status == passing")
    for verb in ("pass", "warn", "fail"):
        api.put(f"/v1/agent/check/{verb}/disk?note=because")
        api.get("/v1/agent/checks?filter=CheckID == disk", name=verb)
        api.put(f"/v1/agent/check/{verb}/a/b")
        api.put(f"/v1/agent/check/{verb}/nothing")
    api.put("/v1/agent/check/update/disk", {"Status": "passing", "Output": "fine"})
    api.get("/v1/agent/checks?filter=CheckID == disk", name="updated")
    api.put("/v1/agent/check/update/disk", {"Status": "well"}, name="invalid status")
    api.put("/v1/agent/check/update/disk", {}, name="no status")
    api.put("/v1/agent/check/update/disk", "{", name="invalid JSON", text="Request decode failed")
    api.put("/v1/agent/check/update/nothing", {"Status": "passing"})
    api.put("/v1/agent/check/update/disk", {"Status": "passing", "Output": "x" * 5000}, name="long output")
    api.get("/v1/agent/checks", name="long output", view=lambda checks: len(checks["disk"]["Output"]) < 4200)
    api.put("/v1/agent/check/pass/disk", record=False)

    for verb in ("pass", "warn", "fail"):
        api.put(f"/v1/agent/check/{verb}/a/b", record=False)
        api.put(f"/v1/agent/check/{verb}/service:web-1", record=False)
        for path in ("id/web-1", "name/web"):
            reply = api.get(f"/v1/agent/health/service/{path}", record=False)
            health = reply.json[0] if path.startswith("name") else reply.json
            checks = sorted((check["CheckID"], check["Status"], check["ServiceID"]) for check in health["Checks"])
            summary = health | {"Checks": checks, "Status": reply.status, "Reason": reply.headers["x-consul-reason"]}
            api.compare(f"GET /v1/agent/health/service/{path} ({verb})", summary)
        api.get("/v1/agent/health/service/id/web-1?format=text", name=verb)
        api.get("/v1/agent/health/service/name/web", name=f"{verb} as text", headers={"Accept": "text/plain"})
    for path in ("id/nothing", "name/nothing", "id/nothing?format=text", "name/nothing?format=text", "id/", "name/"):
        api.get(f"/v1/agent/health/service/{path}")

    probes = {
        "http": {"HTTP": "http://127.0.0.1:8500/v1/status/leader"},
        "tcp": {"TCP": "127.0.0.1:8500"},
        "alias": {"AliasService": "plain", "Interval": None},
    }
    api.put(REGISTER, {"Name": "plain", "Check": {"TTL": "10m", "Status": "passing"}}, record=False)
    far = {"Node": "far", "Address": "192.0.2.1", "Service": {"Service": "db"}}
    of_db = {"Name": "c", "ServiceID": "db"}
    api.put("/v1/catalog/register", far | {"Check": of_db | {"Status": "passing"}}, record=False)
    probes["remote"] = {"AliasNode": "far", "AliasService": "db", "Interval": None}
    for name, probe in probes.items():
        api.put(CHECK, {"Name": name, "ServiceID": "web-1", "Interval": "1s"} | probe, name=name)
    api.until("/v1/agent/checks", lambda checks: all(checks[name]["Status"] == "passing" for name in probes))
    api.get("/v1/agent/checks", name="probes", view=lambda checks: [checks[name]["Type"] for name in probes])
    api.put("/v1/catalog/register", far | {"Check": of_db | {"Status": "warning"}}, record=False)
    api.until("/v1/agent/checks", lambda checks: checks["remote"]["Status"] == "warning")
    api.put("/v1/agent/check/pass/http")
    api.put(CHECK, {"Name": "brief", "TTL": "1s", "Status": "passing"}, record=False)
    time.sleep(1.3)
    api.compare("an expired TTL", status("brief"))

    for name, body in {
        "no name": {"TTL": "1s"},
        "no interval": {"Name": "x", "TCP": "127.0.0.1:1"},
        "unknown service": {"Name": "x", "TTL": "1s", "ServiceID": "nothing"},
        "script": {"Name": "x", "Args": ["true"], "Interval": "1s"},
    }.items():
        api.put(CHECK, body, name=name)
    api.put(CHECK, {"Name": "x"}, name="no type", text="Invalid check")
    api.put(CHECK, {"Name": "x", "TTL": "1s", "Status": "well"}, name="invalid status", text="")
    for field in ("Interval", "Timeout", "DeregisterCriticalServiceAfter"):
        body = {"Name": "x", "TCP": "127.0.0.1:1", "Interval": "1s", field: "soon"}
        api.put(CHECK, body, name=f"invalid {field}", text="invalid duration")
    api.put(CHECK, "{", name="invalid JSON", text="Request decode failed")
    for check in ("disk", "disk", "a/b", ""):
        api.put(f"/v1/agent/check/deregister/{check}")
    wrong_methods(api, "GET", CHECK, *(f"/v1/agent/check/{verb}/x" for verb in ("pass", "update", "deregister")))
    wrong_methods(api, "PUT", "/v1/agent/checks", "/v1/agent/health/service/id/web-1")


@scenario("consul")
def maintenance(api):
    api.put(REGISTER, {"Name": "web", "Port": 80, "Tags": ["a"]}, record=False)
    for path in ("/v1/agent/service/maintenance/web", "/v1/agent/maintenance"):
        for query in ("", "?enable=maybe", "?enable=false"):
            api.put(path + query)
        for query in ("?enable=true", "?enable=true&reason=upgrade"):
            api.put(path + query)
            api.get("/v1/agent/checks", name=path + query)
            api.get("/v1/agent/health/service/name/web?format=text", name=path + query)
            in_catalog(api, "web", lambda rows: rows and len(rows[0]["Checks"]) == 2)
            api.put(f"{path}?enable=false", record=False)
            api.until("/v1/health/service/web?passing", bool)
    api.put("/v1/agent/service/maintenance/web?enable=true", record=False)
    api.get("/v1/agent/health/service/id/web")
    api.put("/v1/agent/service/maintenance/web?enable=false", record=False)
    api.put("/v1/agent/service/maintenance/nothing?enable=true")
    api.put("/v1/agent/service/maintenance/nothing?enable=false")
    api.put("/v1/agent/service/maintenance/?enable=true")
    api.put("/v1/agent/maintenance?enable=true", record=False)
    api.put("/v1/agent/check/deregister/_node_maintenance")
    api.get("/v1/agent/checks", name="the check of maintenance mode is deregistered")
    wrong_methods(api, "GET", "/v1/agent/maintenance")


@scenario("consul", compare=False)
def fields_of_later_versions(api):
    """Consul 1.7.3 does not know these."""
    locality = {"Region": "eu", "Zone": "eu-1"}
    ports = [{"Name": "http", "Port": 80, "Default": True}, {"Name": "admin", "Port": 81, "Default": False}]
    for name, fields in {
        "socket": {"SocketPath": "/run/a.sock"},
        "ports": {"Ports": ports, "Locality": locality},
    }.items():
        assert api.put(REGISTER, {"Name": name} | fields).status == 200
        node = {"Node": "far", "Address": "192.0.2.1", "Locality": locality}
        assert api.put("/v1/catalog/register", node | {"Service": {"Service": name} | fields}).status == 200
        entries = api.until(f"/v1/health/service/{name}", lambda entries: len(entries) == 2)
        for service in [api.get(f"/v1/agent/service/{name}").json, *(entry["Service"] for entry in entries)]:
            assert service == service | fields | {"Address": "", "Port": 0}, service
        assert entries[0]["Node"]["Locality"] == locality, entries
    assert set(dns_once_known("ports.service.consul", 33)["answers"]) == {"SRV 80"}
