"""Jobs that the scenarios of Nomad's API run, and what they wait for."""

from typing import Any

from client import Client

SECOND = 10**9
UNKNOWN = "11111111-2222-3333-4444-555555555555"
SERVE = "echo out; echo err >&2; exec sleep 600"
#: Parts of allocations and evaluations that depend on the machine or on timing.
VARYING = ("Value", "Port", "Scores", "NormScore", "AllocationTime", "StartDelay", "start_delay")


def job(name: str, script: str = SERVE, group: dict | None = None, **fields: Any) -> dict:
    """A request that registers a job with one task."""
    task = {
        "Name": "t",
        "Driver": "raw_exec",
        "Config": {"command": "/bin/sh", "args": ["-c", script]},
        "Resources": {"CPU": 20, "MemoryMB": 20},
    }
    groups = [{"Name": "g", "Count": 1, "Tasks": [task]} | (group or {})]
    return {"Job": {"ID": name, "Name": name, "Datacenters": ["dc1"], "TaskGroups": groups} | fields}


def web(version: str = "1", **update: Any) -> dict:
    """A service with a port, a check and a scaling policy, which is healthy at once."""
    check = {"Name": "c", "Type": "tcp", "Interval": SECOND, "Timeout": SECOND, "OnUpdate": "ignore"}
    group = {
        "Update": {"MinHealthyTime": SECOND // 10, "HealthCheck": "task_states"} | update,
        "Scaling": {"Min": 0, "Max": 5, "Enabled": True, "Policy": {"cooldown": "1m"}},
        "Networks": [{"Mode": "host", "DynamicPorts": [{"Label": "http"}]}],
        "Services": [{"Name": "web", "Provider": "nomad", "PortLabel": "http", "Tags": ["a"], "Checks": [check]}],
    }
    return job("web", group=group, Meta={"v": version})


def too_large(name: str = "big") -> dict:
    request = job(name)
    request["Job"]["TaskGroups"][0]["Tasks"][0]["Resources"]["MemoryMB"] = 10**7
    return request


def register(api: Client, request: dict) -> str:
    """Returns the evaluation's id once it is complete."""
    evaluation = api.put("/v1/jobs", request, record=False).json["EvalID"]
    if evaluation:
        api.until("/v1/evaluation/{id}", lambda found: found["Status"] == "complete", id=evaluation)
    return evaluation


def allocation(api: Client, name: str, status: str = "running") -> str:
    """Waits for an allocation of the job with this client status that is not stopping, and returns its id."""

    def wanted(allocations: list) -> list:
        return [one for one in allocations if one["ClientStatus"] == status and one["DesiredStatus"] == "run"]

    return wanted(api.until("/v1/job/{job}/allocations", wanted, job=name))[0]["ID"]


def deployment(api: Client, name: str, status: str = "successful") -> str:
    return api.until("/v1/job/{job}/deployment", lambda found: found and found["Status"] == status, job=name)["ID"]


def node(api: Client) -> str:
    return api.get("/v1/nodes", record=False).json[0]["ID"]


def fields(*names: str):
    """A view of these fields of an object, or of each object of a list."""

    def view(value: Any) -> Any:
        return [view(item) for item in value] if isinstance(value, list) else {name: value.get(name) for name in names}

    return view


def without_job(value: Any) -> Any:
    """A view of allocations without their jobs, whose JSON other scenarios compare."""
    if isinstance(value, list):
        return [without_job(item) for item in value]
    return value | {"Job": value["Job"]["ID"]}
