"""Sends the same requests and commands to the real Nomad or Consul and to meshctl, and reports the differences."""

import argparse
import hashlib
import json
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import compare
import completeness
import differences
import sandbox
from client import Scenario


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("filters", nargs="*", help="run only the scenarios whose names contain one of these")
    for program in ("meshctl", "nomad", "consul"):
        parser.add_argument(f"--{program}", type=lambda path: str(Path(path).absolute()), help="the program's path")
    parser.add_argument("--tofu", help="OpenTofu's absolute path")
    parser.add_argument("--providers", help="the absolute path of the directory with Terraform's providers")
    parser.add_argument("--own-cli", action="store_true", help="on meshctl's side, use its own commands")
    parser.add_argument("--cache", type=Path, help="keep the real agents' replies here until a scenario's file changes")
    parser.add_argument("--jobs", type=int, default=1, help="scenarios to run at the same time")
    parser.add_argument("--coverage", action="store_true", help="list untried routes and commands despite filters")
    parser.add_argument("--docs", choices=["check", "write"], help="only check or write the list in the manual")
    return parser.parse_args()


def run_both(scenario: Scenario, options: argparse.Namespace) -> tuple[dict[str, Any], dict[str, Any]]:
    job = {"meshctl": options.meshctl, "own_cli": options.own_cli}
    job["real"] = {"nomad": options.nomad, "consul": options.consul}
    job["tools"] = {"tofu": options.tofu, "providers": options.providers}
    real = run_real(scenario, job, options.cache) if scenario.compare else {"records": {}, "error": None}
    return real, sandbox.record(scenario, job | {"is_real": False})


def run_real(scenario: Scenario, job: dict[str, Any], cache: Path | None) -> dict[str, Any]:
    if cache is None:
        return sandbox.record(scenario, job | {"is_real": True})
    source = Path(sys.modules[scenario.run.__module__].__file__ or "").read_bytes()
    path = cache / f"{scenario.name}-{hashlib.sha256(source).hexdigest()[:16]}.json"
    if path.exists():
        return json.loads(path.read_text())
    result = run_real(scenario, job, None)
    if not result["error"]:
        cache.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps(result))
    return result


def findings(real: dict[str, Any], ours: dict[str, Any]) -> Iterator[tuple[str, str]]:
    for name, expected in real["records"].items():
        if name in ours["records"]:
            for place, detail in dict(compare.records(expected, ours["records"][name])).items():
                yield f"{name}: {place}", detail
        elif not ours["error"]:
            yield f"{name}: not run", "only the real agent's side made this call"


class Report:
    """Prints failures as they come, and notes which entries of the list explain the other findings."""

    def __init__(self, listed: list[differences.Difference]) -> None:
        self.listed = listed
        self.used: set[tuple[str, str]] = set()
        self.records: dict[str, list[dict[str, Any]]] = {"nomad": [], "consul": []}
        self.comparisons = 0
        self.failures = 0

    def fail(self, message: str) -> None:
        self.failures += 1
        print(f"  {message}", flush=True)

    def add(self, scenario: Scenario, real: dict[str, Any], ours: dict[str, Any]) -> None:
        print(f"{scenario.name}: {len(real['records'])} comparisons", flush=True)
        self.records[scenario.api] += (real if scenario.compare else ours)["records"].values()
        self.comparisons += len(real["records"])
        for finding, detail in findings(real, ours):
            patterns = {entry.pattern_for(scenario.api, finding) for entry in self.listed} - {None}
            self.used |= {(scenario.api, pattern) for pattern in patterns if pattern}
            if not patterns:
                self.fail(f"{finding}\n      {detail}")
        for side, result in ((f"the real {scenario.api}", real), ("meshctl", ours)):
            if result["error"]:
                self.fail(f"the scenario failed against {side}:\n{result['error']}")

    def check_coverage(self, options: argparse.Namespace) -> None:
        for api, records in self.records.items():
            if not records:
                continue
            print(f"coverage of {api}")
            for route in completeness.untried_routes(api, records):
                self.fail(f"no scenario requests {route}")
            for command in completeness.untried_commands(api, getattr(options, api), records, self.listed):
                self.fail(f"no scenario runs `{api} {command}`, and the list of differences does not name it")

    def check_list(self) -> None:
        for entry in self.listed:
            for pattern in entry.findings:
                if (entry.api, pattern) not in self.used:
                    self.fail(f"differences.toml: nothing matches `{pattern}` ({entry.api}); remove it")


def main() -> None:
    options, listed = arguments(), differences.load()
    if options.docs == "write":
        differences.PAGE.write_text(differences.page(listed))
    if options.docs:
        is_current = differences.PAGE.read_text() == differences.page(listed)
        sys.exit(None if is_current else f"{differences.PAGE} is out of date; run `cargo xtask docs`")
    if not (options.meshctl and options.nomad and options.consul):
        sys.exit("--meshctl, --nomad and --consul are required; `cargo xtask differential` supplies them")
    selected = [one for one in sandbox.load_scenarios() if any(part in one.name for part in options.filters or [""])]
    if not selected:
        sys.exit(f"no scenario's name contains {' or '.join(options.filters)}")
    report = Report(listed)
    with sandbox.removing_nomads_cgroups(), ThreadPoolExecutor(options.jobs) as pool:
        for scenario, results in zip(selected, pool.map(lambda one: run_both(one, options), selected), strict=True):
            report.add(scenario, *results)
    if options.coverage or not options.filters:
        report.check_coverage(options)
    if not options.filters and not options.own_cli:
        report.check_list()
    print(f"{len(selected)} scenarios, {report.comparisons} comparisons, {report.failures} failures")
    sys.exit(1 if report.failures else 0)


if __name__ == "__main__":
    main()
