"""A FastStream consumer. Run `python faststream_app.py`."""

import asyncio
import os

from faststream import FastStream
from faststream.rabbit import ExchangeType, RabbitBroker, RabbitExchange, RabbitQueue

broker = RabbitBroker(os.environ["AMQP_URL"])
placed = RabbitExchange("shop.orders.placed", type=ExchangeType.FANOUT, durable=True)


@broker.subscriber(RabbitQueue("billing.faststream", durable=True), placed)
async def bill(order: dict):
    print("billing order", order["id"])


asyncio.run(FastStream(broker).run())
