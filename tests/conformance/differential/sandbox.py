"""Runs one scenario against one agent, in network, mount and PID namespaces that end with it."""

import contextlib
import importlib
import json
import os
import pkgutil
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from client import SCENARIOS, Client, Scenario

HERE = Path(__file__).resolve().parent
SCENARIO_SECONDS_MAX = 300

NAMESPACES = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
# A private /run also hides the machine's container engines. The shell stays as process 1, to reap orphans.
PREPARE = """
set -e
ip link set lo up
mount -t tmpfs -o mode=755 tmpfs /run
mount -t bpf bpf /sys/fs/bpf
echo "nameserver 127.0.0.1" > /run/resolv.conf
mount --bind /run/resolv.conf /etc/resolv.conf
"$@"; exit $?
"""

NOMAD_CONFIG = """
name = "n1"
disable_update_check = true
bind_addr = "127.0.0.1"
advertise {
  http = "127.0.0.1"
  rpc  = "127.0.0.1"
  serf = "127.0.0.1"
}
consul {
  auto_advertise   = false
  server_auto_join = false
  client_auto_join = false
}
client {
  cpu_total_compute = 8000
  # Scenarios read the files of finished allocations, however full the disk is.
  gc_disk_usage_threshold  = 100
  gc_inode_usage_threshold = 100
  options = {
    "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean"
  }
}
plugin "raw_exec" {
  config {
    enabled    = true
    no_cgroups = true
  }
}
"""
NOMAD_SERVER_ONLY = "server {\n  enabled = true\n  bootstrap_expect = 1\n}\n"
CONSUL_CONFIG = 'node_name = "n1"\ndisable_update_check = true\n'
ACL_CONFIG = {"nomad": "acl { enabled = true }", "consul": 'acl {\n  enabled = true\n  default_policy = "deny"\n}'}


def load_scenarios() -> list[Scenario]:
    for module in pkgutil.iter_modules([str(HERE / "scenarios")]):
        importlib.import_module(f"scenarios.{module.name}")
    return SCENARIOS


def record(scenario: Scenario, job: dict[str, Any]) -> dict[str, Any]:
    """Runs the scenario in a sandbox. Returns its `records`, and an `error` if it did not reach its end."""
    environment = {"PATH": os.environ["PATH"], "CHECKPOINT_DISABLE": "1", "PYTHONDONTWRITEBYTECODE": "1"}
    with tempfile.TemporaryDirectory(prefix="differential-") as directory:
        os.chmod(directory, 0o755)
        job = job | {"scenario": scenario.name, "directory": directory}
        command = [*NAMESPACES, "sh", "-c", PREPARE, "sh", sys.executable, __file__, json.dumps(job)]
        environment |= {"HOME": directory, "TMPDIR": directory}
        try:
            subprocess.run(command, env=environment, stdin=subprocess.DEVNULL, timeout=SCENARIO_SECONDS_MAX, check=True)
        except subprocess.SubprocessError as error:
            return {"records": {}, "error": f"the sandbox failed: {type(error).__name__}"}
        return json.loads(Path(directory, "result.json").read_text())


@contextlib.contextmanager
def removing_nomads_cgroups() -> Iterator[None]:
    """The real Nomad leaves its parent cgroups behind, and cgroups are not private to a sandbox."""

    def existing() -> set[Path]:
        return {*Path("/sys/fs/cgroup").glob("nomad*"), *Path("/sys/fs/cgroup").glob("*/nomad*")}

    before = existing()
    try:
        yield
    finally:
        for parent in existing() - before:
            for directory, _, _ in os.walk(parent, topdown=False):
                with contextlib.suppress(OSError):
                    os.rmdir(directory)


@contextlib.contextmanager
def agent(program: str, scenario: Scenario, client: Client) -> Iterator[None]:
    """Starts `nomad agent` or `consul agent`, with the same arguments and files for the real one and for meshctl."""
    api = scenario.api
    files = [NOMAD_CONFIG if api == "nomad" else CONSUL_CONFIG, scenario.config, ACL_CONFIG[api] * scenario.acl]
    arguments = ["-dev"]
    if api == "nomad" and not scenario.client:
        files.append(NOMAD_SERVER_ONLY)
        arguments = ["-data-dir", str(client.directory / "data")]
    for number, text in enumerate(filter(None, files)):
        arguments += ["-config" if api == "nomad" else "-config-file", client.file(f"{api}-{number}.hcl", text)]
    command = [program, "agent", *arguments]
    with open(client.directory / "agent.log", "ab") as log:
        process = subprocess.Popen(command, stdout=log, stderr=log, cwd=client.directory)
    try:
        _wait_until_ready(process, scenario, client)
        yield
    finally:
        process.send_signal(signal.SIGINT)
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(15)
        process.kill()


def _wait_until_ready(process: subprocess.Popen, scenario: Scenario, client: Client) -> None:
    deadline = time.monotonic() + 60
    while not _has_leader(client):
        if process.poll() is not None or time.monotonic() > deadline:
            raise RuntimeError(f"the agent did not start (exit code {process.poll()})")
        time.sleep(0.05)
    if scenario.acl:
        return
    if scenario.api == "consul":
        client.until("/v1/catalog/nodes", lambda nodes: nodes and nodes[0]["TaggedAddresses"])
    elif scenario.client:
        client.until("/v1/nodes", lambda nodes: nodes and nodes[0]["Status"] == "ready", seconds=60)


def _has_leader(client: Client) -> bool:
    try:
        reply = client.get("/v1/status/leader", record=False)
    except OSError:
        return False
    return reply.status == 200 and bool(reply.json)


def _run_inside(job: dict[str, Any]) -> None:
    scenario = next(found for found in load_scenarios() if found.name == job["scenario"])
    directory, real = Path(job["directory"]), job["real"]
    link = directory / "links" / scenario.api
    link.parent.mkdir()
    for name in real:
        (link.parent / name).symlink_to(job["meshctl"])
    program = real[scenario.api] if job["is_real"] else str(link)
    cli = program if job["own_cli"] else real[scenario.api]
    client = Client(scenario.api, real, cli, job["meshctl"], directory, job["is_real"], job["tools"])
    error = None
    try:
        with agent(program, scenario, client):
            scenario.run(client)
    except Exception:  # noqa: BLE001 (it is reported with the results so far)
        log = (directory / "agent.log").read_text(errors="replace")
        error = f"{traceback.format_exc(limit=-3)}The agent's log ends with:\n{log[-1500:]}"
    (directory / "result.json").write_text(json.dumps({"records": client.records, "error": error}))


if __name__ == "__main__":
    _run_inside(json.loads(sys.argv[1]))
