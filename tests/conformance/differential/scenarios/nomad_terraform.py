"""The round trips of Terraform's Nomad provider, which is not packaged. The real Nomad must pass the same assertions.

The provider writes a resource, reads it, and plans a change if a field differs. It takes 404 for a deleted resource.
"""

from typing import Any

from client import Client, scenario
from scenarios.nomad_acl import READ_NODES, bootstrap
from scenarios.nomad_workloads import job


def call(api: Client, method: str, path: str, body: Any = None) -> Any:
    reply = api.request(method, f"/v1/{path}", body, record=False)
    assert reply.status in (200, 204), f"{method} {path}: {reply.status} {reply.text}"
    return reply.json if reply.raw else None


def assert_contains(read: Any, written: Any, at: str) -> None:
    """Go's client does not tell empty values from missing ones."""
    if isinstance(written, dict) and written:
        for key, value in written.items():
            assert_contains((read or {}).get(key), value, f"{at}.{key}")
    else:
        assert (read or None) == (written or None), f"{at}: wrote {written!r}, read {read!r}"


def round_trip(api: Client, create: str, path: str, first: dict, changes: dict, key: str = "") -> None:
    """Creates, reads, changes and destroys a resource. `key` is the field with an ID that the server chooses."""
    created = call(api, "PUT", create, first)
    identity = {key: created[key]} if key else {}
    path = path.format(*identity.values())
    assert_contains(call(api, "GET", path), first, path)
    second = first | changes | identity
    call(api, "PUT", path, second)
    assert_contains(call(api, "GET", path), second, path)
    call(api, "DELETE", path)
    assert api.get(f"/v1/{path}", record=False).status == 404, path


@scenario("nomad", acl=True, client=False)
def resources_read_back_as_written(api):
    bootstrap(api)
    described = {"Description": "first", "Meta": {"team": "a"}}
    emptied = {"Description": "", "Meta": {}}
    drivers = {"EnabledTaskDrivers": ["exec", "docker"], "DisabledTaskDrivers": ["raw_exec"]}
    namespace = {"Name": "team", "Quota": "", "Capabilities": drivers} | described
    round_trip(api, "namespace", "namespace/team", namespace, emptied | {"Capabilities": None})
    round_trip(api, "node/pools", "node/pool/gpu", {"Name": "gpu", "SchedulerConfiguration": None} | described, emptied)
    variable = {"Namespace": "default", "Path": "app/db", "Items": {"user": "a", "password": "b"}}
    round_trip(api, "var/app/db", "var/app/db", variable, {"Items": {"user": "c"}})

    policy = {"Name": "nodes", "Description": "first", "Rules": READ_NODES, "JobACL": None}
    for_job = {"JobACL": {"Namespace": "default", "JobID": "web", "Group": "g", "Task": ""}}
    round_trip(api, "acl/policy/nodes", "acl/policy/nodes", policy, for_job)
    call(api, "PUT", "acl/policy/nodes", policy)
    role = {"Name": "ops", "Description": "first", "Policies": [{"Name": "nodes"}]}
    round_trip(api, "acl/role", "acl/role/{}", role, {"Name": "renamed", "Description": "second"}, key="ID")
    token = {"Name": "ci", "Type": "client", "Policies": ["nodes"], "Global": False}
    round_trip(api, "acl/token", "acl/token/{}", token, {"Name": "renamed"}, key="AccessorID")

    config = {"JWKSURL": "http://127.0.0.1:1/keys", "BoundAudiences": ["b", "a"], "ClaimMappings": {"sub": "user"}}
    config |= {"BoundIssuer": ["x"], "SigningAlgs": ["ES256"], "ExpirationLeeway": "5m0s", "ClockSkewLeeway": ""}
    method = {"Name": "ci", "Type": "JWT", "TokenLocality": "local", "MaxTokenTTL": "1h0m0s", "Config": config}
    round_trip(api, "acl/auth-method", "acl/auth-method/ci", method, {"TokenLocality": "global", "Default": True})
    call(api, "PUT", "acl/auth-method", method)
    rule = {"AuthMethod": "ci", "Description": "a", "Selector": "user in value", "BindType": "role", "BindName": "ops"}
    round_trip(api, "acl/binding-rule", "acl/binding-rule/{}", rule, {"Selector": "", "BindName": "dev"}, key="ID")


@scenario("nomad")
def a_job_keeps_its_modify_index_between_applies(api):
    """The provider refuses to plan if a plan's index is not the one that it has read, and follows the deployment."""
    for version in ("first", "second"):
        update = {"MinHealthyTime": 1, "HealthCheck": "task_states"}
        request = job("web", group={"Update": update}, Meta={"version": version})
        known = api.get("/v1/job/web", record=False)
        index = known.json["JobModifyIndex"] if known.status == 200 else 0
        assert call(api, "PUT", "job/web/plan", request)["JobModifyIndex"] == index
        registered = call(api, "PUT", "jobs", request | {"JobModifyIndex": index})
        evaluation = api.until(f"/v1/evaluation/{registered['EvalID']}", lambda one: one["Status"] == "complete")
        api.until(f"/v1/deployment/{evaluation['DeploymentID']}", lambda one: one["Status"] == "successful")
        assert call(api, "GET", "job/web")["JobModifyIndex"] == registered["JobModifyIndex"]

    call(api, "PUT", "namespace", {"Name": "team"})
    call(api, "PUT", "jobs", job("other", Namespace="team"))
    assert "has non-terminal jobs" in api.delete("/v1/namespace/team", record=False).text, "the provider retries then"
    call(api, "DELETE", "job/web?purge=true")
    assert api.get("/v1/job/web", record=False).status == 404
