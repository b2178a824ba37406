"""MkDocs hooks that add the client packages' READMEs, which are outside docs/, to the site."""

import pathlib

from mkdocs.structure.files import File

DOCS = pathlib.Path(__file__).parent
PAGES = {"../packages/js/README.md": "node.md", "../packages/python/README.md": "python.md"}


def on_files(files, config):
    for source, page in PAGES.items():
        files.append(File.generated(config, page, abs_src_path=str(DOCS / source)))
    return files


def on_page_markdown(markdown, **_):
    for source, page in PAGES.items():
        markdown = markdown.replace(f"]({source}", f"]({page}")
    return markdown
