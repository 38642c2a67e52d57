"""Runs tests with cargo-nextest."""

import argparse
import json
import subprocess
import sys

from .selection import CARGO, Selection, Test, TestSet


class Runner:
    def __init__(self, selection: Selection, options: argparse.Namespace) -> None:
        self.arguments = [*selection.targets, f"--profile={options.profile}", f"--run-ignored={options.ignored}"]
        self.filter = f"({selection.tests.to_filter()} & ({options.filter or 'all()'}))"
        self.threads = [f"--test-threads={options.threads}"] if options.threads else []

    def find(self) -> list[Test]:
        command = [CARGO, "nextest", "list", "--message-format=json", *self.arguments, "-E", self.filter]
        listing = subprocess.run(command, stdout=subprocess.PIPE)
        if listing.returncode:
            sys.exit(listing.returncode)
        return [
            Test(binary, name)
            for binary, suite in json.loads(listing.stdout)["rust-suites"].items()
            for name, case in suite["testcases"].items()
            if case["filter-match"]["status"] == "matches"
        ]

    def run(self, _tests: list[Test], skipped: list[TestSet]) -> bool:
        expression = " - ".join([self.filter, *(tests.to_filter() for tests in skipped)])
        return subprocess.call([CARGO, "nextest", "run", *self.arguments, *self.threads, "-E", expression]) == 0
