"""What a scenario works with: a client that sends requests and runs commands, and records what comes back."""

import http.client
import json
import os
import subprocess
import time
import urllib.parse
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

PORTS = {"nomad": 4646, "consul": 8500}
TOKEN_HEADERS = {"nomad": "X-Nomad-Token", "consul": "X-Consul-Token"}
TOKEN_VARIABLES = {"nomad": "NOMAD_TOKEN", "consul": "CONSUL_HTTP_TOKEN"}
TIMEOUT = 30


@dataclass(frozen=True)
class Scenario:
    name: str
    api: str
    run: Callable[[Client], None]
    #: Added to the configuration of both agents.
    config: str
    acl: bool
    #: Whether Nomad's agent runs tasks.
    client: bool
    #: A scenario that only meshctl runs has nothing to compare with, and asserts instead.
    compare: bool


SCENARIOS: list[Scenario] = []


def scenario(api: str, *, config: str = "", acl: bool = False, client: bool = True, compare: bool = True) -> Callable:
    """Registers a function that runs once against the real agent and once against meshctl, each newly started."""

    def register(run: Callable[[Client], None]) -> Callable[[Client], None]:
        name = f"{run.__module__.removeprefix('scenarios.')}.{run.__name__}"
        SCENARIOS.append(Scenario(name, api, run, config, acl, client, compare))
        return run

    return register


@dataclass
class Reply:
    status: int
    headers: dict[str, str]
    raw: bytes

    @property
    def text(self) -> str:
        return self.raw.decode(errors="replace")

    @property
    def json(self) -> Any:
        return json.loads(self.raw)


