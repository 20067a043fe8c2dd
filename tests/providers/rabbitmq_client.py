"""An ordinary RabbitMQ client that exchanges messages with the listeners in rabbitmq.rs."""

import json
import sys

import pika

channel = pika.BlockingConnection(pika.URLParameters(sys.argv[1] + "?stack_timeout=120")).channel()


def receive(queue, after_subscribing=lambda: None):
    received = []
    tag = channel.basic_consume(queue, lambda _, __, *message: received.append(message), auto_ack=True)
    after_subscribing()
    for _ in range(120):
        channel.connection.process_data_events(time_limit=1)
        if received:
            channel.basic_cancel(tag)
            return received[0]
    sys.exit(f"no message arrived on {queue}")


properties, body = receive("pika.inbox")
assert json.loads(body) == {"city": "Köln"}, body
assert (properties.content_type, properties.delivery_mode) == ("application/json", 2), properties
assert properties.headers["region"] == "eu" and properties.message_id.startswith("ID:"), properties

private_queues = [channel.queue_declare(name, exclusive=True).method.queue for name in ["", "pika.replies"]]
for reply_to in ["amq.rabbitmq.reply-to", *private_queues]:
    request = pika.BasicProperties(content_type="application/json", reply_to=reply_to, correlation_id="7")
    properties, body = receive(reply_to, lambda: channel.basic_publish("", "pika.double", "21", request))
    assert (body, properties.correlation_id) == (b"42", "7"), (reply_to, body, properties)

# The provider uses an existing queue although it is not a quorum queue.
channel.queue_declare("DLQ.pika.double", durable=True)
invalid = pika.BasicProperties(message_id="m-1", user_id="guest", headers={"nested": {"a": [1]}})
channel.basic_publish("", "pika.double", b"\xff", invalid)
properties, body = receive("DLQ.pika.double")
assert (body, properties.message_id, properties.headers["nested"]) == (b"\xff", "m-1", {"a": [1]}), properties
assert properties.headers["dlqListener"] == "double", properties
