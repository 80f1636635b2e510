"""Runs meshctl's `nomad agent` and `consul agent` as an ordinary user, as test harnesses and some units do."""

import contextlib
import dataclasses
import json
import os
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from client import Client
from scenarios.more_agents import wait_for

NOBODY = 65534
STOP_SECONDS_MAX = 5


@dataclasses.dataclass
class Agent:
    api: Client
    process: subprocess.Popen
    home: Path

    def log(self) -> str:
        return (self.home / "log").read_text(errors="replace")

    def stop(self) -> None:
        self.process.send_signal(signal.SIGINT)
        assert self.process.wait(STOP_SECONDS_MAX) == 0, self.log()


@contextlib.contextmanager
def agent(
    api: Client, name: str, port: int, settings: dict[str, Any], *flags: str, ready: str = "/v1/agent/self"
) -> Iterator[Agent]:
    """Starts an agent with ports from `port`: HTTP, RPC, gossip, and Consul's DNS at `port + 4`."""
    home = api.directory / name
    home.mkdir(exist_ok=True)
    os.chown(home, NOBODY, NOBODY)
    common: dict[str, Any] = {"bind_addr": "127.0.0.1", "data_dir": str(home / "data")}
    if api.api == "consul":
        ports = {"http": port, "server": port + 1, "serf_lan": port + 2, "serf_wan": port + 3, "dns": port + 4}
        common |= {"node_name": name, "ports": ports}
    else:
        common |= {"name": name, "ports": {"http": port, "rpc": port + 1, "serf": port + 2}}
        common["advertise"] = dict.fromkeys(("http", "rpc", "serf"), "127.0.0.1")
    file = api.file(f"{name}.json", json.dumps(common | settings))
    command = [_program(api), "agent", "-config-file" if api.api == "consul" else "-config", file, *flags]
    environment = os.environ | {"HOME": str(home), "TMPDIR": str(home)}
    with open(home / "log", "ab") as log:
        process = subprocess.Popen(
            command, stdout=log, stderr=log, cwd=home, env=environment, user=NOBODY, group=NOBODY, extra_groups=[]
        )
    started = Agent(dataclasses.replace(api, port=port), process, home)
    try:
        wait_for(started.api, ready, bool)
        yield started
    except Exception as error:
        raise RuntimeError(f"{name}: {error!r}; its log ends with:\n{started.log()[-1500:]}") from error
    finally:
        process.kill()
        process.wait()


def eventually(condition: Any) -> None:
    deadline = time.monotonic() + 20
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.05)


def _program(api: Client) -> Path:
    """The binary may be in a directory that only root can enter, so it is mounted elsewhere."""
    program = api.directory / "public" / api.api
    if not program.exists():
        program.parent.mkdir()
        program.touch()
        subprocess.run(["mount", "--bind", api.meshctl, program], check=True)
    return program