@dataclass
class Client:
    api: str
    #: The real programs by name, and the one that `cli` runs.
    real: dict[str, str]
    program: str
    #: meshctl, under its own name.
    meshctl: str
    #: The working directory of commands.
    directory: Path
    is_real: bool
    #: The paths of OpenTofu and of its providers.
    tools: dict[str, str] = field(default_factory=dict)
    port: int = 0
    #: Sent with every request and command that does not name another.
    token: str = ""
    records: dict[str, dict[str, Any]] = field(default_factory=dict)
    _names: Counter = field(default_factory=Counter)

    def get(self, path: str, **options: Any) -> Reply:
        return self.request("GET", path, **options)

    def put(self, path: str, body: Any = None, **options: Any) -> Reply:
        return self.request("PUT", path, body, **options)

    def post(self, path: str, body: Any = None, **options: Any) -> Reply:
        return self.request("POST", path, body, **options)

    def delete(self, path: str, body: Any = None, **options: Any) -> Reply:
        return self.request("DELETE", path, body, **options)

    def request(
        self,
        method: str,
        path: str,
        body: Any = None,
        *,
        name: str = "",
        token: str | None = None,
        headers: dict[str, str] | None = None,
        stream: float = 0,
        record: bool = True,
        values: bool = True,
        varying: tuple[str, ...] = (),
        maps: tuple[str, ...] = (),
        view: Callable[[Any], Any] | None = None,
        text: str | None = None,
        **parts: Any,
    ) -> Reply:
        """Sends a request and records the reply. README.md describes the options."""
        quoted = {key: urllib.parse.quote(str(value), safe="/") for key, value in parts.items()}
        target = path.format(**quoted) if parts else path
        reply = self._send(method, target, body, token, headers or {}, stream)
        if record:
            entry = {"status": reply.status, "headers": reply.headers, "request": [method, target.split("?")[0]]}
            entry |= {"values": values, "varying": varying, "maps": maps, "phrase": text}
            self._record(f"{method} {path}", name, entry | _body(reply, view, bool(stream)))
        return reply

    def until(self, path: str, condition: Callable[[Any], Any], seconds: float = TIMEOUT, **parts: Any) -> Any:
        """Polls without recording until the JSON reply meets the condition, and returns that reply."""
        deadline, last = time.monotonic() + seconds, None
        while time.monotonic() < deadline:
            last = self.get(path, record=False, **parts)
            if last.status == 200 and condition(last.json):
                return last.json
            time.sleep(0.1)
        raise TimeoutError(f"GET {path} did not meet its condition in {seconds} s: {last!r:.600}")

    def cli(
        self,
        *arguments: Any,
        name: str = "",
        token: str | None = None,
        stdin: str = "",
        stop_after: float = 0,
        expect: tuple[str, ...] = (),
        record: bool = True,
    ) -> subprocess.CompletedProcess:
        """Runs a command of the real CLI, and records its exit code and which of the expected phrases it printed."""
        words = [str(argument) for argument in arguments]
        environment = os.environ | {TOKEN_VARIABLES[self.api]: self.token if token is None else token}
        limit = ["timeout", "--signal=INT", "--kill-after=3", str(stop_after or 2 * TIMEOUT)]
        result = subprocess.run(
            [*limit, self.program, *words],
            input=stdin,
            capture_output=True,
            text=True,
            errors="replace",
            cwd=self.directory,
            env=environment,
            check=False,
        )
        if record:
            output = result.stdout + result.stderr
            entry = {"command": words, "exit": result.returncode, "output": output[-1500:]}
            entry |= {"phrases": {phrase: phrase in output for phrase in expect}, "crashed": "\ngoroutine " in output}
            self._record(" ".join([self.api, *(word for word in words[:3] if _is_name(word))]), name, entry)
        return result

    def compare(self, name: str, value: Any) -> None:
        """Records any JSON value, which must be the same on both sides."""
        self._record(name, "", {"json": value, "values": True, "varying": (), "maps": ()})

    def file(self, name: str, content: str) -> str:
        """Writes a file into the working directory of commands, and returns its path."""
        path = self.directory / name
        path.write_text(content)
        return str(path)

    def _record(self, subject: str, name: str, entry: dict[str, Any]) -> None:
        key = f"{subject} ({name})" if name else subject
        self._names[key] += 1
        self.records[key if self._names[key] == 1 else f"{key} #{self._names[key]}"] = entry

    def _send(self, method: str, target: str, body: Any, token: str | None, headers: dict, stream: float) -> Reply:
        token = self.token if token is None else token
        headers = ({TOKEN_HEADERS[self.api]: token} if token else {}) | headers
        if isinstance(body, str):
            body = body.encode()
        elif body is not None and not isinstance(body, bytes):
            body = json.dumps(body).encode()
        connection = http.client.HTTPConnection("127.0.0.1", self.port or PORTS[self.api], timeout=stream or TIMEOUT)
        try:
            connection.request(method, urllib.parse.quote(target, safe="%/?&=:,+*@"), body, headers)
            response = connection.getresponse()
            content = _read_for(response, stream) if stream else response.read()
            return Reply(response.status, {key.lower(): value for key, value in response.getheaders()}, content)
        except TimeoutError, http.client.RemoteDisconnected:
            return Reply(0, {}, b"")
        finally:
            connection.close()


def _is_name(word: str) -> bool:
    return word[:1].isalpha() and word.replace("-", "").isalpha()


def _read_for(response: http.client.HTTPResponse, seconds: float) -> bytes:
    content, deadline = b"", time.monotonic() + seconds
    try:
        while time.monotonic() < deadline and (chunk := response.read1()):
            content += chunk
    except TimeoutError:
        pass
    return content


def _body(reply: Reply, view: Callable[[Any], Any] | None, is_stream: bool) -> dict[str, Any]:
    try:
        value = _json_sequence(reply.text) if is_stream and reply.status < 300 else reply.json
    except ValueError:
        return {"text": reply.text[:2000]}
    return {"json": view(value) if view and reply.status < 300 else value}


def _json_sequence(text: str) -> list[Any]:
    values, decoder = [], json.JSONDecoder()
    while text := text.lstrip():
        value, end = decoder.raw_decode(text)
        values.append(value)
        text = text[end:]
    return values
