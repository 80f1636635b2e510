"""Nomad's routes for nodes and node pools, and those that nodes serve."""

import base64
import json
import socket
import urllib.parse

from client import scenario
from scenarios.nomad_workloads import SECOND, UNKNOWN, VARYING, allocation, fields, job, node, register, without_job

MACHINE = ("Attributes", "Drivers", "NodeResources", "Resources", "Links", "Version", "Events[].CreateIndex")
OUTPUT = "alloc/logs/t.stdout.0"


def _with_one_driver(value):
    if isinstance(value, list):
        return [_with_one_driver(item) for item in value]
    attributes = value.get("Attributes") and {"os.name": value["Attributes"]["os.name"]}
    return value | {"Drivers": {"raw_exec": value["Drivers"]["raw_exec"]}, "Attributes": attributes or {}}


@scenario("nomad")
def nodes_and_pools(api):
    own = node(api)
    options = {"view": _with_one_driver, "varying": MACHINE}
    api.get("/v1/nodes", **options)
    api.get("/v1/nodes?resources=true&os=true", **options)
    api.get("/v1/nodes?os=x", text="os")
    api.get("/v1/nodes?prefix={prefix}", prefix=own[:8], view=len)
    api.get("/v1/nodes?filter=Attributes[`kernel.name`] == linux", view=len)
    api.get("/v1/nodes?filter=Datacenter == other")
    api.get("/v1/node/{id}", id=own, **options)
    api.request("PATCH", "/v1/node/{id}", id=own)
    api.get("/v1/node/{id}/drain", id=own)
    for path in ("", "/allocations"):
        api.get(f"/v1/node/{{unknown}}{path}", unknown=UNKNOWN)
    for path in ("evaluate", "drain", "eligibility", "purge"):
        api.put(f"/v1/node/{{unknown}}/{path}", {"Eligibility": "eligible"}, unknown=UNKNOWN)

    _pools(api)

    register(api, job("web"))
    alloc = allocation(api, "web")
    api.get("/v1/node/{id}/allocations", id=own, view=without_job, varying=VARYING)
    api.get("/v1/node/pool/default/jobs", view=fields("ID", "NodePool"))
    evaluation = api.put("/v1/node/{id}/evaluate", id=own).json["EvalIDs"][0]
    api.get("/v1/evaluation/{of_node}", of_node=evaluation, view=fields("TriggeredBy", "NodeID"))
    api.put("/v1/node/{id}/eligibility", id=own, name="no body")
    for value in ("other", "ineligible", "eligible"):
        api.put("/v1/node/{id}/eligibility", {"Eligibility": value}, id=own, name=value)

    def history(found):
        events = [event for event in found["Events"] if event["Subsystem"] != "Driver"]
        state = fields("Drain", "DrainStrategy", "LastDrain", "SchedulingEligibility")(found)
        return state | {"Events": fields("Subsystem", "Message")(events)}

    register(api, job("batch", Type="batch"))
    allocation(api, "batch")
    drain = {"DrainSpec": {"Deadline": 600 * SECOND}, "Meta": {"message": "test"}}
    api.put("/v1/node/{id}/drain", drain, id=own, name="start")
    api.get("/v1/node/{draining}", draining=own, view=history)
    api.put("/v1/node/{id}/eligibility", {"Eligibility": "eligible"}, id=own, name="while draining")
    api.put("/v1/node/{id}/drain", {"DrainSpec": {"Deadline": -1}}, id=own, name="force")
    api.until("/v1/allocation/{id}", lambda found: found["ClientStatus"] == "complete", id=alloc)
    api.until("/v1/node/{id}", lambda found: not found["Drain"], id=own)
    api.get("/v1/node/{drained}", drained=own, view=history)
    api.get("/v1/allocation/{drained}", drained=alloc, view=fields("DesiredStatus", "DesiredDescription"))
    api.put("/v1/node/{id}/drain", {"MarkEligible": True}, id=own, name="end", view=fields("NodeModifyIndex"))

    alloc = allocation(api, "web")
    api.put("/v1/node/{id}/purge", id=own, view=fields("NodeModifyIndex"))
    api.get("/v1/node/{purged}", purged=own)
    api.until("/v1/allocation/{id}", lambda found: found["DesiredStatus"] == "stop", id=alloc)
    api.get("/v1/allocation/{lost}", lost=alloc, view=fields("ClientStatus", "DesiredDescription"))
    if not api.is_real:
        # The real agent takes until its next heartbeat for this.
        allocation(api, "web")


