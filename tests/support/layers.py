"""Checks that each top-level module imports only from lower layers.

The layers are those of docs/internals/architecture.md. Modules in the same layer may not import each other,
so a passing check also rules out cycles. Tests and comments are not checked.
"""

import pathlib
import re
import sys

LAYERS = [
    {"app", "micro"},
    {"admin", "client"},
    {"relay"},
    {"health"},
    {"sink", "store"},
    {"membership", "routing"},
    {"model"},
    {"telemetry"},
    {"error"},
]
DEPTH = {module: depth for depth, layer in enumerate(LAYERS) for module in layer}

SOURCE = pathlib.Path(__file__).resolve().parents[2] / "src"
COMMENT_OR_LITERAL = re.compile(
    r"""//[^\n]*|r(#+)".*?"\1|"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])'""", re.DOTALL
)
INLINE_TESTS = re.compile(r"^#\[cfg\(test\)\]\nmod \w+ \{$.*?^\}$", re.DOTALL | re.MULTILINE)


def first_segments(path):
    """Returns the first segment of the path, or of each path in the group, that starts `path`."""
    if not path.startswith("{"):
        return re.findall(r"^[\w*]+", path)
    segments, depth = [], 0
    for token in re.finditer(r"([{},])\s*([\w*]*)", path):
        depth += {"{": 1, "}": -1, ",": 0}[token[1]]
        if depth == 0:
            break
        if depth == 1 and token[2]:
            segments.append(token[2])
    return segments


def imports(file):
    """Returns the names that `file` imports from the crate root."""
    code = INLINE_TESTS.sub("", COMMENT_OR_LITERAL.sub("", file.read_text()))
    to_root = "super::" * len(file.relative_to(SOURCE).parts)
    roots = re.finditer(rf"\b(?:crate::|{to_root})", code)
    return {name for root in roots for name in first_segments(code[root.end() :])}


def violations():
    for file in sorted(SOURCE.rglob("*.rs")):
        path = file.relative_to(SOURCE)
        parts = path.with_suffix("").parts
        module = parts[0]
        is_test = any(part.endswith(("tests", "conformance")) for part in parts)
        if module in ("lib", "main") or is_test:
            continue
        if module not in DEPTH:
            yield f"src/{path}: `{module}` is not in any layer"
            continue
        for name in sorted(imports(file) - {module}):
            if name not in DEPTH:
                yield f"src/{path}: import `{name}` from its module, not from the crate root"
            elif DEPTH[name] <= DEPTH[module]:
                yield f"src/{path}: `{module}` may not import `{name}`"


sys.exit("\n".join(violations()) or None)
