"""Checks that relative links in the documentation point to existing files and headings.

Also checks that the README stays short.
"""

import pathlib
import re
import sys

ROOT = pathlib.Path(__file__).resolve().parents[3]
PAGES = [*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")]


def prose(page):
    return re.sub(r"```.*?```", "", page.read_text(), flags=re.DOTALL)


def anchors(page):
    """Returns the anchors that GitHub generates for the page's headings."""
    headings = re.findall(r"^#+ (.+)$", prose(page), flags=re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


broken = []
for page in PAGES:
    for link in re.findall(r"\]\(([^)\s]+)\)", prose(page)):
        if "://" in link:
            continue
        path, _, anchor = link.partition("#")
        target = (page.parent / path).resolve() if path else page
        if not target.exists():
            broken.append(f"{page.relative_to(ROOT)}: missing file: {link}")
        elif anchor and anchor not in anchors(target):
            broken.append(f"{page.relative_to(ROOT)}: missing heading: {link}")
if (words := len((ROOT / "README.md").read_text().split())) >= 900:
    broken.append(f"README.md: {words} words, but it must stay under 900; move details to docs/")
sys.exit("\n".join(broken) or None)
