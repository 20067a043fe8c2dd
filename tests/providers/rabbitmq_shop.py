"""The team that owns the exchange `shop`, and trades with the service in rabbitmq_neighbours.rs."""

import json
import sys
import time

import pika

channel = pika.BlockingConnection(pika.URLParameters(sys.argv[1] + "?stack_timeout=120")).channel()


def declare():
    for exchange in ["shop", "shop.dead"]:
        channel.exchange_declare(exchange, "topic", durable=True)
    for queue, exchange, key, arguments in [
        ("orders", "shop", "order.*", {"x-dead-letter-exchange": "shop.dead"}),
        ("orders.dead", "shop.dead", "#", {}),
        ("prices", "shop", "price.*", {}),
        ("invoices", "shop", "invoice.*", {}),
    ]:
        channel.queue_declare(queue, durable=True, arguments={"x-queue-type": "quorum", **arguments})
        channel.queue_bind(queue, exchange, key)


def receive(queue):
    for _ in range(1200):
        method, properties, body = channel.basic_get(queue, auto_ack=True)
        if method:
            return method, properties, body
        time.sleep(0.1)
    sys.exit(f"no message arrived on {queue}")


def trade():
    for reply_to, key in [(None, "invoice.created"), ("shop/invoice.copy", "invoice.copy")]:
        channel.basic_publish("shop", "order.created", "2", pika.BasicProperties(message_id="m-1", reply_to=reply_to))
        _, request, body = receive("prices")
        answer = pika.BasicProperties(correlation_id=request.correlation_id)
        channel.basic_publish("", request.reply_to, str(10 * int(body)), answer)
        method, properties, body = receive("invoices")
        assert json.loads(body) == {"price": 20, "route": "shop order.created"}, body
        assert (method.routing_key, properties.correlation_id, properties.priority) == (key, "m-1", None), properties
        assert set(properties.headers) <= {"timestamp_in_ms", "x-jms-destination", "x-delivery-count"}, properties

    channel.basic_publish("shop", "order.broken", "?", pika.BasicProperties(delivery_mode=1))
    method, properties, body = receive("orders.dead")
    assert (method.routing_key, body, properties.headers["x-death"][0]["reason"]) == ("order.broken", b"?", "rejected")


{"declare": declare, "trade": trade}[sys.argv[2]]()