def _pools(api):
    described = {"varying": ("Description",)}
    api.get("/v1/node/pools", **described)
    api.put("/v1/node/pools", {"Name": "gpu", "Description": "text", "Meta": {"k": "v"}})
    api.put("/v1/node/pool/gpu", {"Name": "gpu", "Description": "other text", "Meta": {"k": "v"}})
    api.put("/v1/node/pool/gpu", {"Name": "other"}, name="other name")
    api.put("/v1/node/pools", name="no body")
    api.put("/v1/node/pools", {"Name": "a b"}, name="invalid name", text='invalid node pool "a b"')
    api.put("/v1/node/pools", {"Name": "all"}, name="built in")
    api.get("/v1/node/pools?prefix=g")
    api.get("/v1/node/pool/gpu")
    api.get("/v1/node/pool/unknown")
    for pool in ("all", "default", "gpu", "unknown"):
        api.get(f"/v1/node/pool/{pool}/nodes", view=fields("Name", "NodePool"))
    api.get("/v1/node/pool/unknown/jobs")
    api.delete("/v1/node/pool/gpu")
    api.delete("/v1/node/pool/unknown")
    api.delete("/v1/node/pool/default", text="default")


@scenario("nomad")
def client_routes(api):
    own = node(api)
    register(api, job("web"))
    register(api, job("done", "true", Type="batch"))
    alloc, done = allocation(api, "web"), allocation(api, "done", "complete")
    api.until("/v1/client/fs/stat/{id}?path=" + OUTPUT, lambda found: found["Size"], id=alloc)

    _files(api, alloc)

    api.get("/v1/client/stats", values=False)
    api.get("/v1/client/stats?node_id={id}", id=own, values=False)
    api.get("/v1/client/stats?node_id={unknown}", unknown=UNKNOWN)
    api.until("/v1/client/allocation/{id}/stats", lambda found: found["Tasks"], id=alloc)
    for query in ("", "?task=t"):
        api.get(f"/v1/client/allocation/{{id}}/stats{query}", id=alloc, values=False)
    api.get("/v1/client/allocation/{id}/stats?task=other", id=alloc)
    for method, path in (("GET", "stats"), ("GET", "gc"), ("PUT", "restart"), ("PUT", "signal")):
        api.request(method, f"/v1/client/allocation/{{unknown}}/{path}", {"Signal": "SIGHUP"}, unknown=UNKNOWN)

    api.get("/v1/client/metadata")
    api.post("/v1/client/metadata", {"Meta": {"rack": "r1"}}, name="set")
    api.until("/v1/node/{id}", lambda found: found["Meta"].get("rack") == "r1", id=own)
    api.get("/v1/client/metadata?node_id={id}", id=own)
    api.post("/v1/client/metadata", {"NodeID": own, "Meta": {"rack": None}}, name="unset")
    api.post("/v1/client/metadata", {"Meta": {"a b": "c"}}, name="invalid key", text="a b")
    api.post("/v1/client/metadata", {}, name="no keys")
    api.delete("/v1/client/metadata")

    signal, restart = "/v1/client/allocation/{id}/signal", "/v1/client/allocation/{id}/restart"
    api.put(signal, {"Signal": "SIGCONT", "Task": "t"}, id=alloc)
    api.put(signal, {"Signal": "SIGCONT", "Task": "other"}, id=alloc, name="unknown task")
    api.put(signal, {"Signal": "SIGCONT"}, id=done, name="terminal", text="")
    api.put(signal, "{", id=alloc, name="invalid JSON", text="")
    api.put(restart, {"TaskName": "other"}, id=alloc, name="unknown task")
    api.put(restart, {}, id=done, name="terminal", text="")

    api.get("/v1/client/allocation/{id}/exec", id=alloc, name="no WebSocket", text="")
    api.compare("exec in a terminal without a size", _exec(alloc, {"tty_size": {}}))

    api.put(restart, {"TaskName": "t"}, id=alloc)
    api.until("/v1/allocation/{id}", lambda found: found["TaskStates"]["t"]["Restarts"], id=alloc)
    api.get("/v1/client/allocation/{id}/snapshot", id=done, values=False)
    api.get("/v1/client/allocation/{id}/gc", id=alloc, name="running")
    api.get("/v1/client/allocation/{id}/gc", id=done)
    api.get("/v1/client/fs/ls/{collected}", collected=done, text="")
    api.get("/v1/client/gc")
    api.put("/v1/client/gc?node_id={id}", id=own)


