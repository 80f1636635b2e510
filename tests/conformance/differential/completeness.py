"""Finds the routes and commands of the real programs that no scenario has tried."""

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from differences import Difference

ROUTES = Path(__file__).resolve().parent / "routes"
#: A line of a help text that names a subcommand.
SUBCOMMAND = re.compile(r"^ {4}([a-z][a-z-]*) {2,}\S", re.MULTILINE)
COMMAND_LIST = re.compile(r"^(Subcommands|Common commands|Available commands are):", re.MULTILINE)


def untried_routes(api: str, records: list[dict[str, Any]]) -> list[str]:
    """A request counts for the first line of the API's file of routes that it matches."""
    routes = [line for line in (ROUTES / f"{api}.txt").read_text().splitlines() if line and not line.startswith("#")]
    untried = dict.fromkeys(routes)
    for method, path in (record["request"] for record in records if "request" in record):
        untried.pop(next((route for route in routes if _serves(route, method, path)), None), None)
    return list(untried)


def _serves(route: str, method: str, path: str) -> bool:
    methods, pattern = route.split()
    expression = re.escape(pattern).replace(r"\*\*", ".*").replace(r"\*", "[^/]+")
    return method in methods.split(",") and re.fullmatch(expression + "/?", path) is not None


def untried_commands(api: str, program: str, records: list[dict[str, Any]], listed: list[Difference]) -> list[str]:
    tried = [record["command"] for record in records if "command" in record] + [["agent"]]
    excused = [command.split() for entry in listed if entry.api == api for command in entry.commands]
    return [
        " ".join(command)
        for command in _commands(program, [])
        if not any(words[: len(command)] == command for words in tried)
        and not any(command[: len(words)] == words for words in excused)
    ]


def _commands(program: str, parent: list[str]) -> Iterator[list[str]]:
    result = subprocess.run(
        ["unshare", "--net", program, *parent, "-help"], capture_output=True, text=True, timeout=30, check=False
    )
    help_text = result.stdout + result.stderr
    listing = COMMAND_LIST.search(help_text)
    names = SUBCOMMAND.findall(help_text[listing.end() :]) if listing else []
    if not names:
        yield parent
    for name in names:
        yield from _commands(program, [*parent, name])
