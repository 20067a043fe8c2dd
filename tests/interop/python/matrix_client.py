"""The AMQP, STOMP, WebSocket and REST clients of `../matrix.rs`.

Usage: matrix_client.py PROTOCOL HOST:PORT send|receive PROTOCOL...
"""

import http.client
import json
import queue
import sys

import proton.utils
import stomp
import websocket

NAME, ADDRESS, ACTION, *PROTOCOLS = sys.argv[1:]
TIMEOUT = 120
JAVA_OBJECT = "application/x-java-serialized-object"
SAMPLES = {
    "text": "caffè ☕",
    "bytes": b"\x00\xff\n",
    "map": {"item": "tea", "quantity": 2},
    "stream": ["tea", 2, True],
    "object": b"\xac\xed\x00\x05t\x00\x03tea\x79",
    "empty": None,
}


def to_bytes(body):
    if isinstance(body, (dict, list)):
        body = json.dumps(body, sort_keys=True, separators=(",", ":"))
    return body.encode() if isinstance(body, str) else body or b""


def from_headers(headers, body):
    kind = headers.get("amq-msg-type", "bytes" if "content-length" in headers else "text")
    return *(headers[name] for name in ["correlation-id", "type", "priority", "region"]), kind, body


def stomp_headers(kind, body):
    headers = {"correlation-id": NAME, "type": "order", "priority": 7, "region": "eu", "persistent": "true"}
    if kind != "text":
        headers["content-length"] = len(to_bytes(body))
    if kind not in ("text", "bytes"):
        headers["amq-msg-type"] = kind
    return headers


class Amqp:
    def __init__(self):
        self.connection = proton.utils.BlockingConnection(ADDRESS, timeout=TIMEOUT)
        self.relay = self.connection.create_sender(None)

    def send(self, to, kind, body):
        message = proton.Message(body, address=to, correlation_id=NAME, subject="order", priority=7, durable=True,
                                 properties={"region": "eu"}, inferred=True)
        if kind == "object":
            message.content_type = JAVA_OBJECT
        self.relay.send(message)

    def receive(self, count):
        receiver = self.connection.create_receiver(NAME)
        kinds = {str: "text", bytes: "bytes", dict: "map", list: "stream", type(None): "empty"}
        for message in (receiver.receive() for _ in range(count)):
            kind = "object" if message.content_type == JAVA_OBJECT else kinds[type(message.body)]
            yield (message.correlation_id, message.subject, message.priority, message.properties["region"],
                   kind, to_bytes(message.body))


class Stomp(stomp.ConnectionListener):
    def __init__(self):
        host, port = ADDRESS.split(":")
        self.frames = queue.Queue()
        self.on_message = self.on_receipt = self.frames.put
        self.connection = stomp.Connection12([(host, int(port))], auto_decode=False, auto_content_length=False)
        self.connection.set_listener("", self)
        self.connection.connect(wait=True)

    def send(self, to, kind, body):
        self.connection.send("/queue/" + to, to_bytes(body), headers=stomp_headers(kind, body), receipt="sent")
        self.frames.get(timeout=TIMEOUT)

    def receive(self, count):
        self.connection.subscribe("/queue/" + NAME, id="1")
        for frame in (self.frames.get(timeout=TIMEOUT) for _ in range(count)):
            yield from_headers(frame.headers, frame.body)


class WebSocket:
    """Uses stomp.py only to encode and decode frames, because its version 8.0 has no WebSocket transport."""

    def __init__(self):
        self.socket = websocket.create_connection(
            "ws://" + ADDRESS, TIMEOUT, subprotocols=["v12.stomp"], suppress_origin=True, http_no_proxy=["127.0.0.1"])
        self.write("CONNECT", {"accept-version": "1.2", "host": "localhost"})
        self.read("CONNECTED")

    def write(self, command, headers, body=b""):
        self.socket.send_binary(b"".join(stomp.utils.convert_frame(stomp.utils.Frame(command, headers, body))))

    def read(self, command):
        frame = stomp.utils.parse_frame(to_bytes(self.socket.recv()).rpartition(b"\0")[0])
        assert frame.cmd == command, frame
        return frame

    def send(self, to, kind, body):
        self.write("SEND", dict(stomp_headers(kind, body), destination="/queue/" + to, receipt="sent"), to_bytes(body))
        self.read("RECEIPT")

    def receive(self, count):
        self.write("SUBSCRIBE", {"destination": "/queue/" + NAME, "id": "1"})
        for frame in (self.read("MESSAGE") for _ in range(count)):
            yield from_headers(frame.headers, frame.body)


class Rest:
    def __init__(self):
        self.connection = http.client.HTTPConnection(ADDRESS, timeout=TIMEOUT)

    def request(self, method, path, body=None):
        self.connection.request(method, "/api/message/" + path, body)
        response = self.connection.getresponse()
        content = response.read()
        assert response.status == 200, (response.status, content)
        return response.headers, content

    def send(self, to, kind, body):
        query = f"type=queue&JMSCorrelationID={NAME}&JMSType=order&JMSPriority=7&region=eu&amq-msg-type={kind}"
        self.request("POST", f"{to}?{query}", to_bytes(body))

    def receive(self, count):
        for _ in range(count):
            yield from_headers(*self.request("GET", f"{NAME}?type=queue&readTimeout=20000"))


client = {"amqp": Amqp, "stomp": Stomp, "websocket": WebSocket, "rest": Rest}[NAME]()
if ACTION == "send":
    for protocol in PROTOCOLS:
        for sample in SAMPLES.items():
            client.send(protocol, *sample)
else:
    for *fields, body_type, content in client.receive(len(PROTOCOLS) * len(SAMPLES)):
        print(*fields, body_type, content.hex() if body_type in ("bytes", "object") else content.decode())
