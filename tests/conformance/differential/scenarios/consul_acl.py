"""Consul's ACL routes and commands, and how other routes treat missing, unknown and weak tokens."""

import datetime
import re
import socket
import struct
import time

from client import Client, scenario

UNKNOWN = "11111111-2222-3333-4444-555555555555"
ANONYMOUS = "00000000-0000-0000-0000-000000000002"
GLOBAL_MANAGEMENT = "00000000-0000-0000-0000-000000000001"
READ_KEYS = 'key_prefix "app/" {\n  policy = "read"\n}\n'
#: Each program computes the hash in its own way. Only Consul gives the anonymous token a creation time.
HASH = {"varying": ("Hash", "CreateTime")}
WITH_ROOT = 'acl {\n  tokens {\n    master = "root"\n    agent = "root"\n    agent_master = "recovery"\n  }\n}'


def by(field: str):
    return lambda found: sorted(found, key=lambda one: one[field])


def shape(value: object) -> object:
    """Other scenarios compare the contents. Here only matters whether something is shown."""
    return bool(value)


def start_as_root(api: Client) -> None:
    api.token = "root"
    api.until("/v1/acl/policies", bool)
    api.until("/v1/catalog/nodes", lambda nodes: nodes and nodes[0]["TaggedAddresses"])


def token_with(api: Client, name: str, rules: str, **fields: object) -> str:
    api.put("/v1/acl/policy", {"Name": name, "Rules": rules} | fields, record=False)
    return api.put("/v1/acl/token", {"Policies": [{"Name": name}]}, record=False).json["SecretID"]


def wait_for_acls(api: Client) -> None:
    """Consul starts in its legacy mode."""
    deadline = time.monotonic() + 30
    while api.get("/v1/acl/token/self", token="anonymous", record=False).status != 200:
        assert time.monotonic() < deadline, "ACLs are not ready"
        time.sleep(0.05)


def resolves(name: str) -> bool:
    labels = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        udp.settimeout(5)
        udp.sendto(struct.pack(">6H", 1, 0, 1, 0, 0, 0) + labels + struct.pack(">B2H", 0, 1, 1), ("127.0.0.1", 8600))
        return struct.unpack(">6H", udp.recv(512)[:12])[3] > 0


def comes_to_resolve(name: str, expected: bool) -> bool:
    deadline = time.monotonic() + 5
    while resolves(name) != expected and time.monotonic() < deadline:
        time.sleep(0.05)
    return resolves(name)


@scenario("consul", acl=True)
def routes(api: Client) -> None:
    wait_for_acls(api)
    first = api.put("/v1/acl/bootstrap", token=UNKNOWN, **HASH).json
    api.put("/v1/acl/bootstrap", name="again", text="Permission denied: ACL bootstrap no longer allowed (reset index: ")
    api.token = first["SecretID"]
    policy = policies(api)
    role = roles(api, policy)
    tokens(api, policy, role)
    api.delete("/v1/acl/token/{id}", id=first["AccessorID"], name="its own")
    api.get("/v1/acl/replication", token="")
    checks = [{"Resource": kind, "Segment": "app/a", "Access": "read"} for kind in ("key", "service", "operator")]
    api.post("/v1/internal/acl/authorize", checks, token=token_with(api, "checked", READ_KEYS))
    api.post("/v1/internal/acl/authorize", [{"Resource": "key", "Access": "all"}], name="invalid access", text="")
    unsupported(api)


