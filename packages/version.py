"""Prints the project's version, or fails if any two files disagree. Usage: version.py [TAG]

With a release tag, also checks the tag and the first heading of the changelog.
"""

import pathlib
import re
import sys

ROOT = pathlib.Path(__file__).resolve().parents[1]
PATTERNS = {
    "Cargo.toml": r'^(?:toa-outbox-\w+ = \{ )?version = "=?(.*?)"',
    "Cargo.lock": r'^name = "toa-outbox[\w-]*"\nversion = "(.*)"',
    "packages/js/package.json": r'^ +"version": "(.*)"',
    "packages/python/pyproject.toml": r'^version = "(.*)"',
    "examples/deploy/helm/Chart.yaml": r"^(?:version|appVersion): (.*)",
}


def find(path, pattern):
    return re.findall(pattern, (ROOT / path).read_text("utf-8"), re.MULTILINE) or ["no version"]


found = [(path, version) for path, pattern in PATTERNS.items() for version in find(path, pattern)]
expected = found[0][1]
if len(sys.argv) > 1:
    found.append(("the tag", sys.argv[1].removeprefix("v")))
    found.append(("CHANGELOG.md", find("CHANGELOG.md", r"^## (\S+)")[0]))

errors = [f"{place} has {version}, but Cargo.toml has {expected}" for place, version in found if version != expected]
# Cargo, npm and PyPI spell and publish pre-releases differently.
if not re.fullmatch(r"\d+\.\d+\.\d+", expected):
    errors.append(f"Cargo.toml has {expected}, but only MAJOR.MINOR.PATCH can be released")
if errors:
    sys.exit("\n".join(errors))
print(expected)
