"""Generates payloads that mix ordinary values with those that need converting or refusing."""

from collections import OrderedDict
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum
from random import Random
from types import MappingProxyType
from typing import Any
from uuid import UUID

from pydantic import BaseModel


class Size(IntEnum):
    LARGE = 3


class Code(str, Enum):
    """An encoder would take the string for the value."""

    def __new__(cls, value):
        member = str.__new__(cls, "not the value")
        member._value_ = value
        return member

    PAID = "paid"


class Text(str):
    pass


class Ratio(float):
    pass


@dataclass
class Box:
    content: object


class Envelope(BaseModel):
    content: Any = None
    ratio: float = 0.5


INSTANT = datetime(2026, 1, 2, 3, 4, 5, tzinfo=timezone.utc)

PLAIN = [None, True, 0, -7, 2**63 - 1, -(2**63), 1.5, -0.0, 1e300, 1e-7, "", "tea", "thé 🍵", '"\n\\', "\\u0000", "NaN"]
CONVERTED = [
    *(INSTANT, INSTANT.replace(microsecond=1), INSTANT.astimezone(timezone(timedelta(hours=2)))),
    *(INSTANT.replace(tzinfo=None), date(2026, 1, 2), time(3, 4), UUID(int=7), Decimal("1.50"), Decimal("1" * 40)),
    *(b"ab", bytearray(b"ab"), Size.LARGE, Code.PAID, Text("tea"), Ratio(0.5)),
]
# Some of these are valid on one kind of store.
INVALID = [float("nan"), float("-inf"), Ratio("inf"), 2**63, -(2**63) - 1, "a\0", "\ud800", Text("\0"), {1}, object()]

NAMES = ["a", "b", "c", "1", "_id", "é", "$a.b"]
ODD_NAMES = [1, UUID(int=7), Code.PAID, Text("d"), date(2026, 1, 2), 1.5, True, None, "a\0", "\udfff"]


def generate_payloads(count, scalars=()):
    """Yields a seed and its payload. `scalars` are further values to include."""
    for seed in range(count):
        yield seed, _generate(Random(seed), [*CONVERTED, *scalars], 0)


def _generate(random, converted, depth):
    if random.random() < 0.02:
        return _nest(random, random.randint(98, 101) - depth)
    if random.random() < 0.05 + depth / 4:
        return random.choice(random.choices([PLAIN, converted, INVALID], [20, 8, 1])[0])

    items = [_generate(random, converted, depth + 1) for _ in range(random.randrange(5))]
    fields = {random.choice(ODD_NAMES if random.random() < 0.04 else NAMES): item for item in items}
    ratio = float("nan") if random.random() < 0.05 else 0.5
    rare = [
        tuple(items),
        OrderedDict(fields),
        MappingProxyType(fields),
        Box(items),
        Envelope(content=fields, ratio=ratio),
    ]
    return random.choice([*[fields, items] * 5, *rare])


def _nest(random, levels):
    value = 1
    for _ in range(levels):
        value = random.choice([[value], {"a": value}])
    return value


def outcome(function, *arguments):
    """Returns the result, or the type and the message of the refusal."""
    try:
        return function(*arguments)
    except (TypeError, ValueError) as error:
        return type(error), str(error)
