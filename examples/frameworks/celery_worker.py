"""A Celery worker that turns each event into a task. Run `celery --app celery_worker worker`.

Never list the queue in `task_queues` or `--queues`: Celery deletes messages that are not tasks.
"""

import os

from celery import Celery, bootsteps
from kombu import Consumer, Exchange, Queue

# The broker has the task before the event is acknowledged, and keeps it until it has run.
app = Celery(broker=os.environ["AMQP_URL"], broker_transport_options={"confirm_publish": True})
app.conf.task_acks_late = True

placed = Queue("billing.celery", Exchange("shop.orders.placed", type="fanout"))


@app.task
def bill(order):
    print(f"billing order {order['id']}")


def enqueue(order, message):
    bill.delay(order)
    message.ack()


class EventConsumer(bootsteps.ConsumerStep):
    # Celery's startup waits for a second without messages, so begin to consume only after it.
    requires = ("celery.worker.consumer.tasks:Tasks",)

    def get_consumers(self, channel):
        return [Consumer(channel, queues=[placed], callbacks=[enqueue], accept=["json"])]


app.steps["consumer"].add(EventConsumer)
