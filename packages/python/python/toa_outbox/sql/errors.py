"""Recognizes database errors, whichever library raised them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

_UNDEFINED_COLUMN = "42703"
_ER_BAD_FIELD_ERROR = 1054


@contextmanager
def ignore_mysql_error(*codes: int) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        if not any(code in codes for code in _error_codes(error)):
            raise


def is_missing_column(error: Exception) -> bool:
    # SQLite has only a message for this.
    return any(
        code in (_UNDEFINED_COLUMN, _ER_BAD_FIELD_ERROR) or " has no column named " in str(code)
        for code in _error_codes(error)
    )


def _error_codes(error: Exception) -> Iterator[object]:
    """Yields the values in which the various drivers identify an error."""
    # SQLAlchemy and Django raise their own errors from the driver's.
    for cause in filter(None, (error, error.__cause__)):
        yield from cause.args[:1]
        yield from (getattr(cause, name, None) for name in ("errno", "sqlstate", "pgcode"))