def policies(api: Client) -> dict:
    create, path = "/v1/acl/policy", "/v1/acl/policy/{id}"
    policy = api.put(create, {"Name": "keys", "Description": "reads keys", "Rules": READ_KEYS}, **HASH).json
    other = api.put(create, {"Name": "remote", "Datacenters": ["dc2"]}, name="no rules", **HASH).json
    api.put(create, {"Name": "json", "Rules": '{"key": {"a": {"policy": "read"}}}'}, name="JSON", **HASH)
    api.put(create, {"Name": "old", "Rules": 'key "a" { policy = "read", } acl = "read"'}, name="HCL1", **HASH)
    for name, body, text in [
        ("same name", {"Name": "KEYS"}, None),
        ("no name", {}, None),
        ("invalid name", {"Name": "a b"}, None),
        ("with id", {"Name": "x", "ID": UNKNOWN}, None),
        ("syntax", {"Name": "x", "Rules": "key {"}, "Failed to parse ACL rules"),
        ("unknown word", {"Name": "x", "Rules": 'key "a" {\n  policy = "all"\n}'}, ""),
        ("invalid JSON", "{", "Bad request: Policy decoding failed"),
    ]:
        api.put(create, body, name=name, text=text)
    api.get(path, id=policy["ID"], **HASH)
    api.get(path, id=GLOBAL_MANAGEMENT, name="built in", varying=("Hash", "Rules"))
    api.get(path, id=UNKNOWN, name="unknown")
    api.get(path, id="x", name="invalid", text="UUID must be 36 characters")
    api.get("/v1/acl/policy/name/keys", **HASH)
    api.get("/v1/acl/policy/name/missing", text="ACL not found")
    # Consul 1.7 has no read-only policy yet.
    api.get("/v1/acl/policies", view=lambda found: by("Name")(one for one in found if "/" not in one["Name"]), **HASH)
    api.put(path, other | {"Name": "renamed", "Datacenters": []}, id=other["ID"], **HASH)
    api.put(path, other | {"ID": UNKNOWN}, id=other["ID"], name="other id")
    api.put(path, {"Name": "x"}, id=UNKNOWN, name="unknown")
    api.put(path, {"Name": "global-management"}, id=GLOBAL_MANAGEMENT, name="built in")
    api.delete(path, id=other["ID"])
    api.delete(path, id=UNKNOWN, name="unknown")
    api.delete(path, id=GLOBAL_MANAGEMENT, name="built in")
    api.put(create, {"Name": "nomad", "Rules": 'namespace "*" {\n  policy = "read"\n}'}, name="unknown rule", **HASH)
    return policy


def roles(api: Client, policy: dict) -> dict:
    create, path = "/v1/acl/role", "/v1/acl/role/{id}"
    body = {"Name": "web", "Policies": [{"Name": "keys"}], "ServiceIdentities": [{"ServiceName": "web"}]}
    role = api.put(create, body, **HASH).json
    bare = api.put(create, {"Name": "bare"}, name="no policies", **HASH).json
    for name, wrong in [
        ("same name", {"Name": "web"}),
        ("no name", {"Name": ""}),
        ("invalid name", {"Name": "a b"}),
        ("with id", {"ID": UNKNOWN}),
        ("unknown policy name", {"Policies": [{"Name": "missing"}]}),
        ("unknown policy id", {"Policies": [{"ID": UNKNOWN}]}),
        ("no service", {"ServiceIdentities": [{}]}),
        ("invalid service", {"ServiceIdentities": [{"ServiceName": "Web"}]}),
    ]:
        api.put(create, {"Name": "x"} | wrong, name=name)
    api.get(path, id=role["ID"], **HASH)
    api.get(path, id=UNKNOWN, name="unknown", text="")
    api.get("/v1/acl/role/name/web", **HASH)
    api.get("/v1/acl/role/name/missing", text="")
    api.get("/v1/acl/roles", view=by("Name"), **HASH)
    api.get("/v1/acl/roles?policy={id}", id=policy["ID"], **HASH)
    api.put(path, {"Name": "full", "Policies": [{"ID": policy["ID"]}]}, id=bare["ID"], **HASH)
    api.put(path, {"Name": "x"}, id=UNKNOWN, name="unknown")
    api.delete(path, id=bare["ID"])
    api.delete(path, id=UNKNOWN, name="unknown")
    return role


