"""Compares the lazy encoding of payloads with the strict one, which checks every value itself."""

import json
import unittest
import warnings
from decimal import Decimal

import bson
from bson import Binary, CodecOptions, Decimal128, Int64, ObjectId
from bson.codec_options import TypeEncoder, TypeRegistry
from bson.raw_bson import RawBSONDocument

from sql.random_payloads import generate_payloads, outcome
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

    def test_json_has_the_same_value_or_refusal(self):
        self.assert_same(
            lambda payload: repr(json.loads(encode_json(payload, "payload"))),
            lambda payload: repr(json.loads(json.dumps(to_json(payload, "payload")))),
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
