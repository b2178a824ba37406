"""Loads what SQLAlchemy has not, since Pydantic reads an object's `__dict__` and would miss it."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping
from typing import Any

from .models import JSON_SCALARS, is_model
from .refusal import Refusal

_STATE = "_sa_instance_state"


def load_attributes(value: Any) -> None:
    """Loads the generated values and the expired columns of a mapped object, or of those in a model."""
    if "sqlalchemy" not in sys.modules:
        return

    # A model can be circular.
    seen: set[int] = set()
    remaining = [value]
    while remaining:
        part = remaining.pop()
        if id(part) in seen:
            continue
        seen.add(id(part))

        members: Iterable[object] = ()
        if isinstance(part, (list, tuple)):
            members = part
        elif isinstance(part, Mapping):
            members = part.values()
        elif is_model(part):
            # `hasattr` would call Pydantic's slow `__getattr__`.
            attributes = getattr(part, "__dict__", {})
            if _STATE in attributes:
                _load(part)
            else:
                members = attributes.values()
        elif hasattr(part, _STATE):
            _load(part)

        for member in members:
            if type(member) not in JSON_SCALARS:
                remaining.append(member)


def _load(instance: Any) -> None:
    from sqlalchemy import inspect

    state = inspect(instance)
    columns = state.mapper.column_attrs
    can_load = state.session is not None and state.async_session is None

    if can_load and (state.pending or state.modified):
        _flush(state.session)

    keys = (state.mapper.get_property_by_column(column).key for column in state.mapper.primary_key)
    missing_key = state.pending and next((key for key in keys if state.dict.get(key) is None), None)
    if missing_key:
        remedy = "Emit after the flush" if can_load else "Call `await session.flush()` first"
        raise Refusal(f"has not been generated yet. {remedy}.").within(missing_key)

    expired = [column.key for column in columns if column.key in state.expired_attributes and not column.deferred]
    for name in expired:
        if not can_load and name not in state.dict:
            remedy = "Load the object with `await session.refresh(...)`, or in an open session, first"
            raise Refusal(f"has expired, and cannot be loaded here. {remedy}.").within(name)
        getattr(instance, name)


def _flush(session: Any) -> None:
    """Fills in keys, foreign keys and defaults, unless `emit` was called by a listener of a flush."""
    from sqlalchemy.exc import InvalidRequestError

    try:
        session.flush()
    except InvalidRequestError as error:
        if "already flushing" not in str(error):
            raise
