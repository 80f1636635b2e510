"""Who may bootstrap ACLs, and how the ACLs of `nomad agent` and `consul agent` on one machine combine."""

import dataclasses
import json
import subprocess
import sys
from pathlib import Path

from client import Client, scenario
from scenarios import unprivileged
from scenarios.more_agents import wait_for
from scenarios.nomad_workloads import job

CONSUL_ACL = {"acl": {"enabled": True, "default_policy": "deny", "enable_token_persistence": True}}
THROUGH_API_SOCKET = r"""
import os, socket
client = socket.socket(socket.AF_UNIX)
client.connect("secrets/api.sock")
client.sendall(f"PUT /v1/acl/bootstrap HTTP/1.0\r\nX-Nomad-Token: {os.environ['NOMAD_TOKEN']}\r\n\r\n".encode())
print(client.makefile().read())
"""


def bootstrap_script(port: int) -> str:
    request = r"PUT /v1/acl/bootstrap HTTP/1.0\r\nHost: localhost\r\n\r\n"
    return f'exec 3<>/dev/tcp/127.0.0.1/{port}; printf "{request}" >&3; cat <&3'


def bootstrap_from_task(api: Client, driver: str, port: int) -> str:
    """Runs a task on the host's network that asks for the first token, and returns the response."""
    config = {"command": "/bin/bash", "args": ["-c", bootstrap_script(port)]}
    return output_of(api, f"{driver}-{port}", {"Driver": driver, "Config": config})


def output_of(api: Client, name: str, task: dict) -> str:
    batch = job(name, Type="batch")
    batch["Job"]["TaskGroups"][0]["Tasks"][0] |= task
    api.until("/v1/nodes", lambda nodes: nodes and nodes[0]["Status"] == "ready", seconds=60)
    api.put("/v1/jobs", batch)
    done = api.until(f"/v1/job/{name}/allocations", lambda found: found and found[0]["ClientStatus"] == "complete")
    return api.get(f"/v1/client/fs/logs/{done[0]['ID']}?task=t&type=stdout&plain=true").text


@scenario("nomad", acl=True, compare=False)
def tasks_cannot_bootstrap(api: Client) -> None:
    """Root's key lets the operator run jobs before the bootstrap."""
    api.token = next(Path("/run/meshctl").glob("*:4646.key")).read_text()
    for driver in ("raw_exec", "exec"):
        response = bootstrap_from_task(api, driver, 4646)
        assert " 403 " in response and "from a task" in response, response
    config = {"command": sys.executable, "args": ["-c", THROUGH_API_SOCKET]}
    response = output_of(api, "socket", {"Config": config, "Identity": {"Env": True}})
    assert " 403 " in response and "forwarded" in response, response
    proxied = api.put("/v1/acl/bootstrap", token="", headers={"X-Forwarded-For": "192.0.2.1"})
    assert proxied.status == 403, proxied
    assert api.put("/v1/acl/bootstrap", token="").status == 200


@scenario("nomad", compare=False)
def a_consul_without_root_tells_other_users_from_tasks(api: Client) -> None:
    """It cannot inspect their processes, so the sockets' cgroups decide."""
    consul_api, settings = dataclasses.replace(api, api="consul"), CONSUL_ACL | {"server": True, "bootstrap": True}
    with unprivileged.agent(consul_api, "user", 18500, settings, ready="/v1/status/leader") as consul:
        for driver in ("raw_exec", "exec"):
            response = bootstrap_from_task(api, driver, 18500)
            assert " 403 " in response and "from a task" in response, response
        shell = ["/bin/bash", "-c", bootstrap_script(18500)]
        response = subprocess.run(
            shell, user=unprivileged.NOBODY - 1, capture_output=True, text=True, check=True
        ).stdout
        assert " 200 " in response, response
        secret = json.loads(response.splitlines()[-1])["SecretID"]
        assert consul.api.put("/v1/agent/token/default", {"Token": secret}, token=secret).status == 200
        consul.stop()
    with unprivileged.agent(consul_api, "user", 18500, settings, ready="/v1/status/leader") as consul:
        assert consul.api.get("/v1/acl/token/self").json["SecretID"] == secret


@scenario("nomad", acl=True, compare=False)
def consul_without_acls_beside_nomad_with_them(api: Client) -> None:
    command = [api.directory / "links" / "consul", "agent", "-dev", "-node", "n1"]
    with open(api.directory / "agent.log", "ab") as log:
        process = subprocess.Popen(command, stdout=log, stderr=log)
    try:
        consul = dataclasses.replace(api, api="consul")
        wait_for(consul, "/v1/catalog/service/nomad", bool)
        assert consul.put("/v1/kv/a", "1").json and api.get("/v1/kv/a?raw").text == "1"
        assert consul.get("/v1/acl/tokens").status == 401 and api.get("/v1/jobs").status == 403
        for method, path in (("GET", "snapshot"), ("GET", "agent/monitor"), ("PUT", "agent/force-leave/n1")):
            denied = consul.request(method, f"/v1/{path}")
            assert denied.status == 403 and "Nomad's API" in denied.text, (path, denied)
        check = {"Name": "early", "HTTP": "http://127.0.0.1:4646/v1/acl/bootstrap", "Method": "PUT", "Interval": "1s"}
        consul.put("/v1/agent/check/register", check)
        consul.until("/v1/agent/checks", lambda checks: "403" in checks["early"]["Output"])
        secret = api.put("/v1/acl/bootstrap").json["SecretID"]
        assert consul.get("/v1/snapshot", token=secret).status == 200
    finally:
        process.kill()
        process.wait()
