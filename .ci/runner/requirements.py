"""Decides which tests this machine can't run, from .config/requirements.toml and the checks of .ci/requirements."""

import os
import subprocess
import sys
import tomllib
from typing import NamedTuple

from .selection import ROOT, Test, TestSet


class Unmet(NamedTuple):
    title: str
    reason: str
    tests: TestSet
    is_optional: bool


def unmet() -> list[Unmet]:
    table = tomllib.loads((ROOT / ".config/requirements.toml").read_text())
    reasons: dict[str, list[str]] = {}
    for line in subprocess.check_output([ROOT / ".ci/requirements", "unmet", *table], text=True).splitlines():
        name, reason = line.split("\t")
        reasons.setdefault(name, []).append(reason)
    found = []
    for name, causes in reasons.items():
        entry = table[name]
        tests = TestSet(tuple(entry["tests"]), tuple(entry.get("except", ())))
        found.append(Unmet(entry["title"], "; ".join(causes), tests, entry.get("optional", False)))
    return found


def assign(requirements: list[Unmet], tests: list[Test]) -> dict[Unmet, set[Test]]:
    """The tests to skip, each under the first of its unmet requirements."""
    skipped: dict[Unmet, set[Test]] = {}
    for test in tests:
        if first := next((it for it in requirements if test in it.tests), None):
            skipped.setdefault(first, set()).add(test)
    return skipped


def may_skip(requirements: list[Unmet]) -> bool:
    unexpected = [it.title for it in requirements if not it.is_optional and os.environ.get("CI") == "true"]
    if unexpected:
        print(f"error: CI=true forbids skipping the tests that need {'; '.join(unexpected)}", file=sys.stderr)
    return not unexpected
