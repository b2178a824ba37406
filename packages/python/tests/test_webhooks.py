import unittest
from unittest import mock

from support import CONTRACT
from toa_outbox import InvalidSignature, verify

SIGNED = CONTRACT["webhook"][0]


class Verify(unittest.TestCase):
    def verify(self, case, **changes):
        case = {**case, **changes}
        with mock.patch("time.time", return_value=case["now"]):
            verify(case["headers"], case["body"], case["secret"])

    def test_contract(self):
        for case in CONTRACT["webhook"]:
            with self.subTest(case["case"]):
                if case["valid"]:
                    self.verify(case)
                else:
                    with self.assertRaises(InvalidSignature):
                        self.verify(case)

    def test_accepts_mixed_case_headers_and_bytes_body(self):
        headers = {name.title(): value for name, value in SIGNED["headers"].items()}
        self.verify(SIGNED, headers=headers, body=SIGNED["body"].encode())

    def test_malformed_header_raises_invalid_signature(self):
        for name, value in (
            ("webhook-signature", "v1,\xfc \udcff"),
            ("webhook-id", "\udcff"),
            ("webhook-timestamp", "now"),
            ("webhook-timestamp", "9" * 5000),
        ):
            with self.subTest(name), self.assertRaises(InvalidSignature):
                self.verify(SIGNED, headers={**SIGNED["headers"], name: value})

    def test_rejects_future_timestamp(self):
        signed = int(SIGNED["headers"]["webhook-timestamp"])
        self.verify(SIGNED, now=signed - 300)
        with self.assertRaisesRegex(InvalidSignature, "clock"):
            self.verify(SIGNED, now=signed - 301)

    def test_invalid_secret_raises_without_leaking_it(self):
        for secret in (None, "", "whsec_", "whsec_hunter2!", "hunter2"):
            with self.subTest(secret), self.assertRaises(ValueError) as raised:
                self.verify(SIGNED, secret=secret)
            self.assertNotIn("hunter2", str(raised.exception))


if __name__ == "__main__":
    unittest.main()
