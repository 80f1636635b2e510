"""Nomad's auth methods, binding rules and logins with a JWT."""

import json

from client import Client, scenario
from scenarios.nomad_acl import HASH, READ_NODES, add_policy, bootstrap
from scenarios.nomad_workloads import UNKNOWN

KEY = """-----BEGIN PUBLIC KEY-----
MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEYtCvjUHHfcABwJ9gF435WZYN01c5
i2LY+shLpKaQ3UNGYI97PEX30ckEc7TIuwSiD0PHyNqok9bRH80dPJL9Tw==
-----END PUBLIC KEY-----
"""
#: Signed by that key, for the subject `web`, the audience `ci` and the group `ops`; valid until 2096.
JWT = (
    "eyJhbGciOiJFUzI1NiJ9"
    ".eyJzdWIiOiJ3ZWIiLCJhdWQiOiJjaSIsImdyb3VwcyI6WyJvcHMiXSwiaWF0IjoxMDAwMDAwMDAwLCJleHAiOjQwMDAwMDAwMDB9"
    ".mJQ8Lvenw8voYTayGCr7wd1xOGtZL0RBNDjK_P40IXTFZVg9MTUSJP5tSQph1qO8D2zEywQGGsMiKE38y5Xgdw"
)
CONFIG = {
    "JWTValidationPubKeys": [KEY],
    "SigningAlgs": ["ES256"],
    "BoundAudiences": ["ci"],
    "ClaimMappings": {"sub": "name"},
    "ListClaimMappings": {"groups": "groups"},
}
METHOD = {"Name": "ci", "Type": "JWT", "TokenLocality": "local", "MaxTokenTTL": "1h", "Config": CONFIG}
RULE = {"AuthMethod": "ci", "Selector": "ops in list.groups", "BindType": "policy", "BindName": "${value.name}"}


@scenario("nomad", acl=True, client=False)
def routes(api: Client) -> None:
    bootstrap(api)
    add_policy(api, "web", READ_NODES)
    method, rule = "/v1/acl/auth-method/{id}", "/v1/acl/binding-rule/{id}"
    api.post("/v1/acl/auth-method", METHOD, **HASH)
    api.put("/v1/acl/auth-method", METHOD | {"Type": "SAML"}, name="unknown type", text="")
    api.put(method, {"Name": "ci", "Default": True}, id="ci", **HASH)
    api.get(method, id="ci", **HASH)
    api.get(method, id="ci", token="", name="no token", text="Permission denied")
    api.get(method, id="missing", name="missing", text="not found")
    api.get("/v1/acl/auth-methods", token="", **HASH)
    login = {"AuthMethodName": "ci", "LoginToken": JWT}
    api.post("/v1/acl/login", login, token="", name="no rule", text="")
    created = api.post("/v1/acl/binding-rule", RULE, **HASH).json["ID"]
    api.put("/v1/acl/binding-rule", RULE | {"AuthMethod": "missing"}, name="missing method", text="not found")
    api.put(rule, RULE | {"ID": created, "Description": "CI"}, id=created, **HASH)
    api.get(rule, id=created, **HASH)
    api.get(rule, id=UNKNOWN, name="missing", text="not found")
    api.get("/v1/acl/binding-rules", **HASH)
    token = api.post("/v1/acl/login", login, token="", **HASH).json["SecretID"]
    api.get("/v1/nodes", token=token)
    api.post("/v1/acl/login", login | {"LoginToken": JWT[:-4] + "AAAA"}, token="", name="signature", text="")
    for path in ("login", "oidc/auth-url", "oidc/complete-auth"):
        api.post(f"/v1/acl/{path}", {"AuthMethodName": "missing"}, token="", name="missing method", text="")
    for name in ("", "again"):
        api.request("DELETE", rule, id=created, name=name, text="")
        api.request("DELETE", method, id="ci", name=name, text="")


@scenario("nomad", acl=True, client=False)
def commands(api: Client) -> None:
    bootstrap(api)
    add_policy(api, "web", READ_NODES)
    flags = ("-name", "ci", "-type", "JWT", "-token-locality", "local", "-max-token-ttl", "1h")
    config = "@" + api.file("ci.json", json.dumps(CONFIG))
    api.cli("acl", "auth-method", "create", *flags, "-config", config, expect=("1h0m0s",))
    api.cli("acl", "auth-method", "update", "-max-token-ttl", "2h", "ci", expect=("2h0m0s",))
    api.cli("acl", "auth-method", "info", "ci", expect=("ES256",))
    api.cli("acl", "auth-method", "list", expect=("JWT",))
    flags = ("-auth-method", "ci", "-bind-type", "policy", "-bind-name", "web", "-json")
    rule = json.loads(api.cli("acl", "binding-rule", "create", *flags).stdout)["ID"]
    api.cli("acl", "binding-rule", "update", "-description", "builds", rule, expect=("builds",))
    api.cli("acl", "binding-rule", "info", rule, expect=("policy",))
    api.cli("acl", "binding-rule", "list", expect=("builds",))
    api.cli("login", "-method", "ci", "-login-token", JWT, token="", expect=("Successfully logged in", "Secret ID"))
    api.cli("login", "-method", "okta", token="", name="missing method")
    api.cli("acl", "binding-rule", "delete", rule, expect=("successfully deleted",))
    api.cli("acl", "auth-method", "delete", "ci", expect=("successfully deleted",))
