#!/usr/bin/env python3
"""Fails unless every test is in exactly one tier, and every test file is compiled.

Usage: tiers.py NEXTEST_LIST_COMMAND...

The tiers are profiles in .config/nextest.toml.
"""

import json
import pathlib
import re
import subprocess
import sys

ROOT = pathlib.Path(__file__).resolve().parents[3]
TIERS = ["core", "gate", "nightly"]

# The name of a function that is no test, but the entry point of a process that a test starts.
ENTRY_POINT = "::child_process"


def list_tests(*arguments):
    """Returns the tests that nextest selects, as `BINARY NAME`."""
    command = [*sys.argv[1:], "--message-format", "json", *arguments]
    listing = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
    return {
        f"{binary} {name}"
        for binary, suite in listing["rust-suites"].items()
        for name, test in suite["testcases"].items()
        if test["filter-match"]["status"] == "matches"
    }


def misplaced_tests():
    tiers = {tier: list_tests("--profile", tier) for tier in TIERS}
    print(", ".join(f"{tier}: {len(tests)} tests" for tier, tests in tiers.items()))
    for test in sorted(list_tests("--ignore-default-filter")):
        found = [tier for tier in TIERS if test in tiers[tier]]
        if len(found) != (0 if test.endswith(ENTRY_POINT) else 1):
            yield f"{test}: is in {' and '.join(found) or 'no tier'}; see .config/nextest.toml"


def undeclared_files():
    for root in (ROOT / "tests/integration", ROOT / "tests/chaos", ROOT / "src"):
        for file in sorted(root.rglob("*.rs")):
            if not re.search(r"#\[(tokio::|store_)?test\b", file.read_text()):
                continue
            parents = [root / "main.rs", root / "lib.rs", file.parent.with_suffix(".rs")]
            parents = parents[:2] if file.parent == root else parents[2:]
            declarations = "".join(it.read_text() for it in parents if it.exists())
            if file not in parents and not re.search(rf"\bmod {file.stem};", declarations):
                yield f"{file.relative_to(ROOT)}: has tests, but no `mod` declares it"


problems = [*undeclared_files(), *misplaced_tests()]
sys.exit("\n".join(problems) or None)
