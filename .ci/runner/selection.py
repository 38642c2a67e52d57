"""Sets of tests, in a form that both runners understand."""

import argparse
import tomllib
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]
CARGO = ROOT / ".ci/cargo"
# Subjects whose tests are rows in the table of servers.
SERVER_SECTIONS = {it: it for it in ("programs", "databases", "stock_servers", "container_servers")}
SERVER_SECTIONS["stock_programs"] = "debian"


class Test(NamedTuple):
    """`binary` is named as by nextest: PACKAGE for unit tests, and otherwise PACKAGE::TARGET."""

    binary: str
    name: str


@dataclass(frozen=True)
class TestSet:
    """The tests that match an included pattern and no excluded one. A pattern is two globs: "BINARY NAME"."""

    included: tuple[str, ...]
    excluded: tuple[str, ...] = ()

    def __contains__(self, test: Test) -> bool:
        def matches(patterns: tuple[str, ...]) -> bool:
            return any(all(map(fnmatchcase, test, pattern.split())) for pattern in patterns)

        return matches(self.included) and not matches(self.excluded)

    def to_filter(self) -> str:
        """The set as a filter expression of nextest."""

        def union(patterns: tuple[str, ...]) -> str:
            return " | ".join("(binary_id(#{}) & test(#{}))".format(*it.split()) for it in patterns) or "none()"

        return f"(({union(self.included)}) - ({union(self.excluded)}))"


class Selection(NamedTuple):
    """The tests that the command line asks for, and the options with which Cargo builds only those."""

    targets: list[str]
    tests: TestSet

    @staticmethod
    def of(options: argparse.Namespace) -> "Selection":
        # With --workspace, dependencies always get the same features and are built once.
        targets, prefix = ["--workspace", *["--lib"] * options.lib], ""
        if options.subject in SERVER_SECTIONS:
            targets, prefix = [*targets, "--test=servers"], f"*{SERVER_SECTIONS[options.subject]}::"
        elif options.subject == "formats":
            targets, prefix = [*targets, "--test=releases"], "formats_"
        elif options.subject:
            owners = binaries_with_module(options.subject)
            targets += [f"--test={binary}" for binary in owners or [options.subject]]
            prefix = f"{options.subject}::" if owners else ""
        included = [f"* {prefix}*{name}*" for name in options.names] or [f"* {prefix}*"]
        excluded = [f"* *{name}*" for name in options.skip]
        if not options.live:
            excluded += [f"* {module}{kind}_*" for module in ("", "*::") for kind in ("bench", "generate")]
        return Selection(targets, TestSet(tuple(included), tuple(excluded)))


def binaries_with_module(module: str) -> list[str]:
    """A binary of the system tests is named after its directory, and that of a crate after the crate."""
    names = {main: main.parent.name for main in ROOT.glob("tests/tests/*/main.rs")}
    for main in (main for at in ("*", "crates/*/*") for main in ROOT.glob(f"{at}/tests/main.rs")):
        names[main] = tomllib.loads((main.parents[1] / "Cargo.toml").read_text())["package"]["name"]
    if (ROOT / "tests/tests" / module).is_dir():
        return []
    return [name for main, name in names.items() if f"mod {module};" in main.read_text()]
