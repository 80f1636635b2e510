"""Further agents beside a scenario's own, for routes and commands that need several."""

import contextlib
import dataclasses
import json
import signal
import subprocess
import time
from collections.abc import Iterator
from typing import Any

from client import Client

KEY = "Zm9ydHktdHdvIHF1aWNrIQ=="
OTHER_KEY = "c2V2ZW4gbGF6eSBqdW1wcw=="


@dataclasses.dataclass
class Agent:
    #: Records together with the scenario's client.
    api: Client
    process: subprocess.Popen
    http: str
    #: Where others join it.
    serf: str


@contextlib.contextmanager
def agent(
    api: Client, name: str, base_port: int, settings: dict[str, Any], ready: str = "/v1/agent/self"
) -> Iterator[Agent]:
    """Starts an agent of the same program with ports from `base_port`, and waits until its HTTP API answers."""
    http, rpc, serf = base_port, base_port + 1, base_port + 2
    common = {"data_dir": str(api.directory / name), "disable_update_check": True, "bind_addr": "127.0.0.1"}
    if api.api == "consul":
        flag = "-config-file"
        ports = {"http": http, "server": rpc, "serf_lan": serf, "serf_wan": base_port + 3, "dns": -1}
        common |= {"node_name": name, "ports": ports, "performance": {"raft_multiplier": 1, "leave_drain_time": "0s"}}
    else:
        flag = "-config"
        common |= {"name": name, "ports": {"http": http, "rpc": rpc, "serf": serf}}
        common["advertise"] = dict.fromkeys(("http", "rpc", "serf"), "127.0.0.1")
        common["consul"] = dict.fromkeys(("auto_advertise", "server_auto_join", "client_auto_join"), False)
    program = api.real[api.api] if api.is_real else api.directory / "links" / api.api
    command = [program, "agent", flag, api.file(f"{name}.json", json.dumps(common | settings))]
    with open(api.directory / "agent.log", "ab") as log:
        process = subprocess.Popen(command, stdout=log, stderr=log, cwd=api.directory)
    try:
        started = Agent(dataclasses.replace(api, port=http), process, f"127.0.0.1:{http}", f"127.0.0.1:{serf}")
        wait_for(started.api, ready, lambda _: True)
        yield started
    finally:
        process.send_signal(signal.SIGKILL)
        process.wait()


def wait_for(api: Client, path: str, condition: Any) -> Any:
    """Like `Client.until`, also while the agent does not listen."""
    deadline = time.monotonic() + 30
    while True:
        try:
            return api.until(path, condition, seconds=deadline - time.monotonic())
        except ConnectionError:
            time.sleep(0.05)
