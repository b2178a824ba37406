from django.test import TestCase
from toa_outbox.django import emitted


class OrderTest(TestCase):
    def test_an_order_is_paid_once(self):
        order = self.client.post("/orders", {"total_cents": 1250}).json()
        with emitted() as events:
            first = self.client.post(f"/orders/{order['id']}/payment")
            second = self.client.post(f"/orders/{order['id']}/payment")

        self.assertTrue(first.json()["reminder_cancelled"])
        self.assertEqual(second.status_code, 409)
        self.assertEqual(events, [{"name": "paid", "payload": {**order, "status": "paid"}, "key": order["id"]}])
