"""Forwards messages unchanged between every pair of protocols, after each way in which the broker changes them.

Usage: forwarding.py HOST:PORT HTTP_HOST:PORT XMPP_HOST:PORT JAVA_COMMAND...

Ann sends with one protocol. Bob receives with another, and sends on exactly what he got. Ann receives that.
Each client's `receive` returns the text and the properties, and keeps the message for `forward`.
The texts are XML elements, because WS-Notification can send nothing else.
"""

import http.client
import itertools
import json
import queue
import socket
import subprocess
import sys
import time
import urllib.parse
from base64 import b64encode
from xml.etree import ElementTree
from xml.sax.saxutils import escape

import paho.mqtt.client as mqtt
import proton.utils
import stomp
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

ADDRESS, HTTP_ADDRESS, XMPP_ADDRESS, *JAVA = sys.argv[1:]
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


class Http:
    def __init__(self, user):
        self.headers = {"Authorization": "Basic " + b64encode(f"{user}:secret".encode()).decode()}

    def request(self, method, path, body, headers):
        connection = http.client.HTTPConnection(HTTP_ADDRESS, timeout=2 * TIMEOUT)
        connection.request(method, path, body, self.headers | headers)
        response = connection.getresponse()
        text = response.read().decode()
        assert response.status in (200, 202, 204), text
        return text, json.loads(response.headers.get("properties", "{}"))

    def forward(self, to):
        self.send(to, *self.message)


class Rest(Http):
    def call(self, method, query, body=None):
        return self.request(method, "/api/message?" + urllib.parse.urlencode(query), body, {})

    def subscribe(self, source):
        self.call("GET", {"destination": source, "clientId": "page", "readTimeout": 0})

    def send(self, to, text, properties):
        self.call("POST", {**properties, "destination": to, "amq-msg-type": "text"}, text)

    def receive(self, source):
        self.message = self.call("GET", {"destination": source, "clientId": "page", "readTimeout": 1000 * TIMEOUT})
        return self.message


def poll_until_found(poll):
    deadline = time.monotonic() + TIMEOUT
    while not (elements := poll()):
        assert time.monotonic() < deadline, "no message arrived"
        time.sleep(0.005)
    return [ElementTree.tostring(element, encoding="unicode") for element in elements]


class Ajax(Http):
    def call(self, session, form):
        headers = {"Content-Type": "application/x-www-form-urlencoded"}
        self.request("POST", f"/amq?session={session}", urllib.parse.urlencode(form), headers)

    def subscribe(self, source):
        self.receipt, self.texts = "none", []
        self.call(source, {"type": "listen", "destination": source, "message": "listener"})

    def send(self, to, text, properties):
        self.call("sender", {**properties, "type": "send", "destination": to, "message": text})

    def poll(self, source):
        root = ElementTree.fromstring(self.request("GET", f"/amq?session={source}&receipt={self.receipt}", None, {})[0])
        self.receipt = root.get("receipt")
        return root.findall("response/*")

    def receive(self, source):
        self.texts = self.texts or poll_until_found(lambda: self.poll(source))
        self.message = self.texts.pop(0), {}
        return self.message


class Notification(Http):
    def call(self, address, operation, content):
        envelope = f"""<s:Envelope xmlns:s="http://schemas.xmlsoap.org/soap/envelope/"
            xmlns:n="http://docs.oasis-open.org/wsn/b-2" xmlns:a="http://www.w3.org/2005/08/addressing">
            <s:Body><n:{operation}>{content}</n:{operation}></s:Body></s:Envelope>"""
        return self.request("POST", urllib.parse.urlsplit(address).path, envelope, {"Content-Type": "text/xml"})[0]

    def subscribe(self, source):
        self.pull_point = ElementTree.fromstring(self.call("/wsn", "CreatePullPoint", "")).findtext(".//{*}Address")
        self.call("/wsn", "Subscribe", f"""
            <n:ConsumerReference><a:Address>{self.pull_point}</a:Address></n:ConsumerReference>
            <n:Filter><n:TopicExpression>{source.removeprefix("topic://")}</n:TopicExpression></n:Filter>""")

    def send(self, to, text, properties):
        self.call("/wsn", "Notify", f"""<n:NotificationMessage>
            <n:Topic>{to.removeprefix("topic://")}</n:Topic><n:Message>{text}</n:Message></n:NotificationMessage>""")

    def poll(self):
        response = self.call(self.pull_point, "GetMessages", "<n:MaximumNumber>1</n:MaximumNumber>")
        return ElementTree.fromstring(response).findall(".//{*}Message/*")

    def receive(self, source):
        self.message = poll_until_found(self.poll)[0], {}
        return self.message


