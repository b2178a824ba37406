#!/usr/bin/env python3
"""Fails unless every test function in the sources is compiled, and is in exactly one tier.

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
ENTRY_POINT = "child_process"
ENTRY_POINT_ATTRIBUTE = '#[ignore = "the entry point of a child process"]'

# The profiles select by these, so a test with such a name would change its tier.
RESERVED = {ENTRY_POINT, "gate", "nightly", "serial", "postgres", "pgbouncer", "mysql", "mariadb"}

# Captures the attributes and the name.
TEST_FUNCTION = re.compile(r"^ *(#\[(?:tokio::|store_)?test\b.*?)\bfn (\w+)", re.M | re.S)

# The folder of each binary's root module. The model checker has the library's files as `library`.
FOLDERS = {
    "toa-outbox ": "src/",
    "membership-model library::": "src/",
    "toa-outbox::integration ": "tests/integration/",
    "toa-outbox::chaos ": "tests/chaos/",
}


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


def misplaced_tests(tests):
    tiers = {tier: list_tests("--profile", tier) for tier in TIERS}
    print(", ".join(f"{tier}: {len(members)} tests" for tier, members in tiers.items()))
    for test in sorted(tests):
        found = [tier for tier in TIERS if test in tiers[tier]]
        if len(found) != (0 if test.endswith(f"::{ENTRY_POINT}") else 1):
            yield f"{test}: is in {' and '.join(found) or 'no tier'}; see .config/nextest.toml"


def test_functions():
    """Yields the file, the attributes and the name of each test function."""
    for folder in ["benches", "examples", "src", "tests"]:
        for file in sorted((ROOT / folder).rglob("*.rs")):
            for attributes, name in TEST_FUNCTION.findall(file.read_text()):
                yield str(file.relative_to(ROOT)), attributes, name


def unlisted_functions(tests):
    paths = [
        folder + test.removeprefix(prefix).replace("::", "/") + "/"
        for test in tests
        for prefix, folder in FOLDERS.items()
        if test.startswith(prefix)
    ]
    for file, attributes, name in test_functions():
        module = file.removesuffix(".rs") + "/"
        if not any(path.startswith(module) and f"/{name}/" in path for path in paths):
            yield f"{file}: no test binary has {name}; check the `mod` and `cfg` above it"
        elif name in RESERVED and ENTRY_POINT_ATTRIBUTE not in attributes:
            yield f"{file}: rename {name}, because .config/nextest.toml selects by that name"


listed = list_tests("--ignore-default-filter")
problems = [*unlisted_functions(listed), *misplaced_tests(listed)]
sys.exit("\n".join(problems) or None)
