"""An aio-pika consumer. Run `python aio_pika_app.py`."""

import asyncio
import json
import os

import aio_pika


async def main():
    connection = await aio_pika.connect_robust(os.environ["AMQP_URL"])
    channel = await connection.channel()
    placed = await channel.declare_exchange("shop.orders.placed", "fanout", durable=True)
    queue = await channel.declare_queue("billing.aio-pika", durable=True)
    await queue.bind(placed)

    async for message in queue.iterator():
        async with message.process(requeue=True):
            print("billing order", json.loads(message.body)["id"])


asyncio.run(main())
