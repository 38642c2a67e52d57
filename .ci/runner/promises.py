"""The system tests of `make test`, which the section "Promises" of CONTRIBUTING.md lists."""

import re
import sys

from .selection import ROOT, Test, TestSet


def others(tests: list[Test]) -> TestSet:
    """The system tests that aren't listed. Exits if an entry matches none of `tests`."""
    section = (ROOT / "CONTRIBUTING.md").read_text().split("### Promises\n")[1].split("\n#")[0]
    rows = [line for line in section.splitlines() if line.startswith("|")]
    patterns = tuple(f"tests::{entry}" for row in rows for entry in re.findall(r"`([^`]+)`", row.split("|")[2]))
    for pattern in patterns:
        if not any(test in TestSet((pattern,)) for test in tests):
            sys.exit(f"CONTRIBUTING.md lists `{pattern}` under Promises, but no test matches it")
    return TestSet(("tests::* *",), patterns)
