"""Checks the parts of docs/internals/architecture.md that Cargo cannot: the modules inside a crate.

An import counts towards the module that defines the name, even if another one re-exports it.
Tests and comments are not checked.
"""

import collections
import graphlib
import pathlib
import re
import sys

ROOT = pathlib.Path(__file__).resolve().parents[3]
SOURCES = {"facade": ROOT / "src", **{crate.name: crate / "src" for crate in (ROOT / "crates").iterdir()}}

# The top-level modules of these crates may import only from later rows. Elsewhere, siblings must
# not import each other in a cycle.
LAYERS = {
    "core": ["sink store", "lease", "operations", "routing", "settings", "model", "telemetry", "util", "error"],
    "relay": ["admin", "tenants", "relay", "upkeep", "source", "pipeline", "health", "registry"],
}
MAX_FILES = 20

COMMENT_OR_LITERAL = re.compile(r"""//[^\n]*|\bb?r(#*)".*?"\1|"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])'""", re.DOTALL)
TEST_ITEM = re.compile(r"^#\[cfg\((?:all\()?test\b.*\n(?:.*\buse [^;]+;|.*\{\n(?s:.*?)^\})", re.MULTILINE)
EXPORT = re.compile(r"\bpub (?:const fn|async fn|fn|const) (\w+)")
USE = re.compile(r"\buse ([^;]+);")
PATH = re.compile(r"(?<![\w:])(?<!pub\(in )\w+(?:::\w+)+")


def flatten(tree):
    """Yields the name that each leaf of a `use` tree binds, and its path."""
    # The path at each open brace. The next leaf of that group starts from it.
    groups = [()]
    path = ()
    name = None

    for token, alias in re.findall(r"([\w*]+|[{},])(?: as (\w+))?", tree + ","):
        if token == "{":
            groups.append(path)
        elif token in ",}":
            if len(path) > len(groups[-1]):
                yield name, path
            if token == "}":
                groups.pop()
            path = groups[-1]
        else:
            path += (token,)
            name = alias or (path[-2] if token == "self" and len(path) > 1 else token)


def is_checked(module):
    is_test = any(part.endswith(("tests", "fixtures")) for part in module)
    return module[-1] != "main" and not is_test


def read_code(file):
    """Returns the text of `file` without comments, literals and test items."""
    text = file.read_text().replace('feature = "test-util"', "test")
    return TEST_ITEM.sub("", COMMENT_OR_LITERAL.sub("", text))


def name_module(crate, file):
    """Returns the name of the crate, followed by the path: `("relay", "source", "pump")`."""
    parts = file.relative_to(SOURCES[crate]).with_suffix("").parts
    return (crate,) if parts == ("lib",) else (crate, *parts)


FILES = {name_module(crate, file): file for crate, folder in SOURCES.items() for file in folder.rglob("*.rs")}
CODE = {module: read_code(file) for module, file in sorted(FILES.items()) if is_checked(module)}
USES = {module: [leaf for tree in USE.findall(code) for leaf in flatten(tree)] for module, code in CODE.items()}


def resolve(module, path):
    """Returns the module that defines what `path` names in `module`."""
    if not path:
        return module

    first, rest = path[0], path[1:]
    keywords = {"crate": module[:1], "super": module[:-1], "self": module}
    if first in keywords:
        return resolve(keywords[first], rest)
    if (*module, first) in FILES:
        return resolve((*module, first), rest)

    # Follow a `use`, unless it starts with the name that it binds, which would never end.
    for name, target in USES.get(module, []):
        if name == first and target[0] != first:
            return resolve(module, target + rest)
    return module


def imports(module):
    """Returns the other modules that define something that `module` uses."""
    paths = [path for _, path in USES[module]]
    paths += [tuple(path.split("::")) for path in PATH.findall(USE.sub("", CODE[module]))]
    return sorted({resolve(module, path) for path in paths} - {module})


def row(module):
    """Returns the index of the layer that `module` is in, or `None` if it has none."""
    rows = enumerate(LAYERS[module[0]])
    return next((index for index, names in rows if module[1] in names.split()), None)


def common_depth(module, target):
    """Returns the length of the common prefix, or `None` if one module contains the other."""
    for depth, (own, other) in enumerate(zip(module, target)):
        if own != other:
            return depth
    return None


def show(path):
    return path.relative_to(ROOT)


def check_layers():
    """Yields an error for each module without a layer, and each import against the layers."""
    for module in CODE:
        if module[0] not in LAYERS or len(module) == 1:
            continue
        if row(module) is None:
            yield f"{show(FILES[module])}: `{module[1]}` is not in any layer"
            continue

        for target in imports(module):
            if common_depth(module, target) == 1 and (row(target) or 0) <= row(module):
                yield f"{show(FILES[module])}: `{module[1]}` may not import `{'::'.join(target[1:])}`"


def check_cycles():
    """Yields an error for each module whose children import each other in a cycle."""
    # For each parent and each of its children, the siblings that import that child.
    siblings = collections.defaultdict(lambda: collections.defaultdict(set))
    for module in CODE:
        for target in imports(module):
            if depth := common_depth(module, target):
                siblings[module[:depth]][target[depth]].add(module[depth])

    for parent, importers in siblings.items():
        graph = {child: sorted(names) for child, names in importers.items()}
        try:
            graphlib.TopologicalSorter(graph).prepare()
        except graphlib.CycleError as error:
            yield f"{show(FILES[parent])}: import cycle {' -> '.join(error.args[1])}"


def check_exports():
    """Yields an error for each `pub` function or constant whose name no other crate has.

    The compiler does not report such an item once it is dead.
    """
    words = collections.defaultdict(set)
    for module, file in FILES.items():
        words[module[0]].update(re.findall(r"\w+", file.read_text()))
    for file in [*(ROOT / "tests/conformance").glob("*.rs"), ROOT / "tests/surface/rust_members.txt"]:
        words["tests"].update(re.findall(r"\w+", file.read_text()))

    for module, code in CODE.items():
        for name in EXPORT.findall(code) if module[0] != "facade" else []:
            if not any(name in used for crate, used in words.items() if crate != module[0]):
                yield f"{show(FILES[module])}: no other crate uses `{name}`; make it `pub(crate)`"


def check_folders():
    files = (file for folder in SOURCES.values() for file in folder.rglob("*") if file.is_file())
    for folder, count in collections.Counter(file.parent for file in files).items():
        if count > MAX_FILES:
            yield f"{show(folder)}: has more than {MAX_FILES} files"


errors = [*check_layers(), *check_cycles(), *check_exports(), *check_folders()]
sys.exit("\n".join(errors) or None)
