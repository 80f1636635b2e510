"""Consul's keys, sessions, transactions and events."""

import base64

from client import scenario
from scenarios.catalog_helpers import UNKNOWN, check_blocking, check_read_options, transaction, wrong_methods

CREATE = "/v1/session/create"


def encoded(text):
    return base64.b64encode(text.encode()).decode()


@scenario("consul")
def keys(api):
    for path in ("a", "a?recurse", "a?keys", "a?raw", "", "?recurse", "?keys"):
        api.get(f"/v1/kv/{path}", name="empty store")
    for key, value in (
        ("a", "1"),
        ("dir/b", "two"),
        ("dir/sub/c", ""),
        ("dir/", ""),
        ("ä ö", "x"),
        ("f?flags=42", "x"),
    ):
        api.put(f"/v1/kv/{key}", value)
    for path in (
        *("a", "a?raw", "dir/sub/c", "dir/sub/c?raw", "dir/", "dir", "ä ö", "f", "dir?recurse", "dir/?recurse&raw"),
        *("dir/?keys", "dir/?keys&separator=/", "dir/?keys&seperator=/", "?keys&separator=/", "?recurse", "x?keys"),
    ):
        api.get(f"/v1/kv/{path}")
    index = api.get("/v1/kv/a", record=False).json[0]["ModifyIndex"]
    for query in ("cas=0", "cas=1", "cas=x", "cas=", "flags=x", "flags=-1", f"cas=1&acquire={UNKNOWN}", "dc=nowhere"):
        api.put(f"/v1/kv/a?{query}", "2", text="Conflicting flags" if "&" in query else None)
    api.put("/v1/kv/a?cas={index}", "3", index=index)
    api.put("/v1/kv/new?cas=0", "1")
    api.put("/v1/kv/missing?cas=5", "1")
    api.put("/v1/kv/f?flags=18446744073709551615", "1")
    api.get("/v1/kv/f", name="largest flags")
    api.put("/v1/kv/", "1")
    api.put("/v1/kv/largest", b"x" * (512 << 10))
    api.put("/v1/kv/large", b"x" * ((512 << 10) + 1), text="too large")
    before = api.get("/v1/kv/a", record=False).json[0]["ModifyIndex"]
    api.put("/v1/kv/a", "3", record=False)
    api.compare("an equal value keeps the index", api.get("/v1/kv/a", record=False).json[0]["ModifyIndex"] == before)
    check_read_options(api, "/v1/kv/a")
    check_blocking(api, "/v1/kv/a", lambda: api.put("/v1/kv/a", "4", record=False))
    check_blocking(api, "/v1/kv/later", lambda: api.put("/v1/kv/later", "1", record=False))
    check_blocking(api, "/v1/kv/dir/?recurse", lambda: api.delete("/v1/kv/dir/b", record=False))
    check_blocking(api, "/v1/kv/dir/?keys", lambda: api.put("/v1/kv/dir/d", "1", record=False))
    for path in ("a?cas=1", "a?cas=0", "a?cas=x", "a?cas=1&recurse", "missing", "missing?cas=5", "missing?cas=0", ""):
        api.delete(f"/v1/kv/{path}", text="Conflicting flags" if "&" in path else None)
    api.delete("/v1/kv/a?cas={index}", index=api.get("/v1/kv/a", record=False).json[0]["ModifyIndex"])
    api.delete("/v1/kv/dir?recurse")
    api.get("/v1/kv/?keys", name="after deletions")
    api.delete("/v1/kv/?recurse")
    api.get("/v1/kv/?keys", name="all deleted")
    wrong_methods(api, "POST", "/v1/kv/a")


