"""Nomad's ACL routes and commands, and how other routes treat missing, unknown and weak tokens."""

import datetime
import json

from client import Client, scenario
from scenarios.nomad_workloads import UNKNOWN, job

SECRET = "2b778dd9-f5f1-6f29-b4b4-9a5fa948757a"
READ_NODES = 'node {\n  policy = "read"\n}\n'
#: Each program computes it in its own way.
HASH = {"varying": ("Hash",)}
#: Nomad leaves out the names of roles in lists.
LISTED = {"varying": ("Hash", "Roles[].Name")}
CLIENT = {"Type": "client", "Policies": ["nodes"]}


def bootstrap(api: Client) -> None:
    api.token = api.post("/v1/acl/bootstrap", record=False).json["SecretID"]


def add_policy(api: Client, name: str, rules: str) -> None:
    api.post("/v1/acl/policy/{policy}", {"Name": name, "Rules": rules}, policy=name, record=False)


def token_with(api: Client, name: str, rules: str) -> str:
    add_policy(api, name, rules)
    return api.post("/v1/acl/token", {"Type": "client", "Policies": [name]}, record=False).json["SecretID"]


def in_an_hour() -> str:
    return (datetime.datetime.now(datetime.UTC) + datetime.timedelta(hours=1)).strftime("%Y-%m-%dT%H:%M:%SZ")


@scenario("nomad", acl=True, client=False)
def routes(api: Client) -> None:
    api.post("/v1/acl/bootstrap", "{", name="invalid JSON", text="")
    first = api.post("/v1/acl/bootstrap", {"BootstrapSecret": SECRET}, token=UNKNOWN, **HASH).json
    api.compare("the bootstrap secret is the given one", first["SecretID"] == SECRET)
    api.put("/v1/acl/bootstrap", name="again", text="ACL bootstrap already done (reset index: ")
    api.token = SECRET
    policies(api)
    role = roles(api)
    tokens(api, role)
    one_time_tokens(api)


def policies(api: Client) -> None:
    path = "/v1/acl/policy/{policy}"
    api.post(path, {"Name": "nodes", "Description": "reads nodes", "Rules": READ_NODES}, policy="nodes")
    api.put(path, {"Name": "empty", "Rules": ""}, policy="empty", name="empty rules")
    hcl1 = 'namespace "default" { policy = "read" capabilities = ["read-logs",] }'
    api.put(path, {"Name": "old", "Rules": hcl1}, policy="old", name="HCL1")
    scope = {"Namespace": "default", "JobID": "web", "Group": "g", "Task": "t"}
    api.put(path, {"Name": "web", "Rules": '{"node": {"policy": "read"}}', "JobACL": scope}, policy="web", name="job")
    for name, body, text in [
        ("other name", {"Name": "other"}, None),
        ("syntax", {"Rules": "x"}, "failed to parse rules"),
        ("unknown word", {"Rules": 'node {\n  policy = "all"\n}'}, "failed to parse rules"),
        ("no namespace", {"JobACL": {"JobID": "web"}}, "namespace must be set to set job ID"),
        ("no job", {"JobACL": {"Namespace": "default", "Group": "g"}}, "job ID must be set to set group"),
        ("no group", {"JobACL": scope | {"Group": ""}}, "group must be set to set task"),
        ("long description", {"Description": "x" * 257}, "description longer than 256"),
    ]:
        api.put(path, {"Name": "wrong", "Rules": READ_NODES} | body, policy="wrong", name=name, text=text)
    api.put(path, {"Name": "a.b", "Rules": READ_NODES}, policy="a.b", name="invalid name", text="invalid name 'a.b'")
    for name in ("nodes", "web", "missing"):
        api.get(path, policy=name, name=name, **HASH)
    api.get("/v1/acl/policies", **HASH)
    api.get("/v1/acl/policies?prefix=no", **HASH)
    api.delete(path, policy="old")
    api.delete(path, policy="missing", name="missing")


