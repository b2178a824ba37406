"""Python values, each with the plain JSON that a consumer receives for it from every store."""

from dataclasses import dataclass
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum
from types import MappingProxyType
from uuid import UUID

import pydantic.v1
from pydantic import BaseModel, Field, HttpUrl, RootModel

ID = "01a2c35b-e6cb-4d91-bb1d-d18e6ae1bdef"


class Status(Enum):
    PAID = "paid"


class Size(IntEnum):
    LARGE = 3


@dataclass
class Line:
    product: UUID
    price: Decimal
    extra: object = None


class Order(BaseModel):
    id: UUID = Field(alias="_id")
    status: Status
    lines: list[Line]
    receipt: HttpUrl
    tags: set[str]
    due: date


class LegacyOrder(pydantic.v1.BaseModel):
    total: Decimal


_LINE = Line(UUID(ID), Decimal("19.90")), {"product": ID, "price": "19.90", "extra": None}
_ORDER = (
    Order(_id=ID, status="paid", lines=[_LINE[0]], receipt="https://shop.example/1", tags={"a"}, due="2026-01-02"),
    {
        "_id": ID,
        "status": "paid",
        "lines": [_LINE[1]],
        "receipt": "https://shop.example/1",
        "tags": ["a"],
        "due": "2026-01-02",
    },
)

CASES = [
    (UUID(ID), ID),
    (Decimal("0.10"), "0.10"),
    (Decimal("1." + "23456789" * 6), "1." + "23456789" * 6),
    (datetime(2026, 1, 2, 4, 4, 5, tzinfo=timezone(timedelta(hours=1))), "2026-01-02T03:04:05.000Z"),
    (datetime(2026, 1, 2, 3, 4, 5, 678000, timezone.utc), "2026-01-02T03:04:05.678Z"),
    ((date(2026, 1, 2), time(3, 4)), ["2026-01-02", "03:04:00"]),
    ([Status.PAID, Size.LARGE, True, 19.99], ["paid", 3, True, 19.99]),
    ({1: "a", UUID(ID): "b", Status.PAID: "c"}, {"1": "a", ID: "b", "paid": "c"}),
    (MappingProxyType({"data": b"\x00\xff"}), {"data": "AP8="}),
    _LINE,
    _ORDER,
    ({"nested": [Line(UUID(ID), Decimal("19.90"), _ORDER[0])]}, {"nested": [{**_LINE[1], "extra": _ORDER[1]}]}),
    (RootModel[list[Decimal]](["1.50"]), ["1.50"]),
    (LegacyOrder(total="1.50"), {"total": "1.50"}),
]
