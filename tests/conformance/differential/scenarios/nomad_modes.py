"""A node's attributes, and Nomad's client without root, beside another one, and without servers."""

import subprocess

from client import scenario
from scenarios import more_agents, unprivileged

#: Drivers that only Nomad's development builds have.
MOCKS = ("driver.mock", "driver.mock_driver")
SAME_VALUES = ("cpu.arch", "cpu.numcores", "kernel.arch", "kernel.name", "kernel.version", "unique.hostname")


def job(name, network, script):
    task = {"Name": "t", "Driver": "raw_exec", "Config": {"command": "/bin/sh", "args": ["-c", script]}}
    task["Templates"] = [{"EmbeddedTmpl": "secret", "DestPath": "secrets/file"}]
    group = {"Name": "g", "Networks": [{"Mode": network}], "Tasks": [task]}
    return {"Job": {"ID": name, "Name": name, "Datacenters": ["dc1"], "TaskGroups": [group]}}


def only_node(api):
    [listed] = api.until("/v1/nodes", lambda nodes: nodes and nodes[0]["Status"] == "ready")
    return api.get("/v1/node/{id}", id=listed["ID"], record=False).json


def is_running(text):
    return subprocess.run(["pgrep", "-f", text], stdout=subprocess.DEVNULL, check=False).returncode == 0


@scenario("nomad")
def attributes(api):
    found = only_node(api)["Attributes"]
    api.compare("attributes that are set", {name: True for name in found if name not in MOCKS})
    api.compare("attributes with equal values", {name: found[name] for name in (*SAME_VALUES, "unique.storage.volume")})


@scenario("nomad", compare=False)
def tasks_without_root(api):
    with unprivileged.agent(api, "user", 14646, {}, "-dev") as own:
        node = only_node(own.api)
        assert [node["Drivers"][name]["Healthy"] for name in ("raw_exec", "exec")] == [True, False], node["Drivers"]
        assert own.log().count("running without the data path") == 1
        own.api.put("/v1/jobs", job("host", "host", "cat secrets/file; id -u; (sleep 86403 &); sleep 86403"))
        own.api.put("/v1/jobs", job("bridge", "bridge", "true"))
        [alloc] = own.api.until("/v1/job/host/allocations", lambda all_: all_ and all_[0]["ClientStatus"] == "running")
        log = f"/v1/client/fs/logs/{alloc['ID']}?task=t&type=stdout&plain=true"
        unprivileged.eventually(lambda: own.api.get(log).text == f"secret{unprivileged.NOBODY}\n")
        usage = own.api.get(f"/v1/client/allocation/{alloc['ID']}/stats").json
        assert usage["ResourceUsage"]["MemoryStats"]["RSS"] > 0, usage
        assert own.api.get("/v1/client/stats").status == 200
        assert set(own.api.get("/v1/agent/health").json) == {"client", "server"}
        evaluations = own.api.until("/v1/job/bridge/evaluations", lambda all_: any(e["FailedTGAllocs"] for e in all_))
        assert "missing network" in str(evaluations), evaluations
        # Supervisors must survive `pkill nomad`.
        named = subprocess.run(["pgrep", "-u", str(unprivileged.NOBODY), "nomad"], capture_output=True, check=True)
        assert named.stdout.split() == [str(own.process.pid).encode()], named.stdout
        own.stop()
        assert not is_running("sleep 86403")


@scenario("nomad", compare=False)
def a_second_root_agent_leaves_the_data_path_to_the_first(api):
    assert "meshctl.mode" not in only_node(api)["Attributes"]
    settings = {"server": {"enabled": True, "bootstrap_expect": 1}, "client": {"enabled": True}}
    with more_agents.agent(api, "second", 14646, settings) as second:
        assert only_node(second.api)["Attributes"]["meshctl.mode"] == "no_data_path"
    # The node's cgroups are not private to the sandbox.
    purge = [api.meshctl, "agent", "purge", "--data-dir", api.directory / "second/meshctl/agent"]
    subprocess.run(purge, stdout=subprocess.DEVNULL, check=True)


@scenario("nomad", client=False, compare=False)
def a_client_waits_for_servers(api):
    with unprivileged.agent(api, "alone", 14646, {"client": {"enabled": True}}) as own:
        assert own.api.get("/v1/agent/health").status == 500
        jobs = own.api.get("/v1/jobs")
        assert (jobs.status, jobs.text[:10]) == (500, "no servers"), jobs.text
        assert own.api.put("/v1/agent/servers?address=127.0.0.1:4647").status == 200
        assert only_node(api)["Name"] == "alone"
        own.stop()