def roles(api: Client) -> dict:
    body = {"Name": "ops", "Description": "operators", "Policies": [{"Name": "nodes"}]}
    role = api.post("/v1/acl/role", body, **HASH).json
    api.put("/v1/acl/role", body, name="same name")
    api.put("/v1/acl/role", body | {"Name": "a b"}, name="invalid name", text="invalid name 'a b'")
    api.put("/v1/acl/role", {"Name": "bare"}, name="no policies", text="at least one policy should be specified")
    api.put("/v1/acl/role", body | {"ID": UNKNOWN, "Name": "other"}, name="unknown id")
    api.put("/v1/acl/role", body | {"ID": role["ID"], "Description": "changed"}, name="known id", **HASH)
    path = "/v1/acl/role/{id}"
    api.post(path, role | {"Name": "team"}, id=role["ID"], **HASH)
    api.put(path, role | {"ID": UNKNOWN}, id=role["ID"], name="other id")
    api.put(path, role | {"ID": UNKNOWN}, id=UNKNOWN, name="unknown")
    api.get(path, id=role["ID"], **HASH)
    api.get(path, id=UNKNOWN, name="unknown")
    api.get("/v1/acl/role/name/team", **HASH)
    api.get("/v1/acl/role/name/missing")
    api.get("/v1/acl/roles", **HASH)
    api.get("/v1/acl/roles?prefix={prefix}", prefix=role["ID"][:4], **HASH)
    other = api.put("/v1/acl/role", body, record=False).json
    api.delete(path, id=other["ID"])
    api.delete(path, id=other["ID"], name="unknown")
    api.put("/v1/acl/role", {"Name": "early", "Policies": [{"Name": "future"}]}, name="future policy", **HASH)
    return role


def tokens(api: Client, role: dict) -> None:
    create, path = "/v1/acl/token", "/v1/acl/token/{id}"
    body = CLIENT | {"Name": "ci", "Policies": ["future", "nodes"], "Roles": [{"Name": "team"}], "ExpirationTTL": "1h"}
    token = api.post(create, body, **HASH).json
    accessor, secret = token["AccessorID"], token["SecretID"]
    api.put(create, {"Type": "client", "Roles": [{"ID": role["ID"]}]}, name="only a role", **HASH)
    api.put(create, {"Type": "management", "Global": True}, name="management", **HASH)
    api.put(create, CLIENT | {"ExpirationTime": in_an_hour()}, name="expiration time", **HASH)
    api.put(create, CLIENT | {"ExpirationTTL": 120 * 10**9}, name="TTL in nanoseconds", **HASH)
    for name, wrong, text in [
        ("no type", {"Type": ""}, "token type must be client or management"),
        ("no policies", {"Policies": []}, "client token missing policies or roles"),
        ("management with policies", {"Type": "management"}, "cannot be associated with policies or roles"),
        ("unknown role", {"Roles": [{"Name": "missing"}]}, None),
        ("long name", {"Name": "x" * 257}, "token name too long"),
        ("short TTL", {"ExpirationTTL": "1s"}, "expiration time cannot be less than 1m0s in the future (was 1s)"),
        ("long TTL", {"ExpirationTTL": "100h"}, "expiration time cannot be more than 24h0m0s in the future"),
        ("invalid TTL", {"ExpirationTTL": "soon"}, None),
        ("past", {"ExpirationTime": "2001-01-01T00:00:00Z"}, "expiration time cannot be before create time"),
    ]:
        api.put(create, CLIENT | wrong, name=name, text=text)
    for name, caller in (("management", SECRET), ("own secret", secret)):
        read = api.get(path, id=accessor, token=caller, name=name, **HASH).json
        api.compare(f"the secret reads back with {name}", read["SecretID"] == secret)
    api.compare("self has the secret", api.get("/v1/acl/token/self", token=secret, **HASH).json["SecretID"] == secret)
    api.get(path, id=UNKNOWN, name="unknown")
    api.get(path, id=UNKNOWN, token=secret, name="not its own")
    for own in ("policies", "policy/nodes", "policy/web", "roles", "role/name/team", "role/name/ops", "tokens"):
        api.get(f"/v1/acl/{own}", token=secret, name="client token", **HASH)
    api.get("/v1/acl/tokens", **LISTED)
    api.get("/v1/acl/tokens?global=true", view=len)
    api.get("/v1/acl/tokens?reverse=true", view=len)
    api.get("/v1/acl/tokens?prefix={prefix}", prefix=accessor[:8], **LISTED)
    api.get('/v1/acl/tokens?filter=Name == "ci"', **LISTED)
    page = api.get("/v1/acl/tokens?per_page=1", view=len)
    api.get("/v1/acl/tokens?per_page=1&next_token={next}", next=page.headers["x-nomad-nexttoken"], view=len)
    api.post(path, token | {"Name": "builds", "Policies": ["nodes"]}, id=accessor, **HASH)
    api.put(create, token | {"Name": "again"}, name="existing accessor", **HASH)
    for name, wrong, text in [
        ("other accessor", {"AccessorID": UNKNOWN}, None),
        ("global", {"Global": True}, "cannot toggle global mode"),
        ("TTL", {"ExpirationTTL": "2h"}, "cannot update expiration TTL"),
        ("expiration time", {"ExpirationTime": "2099-01-01T00:00:00Z"}, "cannot update expiration time"),
    ]:
        api.put(path, token | wrong, id=accessor, name=name, text=text)
    api.put(path, token | {"Type": "management", "Policies": None, "Roles": None}, id=accessor, name="type", **HASH)
    api.get("/v1/acl/tokens", token=secret, name="now a management token", view=len)
    api.put(path, CLIENT | {"AccessorID": UNKNOWN}, id=UNKNOWN, name="unknown")
    api.delete(path, id=accessor)
    api.delete(path, id=accessor, name="unknown")
    api.get("/v1/nodes", token=secret, name="deleted token")
    api.get("/v1/acl/token/self", token=secret, name="deleted token")
    api.get("/v1/acl/token/self", token="", name="no token")
    api.put(create, CLIENT | {"AccessorID": UNKNOWN}, name="new accessor", **HASH)


