"""Prints the third-party licenses of the `toa-outbox` binary. Usage: licenses.py RUST_TARGET FEATURES"""

import json
import pathlib
import re
import subprocess
import sys

# C libraries that a crate compiles into the binary: the crate, the library, and the crate and file
# that have its license.
C_LIBRARIES = [
    ("libmimalloc-sys", "mimalloc", "libmimalloc-sys", "mimalloc/LICENSE"),
    ("libz-sys", "zlib", "libz-sys", "src/zlib/LICENSE"),
    ("openssl-sys", "OpenSSL", "openssl-src", "openssl/LICENSE.txt"),
    ("rdkafka-sys", "librdkafka", "rdkafka-sys", "librdkafka/LICENSES.txt"),
    ("zstd-sys", "Zstandard", "zstd-sys", "zstd/LICENSE"),
]


def cargo(*arguments):
    command = ["cargo", *arguments, "--locked", f"--features={features}"]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def license_texts(crate):
    """Returns a crate's license texts. If it offers a choice that includes MIT, returns only MIT."""
    files = sorted(
        file
        for file in pathlib.Path(crate["manifest_path"]).parent.iterdir()
        if file.is_file() and re.match(r"(un)?licen[sc]e|copying|copyright|notice", file.name, re.IGNORECASE)
    )
    if " AND " not in crate["license"]:
        files = [file for file in files if "mit" in file.name.lower()] or files
    return [file.read_text(errors="replace").strip("\n") for file in files]


def fallback_notice(crate):
    """Returns the notice for a crate that ships no license file."""
    license = crate["license"]
    if not re.search(r"MIT|Apache-2\.0", license):
        sys.exit(f"licenses.py: {crate['name']} has no license file, and no text is bundled for {license}")
    authors = ", ".join(crate["authors"]) or f"the authors of {crate['repository']}"
    return f"Copyright {authors}. License: {license}, see LICENSE-MIT and LICENSE-APACHE."


target, features = sys.argv[1:]
crates = {
    (crate["name"], crate["version"]): crate
    for crate in json.loads(cargo("metadata", "--format-version=1"))["packages"]
}
tree = ["--edges=normal,no-proc-macro", "--prefix=none", "--no-dedupe", "--format={p}"]
used = {
    tuple(line.split()[:2]) for line in cargo("tree", "--package=toa-outbox", f"--target={target}", *tree).splitlines()
}

# Group crates with identical license text.
crates_by_text = {}
for name, version in sorted(used):
    crate = crates[name, version.removeprefix("v")]
    if not name.startswith("toa-outbox"):
        for text in license_texts(crate) or [fallback_notice(crate)]:
            crates_by_text.setdefault(text, []).append(f"{name} {crate['version']}")

folders = {name: pathlib.Path(crate["manifest_path"]).parent for (name, _), crate in crates.items()}
for user, library, source, file in C_LIBRARIES:
    if any(name == user for name, _ in used):
        text = (folders[source] / file).read_text(errors="replace").strip("\n")
        crates_by_text.setdefault(text, []).append(library)

print(
    "The toa-outbox binary contains the Rust standard library "
    "(copyright The Rust Project Developers, MIT OR Apache-2.0,"
)
print("see LICENSE-MIT and LICENSE-APACHE) and the following crates and C libraries, grouped by license.")
for text, names in crates_by_text.items():
    print(f"\n{'=' * 100}\n{', '.join(names)}\n{'-' * 100}\n\n{text}")