@scenario("consul")
def sessions(api):
    def create(name, body):
        reply = api.put(CREATE, body, name=name)
        if reply.status == 200:
            api.get("/v1/session/info/{id}", id=reply.json["ID"], name=name)
            return reply.json["ID"]
        return UNKNOWN

    api.get("/v1/session/list", name="none")
    first = create("no body", None)
    api.get("/v1/session/list")
    for node in ("n1", "nobody", ""):
        api.get(f"/v1/session/node/{node}")
    check_read_options(api, "/v1/session/list")
    check_blocking(api, "/v1/session/list", lambda: api.put(CREATE, record=False))
    check_blocking(api, "/v1/session/node/n1", lambda: api.put(CREATE, record=False))
    api.put("/v1/agent/service/register", {"Name": "web", "Check": {"TTL": "10m", "Status": "passing"}}, record=False)
    api.put("/v1/agent/check/register", {"Name": "down", "TTL": "10m"}, record=False)
    api.until("/v1/health/node/n1", lambda checks: len(checks) == 3)
    far = {"Node": "far", "Address": "192.0.2.1", "Check": {"Name": "up", "Status": "passing"}}
    api.put("/v1/catalog/register", far, record=False)
    created = {
        name: create(name, body)
        for name, body in {
            "all fields": {"Name": "s", "Node": "n1", "TTL": "1m", "LockDelay": "0s", "Behavior": "delete"},
            "numeric delay": {"LockDelay": 5},
            "long delay": {"LockDelay": "2m"},
            "zero TTL": {"TTL": "0s"},
            "no checks": {"Checks": []},
            "no node checks": {"NodeChecks": []},
            "service check": {"ServiceChecks": [{"ID": "service:web"}]},
            "legacy checks": {"Checks": ["serfHealth", "service:web"]},
            "external node": {"Node": "far", "NodeChecks": []},
            "external check": {"Node": "far", "NodeChecks": ["up"]},
            "external node with the default check": {"Node": "far"},
            "unknown node": {"Node": "nobody"},
            "unknown check": {"NodeChecks": ["nothing"]},
            "critical check": {"NodeChecks": ["down"]},
            "invalid behavior": {"Behavior": "keep"},
            "short TTL": {"TTL": "5s"},
            "long TTL": {"TTL": "25h"},
        }.items()
    }
    api.put(CREATE, {"Nmae": "s"}, name="unknown field")
    api.put(CREATE, {"TTL": "soon"}, name="invalid TTL", text="invalid duration")
    api.put(CREATE, {"LockDelay": "soon"}, name="invalid delay", text="invalid duration")
    api.put(CREATE, "{", name="invalid JSON", text="Request decode failed")
    api.put(f"{CREATE}?dc=nowhere")
    api.get("/v1/session/node/far", view=len)
    api.put("/v1/catalog/register", far | {"Check": {"Name": "up", "Status": "critical"}}, record=False)
    api.get("/v1/session/node/far", name="a check has failed", view=len)
    api.put("/v1/catalog/deregister", {"Node": "far"}, record=False)
    api.get("/v1/session/node/far", name="the node is gone")

    second = created["all fields"]
    api.put("/v1/session/renew/{id}", id=second)
    for name, query in (
        ("free", f"acquire={first}"),
        ("again", f"acquire={first}"),
        ("held", f"acquire={second}"),
        ("by another", f"release={second}"),
        ("by the holder", f"release={first}"),
        ("released", f"acquire={second}"),
    ):
        action, session = query.split("=")
        api.put(f"/v1/kv/lock?{action}={{id}}", name, id=session, name=name)
        api.get("/v1/kv/lock", name=name)
    for session in (UNKNOWN, "nonsense", ""):
        api.get(f"/v1/session/info/{session}")
        api.put(f"/v1/session/renew/{session}")
        api.put(f"/v1/session/destroy/{session}")
        api.put(f"/v1/kv/other?acquire={session}", "1", text="session" if session == "nonsense" else None)
        api.put(f"/v1/kv/other?release={session}", "1")
    api.put("/v1/session/destroy/{id}", id=second)
    api.get("/v1/kv/lock", name="deleted with its session")
    api.put("/v1/kv/delayed?acquire={id}", "1", id=first, record=False)
    api.put("/v1/session/destroy/{id}", id=first, record=False)
    api.get("/v1/kv/delayed", name="released with its session")
    api.put("/v1/kv/delayed?acquire={id}", "1", id=created["no checks"], name="lock delay")
    wrong_methods(api, "GET", CREATE, f"/v1/session/destroy/{UNKNOWN}", f"/v1/session/renew/{UNKNOWN}")
    wrong_methods(api, "PUT", "/v1/session/list", f"/v1/session/info/{UNKNOWN}", "/v1/session/node/n1")


