"""Config entries and discovery chains, for the kinds that Consul 1.7 has."""

import json

from client import Client, scenario
from scenarios.consul_acl import WITH_ROOT, start_as_root, token_with

CONFIG = "/v1/config"
#: Names in the trust domain, and a hash whose algorithm is Consul's own. In Consul 1.7, IDs have no partition yet.
CHAIN = {
    "varying": ("Chain.Targets.*.SNI", "Chain.Targets.*.Name", "Chain.CustomizationHash"),
    "view": lambda reply: json.loads(json.dumps(reply).replace(".default.default", ".default")),
}

ROUTER = """
kind = "service-router"
name = "shop"
routes = [
  {
    match { http { path_prefix = "/admin/" } }
    destination {
      service         = "admin"
      prefix_rewrite  = "/"
      request_timeout = "90s"
    }
  },
]
"""


def entry(kind: str, name: str, **fields: object) -> dict:
    return {"Kind": kind, "Name": name} | fields


def write(api: Client, body: dict, **options: object) -> None:
    api.put(CONFIG, body, **({"name": f"{body['Kind']} {body['Name']}"} | options))


@scenario("consul")
def entries_and_chains(api: Client) -> None:
    api.get("/v1/discovery-chain/web", name="no entries", **CHAIN)
    api.get(f"{CONFIG}/service-defaults", name="empty")
    api.get(f"{CONFIG}/service-defaults/web", name="missing")
    api.get(f"{CONFIG}/unknown", text="invalid config entry kind")
    api.get("/v1/discovery-chain/", text="Missing chain name")
    api.delete(f"{CONFIG}/service-defaults/web", name="missing")
    write(api, entry("service-router", "web"), name="tcp", text='uses a protocol "tcp"')
    all_entries = graph()
    for one in all_entries:
        write(api, one)
    for one in all_entries:
        api.get(f"{CONFIG}/{one['Kind']}/{one['Name']}")
    for kind in sorted({one["Kind"] for one in all_entries}):
        api.get(f"{CONFIG}/{kind}")
    for target in ("web", "api", "old", "old?compile-dc=dc2"):
        api.get(f"/v1/discovery-chain/{target}", **CHAIN)
    api.post("/v1/discovery-chain/web", {"OverrideProtocol": "tcp", "OverrideConnectTimeout": "7s"}, **CHAIN)
    refusals(api)
    check_and_set(api)
    commands(api)


def graph() -> list[dict]:
    subsets = {"v1": {"Filter": "Service.Meta.version == 1"}, "v2": {"OnlyPassing": True}}
    failover = {"v1": {"Service": "api", "Datacenters": ["dc2", "dc3"]}, "*": {"ServiceSubset": "v2"}}
    thirds = [{"Weight": 33.333, "ServiceSubset": "v1"}, {"Weight": 66.667, "Service": "api"}]
    match = {
        "PathPrefix": "/a",
        "Methods": ["get"],
        "Header": [{"Name": "X-Debug", "Present": True, "Invert": True}],
        "QueryParam": [{"Name": "v", "Regex": "[12]"}],
    }
    destination = {"Service": "old", "RequestTimeout": "1500ms", "NumRetries": 2, "RetryOnStatusCodes": [503]}
    routes = [
        {"Match": {"HTTP": match}, "Destination": destination},
        {"Match": {"HTTP": {"PathExact": "/x"}}},
        {"Destination": {"ServiceSubset": "v2"}},
    ]
    return [
        entry("proxy-defaults", "global", Config={"protocol": "http", "envoy_stats_tags": ["a=b"]}),
        entry("service-defaults", "web", Protocol="HTTP", Expose={"Checks": True}),
        entry("service-defaults", "unset"),
        entry("service-resolver", "web", DefaultSubset="v1", ConnectTimeout="90s", Subsets=subsets, Failover=failover),
        entry("service-resolver", "old", Redirect={"Service": "web"}),
        entry("service-splitter", "api", Splits=[{"Weight": 50}, {"Weight": 50, "Service": "next"}]),
        entry("service-splitter", "web", Splits=[*thirds, {"Weight": 0, "Service": "old"}]),
        entry("service-router", "web", Routes=routes),
    ]


