"""The libraries of which this package reads private parts, and the error if one is missing."""

from importlib import import_module

# The same ranges as the extras in pyproject.toml.
SUPPORTED = {"pymongo": ">=4.17,<5", "psycopg": ">=3,<4", "Django": ">=4.2,<7"}


def missing_part(library: str, part: str) -> RuntimeError:
    version = import_module(library.lower()).__version__
    return RuntimeError(
        f"{library} {version} lacks {part}, a private part that toa-outbox needs. "
        f"The supported range is {library}{SUPPORTED[library]}. Install another version, or upgrade toa-outbox."
    )
