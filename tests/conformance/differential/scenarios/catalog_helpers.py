"""What the scenarios of Consul's catalog, store and agent share."""

import re
import socket
import struct
import threading
import time

UNKNOWN = "00000000-1111-2222-3333-444444444444"
#: Both agents word the failures of JSON and filter parsers in their own way.
ANY_TEXT = {"text": ""}


def index_of(api, path):
    return api.get(path, record=False).headers["x-consul-index"]


def check_blocking(api, path, change):
    """A blocking query of the path waits until its time is over, and ends early after the change."""
    separator = "&" if "?" in path else "?"
    index = index_of(api, path)
    began = time.monotonic()
    api.get(f"{path}{separator}index={index}&wait=150ms", record=False)
    waited = time.monotonic() - began >= 0.14
    timer = threading.Timer(0.1, change)
    timer.start()
    began = time.monotonic()
    reply = api.get(f"{path}{separator}index={index}&wait=5s", record=False)
    woken = time.monotonic() - began < 4 and reply.headers["x-consul-index"] != index
    timer.join()
    api.compare(f"blocking query of {path}", {"waited": waited, "woken": woken})


def check_read_options(api, path):
    """The parameters that every read of the servers has."""
    separator = "&" if "?" in path else "?"
    for query in ("stale", "consistent", "dc=dc1", "pretty"):
        api.get(f"{path}{separator}{query}", values=False, view=lambda reply: type(reply).__name__)
    for query in ("stale&consistent", "dc=nowhere", "index=x", "index=1&wait=soon"):
        api.get(f"{path}{separator}{query}")


def wrong_methods(api, method, *paths):
    for path in paths:
        reply = api.request(method, path)
        api.compare(f"Allow of {method} {path}", method in reply.headers.get("allow", method))


def transaction(api, name, operations, *, exact=True):
    """Compares the status and the results. Of an error, meshctl adds a cause or a next step to Consul's words."""
    reply = api.put("/v1/txn", operations, record=False)
    body = reply.json if reply.status in (200, 409) else {}
    for error in body.get("Errors") or []:
        words = re.sub(r"index \d+", "index N", re.split("; |: not found", error["What"])[0])
        error["What"] = words if exact else bool(words)
    api.compare(f"PUT /v1/txn ({name})", {"Status": reply.status} | body)
    return body


def dns(name, kind=1):
    """The response code, and the type of each answer with its address or port."""
    question = b"".join(bytes([len(label)]) + label.encode() for label in name.split(".")) + b"\0"
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.settimeout(5)
        header = struct.pack("!6H", 1, 0, 1, 0, 0, 0)
        client.sendto(header + question + struct.pack("!2H", kind, 1), ("127.0.0.1", 8600))
        reply = client.recv(4096)
    at, answers = 16 + len(question), []
    for _ in range(struct.unpack_from("!H", reply, 6)[0]):
        while 0 < reply[at] < 0xC0:
            at += reply[at] + 1
        at += 2 if reply[at] else 1
        found, _, _, length = struct.unpack_from("!2HIH", reply, at)
        data, at = reply[at + 10 : at + 10 + length], at + 10 + length
        if found == 1:
            answers.append(f"A {socket.inet_ntoa(data)}")
        else:
            answers.append(f"SRV {struct.unpack_from('!H', data, 4)[0]}" if found == 33 else f"type {found}")
    return {"code": reply[3] & 15, "answers": sorted(answers)}


def dns_once_known(name, kind=1):
    """A node learns of a change a moment after the servers. One that is starting answers SERVFAIL (2) at first."""
    deadline = time.monotonic() + 15
    while dns(name, kind)["code"] == 2 and time.monotonic() < deadline:
        time.sleep(0.05)
    deadline = time.monotonic() + 3
    while not (reply := dns(name, kind))["answers"] and time.monotonic() < deadline:
        time.sleep(0.05)
    return reply
