"""The list of deliberate differences, and the page of the manual that is generated from it."""

import tomllib
from dataclasses import dataclass, field
from pathlib import Path

from compare import matches

LIST = Path(__file__).resolve().parent / "differences.toml"
PAGE = LIST.parents[3] / "docs/reference/api-differences.md"
INTRODUCTION = """\
# Differences from Nomad's and Consul's APIs and commands

<!-- Generated from tests/conformance/differential/differences.toml. To update: cargo xtask docs -->

A test sends the same requests to meshctl in [compatibility mode](drop-in.md#compatibility-mode), to Nomad 1.6.3 and
to Consul 1.7.3, and runs the commands of both against meshctl. This page lists every difference that it finds. Fields
and headers that only meshctl sends do not count. Where later versions differ from these two, meshctl follows the later
ones.
"""


@dataclass
class Difference:
    api: str
    subject: str
    behavior: str
    reason: str
    #: Patterns of the findings that this entry explains.
    findings: list[str] = field(default_factory=list)
    #: Commands of the real CLI that no scenario runs, each with its subcommands.
    commands: list[str] = field(default_factory=list)

    def pattern_for(self, api: str, finding: str) -> str | None:
        return next((pattern for pattern in self.findings if api == self.api and matches(pattern, finding)), None)


def load() -> list[Difference]:
    entries = tomllib.loads(LIST.read_text()).get("difference", [])
    return [Difference(**entry) for entry in entries]


def page(differences: list[Difference]) -> str:
    lines = [INTRODUCTION]
    for api in ("nomad", "consul"):
        lines += [f"## {api.title()}\n", "| Subject | meshctl | Reason |", "|---|---|---|"]
        for entry in differences:
            if entry.api == api:
                cells = (" ".join(cell.split()) for cell in (entry.subject, entry.behavior, entry.reason))
                lines.append(f"| {' | '.join(cells)} |")
        lines.append("")
    return "\n".join(lines)
