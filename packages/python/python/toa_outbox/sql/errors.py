"""Recognizes database errors, whichever library raised them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def ignore_mysql_error(*codes: int) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        if not any(code in codes for code in _error_codes(error)):
            raise


def _error_codes(error: Exception) -> Iterator[object]:
    """Yields the values in which the various drivers identify an error."""
    # SQLAlchemy and Django raise their own errors from the driver's.
    for cause in filter(None, (error, error.__cause__)):
        yield from cause.args[:1]
        yield getattr(cause, "errno", None)