def one_time_tokens(api: Client) -> None:
    issued = api.post("/v1/acl/token/onetime").json["OneTimeToken"]
    body = {"OneTimeSecretID": issued["OneTimeSecretID"]}
    api.post("/v1/acl/token/onetime/exchange", body, token="", **HASH)
    api.put("/v1/acl/token/onetime/exchange", body, token="", name="used")
    api.put("/v1/acl/token/onetime", token=UNKNOWN, name="unknown token")


@scenario("nomad", acl=True)
def permissions(api: Client) -> None:
    bootstrap(api)
    node = api.until("/v1/nodes", lambda nodes: nodes and nodes[0]["Status"] == "ready", seconds=60)[0]["ID"]
    evaluation = api.put("/v1/jobs", job("web"), record=False).json["EvalID"]
    alloc = api.until("/v1/allocations", lambda found: found and found[0]["ClientStatus"] == "running")[0]["ID"]
    api.put("/v1/var/app", {"Items": {"a": "b"}}, record=False)
    ids = {"node": node, "alloc": alloc, "evaluation": evaluation}
    reads = """jobs jobs?namespace=* job/web job/web/allocations allocations allocation/{alloc} evaluations
        evaluation/{evaluation} deployments nodes node/{node} node/pools node/pool/default namespaces namespace/default
        services service/web vars var/app volumes?type=csi plugins?type=csi scaling/policies agent/self agent/members
        agent/servers agent/health status/leader status/peers regions metrics operator/raft/configuration
        operator/autopilot/configuration operator/scheduler/configuration operator/snapshot operator/keyring/keys
        client/stats client/metadata client/allocation/{alloc}/stats client/fs/ls/{alloc} acl/policies acl/roles
        acl/tokens"""
    writes = [
        ("PUT", "jobs", job("other")),
        ("PUT", "job/web/plan", job("web")),
        ("DELETE", "job/web", None),
        ("PUT", "allocation/{alloc}/stop", None),
        ("PUT", "client/allocation/{alloc}/restart", {}),
        ("PUT", "node/{node}/eligibility", {"Eligibility": "ineligible"}),
        ("PUT", "namespace/blue", {"Name": "blue"}),
        ("PUT", "var/app", {"Items": {"a": "c"}}),
        ("PUT", "search", {"Prefix": "w", "Context": "jobs"}),
        ("PUT", "system/gc", None),
        ("PUT", "agent/force-leave?node=gone", None),
        ("PUT", "acl/token", {"Type": "management"}),
    ]
    weak = token_with(api, "weak", 'quota {\n  policy = "read"\n}')
    for name, token in (("no token", ""), ("unknown token", UNKNOWN), ("weak token", weak)):
        for method, path, body in [("GET", path, None) for path in reads.split()] + writes:
            api.request(method, f"/v1/{path}", body, token=token, name=name, view=shape, **ids)
        api.get("/v1/event/stream?topic=Job", token=token, name=name, stream=0.3, view=shape)
    reader = token_with(api, "reader", 'namespace "default" {\n  policy = "read"\n}')
    for path in ("jobs", "job/web", "allocation/{alloc}", "client/fs/ls/{alloc}", "nodes", "namespaces", "var/app"):
        api.get(f"/v1/{path}", token=reader, name="reader", view=shape, **ids)
    add_policy(api, "anonymous", READ_NODES)
    for path in ("nodes", "jobs", "acl/policies", "acl/policy/anonymous"):
        api.get(f"/v1/{path}", token="", name="anonymous policy", view=shape)
    api.delete("/v1/job/web?purge=true", record=False)