def tokens(api: Client, policy: dict, role: dict) -> None:
    create, path = "/v1/acl/token", "/v1/acl/token/{id}"
    body = {"Description": "web", "Roles": [{"Name": "web"}], "ExpirationTTL": "1h", "Local": True}
    token = api.put(create, body, **HASH).json
    accessor, secret = token["AccessorID"], token["SecretID"]
    identities = [{"ServiceName": "b", "Datacenters": [dc]} for dc in ("dc2", "dc1")] + [{"ServiceName": "a"}]
    links = [{"Name": "keys"}, {"Name": "json"}, {"ID": policy["ID"]}]
    api.put(create, {"Description": "merged", "Policies": links, "ServiceIdentities": identities}, name="all", **HASH)
    soon = (datetime.datetime.now(datetime.UTC) + datetime.timedelta(hours=1)).strftime("%Y-%m-%dT%H:%M:%SZ")
    given = {"Description": "given", "AccessorID": UNKNOWN.replace("1", "7"), "SecretID": UNKNOWN.replace("1", "8")}
    kept = api.put(create, given | {"ExpirationTime": soon}, name="given ids", **HASH).json
    api.compare("given ids are kept", given.items() <= kept.items())
    for name, wrong, text in [
        ("invalid accessor", {"AccessorID": "x"}, "UUID must be 36 characters"),
        ("used accessor", {"AccessorID": accessor}, None),
        ("used secret", {"SecretID": secret}, None),
        ("reserved accessor", {"AccessorID": ANONYMOUS.replace("2", "9")}, None),
        ("short TTL", {"ExpirationTTL": "1s"}, None),
        ("long TTL", {"ExpirationTTL": "100h"}, None),
        ("invalid TTL", {"ExpirationTTL": "soon"}, "Bad request: Token decoding failed: time: invalid duration"),
        ("past", {"ExpirationTime": "2001-01-01T00:00:00Z"}, "ExpirationTime cannot be before"),
        ("TTL and time", {"ExpirationTime": soon, "ExpirationTTL": "1h"}, None),
        ("unknown policy", {"Policies": [{"Name": "missing"}]}, None),
        ("unknown role name", {"Roles": [{"Name": "missing"}]}, None),
        ("unknown role id", {"Roles": [{"ID": UNKNOWN}]}, None),
        ("rules", {"Rules": READ_KEYS}, None),
        ("auth method", {"AuthMethod": "kubernetes"}, None),
        ("local with datacenters", {"Local": True, "ServiceIdentities": identities[:1]}, None),
    ]:
        api.put(create, wrong, name=name, text=text)
    api.compare("the secret reads back", api.get(path, id=accessor, **HASH).json["SecretID"] == secret)
    api.get(path, id=accessor, token=token_with(api, "auditor", 'acl = "read"'), name="acl:read", **HASH)
    api.get(path, id=accessor, token=secret, name="weak token")
    api.get(path, id=UNKNOWN, name="unknown")
    api.get(path, id=ANONYMOUS, name="anonymous", **HASH)
    api.compare("self has the secret", api.get("/v1/acl/token/self", token=secret, **HASH).json["SecretID"] == secret)
    for name, caller in (("no token", ""), ("unknown token", UNKNOWN), ("anonymous", "anonymous")):
        api.get("/v1/acl/token/self", token=caller, name=name, **HASH)
    api.get("/v1/acl/tokens", view=by("Description"), **HASH)
    api.get("/v1/acl/tokens?policy={id}", id=policy["ID"], **HASH)
    api.get("/v1/acl/tokens?role={id}", id=role["ID"], **HASH)
    api.get("/v1/acl/tokens?authmethod=kubernetes")
    api.get("/v1/acl/tokens?policy={id}&role={id}", id=UNKNOWN)
    api.put(path, token | {"Description": "changed", "Policies": links[:1]}, id=accessor, **HASH)
    for name, wrong in [
        ("other accessor", {"AccessorID": UNKNOWN}),
        ("other secret", {"SecretID": UNKNOWN}),
        ("not local", {"Local": False}),
        ("TTL", {"ExpirationTTL": "2h"}),
        ("expiration time", {"ExpirationTime": "2099-01-01T00:00:00Z"}),
    ]:
        api.put(path, {"Local": True} | wrong, id=accessor, name=name)
    api.put(path, {}, id=UNKNOWN, name="unknown")
    copy = api.put(path + "/clone", {"Description": "copy"}, id=accessor, **HASH).json
    api.compare("a clone has its own secret", copy["SecretID"] != secret)
    api.put(path + "/clone", {}, id=UNKNOWN, name="unknown")
    api.delete("/v1/acl/policy/{id}", id=policy["ID"], record=False)
    api.delete("/v1/acl/role/{id}", id=role["ID"], record=False)
    api.get(path, id=accessor, name="links are deleted", view=lambda found: [found.get("Policies"), found.get("Roles")])
    api.delete(path, id=accessor)
    api.delete(path, id=UNKNOWN, name="unknown")
    api.delete(path, id=ANONYMOUS, name="anonymous")
    api.get("/v1/kv/app/a", token=secret, name="deleted token")
    api.put(create, {"SecretID": "not-a-uuid"}, name="secret is no UUID", **HASH)


