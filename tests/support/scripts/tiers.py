#!/usr/bin/env python3
"""Chooses the test cases of a tier, and runs them with cargo-nextest.

Usage: tiers.py [--list] TIER [ARGUMENT...]

TIER is gate, all, release or soak. Both `nextest list` and `nextest run` get the ARGUMENTs, which
select features and may narrow the tests. SEED repeats the choices of the tier `all`.

`cargo test` and `make test` need no script: they select by `#[ignore]` and by the tag `core`. The
tags are documented in tests/support/macros/lib.rs.
"""

import json
import os
import pathlib
import random
import re
import subprocess
import sys
from collections import defaultdict
from dataclasses import dataclass

ROOT = pathlib.Path(__file__).resolve().parents[3]
NEXTEST = [str(ROOT / ".servers/nextest/bin/cargo-nextest"), "nextest"]
TARGETS = ["--lib", "--bins", "--test", "*", "--run-ignored", "all"]

# In the gate's order of preference.
STORES = ["mongodb", "postgres", "sqlite", "mysql", "mariadb", "pgbouncer"]
MAIN_STORES = {"mongodb", "postgres"}
TAGS = {"quick", "core", "every_store", "main_stores", "rotating", "nightly", "third_party", "serial"}

# The number of rotating cases in one run of `make test-all`.
ROTATING_CASES = 3

# The name of a function that is not a test, but the entry point of a process that a test starts.
ENTRY_POINT = "child_process"

# Captures the name, which is empty in a macro's template.
TEST_FUNCTION = re.compile(r"^ *#\[(?:tokio::|(?:test_support::)?store_)?test\b.*?\bfn (\w*)", re.MULTILINE | re.DOTALL)

# The head of a function that exists only without some feature.
WITHOUT_FEATURE = re.compile(r"#\[cfg\(not\(feature\b.*?\bfn \w+", re.DOTALL)

# The folder of each binary's root module.
FOLDERS = {
    "toa-outbox": "src",
    "toa-outbox::bin/toa-outbox": "src",
    **{f"toa-outbox-{name}": f"crates/{name}/src" for name in ["core", "mongodb", "relay", "sinks", "sql"]},
    "conformance": "tests/conformance",
    "membership-model": "crates/core/src",
    "e2e::e2e": "tests/e2e",
    "toa-outbox::e2e": "tests/e2e/binary",
    "toa-outbox::integration": "tests/integration",
    "toa-outbox::chaos": "tests/chaos",
    "toa-outbox::upgrade": "tests/upgrade",
    "toa-outbox::surface": "tests/surface",
    "toa-outbox::programs": "tests/programs",
}


@dataclass(frozen=True)
class Case:
    """A test function on one store. Its name is `FUNCTION[::TAG...][::STORE]`."""

    binary: str
    name: str
    function: str
    tags: frozenset
    store: str
    is_ignored: bool

    @classmethod
    def parse(cls, binary, name, is_ignored):
        parts = name.split("::")
        store = parts.pop() if parts[-1] in STORES else ""

        tags = set()
        while store and parts[-1] in TAGS:
            tags.add(parts.pop())

        return cls(binary, name, "::".join(parts), frozenset(tags), store, is_ignored)

    @property
    def is_store_contract(self):
        return self.binary in ("conformance", "toa-outbox::upgrade")

    @property
    def is_in_readme_commands(self):
        if self.binary == "toa-outbox::chaos":
            return False
        # `make test` builds the integration tests, but `cargo test` does not.
        is_quick = not self.is_ignored and self.binary != "toa-outbox::integration"
        return is_quick or "core" in self.tags


def list_cases(arguments):
    command = [*NEXTEST, "list", *TARGETS, "--message-format", "json", *arguments]
    result = subprocess.run(command, stdout=subprocess.PIPE, check=False)
    if result.returncode != 0:
        sys.exit(result.returncode)

    suites = json.loads(result.stdout)["rust-suites"]
    return [
        Case.parse(binary, name, test["ignored"])
        for binary, suite in sorted(suites.items())
        for name, test in sorted(suite["testcases"].items())
        if test["filter-match"]["status"] == "matches"
    ]


def group_by_function(cases):
    functions = defaultdict(list)
    for case in cases:
        functions[case.binary, case.function].append(case)
    return functions.values()


