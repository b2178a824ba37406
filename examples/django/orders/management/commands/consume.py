import json

import pika
from django.conf import settings
from django.core.management.base import BaseCommand
from django.db import transaction
from toa_outbox.django import MissingId, claim

from orders.models import Invoice, Order


def bill(order):
    Invoice.objects.create(order_id=order["id"], total_cents=order["total_cents"])


def settle(order):
    # The invoice exists, because the events of an order arrive in order.
    Invoice.objects.filter(order_id=order["id"]).update(paid=True)


def remind(order):
    # A payment cannot cancel a reminder that is already due, so check the status.
    Order.objects.filter(id=order["id"], status=Order.Status.PLACED).update(reminded=True)


HANDLERS = {"placed": bill, "paid": settle, "payment-due": remind}


class Command(BaseCommand):
    help = "Handles each order event once. Exits on an error, and RabbitMQ then redelivers the message."

    def handle(self, **options):
        channel = pika.BlockingConnection(pika.URLParameters(settings.AMQP_URL)).channel()
        # One queue with one active consumer keeps the events in order.
        channel.queue_declare("billing", durable=True, arguments={"x-single-active-consumer": True})
        for event in HANDLERS:
            channel.exchange_declare(f"shop.orders.{event}", "fanout", durable=True)
            channel.queue_bind("billing", f"shop.orders.{event}")
        channel.basic_qos(prefetch_count=50)

        for method, properties, body in channel.consume("billing"):
            try:
                with transaction.atomic():
                    is_new = claim("billing", properties)
                    if is_new:
                        HANDLERS[properties.type](json.loads(body))
            except MissingId:
                self.stderr.write("rejected a message that is not from an outbox")
                channel.basic_reject(method.delivery_tag, requeue=False)
            else:
                channel.basic_ack(method.delivery_tag)
                self.stdout.write(f"{'handled' if is_new else 'skipped'} {properties.type} {properties.message_id}")