def unsupported(api: Client) -> None:
    for kind, name in (("auth-method", "kubernetes"), ("binding-rule", UNKNOWN)):
        api.get(f"/v1/acl/{kind}s")
        api.put(f"/v1/acl/{kind}", {}, text="")
        for method in ("GET", "PUT", "DELETE"):
            api.request(method, f"/v1/acl/{kind}/{{id}}", {} if method == "PUT" else None, id=name, text="")
    api.post("/v1/acl/login", {"AuthMethod": "kubernetes", "BearerToken": "x"}, token="", text="")
    api.post("/v1/acl/logout", text="")
    api.post("/v1/acl/rules/translate", 'key "" { policy = "read" }', text="")
    for legacy in ("list", "info/{id}", "rules/translate/{id}"):
        api.get(f"/v1/acl/{legacy}", id=UNKNOWN, text="")
    for legacy in ("create", "update", "clone/{id}", "destroy/{id}"):
        api.put(f"/v1/acl/{legacy}", {"ID": UNKNOWN}, id=UNKNOWN, text="")


@scenario("consul", acl=True, config=WITH_ROOT)
def permissions(api: Client) -> None:
    start_as_root(api)
    api.put("/v1/acl/bootstrap", token="", text="ACL bootstrap no longer allowed")
    api.put("/v1/kv/app/a", "1", record=False)
    service = {"Name": "web", "Port": 80, "Check": {"TTL": "1h", "Status": "passing"}}
    api.put("/v1/agent/service/register", service, record=False)
    api.until("/v1/health/service/web?passing", bool)
    session = api.put("/v1/session/create", record=False).json["ID"]
    api.post("/v1/query", {"Name": "near", "Service": {"Service": "web"}}, record=False)
    reads = """kv/app/a kv/app/?recurse kv/?keys catalog/datacenters catalog/nodes catalog/node/n1 catalog/services
        catalog/service/web health/service/web health/node/n1 health/checks/web health/state/any session/list
        session/info/{session} session/node/n1 query query/near/execute event/list coordinate/nodes status/leader
        status/peers agent/self agent/members agent/metrics agent/host agent/services agent/checks agent/service/web
        agent/health/service/name/web operator/raft/configuration operator/autopilot/configuration snapshot
        connect/intentions internal/ui/services internal/ui/nodes acl/tokens acl/policies acl/roles"""
    writes = [
        ("PUT", "kv/app/a", "2"),
        ("DELETE", "kv/app/?recurse", None),
        ("PUT", "txn", [{"KV": {"Verb": "set", "Key": "app/a"}}]),
        ("PUT", "session/create", None),
        ("PUT", "session/destroy/{session}", None),
        ("PUT", "catalog/register", {"Node": "db", "Address": "192.0.2.1"}),
        ("PUT", "catalog/deregister", {"Node": "db"}),
        ("PUT", "event/fire/deploy", None),
        ("POST", "query", {"Name": "other", "Service": {"Service": "web"}}),
        ("PUT", "agent/service/register", {"Name": "db"}),
        ("PUT", "agent/service/deregister/web", None),
        ("PUT", "agent/check/fail/service:web", None),
        ("PUT", "agent/maintenance?enable=true", None),
        ("PUT", "agent/reload", None),
        ("PUT", "agent/leave", None),
        ("PUT", "agent/force-leave/gone", None),
        ("PUT", "agent/token/default", {"Token": "root"}),
        ("PUT", "operator/autopilot/configuration", {}),
        ("PUT", "acl/token", {}),
    ]
    weak = token_with(api, "weak", 'key "other" {\n  policy = "read"\n}')
    for name, token in (("no token", ""), ("unknown token", UNKNOWN), ("weak token", weak)):
        for method, path, body in [("GET", path, None) for path in reads.split()] + writes:
            api.request(method, f"/v1/{path}", body, token=token, name=name, view=shape, session=session)
        api.get(
            "/v1/query/near/execute", token=token, name=f"instances with {name}", view=lambda one: shape(one["Nodes"])
        )
    grants(api)
    agent_tokens(api)


