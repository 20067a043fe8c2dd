"""The AMQP, STOMP and REST clients of the request/reply and rollback tests in `../matrix.rs`.

Usage: round_trip_client.py PROTOCOL HOST:PORT request RESPONDER... | serve COUNT | rollback
"""

import http.client
import queue
import sys
import urllib.parse
import uuid

import proton.handlers
import proton.reactor
import proton.utils
import stomp

NAME, ADDRESS, ACTION, *ARGUMENTS = sys.argv[1:]
TIMEOUT = 120


class Amqp(proton.handlers.TransactionHandler):
    def __init__(self):
        self.connection = proton.utils.BlockingConnection(ADDRESS, timeout=TIMEOUT)
        self.relay = self.connection.create_sender(None)
        self.is_aborted = False

    def request(self, responder):
        random = uuid.uuid4()
        for own, in_selector in [("order-1", "order-1"), (random, f"ID:AMQP_UUID:{random}"),
                                 (proton.ulong(1), "ID:AMQP_ULONG:1"), (b"\x00\xff", "ID:AMQP_BINARY:00FF")]:
            selector = proton.reactor.Selector(f"JMSCorrelationID = '{in_selector}'")
            replies = self.connection.create_receiver(None, dynamic=True, name=str(uuid.uuid4()), options=selector)
            address, requests = replies.remote_source.address, "requests." + responder
            properties = {"count": proton.int32(2), "digest": b"\x01", "grade": proton.char("a")}
            self.relay.send(proton.Message("tea", id=own, address=requests, reply_to=address, properties=properties))
            reply = replies.receive()
            assert reply.correlation_id == own and reply.id != own, reply
            assert reply.address == address, reply
            print(reply.properties["seen"], int(reply.properties["count"]), reply.body)

    def serve(self, count):
        requests = self.connection.create_receiver("requests.amqp")
        for request in (requests.receive() for _ in range(count)):
            assert request.correlation_id is None, request
            properties = dict(request.properties, seen=request.address)
            self.relay.send(
                proton.Message(request.body, address=request.reply_to, correlation_id=request.id, properties=properties))
            requests.accept()

    def on_transaction_aborted(self, event):
        self.is_aborted = True

    def rollback(self):
        """Sends the same frames as Qpid JMS, with a prefetch and without."""
        for prefetch in [4, 1]:
            address = f"rollback.amqp.{prefetch}"
            for number in range(4):
                self.relay.send(proton.Message(f"m{number}", address=address))
            receiver = self.connection.create_receiver(address)
            transaction = self.connection.container.declare_transaction(self.connection.conn, self, True)
            receiver.link.flow(prefetch)
            self.connection.wait(lambda: transaction.id and len(receiver.fetcher.incoming) == prefetch)
            first, *prefetched = [receiver.fetcher.incoming.popleft()[1] for _ in range(prefetch)]
            transaction.accept(first)
            self.is_aborted = False
            transaction.abort()
            self.connection.wait(lambda: self.is_aborted)
            for delivery in prefetched:
                delivery.update(proton.Delivery.RELEASED)
                delivery.settle()
            messages = [receiver.receive() for _ in range(4)]
            print(*(message.body + "*" * message.delivery_count for message in messages))


class Stomp(stomp.ConnectionListener):
    def __init__(self):
        host, port = ADDRESS.split(":")
        self.messages, self.receipts = queue.Queue(), queue.Queue()
        self.on_message, self.on_receipt = self.messages.put, self.receipts.put
        self.connection = stomp.Connection12([(host, int(port))], auto_content_length=False)
        self.connection.set_listener("", self)
        self.connection.connect(wait=True)
        self.connection.subscribe("/temp-queue/replies", id="replies")

    def send(self, destination, body, headers):
        self.connection.send(destination, body, headers=headers, receipt="sent")
        self.receipts.get(timeout=TIMEOUT)

    def request(self, responder):
        self.send("/queue/requests." + responder, "tea", {"reply-to": "/temp-queue/replies", "count": 2})
        reply = self.messages.get(timeout=TIMEOUT)
        headers = reply.headers
        assert headers["correlation-id"].startswith("ID:") and headers["correlation-id"] != headers["message-id"], reply
        assert headers["destination"] == "/temp-queue/replies", reply
        print(headers["seen"], headers["count"], reply.body)

    def serve(self, count):
        self.connection.subscribe("/queue/requests.stomp", id="requests")
        for request in (self.messages.get(timeout=TIMEOUT) for _ in range(count)):
            headers = dict(request.headers, seen=request.headers["destination"].removeprefix("/queue/"))
            assert "correlation-id" not in headers, request
            headers["correlation-id"] = headers["message-id"]
            del headers["destination"]
            self.send(headers.pop("reply-to"), request.body, headers)

    def rollback(self):
        for number in range(4):
            self.send("/queue/rollback.stomp", f"m{number}", {})
        self.connection.subscribe("/queue/rollback.stomp", "1", "client-individual", {"activemq.prefetchSize": 1})
        first = self.messages.get(timeout=TIMEOUT).headers["ack"]
        transaction = self.connection.begin()
        self.connection.ack(first, transaction)
        self.connection.abort(transaction)
        self.connection.send_frame("NACK", {"id": first, "requeue": "true"})
        seen = []
        for message in (self.messages.get(timeout=TIMEOUT) for _ in range(4)):
            seen.append(message.body + "*" * ("redelivered" in message.headers))
            self.connection.ack(message.headers["ack"])
        print(*seen)


class Rest:
    def __init__(self):
        self.connection = http.client.HTTPConnection(ADDRESS, timeout=TIMEOUT)

    def call(self, method, path, query, body=None):
        self.connection.request(method, f"/api/message{path}?{urllib.parse.urlencode(query)}", body)
        response = self.connection.getresponse()
        content = response.read()
        assert response.status in (200, 204), (response.status, content)
        return response, content

    def serve(self, count):
        for _ in range(count + 6):
            response, body = self.call("GET", "/requests.rest", {"type": "queue", "readTimeout": 20_000})
            if response.status == 204:
                continue
            header = lambda name: urllib.parse.unquote(response.headers[name])
            query = {"destination": header("reply-to"), "JMSCorrelationID": header("id"), "count": header("count"),
                     "seen": header("destination").removeprefix("queue://"), "amq-msg-type": "text"}
            self.call("POST", "", query, body)
            count -= 1
            if count == 0:
                return


client = {"amqp": Amqp, "stomp": Stomp, "rest": Rest}[NAME]()
if ACTION == "request":
    for name in ARGUMENTS:
        client.request(name)
elif ACTION == "serve":
    client.serve(int(ARGUMENTS[0]))
else:
    client.rollback()
