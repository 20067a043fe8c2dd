"""Places an order over AMQP 1.0 with Qpid Proton. Usage: order.py [HOST:PORT]"""

import json
import sys

from proton import Message
from proton.utils import BlockingConnection, SyncRequestResponse

connection = BlockingConnection(sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:5672", timeout=60)
try:
    # This helper creates a temporary reply queue and matches the reply by its correlation id.
    orders = SyncRequestResponse(connection, "orders")
    reply = orders.call(Message(json.dumps({"customer": "python", "quantity": 2}), durable=True))
    print(reply.body)
finally:
    connection.close()