def grants(api: Client) -> None:
    identity = api.put("/v1/acl/token", {"ServiceIdentities": [{"ServiceName": "db"}]}, record=False).json["SecretID"]
    for name in ("db", "web"):
        api.put("/v1/agent/service/register", {"Name": name, "ID": "x" + name}, token=identity, name=f"{name} as db")
    api.get("/v1/health/service/web", token=identity, name="service identity", view=shape)
    for datacenter in ("dc1", "dc2"):
        token = token_with(api, datacenter, READ_KEYS, Datacenters=[datacenter])
        api.get("/v1/kv/app/a", token=token, name=f"policy for {datacenter}", view=shape)
    for node in ("n1", "n2"):
        token = token_with(api, node, f'agent "{node}" {{\n  policy = "read"\n}}')
        api.get("/v1/agent/self", token=token, name=f"rule for {node}", view=shape)
    api.put(f"/v1/acl/token/{ANONYMOUS}", {"Policies": [{"Name": "dc1"}]}, **HASH)
    api.get("/v1/kv/app/a", token="", name="anonymous token", view=shape)


def agent_tokens(api: Client) -> None:
    path = "/v1/agent/token/{kind}"
    api.compare("DNS without a token", resolves("web.service.consul"))
    api.put(path, {"Token": "root"}, kind="default")
    api.compare("DNS with the default token", comes_to_resolve("web.service.consul", True))
    for read in ("catalog/nodes", "health/service/web?stale", "agent/services"):
        api.get(f"/v1/{read}", token="", name="default token", view=shape)
    api.put(path, {"Token": ""}, kind="acl_token", name="cleared")
    api.compare("DNS after clearing it", comes_to_resolve("web.service.consul", False))
    api.get("/v1/catalog/nodes", token="", name="cleared", view=shape)
    for kind in ("agent", "replication", "unknown"):
        api.put(path, {"Token": "root"}, kind=kind, name=kind)
    api.put(path, "{", kind="default", name="invalid JSON", text="Request decode failed")
    api.put(path, {"Token": "rescue"}, kind="agent_master", token="recovery", name="with the recovery token")
    for token in ("recovery", "rescue"):
        api.get("/v1/agent/self", token=token, name=token, view=shape)
    api.get("/v1/kv/app/a", token="rescue", name="recovery token")


@scenario(
    "consul", config='acl {\n  enabled = true\n  default_policy = "allow"\n  tokens {\n    master = "root"\n  }\n}'
)
def allowed_by_default(api: Client) -> None:
    start_as_root(api)
    limited = token_with(api, "limited", 'key_prefix "secret/" {\n  policy = "deny"\n}')
    for name, token in (("no token", ""), ("limited token", limited), ("unknown token", UNKNOWN)):
        for key in ("app/a", "secret/a"):
            api.put(f"/v1/kv/{key}", "1", token=token, name=name)
        api.get("/v1/kv/?keys", token=token, name=name)
        api.put("/v1/agent/service/register", {"Name": "web"}, token=token, name=name)
        api.get("/v1/connect/intentions/check?source=web&destination=db", token=token, name=name)
        for path in ("catalog/nodes", "agent/self", "operator/raft/configuration", "acl/tokens"):
            api.get(f"/v1/{path}", token=token, name=name, view=shape)
        api.get("/v1/snapshot", token=token, name=name, values=False)
        api.delete("/v1/kv/?recurse", token=token, name=name)
    api.compare("DNS", comes_to_resolve("web.service.consul", True))


