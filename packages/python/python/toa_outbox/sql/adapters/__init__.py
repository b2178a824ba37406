"""Chooses the adapter for a connection, without importing libraries that the caller does not use."""

from __future__ import annotations

import inspect
from functools import lru_cache
from typing import Any

from .base import DIALECTS, Adapter
from .dbapi import DbApiAdapter
from .django import DjangoAdapter


def adapt(source: Any) -> Adapter:
    """Raises `TypeError` for anything that does not stand for a single connection."""
    # Unlike `type`, `__class__` sees through the proxies of instrumentation libraries.
    libraries = _libraries_of(source.__class__)

    if "sqlalchemy" in libraries:
        from .sqlalchemy import adapt_sqlalchemy

        if adapter := adapt_sqlalchemy(source):
            return adapter
    elif "django" in libraries and hasattr(source, "vendor"):
        return DjangoAdapter(source)
    elif "asyncpg" in libraries and hasattr(source, "is_in_transaction"):
        from .asyncpg import AsyncpgAdapter

        return AsyncpgAdapter(source)
    elif "psycopg" in libraries:
        from .psycopg import adapt_psycopg

        if adapter := adapt_psycopg(source):
            return adapter
    elif hasattr(source, "fetchone") and getattr(source, "connection", None) is not None:
        return adapt(source.connection)
    elif hasattr(source, "commit") and not inspect.iscoroutinefunction(source.commit):
        for library in libraries:
            if library in DIALECTS:
                return DbApiAdapter(source, DIALECTS[library])

    raise TypeError(
        "Expected the connection or session that runs your transaction (DB-API, psycopg, asyncpg, SQLAlchemy or "
        f"Django), got {type(source).__name__}. A pool or an Engine would write outside your transaction. "
        "With Django, use toa_outbox.django."
    )


@lru_cache
def _libraries_of(cls: type) -> tuple[str, ...]:
    return tuple(base.__module__.partition(".")[0] for base in cls.__mro__)
