"""Generates the payloads of cost.py."""

import json
from collections.abc import Callable
from datetime import datetime, timedelta, timezone
from random import Random
from typing import Any, NamedTuple, Optional
from uuid import UUID

from pydantic import BaseModel

WORDS = ("green", "tea", "kettle", "gift", "wrap", "large", "steel", "cup", "thé", "Größe", "чай", "抹茶", "🍵", '12"')
LANGUAGES = ("de", "en", "fr", "ja", "ru")


class Shape(NamedTuple):
    generate: Callable[[Random, int], dict[str, Any]]
    """Returns a document of about this many bytes of JSON."""
    model: type[BaseModel]


class Address(BaseModel):
    street: str
    country: str
    location: list[float]


class Customer(BaseModel):
    id: int
    name: str
    address: Address


class Discount(BaseModel):
    code: str
    percent: int


class Line(BaseModel):
    sku: str
    title: str
    quantity: int
    price: float
    in_stock: bool
    tags: list[str]
    discount: Optional[Discount]  # noqa: FA100 (Pydantic evaluates it, on Python 3.9 too)
    ships_at: datetime


class Order(BaseModel):
    number: int
    placed_at: datetime
    customer: Customer
    lines: list[Line]


def generate_order(random: Random, size: int) -> dict[str, Any]:
    def generate_line() -> dict[str, Any]:
        discount = {"code": f"SALE{random.randrange(100)}", "percent": random.randrange(50)}
        return {
            "sku": f"SKU-{random.randrange(10**6):06}",
            "title": generate_text(random, random.randint(2, 6)),
            "quantity": random.randint(1, 20),
            "price": round(random.uniform(1, 500), 2),
            "in_stock": random.random() < 0.9,
            "tags": random.sample(WORDS, random.randrange(4)),
            "discount": discount if random.random() < 0.3 else None,
            "ships_at": generate_instant(random),
        }

    location = [random.uniform(-90, 90), random.uniform(-180, 180)]
    address = {"street": generate_text(random, 3), "country": "de", "location": location}
    order = {
        "number": random.randrange(2**40),
        "placed_at": generate_instant(random),
        "customer": {"id": random.randrange(10**6), "name": generate_text(random, 2), "address": address},
    }
    return {**order, "lines": fill(generate_line, size - json_size(order))}


class Comment(BaseModel):
    author: str
    text: str
    votes: int
    replies: list["Comment"]


class Section(BaseModel):
    id: UUID
    body: str
    translations: dict[str, str]
    readings: list[list[float]]
    comments: list[Comment]


class Report(BaseModel):
    published_at: datetime
    sections: list[Section]


def generate_report(random: Random, size: int) -> dict[str, Any]:
    """Unlike an order, has long texts, arrays of numbers, maps, UUIDs and recursion."""

    def generate_comment(depth: int) -> dict[str, Any]:
        return {
            "author": f"user{random.randrange(1000)}",
            "text": generate_text(random, 5) + "\n",
            "votes": random.randint(-5, 50),
            "replies": [generate_comment(depth + 1) for _ in range(random.randrange(2) if depth < 5 else 0)],
        }

    def generate_section() -> dict[str, Any]:
        return {
            "id": UUID(int=random.getrandbits(128), version=4),
            "body": generate_text(random, random.randint(10, 60)),
            "translations": {language: generate_text(random, 4) for language in random.sample(LANGUAGES, 2)},
            "readings": [[round(random.gauss(0, 100), 3) for _ in range(6)] for _ in range(random.randrange(4))],
            "comments": [generate_comment(0) for _ in range(random.randrange(2))],
        }

    report = {"published_at": generate_instant(random)}
    return {**report, "sections": fill(generate_section, size - json_size(report))}


def generate_text(random: Random, words: int) -> str:
    return " ".join(random.choices(WORDS, k=words))


def generate_instant(random: Random) -> datetime:
    return datetime(2026, 1, 1, tzinfo=timezone.utc) + timedelta(milliseconds=random.randrange(10**10))


def fill(generate: Callable[[], Any], size: int) -> list[Any]:
    items = []
    while size > 0:
        items.append(generate())
        size -= json_size(items[-1])
    return items


def json_size(value: object) -> int:
    return len(json.dumps(value, ensure_ascii=False, default=str).encode())


SHAPES = {"orders": Shape(generate_order, Order), "reports": Shape(generate_report, Report)}
