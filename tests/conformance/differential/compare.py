"""Compares what the real agent and meshctl answered. Fields and headers that only meshctl has are no difference."""

import re
from collections.abc import Iterator
from typing import Any

#: A place in a reply, and what differs there.
Finding = tuple[str, str]

#: Text that differs between any two runs.
VARYING_TEXT = [
    (re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"), "<uuid>"),
    (re.compile(r"2\d{3}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?(Z|[+-]\d\d:\d\d)"), "<time>"),
    (re.compile(r"(dispatch|periodic)-\d{10}(-[0-9a-f]{8})?"), r"\1-<launch>"),
]
#: Numbers of which only matters whether they are zero.
COUNTER_FIELD = re.compile(r"(Index|Time|Timestamp|UpdatedAt)$")
#: What Go's RPC layers put before an error.
ERROR_WRAPPING = re.compile(r"^(rpc error( making call)?: |\d+ errors? occurred:\s+\* )+")


def matches(pattern: str, text: str) -> bool:
    """Whether the text matches a pattern in which only `*` is special."""
    return re.fullmatch(".*".join(map(re.escape, pattern.split("*"))), text) is not None


def normalize(text: str) -> str:
    for pattern, replacement in VARYING_TEXT:
        text = pattern.sub(replacement, text)
    return text


def records(real: dict[str, Any], ours: dict[str, Any]) -> Iterator[Finding]:
    if "command" in real:
        yield from _commands(real, ours)
    elif real.get("status") != ours.get("status"):
        yield "status", f"{real['status']} {_brief(real)}, but meshctl: {ours['status']} {_brief(ours)}"
    else:
        yield from _headers(real, ours)
        yield from _bodies(real, ours)


def _commands(real: dict[str, Any], ours: dict[str, Any]) -> Iterator[Finding]:
    if real["exit"] != ours["exit"] or ours["crashed"] > real["crashed"]:
        yield "exit", f"{real['exit']} {real['output'][-200:]!r}, but meshctl: {ours['exit']} {ours['output']!r}"
        return
    for phrase, printed in real["phrases"].items():
        if not printed:
            yield "scenario", f"the real agent's output lacks {phrase!r}: {real['output']!r}"
        elif not ours["phrases"].get(phrase):
            yield "output", f"lacks {phrase!r}: {ours['output']!r}"


def _headers(real: dict[str, Any], ours: dict[str, Any]) -> Iterator[Finding]:
    for name, value in real.get("headers", {}).items():
        found = ours["headers"].get(name)
        if name == "content-type" and real.get("text") != "":
            if value.split(";")[0] != (found or "").split(";")[0]:
                yield f"header {name}", f"{value}, but meshctl: {found}"
        elif name.startswith(("x-nomad-", "x-consul-")) and found is None:
            yield f"header {name}", "missing"


def _bodies(real: dict[str, Any], ours: dict[str, Any]) -> Iterator[Finding]:
    if "json" in real and "json" in ours:
        yield from _values("body", real["json"], ours["json"], real)
    elif "json" in real or "json" in ours or not _texts_agree(real, ours):
        yield "text", f"{_brief(real)}, but meshctl: {_brief(ours)}"


def _texts_agree(real: dict[str, Any], ours: dict[str, Any]) -> bool:
    if real["phrase"] is not None:
        return real["phrase"] in real["text"] and real["phrase"] in ours["text"]
    if real["status"] < 400:
        return not real["values"] or normalize(real["text"]) == normalize(ours["text"])
    expected = ERROR_WRAPPING.sub("", real["text"].strip()).partition("\n")[0]
    return normalize(expected) in normalize(ours["text"])


def _values(path: str, real: Any, ours: Any, rules: dict[str, Any]) -> Iterator[Finding]:
    def named_in(option: str) -> bool:
        return any(matches(f"*.{pattern}", path) or matches(pattern, path) for pattern in rules[option])

    exact = rules["values"] and not named_in("varying")
    rules = rules | {"values": exact}
    if _kind(real) != _kind(ours):
        yield path, f"{real!r:.120}, but meshctl: {ours!r:.120}"
    elif isinstance(real, dict) and named_in("maps"):
        yield from _values(path, list(real.values()), list(ours.values()), rules | {"values": False})
    elif isinstance(real, dict):
        ours = {normalize(key): value for key, value in ours.items()}
        for key, value in {normalize(key): value for key, value in real.items()}.items():
            if key in ours:
                yield from _values(f"{path}.{key}", value, ours[key], rules)
            else:
                yield f"{path}.{key}", f"missing; the real one is {value!r:.120}"
    elif isinstance(real, list):
        if len(real) != len(ours) and (exact or not ours):
            yield path, f"{len(real)} items {real!r:.160}, but meshctl: {len(ours)} items {ours!r:.160}"
        for pair in zip(real, ours if exact else ours[:1], strict=False):
            yield from _values(f"{path}[]", *pair, rules)
    elif exact and _comparable(path, real) != _comparable(path, ours):
        yield path, f"{real!r:.160}, but meshctl: {ours!r:.160}"


def _kind(value: Any) -> type:
    return float if type(value) is int else type(value)


def _comparable(path: str, value: Any) -> Any:
    if isinstance(value, str):
        return normalize(value)
    return bool(value) if COUNTER_FIELD.search(path) else value


def _brief(record: dict[str, Any]) -> str:
    return f"{record['json'] if 'json' in record else record['text']!r:.240}"
