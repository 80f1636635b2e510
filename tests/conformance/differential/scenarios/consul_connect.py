"""What native services use of the mesh: roots, leaf certificates and `authorize`; and registrations with sidecars."""

import time

from client import Client, scenario
from scenarios.consul_acl import UNKNOWN, WITH_ROOT, start_as_root, token_with

ENABLED = "connect {\n  enabled = true\n}\n"
LEAF, AUTHORIZE = "/v1/agent/connect/ca/leaf/{service}", "/v1/agent/connect/authorize"
REGISTER = "/v1/agent/service/register"
#: Each program has a CA of its own.
OWN = {"values": False}


def client_of(target: str, source: str) -> dict:
    return {"Target": target, "ClientCertURI": f"spiffe://any.consul/ns/default/dc/dc1/svc/{source}"}


def wait_for_ca(api: Client) -> None:
    api.until("/v1/connect/ca/roots", lambda found: found["Roots"])


@scenario("consul", config=ENABLED)
def certificates(api: Client) -> None:
    wait_for_ca(api)
    roots = api.get("/v1/connect/ca/roots", **OWN).json
    api.get("/v1/agent/connect/ca/roots", **OWN)
    api.compare("the active root", [root["ID"] == roots["ActiveRootID"] for root in roots["Roots"] if root["Active"]])
    configuration = api.get("/v1/connect/ca/configuration", view=lambda found: found["Provider"]).json
    api.put("/v1/connect/ca/configuration", configuration, name="unchanged")
    api.put("/v1/connect/ca/configuration", {"Provider": "none"}, name="changed", text="")

    leaf = api.get(LEAF, service="web", **OWN).json
    api.compare("the leaf's name", leaf["ServiceURI"].replace(roots["TrustDomain"], "DOMAIN"))
    began = time.monotonic()
    again = api.get(LEAF + "?index={index}&wait=1s", service="web", index=leaf["ModifyIndex"], **OWN).json
    api.compare("a blocking query waits, and gets the same", [time.monotonic() - began >= 1, again == leaf])
    other = api.get(LEAF, service="db", record=False).json
    api.compare("each service has its own key", other["PrivateKeyPEM"] != leaf["PrivateKeyPEM"])


@scenario("consul", acl=True, config=ENABLED + WITH_ROOT)
def permissions(api: Client) -> None:
    start_as_root(api)
    wait_for_ca(api)
    api.post("/v1/connect/intentions", {"SourceName": "web", "DestinationName": "db", "Action": "allow"}, record=False)
    api.post("/v1/connect/intentions", {"SourceName": "*", "DestinationName": "db", "Action": "deny"}, record=False)
    writer = token_with(api, "writer", 'service "db" {\n  policy = "write"\n}\n')
    reader = token_with(api, "reader", 'service "db" {\n  policy = "read"\n}\n')
    verdict = {"view": lambda found: found["Authorized"]}
    for name, token in (("writer", writer), ("reader", reader), ("anonymous", ""), ("unknown", UNKNOWN)):
        denial = "ACL not found" if name == "unknown" else "Permission denied"
        api.get(LEAF, service="db", token=token, name=name, text=denial, **OWN)
        api.post(AUTHORIZE, client_of("db", "web"), token=token, name=name, text=denial, **verdict)
    api.get(LEAF, service="web", token=writer, name="another service", text="Permission denied")
    api.get("/v1/agent/connect/ca/roots", token="", **OWN)
    api.get("/v1/connect/ca/configuration", token=writer, text="Permission denied")
    api.post(AUTHORIZE, client_of("db", "shop"), name="denied by an intention", **verdict)
    api.post(AUTHORIZE, client_of("cache", "web"), name="denied by default", **verdict)
    api.post(AUTHORIZE, {}, name="no target")
    api.post(AUTHORIZE, {"Target": "db", "ClientCertURI": "mesh://agent/1"}, name="no service")
    api.post(AUTHORIZE, "{", name="invalid JSON", text="Request decode failed")
    proxy = {"Name": "db", "Kind": "connect-proxy", "Port": 1, "Proxy": {"DestinationServiceName": "web"}}
    api.put(REGISTER, proxy, token=writer, name="a proxy for another service", text="Permission denied")


@scenario("consul", config=ENABLED)
def sidecars(api: Client) -> None:
    upstreams = [{"DestinationName": "db", "LocalBindPort": 5432}]
    web = {"ID": "w1", "Name": "web", "Port": 80, "Tags": ["a"], "Meta": {"k": "v"}}
    api.put(REGISTER, web | {"Connect": {"SidecarService": {"Proxy": {"Upstreams": upstreams}}}})
    api.put(REGISTER, {"Name": "api", "Port": 81, "Connect": {"sidecar_service": {"check": {"TTL": "1h"}}}}, name="api")
    api.put(REGISTER, {"Name": "db", "Port": 82, "Connect": {"Native": True}}, name="native")
    api.get("/v1/agent/services")
    api.get("/v1/agent/checks", view=lambda checks: {key: [one["Name"], one["Type"]] for key, one in checks.items()})
    for service in ("web", "db"):
        api.until("/v1/catalog/connect/{service}", bool, service=service)
        api.get(
            f"/v1/catalog/connect/{service}",
            view=lambda found: [[one["ServiceID"], one["ServicePort"]] for one in found],
        )
    for name, sidecar, text in [
        ("with an id", {"ID": "x"}, "cannot specify an ID"),
        ("nested", {"Connect": {"SidecarService": {}}}, "cannot have a nested SidecarService"),
        ("invalid check", {"Check": {"TCP": "127.0.0.1:1"}}, "Interval must be > 0"),
    ]:
        api.put(REGISTER, {"Name": "x", "Port": 1, "Connect": {"SidecarService": sidecar}}, name=name, text=text)
    api.put("/v1/agent/service/deregister/x", record=False)
    api.put("/v1/agent/service/deregister/w1")
    api.get("/v1/agent/services", name="the sidecar goes with its service", view=sorted)