def select_gate(cases):
    """Each test that the README's commands have not run, once. Conformance and upgrades on every store."""
    cases = [case for case in cases if not case.tags & {"nightly", "rotating", "third_party"}]
    for siblings in group_by_function(cases):
        if siblings[0].is_store_contract:
            yield from (case for case in siblings if not case.is_in_readme_commands)
        elif not any(case.is_in_readme_commands for case in siblings):
            yield min(siblings, key=gate_rank)


def gate_rank(case):
    """Prefers SQLite, which needs no server, for a test of a feature that no store affects."""
    is_feature_test = case.binary in ("e2e::e2e", "toa-outbox::integration")
    if case.store == "sqlite" and is_feature_test and not case.tags & {"every_store", "main_stores"}:
        return -1
    return STORES.index(case.store) if case.store else 0


def without_shared_mariadb(siblings):
    """Leaves to the soak the MariaDB case of a test that is for every SQL server.

    PgBouncer needs no such rule, because only its own tests and conformance name it.
    """
    is_shared = {"postgres", "mysql"} <= {case.store for case in siblings} and not siblings[0].is_store_contract
    return [case for case in siblings if not (is_shared and case.store == "mariadb")]


def select_all(cases):
    """Each test on every store that matters to it, or else on one. A few of the long chaos runs."""
    seed = os.environ.get("SEED") or str(random.randrange(1_000_000))
    print(f"To choose the same stores and chaos runs again, set SEED={seed}", file=sys.stderr)

    rotating = []
    for all_siblings in group_by_function(case for case in cases if "third_party" not in case.tags):
        siblings = without_shared_mariadb(all_siblings)
        tags = siblings[0].tags
        if "rotating" in tags:
            rotating += siblings
        elif "main_stores" in tags:
            yield from (case for case in siblings if case.store in MAIN_STORES)
            rotating += (case for case in siblings if case.store not in MAIN_STORES)
        elif "every_store" in tags:
            yield from siblings
        else:
            # A generator per test, so that adding a test changes no other's store.
            yield random.Random(f"{seed} {siblings[0].function}").choice(siblings)

    yield from random.Random(seed).sample(rotating, min(ROTATING_CASES, len(rotating)))


def select_release(cases):
    return (case for case in cases if "third_party" in case.tags)


def select_soak(cases):
    return (case for case in cases if "third_party" not in case.tags)


TIERS = {"gate": select_gate, "all": select_all, "release": select_release, "soak": select_soak}


def source_path(case):
    """Returns the path of the case's module, followed by `/` and the name of its function."""
    # The model checker has the library's files in its module `library`.
    function = case.function.removeprefix("library::")
    return f"{FOLDERS[case.binary]}/{function.replace('::', '/')}"


def find_missing_functions(cases):
    """Yields an error for each test function in the sources that has no case."""
    paths = [source_path(case) for case in cases]

    for folder in ["benches", "crates", "examples", "src", "tests"]:
        for file in sorted((ROOT / folder).rglob("*.rs")):
            module = str(file.relative_to(ROOT).with_suffix("")).removesuffix("/lib")
            compiled = {path.rsplit("/", 1)[1] for path in paths if path.startswith(module + "/")}
            source = WITHOUT_FEATURE.sub("", file.read_text())

            for name in filter(None, TEST_FUNCTION.findall(source)):
                if name in TAGS or name in STORES:
                    yield f"{module}.rs: rename the test {name}, because that is also a tag or a store"
                elif name not in compiled and name != ENTRY_POINT:
                    yield f"{module}.rs: no test binary has {name}; check the `mod` and `cfg` above it"


def main(arguments):
    is_listing = arguments[:1] == ["--list"]
    if is_listing:
        arguments = arguments[1:]
    if not arguments or arguments[0] not in TIERS:
        sys.exit(__doc__)
    tier, *arguments = arguments

    cases = list_cases(arguments)
    names = [case.name for case in TIERS[tier](cases)]
    if is_listing:
        print(*names, sep="\n")
        return
    if not names:
        sys.exit(f"no test of the tier {tier} matches")

    # Only this tier always has every feature and no filter.
    if tier == "all" and (errors := list(find_missing_functions(cases))):
        sys.exit("\n".join(errors))

    os.execv(NEXTEST[0], [*NEXTEST, "run", *TARGETS, *arguments, "--", "--exact", *names])


if __name__ == "__main__":
    main(sys.argv[1:])