def refusals(api: Client) -> None:
    def router(**route: object) -> dict:
        return entry("service-router", "x", Routes=[route])

    def splitter(name: str, **split: object) -> dict:
        return entry("service-splitter", name, Splits=[{"Weight": 100} | split])

    for name, wrong, text in [
        ("kind", entry("unknown", "x"), "invalid config entry kind"),
        ("no name", entry("service-router", ""), "is required"),
        ("unknown key", entry("service-defaults", "x", Protocl="http"), "invalid config key"),
        ("two paths", router(Match={"HTTP": {"PathExact": "/", "PathPrefix": "/"}}), "at most one of"),
        ("relative path", router(Match={"HTTP": {"PathExact": "a"}}), "PathExact"),
        ("rewrite", router(Destination={"PrefixRewrite": "/"}), "PrefixRewrite"),
        ("sum", splitter("x", Weight=10), "the sum of all split weights must be 100"),
        ("no splits", entry("service-splitter", "x"), "no splits configured"),
        ("subset", splitter("x", Service="web", ServiceSubset="v3"), 'does not have a subset named "v3"'),
        ("default subset", entry("service-resolver", "x", DefaultSubset="v1"), "is not a valid subset"),
        ("circular split", splitter("next", Service="api"), "detected circular reference"),
        ("circular redirect", entry("service-resolver", "web", Redirect={"Service": "old"}), "circular resolver"),
        ("protocols", entry("service-defaults", "next", Protocol="grpc"), "uses inconsistent protocols"),
    ]:
        write(api, wrong, name=name, text=text)
    api.put(CONFIG, "{", name="invalid JSON", text="Request decoding failed")
    api.delete(f"{CONFIG}/service-resolver/web", name="needed", text="does not have a subset named")
    api.delete(f"{CONFIG}/service-router/web")


def check_and_set(api: Client) -> None:
    defaults = entry("service-defaults", "once", Protocol="grpc")
    api.put(f"{CONFIG}?cas=0", defaults, name="new")
    api.put(f"{CONFIG}?cas=0", defaults, name="exists")
    read = api.get(f"{CONFIG}/service-defaults/once").json
    for name in ("current", "outdated"):
        api.put(CONFIG + "?cas={index}", read | {"Protocol": "tcp"}, index=read["ModifyIndex"], name=name)


def commands(api: Client) -> None:
    file, named = api.file("router.hcl", ROUTER), ("-kind=service-router", "-name=shop")
    api.cli("config", "write", file)
    api.cli("config", "write", "-cas", "-modify-index=1", file, name="outdated", expect=("not updated",))
    api.cli("config", "list", "-kind=service-router", expect=("shop",))
    api.cli("config", "read", *named, expect=('"PrefixRewrite": "/"', '"Service": "admin"'))
    api.get(f"{CONFIG}/service-router/shop")
    api.cli("config", "delete", *named)
    api.cli("config", "read", *named, name="missing", expect=("Config entry not found",))


@scenario("consul", acl=True, config=WITH_ROOT)
def permissions(api: Client) -> None:
    start_as_root(api)
    write(api, entry("service-defaults", "db"))
    write(api, entry("proxy-defaults", "global"))
    for name, rules in [
        ("none", 'service "other" {\n  policy = "deny"\n}'),
        ("reader", 'service "db" {\n  policy = "read"\n}'),
        ("owner", 'service "db" {\n  policy = "write"\n}'),
        ("all", 'service_prefix "" {\n  policy = "write"\n}'),
        ("operator", 'operator = "write"'),
    ]:
        token = token_with(api, name, rules)
        caller = {"token": token, "name": f"rule for {name}"}
        api.get(f"{CONFIG}/service-defaults", view=len, **caller)
        for path in (f"{CONFIG}/service-defaults/db", f"{CONFIG}/proxy-defaults/global", "/v1/discovery-chain/db"):
            api.get(path, view=bool, **caller)
        redirect = entry("service-resolver", "db", Redirect={"Service": "web"})
        for one in (entry("service-defaults", "db"), entry("proxy-defaults", "global"), redirect):
            write(api, one, token=token, name=f"{one['Kind']}, rule for {name}")
        api.delete(f"{CONFIG}/service-resolver/db", **caller)
