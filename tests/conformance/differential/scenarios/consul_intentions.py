"""Intentions by id, their routes `match` and `check`, their permissions, and `consul intention`."""

from client import Client, scenario
from scenarios.consul_acl import UNKNOWN, WITH_ROOT, start_as_root, token_with

LIST, ONE = "/v1/connect/intentions", "/v1/connect/intentions/{id}"
HASH = {"varying": ("Hash",)}


def intention(source: str, destination: str, action: str = "allow", **fields: object) -> dict:
    return {"SourceName": source, "DestinationName": destination, "Action": action} | fields


@scenario("consul", acl=True, config=WITH_ROOT)
def routes_and_commands(api: Client) -> None:
    start_as_root(api)
    api.get(LIST, name="empty")
    first = api.post(LIST, intention("web", "db", Description="orders", Meta={"team": "shop"})).json["ID"]
    api.post(LIST, intention("*", "db", "deny"), name="any source")
    api.post(LIST, intention("admin", "*", SourceNS="default", SourceType="consul"), name="any destination")
    for name, wrong, text in [
        ("duplicate", intention("web", "db"), "duplicate intention found"),
        ("with id", intention("a", "b", ID=UNKNOWN), None),
        ("action", intention("a", "b", "maybe"), None),
        ("source type", intention("a", "b", SourceType="external"), None),
        ("no source", intention("", "b"), ""),
        ("partial wildcard", intention("a*", "b"), ""),
        ("long description", intention("a", "b", Description="x" * 513), "escription exceeds"),
        ("large meta", intention("a", "b", Meta={"k": "x" * 513}), "eta"),
        ("invalid JSON", "{", "Failed to decode request body"),
    ]:
        api.post(LIST, wrong, name=name, text=text)
    api.get(LIST, **HASH)
    api.get(LIST + '?filter=SourceName == "web"', **HASH)
    before = api.get(ONE, id=first, **HASH).json
    api.get(ONE, id=UNKNOWN, name="unknown")
    api.get(ONE, id="x", name="invalid", text="UUID must be 36 characters")
    api.put(ONE, before | {"SourceName": "shop", "Meta": {"team": "sales"}}, id=first)
    after = api.get(ONE, id=first, name="moved", **HASH).json
    api.compare("an update changes", [field for field in sorted(before) if before[field] != after[field]])
    api.put(ONE, intention("*", "db"), id=first, name="onto another", text="duplicate intention found")
    api.put(ONE, intention("a", "b"), id=UNKNOWN, name="unknown")
    for query in ("by=destination&name=db&name=other", "by=source&name=admin", "by=source&name=default/shop"):
        api.get(f"{LIST}/match?{query}", **HASH)
    for query in ("name=db", "by=name&name=db", "by=source"):
        api.get(f"{LIST}/match?{query}")
    for source, destination in (("shop", "db"), ("admin", "db"), ("admin", "web"), ("web", "other")):
        api.get(f"{LIST}/check?source={source}&destination={destination}")
    for query in ("source=a", "destination=a", "source=a&destination=b&source-type=external"):
        api.get(f"{LIST}/check?{query}")
    permissions(api, first)
    api.delete(ONE, id=first)
    api.delete(ONE, id=first, name="unknown")
    commands(api)


def permissions(api: Client, known: str) -> None:
    for name, rules in [
        ("none", 'service "other" {\n  policy = "deny"\n}'),
        ("service", 'service "db" {\n  policy = "write"\n}'),
        ("intentions", 'service "db" {\n  policy = "read"\n  intentions = "write"\n}'),
        ("operator", 'operator = "write"'),
    ]:
        caller = {"token": token_with(api, name, rules), "name": f"rule for {name}"}
        api.get(LIST, view=len, **caller)
        api.get(ONE, id=known, view=bool, **caller)
        api.get(f"{LIST}/match?by=destination&name=db", view=bool, **caller)
        api.get(f"{LIST}/check?source=shop&destination=db", **caller)
        api.post(LIST, intention(f"from-{name}", "db"), **caller)
        api.post(LIST, intention(f"from-{name}", "*"), **caller)


def commands(api: Client) -> None:
    api.cli("intention", "create", "-deny", "-meta", "team=shop", "web", "api", expect=("Created: web => api (deny)",))
    api.cli("intention", "check", "web", "api", name="denied", expect=("Denied",))
    api.cli("intention", "create", "-replace", "web", "api", name="replace")
    api.cli("intention", "check", "web", "api", expect=("Allowed",))
    api.cli("intention", "get", "web", "api", expect=("Action:", "allow", "Created At:"))
    api.cli("intention", "match", "api", expect=("web => api (allow)", "admin => * (allow)"))
    api.cli("intention", "delete", "web", "api", expect=("Intention deleted",))
    api.cli("intention", "get", "web", "api", name="missing")