def shape(value: object) -> object:
    """Other scenarios compare the contents. Here only matters whether something is shown."""
    return bool(value)


@scenario("nomad", client=False)
def disabled(api: Client) -> None:
    for path in ("token/self", "tokens", "policies", "policy/a", "roles", "auth-methods", "binding-rules"):
        api.get(f"/v1/acl/{path}")
    for path in ("bootstrap", "token", "token/onetime", "policy/a", "role", "login"):
        api.put(f"/v1/acl/{path}", {"Name": "a"})
    api.get("/v1/jobs", token=UNKNOWN)
    api.cli("acl", "bootstrap", expect=("ACL support disabled",))


@scenario("nomad", acl=True, client=False)
def commands(api: Client) -> None:
    api.cli("acl", "bootstrap", "-", stdin=SECRET, expect=(SECRET, "Bootstrap Token"))
    api.cli("acl", "bootstrap", name="again", expect=("already done",))
    api.token = SECRET
    rules = api.file("nodes.hcl", READ_NODES)
    api.cli("acl", "policy", "apply", "-description", "reads nodes", "nodes", rules, expect=("Successfully wrote",))
    api.cli("acl", "policy", "apply", "-namespace", "default", "-job", "web", "web", rules, name="job")
    api.cli("acl", "policy", "info", "nodes", expect=("reads nodes", 'policy = "read"'))
    api.cli("acl", "policy", "info", "missing", name="missing")
    api.cli("acl", "policy", "list", expect=("nodes", "web"))
    created = api.cli("acl", "role", "create", "-name", "ops", "-policy", "nodes", "-json", expect=("ops",))
    role = json.loads(created.stdout)["ID"]
    api.cli("acl", "role", "update", "-policy", "web", role, expect=("nodes", "web"))
    api.cli("acl", "role", "info", role, expect=("ops",))
    api.cli("acl", "role", "info", "-by-name", "ops", name="by name", expect=("ops",))
    api.cli("acl", "role", "list", expect=("ops",))
    flags = ("-name", "ci", "-policy", "future", "-role-name", "ops", "-ttl", "1h", "-json")
    token = json.loads(api.cli("acl", "token", "create", *flags, expect=("future",)).stdout)
    accessor, secret = token["AccessorID"], token["SecretID"]
    api.compare("info shows the secret", secret in api.cli("acl", "token", "info", accessor, expect=("ops",)).stdout)
    api.cli("acl", "token", "self", token=secret, expect=("ci",))
    api.cli("acl", "token", "update", "-name", "builds", "-policy", "nodes", accessor, expect=("builds",))
    api.cli("acl", "token", "list", expect=("builds", "Bootstrap Token"))
    api.cli("acl", "token", "list", token=secret, name="weak token", expect=("Permission denied",))
    api.cli("ui", "-authenticate", "-show-url", name="one-time token", expect=("ott=",))
    api.cli("acl", "token", "delete", accessor)
    api.cli("acl", "role", "delete", role)
    api.cli("acl", "policy", "delete", "nodes")