@scenario("consul")
def transactions(api):
    def run(name, verb, **fields):
        operation = {"KV": {"Verb": verb, "Key": "a"} | fields}
        return transaction(api, f"{verb}: {name}", [operation], exact=fields.get("Session") != "nonsense")

    session = api.put(CREATE, record=False).json["ID"]
    for verb in ("get", "get-tree", "check-index", "check-not-exists", "delete", "delete-tree", "delete-cas"):
        run("missing", verb)
    run("missing", "check-session", Session=session)
    index = run("new", "set", Value=encoded("1"), Flags=3)["Results"][0]["KV"]["ModifyIndex"]
    for verb in ("get", "get-tree", "check-not-exists"):
        run("present", verb)
    run("current", "check-index", Index=index)
    for verb in ("check-index", "cas", "delete-cas"):
        run("stale", verb, Index=1)
    run("current", "cas", Index=index, Value=encoded("2"))
    for verb in ("check-session", "unlock", "lock", "check-session", "unlock"):
        run("own session", verb, Session=session)
        for other in (UNKNOWN, "nonsense") if verb == "check-session" else (UNKNOWN, "nonsense", ""):
            run(f"session `{other}`", verb, Session=other)
    run("unknown", "put")
    run("no key", "set", Key="")
    api.put(
        "/v1/txn", [{"KV": {"Verb": "set", "Key": "a", "Value": "?"}}], name="not base64", text="Failed to parse body"
    )
    large = [{"KV": {"Verb": "set", "Key": "a", "Value": encoded("x" * ((512 << 10) + 1))}}]
    api.put("/v1/txn", large, name="large value", text="too large")
    get = {"KV": {"Verb": "get", "Key": "a"}}
    api.put("/v1/txn", [get] * 129, name="too many", text="too many operations")
    api.put("/v1/txn", [{"KV": {"Verb": "set", "Key": "b"}}, {"KV": {"Verb": "get", "Key": "c"}}], name="rolled back")
    api.get("/v1/kv/b")
    api.put("/v1/txn", [], name="empty")
    api.put("/v1/txn", [{}], name="empty operation")
    for body in ("", "{}", "["):
        api.put("/v1/txn", body, name=f"body {body}", text="Failed to parse body")
    for query in ("stale", "consistent", "dc=nowhere"):
        api.put(f"/v1/txn?{query}", [get])
    wrong_methods(api, "GET", "/v1/txn")


@scenario("consul")
def events(api):
    def without_time(event):
        """Consul has not assigned it yet when it answers."""
        return event | {"LTime": 0}

    api.get("/v1/event/list", name="none")
    api.put("/v1/event/fire/deploy", "payload", view=without_time)
    api.put("/v1/event/fire/empty", view=without_time)
    for query in ("node=n.", "node=other", "service=web", "service=web&tag=a", "tag=a", "dc=dc1", "dc=nowhere"):
        api.put(f"/v1/event/fire/filtered?{query}", view=without_time)
    for name in ("node", "service"):
        api.put(f"/v1/event/fire/invalid?{name}=(", text=f"Invalid {name} filter")
    api.put("/v1/event/fire/")
    api.put("/v1/event/fire/large", "x" * 10_000, text="")
    api.until("/v1/event/list", lambda events: len(events) >= 4)
    api.get("/v1/event/list")
    api.get("/v1/event/list?name=deploy")
    api.get("/v1/event/list?name=nothing")
    api.get("/v1/event/list?index=x")
    check_blocking(api, "/v1/event/list", lambda: api.put("/v1/event/fire/later", record=False))
    wrong_methods(api, "GET", "/v1/event/fire/deploy")
    wrong_methods(api, "PUT", "/v1/event/list")
