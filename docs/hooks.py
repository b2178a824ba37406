"""MkDocs hooks that adapt pages written for GitHub and rustdoc to the site."""

import os
import pathlib
import re

from mkdocs.structure.files import File

DOCS = pathlib.Path(__file__).resolve().parent
# Files outside docs/, and the pages that they become.
IMPORTED = {
    DOCS.parent / "packages/js/README.md": "guides/node.md",
    DOCS.parent / "packages/python/README.md": "guides/python.md",
    DOCS.parent / "CHANGELOG.md": "reference/changelog.md",
}


def on_files(files, config):
    for source, page in IMPORTED.items():
        files.append(File.generated(config, page, abs_src_path=str(source)))
    return files


def on_page_markdown(markdown, page, **_):
    source = pathlib.Path(page.file.abs_src_path)
    location = DOCS / page.file.src_uri

    def relink(match):
        target = (source.parent / match[1]).resolve()
        if target in IMPORTED:
            target = DOCS / IMPORTED[target]
        return f"]({os.path.relpath(target, location.parent)}"

    markdown = re.sub(r"\]\(([^)#:\s]+)(?=[)#])", relink, markdown)
    return re.sub(r"^```rust\S*\n(.*?)^```", plain_rust, markdown, flags=re.MULTILINE | re.DOTALL)


def plain_rust(match):
    """Removes a doctest's attributes, which MkDocs cannot parse, and its hidden lines."""
    code = re.sub(r"^# .*\n", "", match[1], flags=re.MULTILINE)
    return f"```rust\n{code}```"
