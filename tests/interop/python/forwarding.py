"""Forwards messages unchanged between every pair of protocols, after each way in which the broker changes them.

Usage: forwarding.py HOST:PORT JAVA_COMMAND...

Ann sends with one protocol. Bob receives with another, and sends on exactly what he got. Ann receives that.
Each client's `receive` returns the text and the properties, and keeps the message for `forward`.
"""

import http.client
import itertools
import json
import queue
import subprocess
import sys
import urllib.parse
from base64 import b64encode

import paho.mqtt.client as mqtt
import proton.utils
import stomp
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

ADDRESS, *JAVA = sys.argv[1:]
HOST, PORT = ADDRESS.split(":")
TIMEOUT = 120
SCHEDULE = {"AMQ_SCHEDULED_DELAY": "1", "AMQ_SCHEDULED_PERIOD": "1", "AMQ_SCHEDULED_REPEAT": "2"}


class OpenWire:
    def __init__(self, user):
        self.process = subprocess.Popen([*JAVA, user], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def call(self, *words):
        print(*words, file=self.process.stdin, flush=True)
        return json.loads(self.process.stdout.readline())

    def subscribe(self, source):
        self.call("subscribe", source)

    def send(self, to, text, properties):
        self.call("send", to, text, *itertools.chain(*properties.items()))

    def receive(self, source):
        return self.call("receive", source)

    def forward(self, to):
        self.call("forward", to)


class Amqp:
    def __init__(self, user):
        self.connection = proton.utils.BlockingConnection(
            ADDRESS, timeout=TIMEOUT, user=user, password="secret", allowed_mechs="PLAIN", allow_insecure_mechs=True)

    def subscribe(self, source):
        self.receiver = self.connection.create_receiver(source)

    def send(self, to, text, properties):
        self.message = proton.Message(text, properties=properties, durable=True)
        self.forward(to)

    def receive(self, source):
        self.message = self.receiver.receive()
        self.receiver.accept()
        added = {name.removeprefix("x-opt-"): value for name, value in (self.message.annotations or {}).items()}
        assert self.message.user_id.decode() in ("", added["JMSXUserID"]), self.message
        return self.message.body, added | (self.message.properties or {})

    def forward(self, to):
        sender = self.connection.create_sender(to)
        sender.send(self.message)
        sender.close()


class Stomp(stomp.ConnectionListener):
    def __init__(self, user):
        self.messages, self.answers = queue.Queue(), queue.Queue()
        self.on_message = self.messages.put
        self.on_receipt = self.on_error = self.answers.put
        self.connection = stomp.Connection12([(HOST, int(PORT))], auto_content_length=False)
        self.connection.set_listener("", self)
        self.connection.connect(user, "secret", wait=True)

    def call(self, command, destination, headers, body=""):
        destination = "/" + destination.replace("://", "/")
        self.connection.send_frame(command, dict(headers, destination=destination, receipt="done"), body)
        answer = self.answers.get(timeout=TIMEOUT)
        assert answer.cmd == "RECEIPT", answer

    def subscribe(self, source):
        self.call("SUBSCRIBE", source, {"id": source})

    def send(self, to, text, properties):
        self.call("SEND", to, dict(properties, persistent="true"), text)

    def receive(self, source):
        self.message = self.messages.get(timeout=TIMEOUT)
        return self.message.body, self.message.headers

    def forward(self, to):
        self.call("SEND", to, self.message.headers, self.message.body)

    def reject(self, source):
        self.call("SUBSCRIBE", source, {"id": source, "ack": "client"})
        self.connection.nack(self.receive(source)[1]["ack"])


class Mqtt:
    def __init__(self, user):
        self.messages, self.answers = queue.Queue(), queue.Queue()
        self.client = mqtt.Client(user, protocol=mqtt.MQTTv5)
        self.client.username_pw_set(user, "secret")
        self.client.on_message = lambda client, data, message: self.messages.put(message)
        self.client.on_connect = self.client.on_subscribe = self.client.on_publish = lambda *_: self.answers.put(None)
        self.client.connect(HOST, int(PORT))
        self.client.loop_start()
        self.answers.get(timeout=TIMEOUT)

    def call(self, method, topic, **arguments):
        method(topic.removeprefix("topic://").replace(".", "/"), qos=1, **arguments)
        self.answers.get(timeout=TIMEOUT)

    def subscribe(self, source):
        self.call(self.client.subscribe, source)

    def send(self, to, text, properties):
        packet = Properties(PacketTypes.PUBLISH)
        packet.PayloadFormatIndicator, packet.UserProperty = 1, list(properties.items())
        self.call(self.client.publish, to, payload=text, properties=packet)

    def receive(self, source):
        self.message = self.messages.get(timeout=TIMEOUT)
        return self.message.payload.decode(), dict(getattr(self.message.properties, "UserProperty", []))

    def forward(self, to):
        self.call(self.client.publish, to, payload=self.message.payload, properties=self.message.properties)


class Rest:
    def __init__(self, user):
        self.headers = {"Authorization": "Basic " + b64encode(f"{user}:secret".encode()).decode()}

    def call(self, method, query, body=None):
        connection = http.client.HTTPConnection(ADDRESS, timeout=2 * TIMEOUT)
        connection.request(method, "/api/message?" + urllib.parse.urlencode(query), body, self.headers)
        response = connection.getresponse()
        text = response.read().decode()
        assert response.status in (200, 204), text
        return text, json.loads(response.headers.get("properties", "{}"))

    def subscribe(self, source):
        self.call("GET", {"destination": source, "clientId": "page", "readTimeout": 0})

    def send(self, to, text, properties):
        self.call("POST", {**properties, "destination": to, "amq-msg-type": "text"}, text)

    def receive(self, source):
        self.message = self.call("GET", {"destination": source, "clientId": "page", "readTimeout": 1000 * TIMEOUT})
        return self.message

    def forward(self, to):
        self.send(to, *self.message)


def expect(client, source, user, added):
    text, properties = client.receive(source)
    assert (text, properties["region"]) == ("tea", "eu"), (text, properties)
    assert not SCHEDULE.keys() & properties.keys(), properties
    # MQTT has no field for the sender.
    assert isinstance(client, Mqtt) or properties["JMSXUserID"] == user, properties
    assert added <= properties.keys(), properties


def check(ann, bob, change):
    name = f"{change}.{type(ann).__name__}.{type(bob).__name__}"
    print(name, flush=True)
    source, properties, count, added = {
        "delayed": (f"topic://{name}", SCHEDULE, 3, {"scheduledJobId"}),
        "failing": (f"queue://DLQ.{name}", {}, 1, {"dlqDeliveryFailureCause"}),
        "routed": (f"topic://to.{name}", {}, 1, set()),
    }[change]
    output = f"topic://output.{name}"
    bob.subscribe(source)
    ann.subscribe(output)
    # The broker keeps a copy of MQTT properties that are not sorted, which must not hide those that it adds.
    ann.send(f"topic://{name}", "tea", {"region": "eu", "item": "1", **properties})
    if change == "failing":
        rejecter.reject(f"queue://{name}")
    for _ in range(count):
        expect(bob, source, "ann", added)
        bob.forward(output)
        expect(ann, output, "bob", added if isinstance(ann, Mqtt) else set())
    bob.send(output, "end", {})
    assert ann.receive(output)[0] == "end"


rejecter = Stomp("bob")
anns, bobs = ([protocol(user) for protocol in (OpenWire, Amqp, Stomp, Mqtt, Rest)] for user in ("ann", "bob"))
for ann, bob, change in itertools.product(anns, bobs, ["delayed", "failing", "routed"]):
    # MQTT has no schedules of its own, and cannot read a dead-letter queue.
    if (change, type(ann)) != ("delayed", Mqtt) and (change, type(bob)) != ("failing", Mqtt):
        check(ann, bob, change)
