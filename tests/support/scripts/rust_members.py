"""Compares the members of the types in `toa_outbox`, as `cargo doc` shows them, with a snapshot.

Most of those types are defined in `crates/`, and have `pub` members for the other crates. Without
`#[doc(hidden)]`, such a member would become part of the API unnoticed.

Usage: rust_members.py DOC_FOLDER. With INSTA_UPDATE=always, updates the snapshot.
"""

import difflib
import os
import pathlib
import re
import sys

SNAPSHOT = pathlib.Path(__file__).resolve().parents[2] / "surface/rust_members.txt"

# The sections from here on list the methods of traits, and of the type that `Deref` leads to.
INHERITED = re.compile(r'id="(?:deref-methods|trait-implementations|synthetic-implementations|implementors)')
MEMBER = re.compile(r' id="(?:method|tymethod|structfield|variant|associatedconstant)\.([\w.]+)')


def list_members(folder):
    for page in folder.rglob("*.*.html"):
        kind, name = page.stem.split(".")
        if kind not in ("struct", "enum", "trait"):
            continue

        path = [*page.parent.relative_to(folder).parts, name]
        own = INHERITED.split(page.read_text())[0]
        for member in MEMBER.findall(own):
            yield "::".join([*path, *member.split(".field.")]) + "\n"


members = sorted(set(list_members(pathlib.Path(sys.argv[1]) / "toa_outbox")))
if os.environ.get("INSTA_UPDATE") == "always":
    SNAPSHOT.write_text("".join(members))

expected = SNAPSHOT.read_text().splitlines(keepends=True)
if changes := "".join(difflib.unified_diff(expected, members, SNAPSHOT.name, "cargo doc", n=0)):
    sys.exit(
        f"{changes}The API has changed. Hide a member that is only for other crates with #[doc(hidden)], "
        "or run `INSTA_UPDATE=always make lint-rust`."
    )