class Xmpp:
    HEADER = "<stream:stream xmlns='jabber:client' xmlns:stream='http://etherx.jabber.org/streams' to='shop' version='1.0'>"

    def __init__(self, user):
        self.socket, self.input = socket.create_connection(XMPP_ADDRESS.split(":"), TIMEOUT), b""
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        login = b64encode(f"\0{user}\0secret".encode()).decode()
        self.call(f"{self.HEADER}<auth xmlns='urn:ietf:params:xml:ns:xmpp-sasl' mechanism='PLAIN'>{login}</auth>", b"<success")
        self.call(f"{self.HEADER}<iq type='set' id='b'><bind xmlns='urn:ietf:params:xml:ns:xmpp-bind'/></iq>", b"</iq>")

    def call(self, request, end):
        self.socket.sendall(request.encode())
        while end not in self.input:
            chunk = self.socket.recv(4096)
            self.input += chunk
            assert chunk and b"type='error'" not in self.input, self.input
        answer, self.input = self.input.split(end, 1)
        return answer + end

    def subscribe(self, source):
        room = source.removeprefix("topic://")
        self.call(f"<presence to='{room}@shop/me'><x xmlns='http://jabber.org/protocol/muc'/></presence>", b"</message>")

    def send(self, to, text, properties):
        self.message = ElementTree.fromstring(f"<message type='groupchat'><body>{escape(text)}</body></message>")
        self.forward(to)

    def receive(self, source):
        self.message = ElementTree.fromstring(self.call("", b"</message>"))
        return self.message.findtext("body"), {"JMSXUserID": self.message.get("from").split("/")[1]}

    def forward(self, to):
        self.message.set("to", to.removeprefix("topic://") + "@shop")
        self.socket.sendall(ElementTree.tostring(self.message))


PROTOCOLS = (OpenWire, Amqp, Stomp, Mqtt, Rest, Ajax, Notification, Xmpp)
# What each protocol can express.
SENDS_PROPERTIES = (OpenWire, Amqp, Stomp, Mqtt, Rest, Ajax)
RECEIVES_PROPERTIES = (OpenWire, Amqp, Stomp, Mqtt, Rest)
NAMES_THE_SENDER = (OpenWire, Amqp, Stomp, Rest, Xmpp)
HAS_QUEUES_AND_SCHEDULES = (OpenWire, Amqp, Stomp, Rest, Ajax)


def expect(client, source, user, region, added):
    text, properties = client.receive(source)
    # WS-Notification adds the namespace declarations of the envelope.
    assert ElementTree.canonicalize(text) == "<item>tea</item>", text
    if isinstance(client, NAMES_THE_SENDER):
        assert properties["JMSXUserID"] == user, properties
    if isinstance(client, RECEIVES_PROPERTIES):
        assert properties.get("region") == region, properties
        assert not SCHEDULE.keys() & properties.keys(), properties
        assert added <= properties.keys(), properties


def check(ann, bob, change):
    name = f"{change}.{type(ann).__name__}.{type(bob).__name__}".lower()
    print(name, flush=True)
    source, properties, count, added = {
        "delayed": (f"topic://{name}", SCHEDULE, 3, {"scheduledJobId"}),
        "failing": (f"queue://DLQ.{name}", {}, 1, {"dlqDeliveryFailureCause"}),
        "routed": (f"topic://to.{name}", {}, 1, set()),
    }[change]
    output = f"topic://output.{name}"
    bob.subscribe(source)
    ann.subscribe(output)
    # The broker keeps a copy of MQTT properties that are not sorted, which must not hide those that
    # it adds.
    ann.send(f"topic://{name}", "<item>tea</item>", {"region": "eu", "item": "1", **properties})
    if change == "failing":
        rejecter.reject(f"queue://{name}")
    region = "eu" if isinstance(ann, SENDS_PROPERTIES) else None
    for _ in range(count):
        expect(bob, source, "ann", region, added)
        bob.forward(output)
        if isinstance(bob, RECEIVES_PROPERTIES):
            expect(ann, output, "bob", region, added if isinstance(ann, Mqtt) else set())
        else:
            expect(ann, output, "bob", None, set())
    bob.send(output, "<end/>", {})
    assert ElementTree.fromstring(ann.receive(output)[0]).tag == "end"


rejecter = Stomp("bob")
anns, bobs = ([protocol(user) for protocol in PROTOCOLS] for user in ("ann", "bob"))
for ann, bob in itertools.product(anns, bobs):
    check(ann, bob, "routed")
    if isinstance(ann, HAS_QUEUES_AND_SCHEDULES):
        check(ann, bob, "delayed")
    if isinstance(bob, HAS_QUEUES_AND_SCHEDULES):
        check(ann, bob, "failing")