@scenario("consul")
def disabled(api: Client) -> None:
    for path in ("token/self", "tokens", "policies", "roles", "replication", "auth-methods", "list"):
        api.get(f"/v1/acl/{path}")
    for path in ("acl/bootstrap", "acl/token", "acl/policy", "agent/token/default"):
        api.put(f"/v1/{path}", {"Name": "a"})
    api.get("/v1/kv/missing", token=UNKNOWN)
    api.cli("acl", "bootstrap", expect=("ACL support disabled",))


def printed(output: str, field: str) -> str:
    return re.search(rf"^{field}:\s+(\S+)", output, re.MULTILINE)[1]


@scenario("consul", acl=True)
def commands(api: Client) -> None:
    wait_for_acls(api)
    api.token = printed(api.cli("acl", "bootstrap", expect=("global-management",)).stdout, "SecretID")
    api.cli("acl", "bootstrap", name="again", expect=("no longer allowed",))
    rules = "@" + api.file("keys.hcl", READ_KEYS)
    policy = printed(
        api.cli("acl", "policy", "create", "-name", "keys", "-rules", rules, expect=("app/",)).stdout, "ID"
    )
    api.cli("acl", "policy", "read", "-name", "keys", "-meta", expect=("app/", "Hash"))
    api.cli("acl", "policy", "read", "-id", policy[:8], name="prefix", expect=("app/",))
    api.cli("acl", "policy", "update", "-id", policy, "-description", "reads keys", expect=("reads keys", "app/"))
    api.cli("acl", "policy", "list", expect=("keys", "global-management"))
    created = api.cli("acl", "role", "create", "-name", "web", "-policy-name", "keys", "-service-identity", "web:dc1")
    role = printed(created.stdout, "ID")
    api.cli("acl", "role", "read", "-name", "web", expect=("keys", "web (Datacenters: dc1)"))
    api.cli("acl", "role", "update", "-id", role, "-description", "frontends", expect=("frontends", "keys"))
    api.cli("acl", "role", "list", expect=("frontends",))
    created = api.cli("acl", "token", "create", "-description", "ci", "-role-name", "web", "-expires-ttl", "1h")
    accessor, secret = printed(created.stdout, "AccessorID"), printed(created.stdout, "SecretID")
    api.compare("read shows the secret", secret in api.cli("acl", "token", "read", "-id", accessor).stdout)
    api.cli("acl", "token", "read", "-self", token=secret, name="self", expect=("ci", "web"))
    api.cli("acl", "token", "update", "-id", accessor, "-policy-name", "keys", "-merge-roles", expect=("keys", "web"))
    api.cli("acl", "token", "update", "-id", "anonymous", "-policy-id", policy, name="anonymous", expect=("keys",))
    api.cli("acl", "token", "clone", "-id", accessor, "-description", "copy", expect=("copy", "keys"))
    api.cli("acl", "token", "list", expect=("copy", "Anonymous Token"))
    api.cli("acl", "token", "list", token=secret, name="weak token", expect=("Permission denied",))
    api.cli("acl", "set-agent-token", "default", secret, expect=("set successfully",))
    api.cli("acl", "token", "delete", "-id", accessor, expect=("deleted successfully",))
    api.cli("acl", "role", "delete", "-name", "web", expect=("deleted successfully",))
    api.cli("acl", "policy", "delete", "-name", "keys", expect=("deleted successfully",))
    api.cli("acl", "auth-method", "list")
    api.cli("acl", "binding-rule", "list")
    api.cli("acl", "translate-rules", 'key "" { policy = "read" }', expect=("key_prefix",))
    bearer = api.file("bearer", "x")
    api.cli("login", "-method", "kubernetes", "-bearer-token-file", bearer, "-token-sink-file", "sink", token="")
    api.cli("logout")
