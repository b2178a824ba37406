"""Compares the lazy encoding of payloads with the strict one, which checks every value itself."""

import json
import unittest
import warnings
from datetime import datetime
from decimal import Decimal
from typing import Annotated, Any

import bson
from bson import Binary, CodecOptions, Decimal128, Int64, ObjectId
from bson.codec_options import TypeEncoder, TypeRegistry
from bson.raw_bson import RawBSONDocument
from pydantic import BaseModel, ConfigDict, Field, PlainSerializer

from sql.random_payloads import INSTANT, Envelope, generate_payloads, outcome
from toa_outbox.arguments import MISSING
from toa_outbox.bson_values import to_bson
from toa_outbox.payloads import encode_json, to_json
from toa_outbox.rows import build_event, build_row

COUNT = 2000
BSON_VALUES = [ObjectId(b"a" * 12), Int64(1), Int64(2**63), Decimal128("1.5"), Binary(b"a", 128)]


class Cents(TypeEncoder):
    python_type = Decimal

    def transform_python(self, value):
        return str(value * 100)


CODECS = [CodecOptions(), CodecOptions(uuid_representation=3, type_registry=TypeRegistry([Cents()]))]


def encode_event(codec, name=None, payload=None, before=MISSING, after=MISSING):
    event = build_event(name, payload, None, None, before, after, codec)
    return build_row("id", event, None, None, None, codec)["event"].raw


class LazyEncoding(unittest.TestCase):
    def assert_same(self, lazy, strict, scalars=BSON_VALUES):
        refusals = 0
        for seed, payload in generate_payloads(COUNT, scalars):
            original = repr(payload)
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # Pydantic's
                expected = outcome(strict, payload)
                self.assertEqual(outcome(lazy, payload), expected, f"{seed=}")

            self.assertEqual(repr(payload), original, f"{seed=} was modified")
            refusals += isinstance(expected, tuple)
        self.assertTrue(COUNT / 10 < refusals < COUNT * 9 / 10, refusals)

    def test_json_has_the_same_text_or_refusal(self):
        self.assert_same(
            lambda payload: encode_json([payload], "payload"),
            lambda payload: json.dumps(to_json([payload], "payload"), ensure_ascii=False, separators=(",", ":")),
        )

    def test_json_of_a_model_has_the_same_value_or_refusal(self):
        # Pydantic spells some floats differently, such as 1e-7 for 1e-07.
        self.assert_same(
            lambda payload: repr(json.loads(encode_json(Envelope(content=payload), "payload"))),
            lambda payload: repr(json.loads(json.dumps(to_json(Envelope(content=payload), "payload")))),
        )

    def test_named_event_has_the_same_bson_or_refusal(self):
        def strict(payload):
            event = {"name": "placed", "payload": to_bson([payload], "payload", codec), "key": None}
            return bson.encode(event, codec_options=codec)

        scalars = [*BSON_VALUES, RawBSONDocument(bson.encode({"a": float("nan")}))]
        for codec in CODECS:
            self.assert_same(lambda payload: encode_event(codec, "placed", [payload]), strict, scalars)

    def test_change_has_the_same_bson_or_refusal(self):
        def strict(payload):
            document = to_bson({"a": payload}, field, CODECS[0], keeps_non_finite=True)
            return bson.encode({"origin": {}, "state": {}, stored: document})

        def lazy(payload):
            return encode_event(CODECS[0], **{"before": {}, "after": {}, field: {"a": payload}})

        for field, stored in ("before", "origin"), ("after", "state"):
            self.assert_same(lazy, strict)

    def test_nesting_is_limited_to_100_levels(self):
        for encode in lambda value: encode_json(value, "payload"), lambda value: encode_event(CODECS[0], "a", value):
            deepest = json.loads('[{"a":' * 50 + "1" + "}]" * 50)
            encode(deepest)

            circular = []
            circular += [circular, circular]
            for payload in [deepest], circular:
                self.assertRaisesRegex(
                    ValueError, "event: payload is circular or nested more than 100", encode, payload
                )


class Visit(BaseModel):
    model_config = ConfigDict(arbitrary_types_allowed=True)

    at: datetime = Field(alias="visitedAt")
    day: Annotated[datetime, PlainSerializer(lambda day: day.date().isoformat(), when_used="json")]
    extra: Any


class Models(unittest.TestCase):
    def test_types_are_restored_at_any_depth_unless_serialized(self):
        object_id = ObjectId()
        extra = {"pair": (INSTANT, "2026-01-02T03:04:05Z"), 7: INSTANT, "ids": [{"id": object_id}], "set": {INSTANT}}
        visit = Visit(visitedAt=INSTANT, day=INSTANT, extra=extra)

        text = "2026-01-02T03:04:05Z"
        stored = {"pair": [INSTANT, text], "7": text, "ids": [{"id": object_id}], "set": [text]}
        self.assertEqual(
            to_bson([visit], "payload", CODECS[0], is_lazy=True),
            [{"visitedAt": INSTANT, "day": "2026-01-02", "extra": stored}],
        )

    def test_overridden_dump_is_used_and_checked(self):
        class Custom(Envelope):
            def model_dump(self, **_):
                return {"custom": self.content}

        self.assertEqual(
            encode_json(Custom(content=[1, INSTANT]), "payload"), '{"custom":[1,"2026-01-02T03:04:05.000Z"]}'
        )
        for invalid in "\ud800", "\0", float("nan"):
            self.assertRaisesRegex(
                ValueError, r"event: payload\.custom ", encode_json, Custom(content=invalid), "payload"
            )