def _files(api, alloc):
    def get(verb, query="", **options):
        return api.get(f"/v1/client/fs/{verb}/{{id}}?{query}", id=alloc, **options)

    get("ls", view=fields("Name", "IsDir"))
    get("ls", "path=alloc/logs", view=lambda found: found[-1], varying=("FileMode",))
    get("stat", "path=alloc", varying=("Size", "FileMode"))
    get("stat", f"path={OUTPUT}")
    get("cat", f"path={OUTPUT}")
    get("readat", f"path={OUTPUT}&offset=1&limit=2")
    get("stream", f"path={OUTPUT}&follow=false", stream=2)
    get("stream", f"path={OUTPUT}&origin=middle")
    for verb in ("ls", "stat", "cat"):
        get(verb, "path=unknown", text="no such file or directory")
    for verb in ("stat", "cat", "readat", "stream"):
        get(verb)
    get("ls", "path=../..", text="escapes")
    get("ls", "path=t/secrets", text="secret")
    get("logs", "task=t&type=stdout", stream=2)
    get("logs", "task=t&type=stderr&plain=true")
    get("logs", "task=t&type=stdout&plain=true&origin=end&offset=2")
    get("logs", "task=t&type=stdout&plain=true&origin=end")
    get("logs", "task=t&type=stdout&plain=true&follow=true", stream=0.5)
    for query in ("task=t", "type=stdout", "task=other&type=stdout", "task=t&type=other"):
        get("logs", query)
    get("logs", "task=t&type=stdout&offset=x", text="offset")
    get("logs", "task=t&type=stdout&follow=x", text="follow")
    for verb in ("ls", "stat", "logs"):
        api.get(f"/v1/client/fs/{verb}/{{unknown}}?path=alloc&task=t&type=stdout", unknown=UNKNOWN)


def _exec(alloc, first_frame):
    """Runs a command that waits for a line, after sending the frame. Returns its output and its exit code."""
    command = json.dumps(["/bin/sh", "-c", "read line; echo got $line; exit 7"])
    query = urllib.parse.urlencode({"task": "t", "tty": "true", "command": command})
    request = (
        f"GET /v1/client/allocation/{alloc}/exec?{query} HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: Upgrade\r\n"
        "Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
    )
    with socket.create_connection(("127.0.0.1", 4646), timeout=10) as connection, connection.makefile("rb") as replies:
        connection.sendall(request.encode())
        while replies.readline().strip():
            pass
        for frame in (first_frame, {"stdin": {"data": base64.b64encode(b"it\n").decode()}}):
            text = json.dumps(frame).encode()
            # A short text frame whose mask is zero.
            connection.sendall(bytes([0x81, 0x80 | len(text), 0, 0, 0, 0]) + text)
        output = b""
        while len(head := replies.read(2)) == 2:
            payload = replies.read(head[1])
            frame = json.loads(payload) if head[0] == 0x81 else {}
            output += base64.b64decode(frame.get("stdout", {}).get("data", ""))
            if frame.get("exited"):
                return [b"got it" in output, frame["result"]["exit_code"]]
    return None
