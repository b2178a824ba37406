"""Checks the module structure that docs/internals/architecture.md describes.

An import counts towards the module that defines the name, even if another one re-exports it.
Tests and comments are not checked.
"""

import collections
import graphlib
import pathlib
import re
import sys

# The children of each of these modules may import only from later rows.
LAYERS = {
    (): [
        "app micro",
        "client",
        "admin",
        "relay",
        "health",
        "registry",
        "sink store",
        "lease",
        "operations",
        "routing",
        "settings",
        "model",
        "telemetry",
        "util",
        "error",
    ],
    ("relay",): ["attach", "standalone supervisor upkeep", "source", "pipeline"],
}
ACYCLIC = {"app", "client", "model", "relay", "routing", "settings", "sink", "store"}
WITHOUT_SIDECAR = {"model", "store"}
MAX_FILES = 20

SOURCE = pathlib.Path(__file__).resolve().parents[3] / "src"
COMMENT_OR_LITERAL = re.compile(r"""//[^\n]*|\bb?r(#*)".*?"\1|"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])'""", re.DOTALL)
TEST_ITEM = re.compile(r"^#\[cfg\((?:all\()?test\b.*\n(?:.*\buse [^;]+;|.*\{\n(?s:.*?)^\})", re.MULTILINE)
USE = re.compile(r"\buse ([^;]+);")
PATH = re.compile(r"(?<![\w:])(?<!pub\(in )\w+(?:::\w+)+")


def flatten(tree):
    """Yields the name that each leaf of a `use` tree binds, and its path."""
    groups, path = [()], ()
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


FILES = {file.relative_to(SOURCE).with_suffix("").parts: file for file in SOURCE.rglob("*.rs")}
CODE = {
    module: TEST_ITEM.sub("", COMMENT_OR_LITERAL.sub("", file.read_text()))
    for module, file in sorted(FILES.items())
    if module[0] not in ("lib", "main") and not any(part.endswith(("tests", "conformance")) for part in module)
}
USES = {module: [leaf for tree in USE.findall(code) for leaf in flatten(tree)] for module, code in CODE.items()}


def resolve(module, path):
    """Returns the module that defines what `path` names in `module`."""
    if not path:
        return module
    first, rest = path[0], path[1:]
    steps = {"crate": (), "super": module[:-1], "self": module}
    if first in steps or (*module, first) in FILES:
        return resolve(steps.get(first, (*module, first)), rest)
    for name, target in USES.get(module, []):
        if name == first != target[0]:
            return resolve(module, target + rest)
    return module


def imports(module):
    """Returns the modules that `module` names something of."""
    paths = [path for _, path in USES[module]]
    paths += [tuple(path.split("::")) for path in PATH.findall(USE.sub("", CODE[module]))]
    return sorted({resolve(module, path) for path in paths} - {module})


def row(module):
    rows = enumerate(LAYERS[module[:-1]])
    return next((index for index, names in rows if module[-1] in names.split()), None)


def show(module):
    return "::".join(module) or "crate"


def check_imports():
    siblings = collections.defaultdict(lambda: collections.defaultdict(set))
    for module in CODE:
        file = f"src/{'/'.join(module)}.rs"
        if module[:-1] in LAYERS and row(module) is None:
            yield f"{file}: `{show(module)}` is not in any layer"
        for target in imports(module):
            depth = next((n for n, (a, b) in enumerate(zip(module, target)) if a != b), None)
            if depth is None:
                # A module with layers is above them. Only the code that starts the relay names it.
                if target in LAYERS and (target, module[:2]) != (("relay",), ("relay", "attach")):
                    yield f"{file}: may not import from `{show(target)}` itself"
                continue
            parent, own, other = module[:depth], module[: depth + 1], target[: depth + 1]
            if parent in LAYERS:
                if None not in (row(own), row(other)) and row(other) <= row(own):
                    yield f"{file}: `{show(own)}` may not import `{show(target)}`"
            elif parent[0] in ACYCLIC:
                siblings[parent][other[-1]].add(own[-1])
    for parent, importers in siblings.items():
        try:
            graphlib.TopologicalSorter({it: sorted(by) for it, by in importers.items()}).prepare()
        except graphlib.CycleError as error:
            yield f"src/{'/'.join(parent)}: import cycle {' -> '.join(error.args[1])}"


def check_files():
    for module, file in sorted(FILES.items()):
        if module[0] in WITHOUT_SIDECAR and re.search('feature = "(cli|sidecar)"', file.read_text()):
            yield f"src/{file.relative_to(SOURCE)}: may not depend on the features `cli` and `sidecar`"
    files = (file for file in SOURCE.rglob("*") if file.is_file())
    for folder, count in collections.Counter(file.parent for file in files).items():
        if count > MAX_FILES:
            yield f"{folder.relative_to(SOURCE.parent)}: has more than {MAX_FILES} files"
    mongo, sql = (
        {path.name for path in (SOURCE / "store" / backend).iterdir() if path.is_dir()} for backend in ("mongo", "sql")
    )
    for name in sorted(mongo ^ sql):
        yield f"src/store: only one backend has the folder `{name}`"


sys.exit("\n".join([*check_imports(), *check_files()]) or None)
