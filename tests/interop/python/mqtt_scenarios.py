"""Runs the same MQTT scenarios, with Paho and mosquitto-clients, against Mosquitto or Corriere.

    mqtt_scenarios.py mosquitto CA CERTIFICATE_AND_KEY
    mqtt_scenarios.py corriere CA TCP_PORT TLS_PORT WS_PORT WSS_PORT ONE_CONNECTION_PORT

The script starts Mosquitto itself. Every difference between the brokers is a call of `differs`, and is explained in
docs/broker/mqtt.md. To show that a message does not arrive, a scenario expects a later one instead.
"""

import contextlib
import json
import os
import queue
import socket
import subprocess
import sys
import tempfile
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import paho.mqtt.client as mqtt
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties
from paho.mqtt.subscribeoptions import SubscribeOptions

BROKER, CA = sys.argv[1:3]
LISTENERS = ["tcp", "tls", "ws", "wss", "one_connection"]
PORTS = {}
TIMEOUT = 60
V3, V5 = mqtt.MQTTv311, mqtt.MQTTv5
ADA = ("ada", "right")
SCENARIOS = []


def differs(mosquitto, corriere):
    return mosquitto if BROKER == "mosquitto" else corriere


def check(actual, expected):
    assert actual == expected, f"expected {expected!r}, got {actual!r}"


def scenario(*versions):
    """Registers a function of the version and a name that is unique among topics and client ids."""
    return lambda function: SCENARIOS.extend((function, version) for version in versions)


def properties(packet, **values):
    result = Properties(packet)
    for name, value in values.items():
        setattr(result, name, value)
    return result


def number(code):
    return getattr(code, "value", code)


class Device:
    """A Paho client whose calls wait for the broker's answer. `code` is the expected code of CONNACK, if any."""

    def __init__(self, version, name="", expiry=0, over="tcp", will=None, login=ADA, code=0):
        clean = expiry == 0
        self.answers, self.messages, self.closed = queue.Queue(), queue.Queue(), queue.Queue()
        self.client = client = mqtt.Client(
            client_id=name,
            clean_session=None if version == V5 else clean,
            protocol=version,
            transport="websockets" if over in ("ws", "wss") else "tcp",
            reconnect_on_failure=False,
        )
        client.on_connect = lambda _, __, flags, code, *___: self.answers.put((number(code), flags["session present"]))
        client.on_subscribe = lambda _, __, ___, codes, *____: self.answers.put(number(codes[0]))
        client.on_unsubscribe = client.on_publish = lambda *_: self.answers.put("done")
        client.on_message = lambda _, __, message: self.messages.put(message)
        client.on_disconnect = self.on_disconnect
        client.username_pw_set(*login)
        if over in ("tls", "wss"):
            client.tls_set(CA)
        if will:
            client.will_set(name, "gone", 1, properties=will if isinstance(will, Properties) else None)
        options = {}
        if version == V5:
            options = {"clean_start": clean, "properties": properties(PacketTypes.CONNECT, SessionExpiryInterval=expiry)}
        client.connect("127.0.0.1", PORTS[over], keepalive=600, **options)
        client.loop_start()
        self.code, self.is_resumed = self.answer() or (None, False)
        if code is not None:
            check(self.code, code)

    def on_disconnect(self, _client, _data, reason, *_):
        # Paho passes a plain number if the broker sent no DISCONNECT.
        self.closed.put(None if isinstance(reason, int) else number(reason))
        self.answers.put(None)

    def answer(self):
        return self.answers.get(timeout=TIMEOUT)

    def subscribe(self, topic, qos=1, **options):
        self.client.subscribe(topic, qos, **options)
        return self.answer()

    def unsubscribe(self, topic):
        self.client.unsubscribe(topic)
        check(self.answer(), "done")

    def publish(self, topic, payload, qos=1, retain=False, **values):
        self.client.publish(topic, payload, qos, retain, properties(PacketTypes.PUBLISH, **values) if values else None)
        check(self.answer(), "done")

    def receive(self, payload=None):
        message = self.messages.get(timeout=TIMEOUT)
        if payload is not None:
            check(message.payload.decode(), payload)
        return message

    def disconnect(self):
        # The round trip lets Paho send its last acknowledgement first.
        self.unsubscribe("t/nothing")
        with self.until_the_broker_closes():
            self.client.disconnect()

    def vanish(self):
        with self.until_the_broker_closes() as connection:
            connection.shutdown(socket.SHUT_WR)

    @contextlib.contextmanager
    def until_the_broker_closes(self):
        """Waits for the broker to close its side, which is the only sign that it has dealt with a departure."""
        # Paho closes its socket as soon as it has written DISCONNECT. The duplicate keeps the
        # connection open.
        with self.client.socket().dup() as connection:
            yield connection
            self.closed.get(timeout=TIMEOUT)
            connection.settimeout(TIMEOUT)
            with contextlib.suppress(ConnectionResetError):
                while connection.recv(4096):
                    pass


def tool(program, version, *arguments, over="tcp", succeeds=True):
    """Runs one of mosquitto-clients, and returns its output."""
    command = [f"mosquitto_{program}", "-h", "127.0.0.1", "-p", str(PORTS[over]), "-u", "ada", "-P", "right"]
    command += ["-V", "mqttv5" if version == V5 else "mqttv311", *(["--cafile", CA] if over == "tls" else [])]
    result = subprocess.run([*command, *arguments], capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert result.returncode == 0 or not succeeds, result
    return (result.stdout + result.stderr).strip()


@scenario(V3, V5)
def delivery_has_the_lower_quality_of_service(version, name):
    publisher, subscriber = Device(version), Device(version)
    for granted in range(3):
        check(subscriber.subscribe(f"{name}/{granted}", granted), granted)
        for sent in range(3):
            publisher.publish(f"{name}/{granted}", str(sent), sent)
            check(subscriber.receive(str(sent)).qos, min(granted, sent))


@scenario(V3, V5)
def transports_carry_large_binary_payloads(version, name):
    payload = bytes(range(256)) * 300
    for over in ["tls", "ws", "wss"]:
        device = Device(version, over=over)
        device.subscribe(f"{name}/{over}")
        device.publish(f"{name}/{over}", payload)
        assert device.receive().payload == payload, over


@scenario(V3, V5)
def wildcards_match_levels(version, name):
    device = Device(version)
    device.subscribe(f"{name}/one/+")
    device.subscribe(f"{name}/all/#")
    matching = ["one/a", "one/1.2", "one/a,b?*>", "one/Zürich", "all/a/b", "all"]
    for topic in ["one", "one/a/b", "other", *matching]:
        device.publish(f"{name}/{topic}", topic)
    for topic in matching:
        check(device.receive(topic).topic, f"{name}/{topic}")


@scenario(V3, V5)
def overlapping_filters(version, name):
    device = Device(version)
    device.subscribe(f"{name}/+")
    device.subscribe(f"{name}/a")
    device.publish(f"{name}/a", "both")
    device.publish(f"{name}/b", "last")
    for _ in range(differs(mosquitto=2 if version == V5 else 1, corriere=1)):
        device.receive("both")
    device.receive("last")


@scenario(V3, V5)
def persistent_session_changes_its_filters(version, name):
    publisher, device = Device(version), Device(version, name, expiry=600)
    assert not device.is_resumed
    device.subscribe(f"{name}/old", 2)
    device.disconnect()
    publisher.publish(f"{name}/old", "first", 2)
    device = Device(version, name, expiry=600)
    assert device.is_resumed
    device.receive("first")
    device.subscribe(f"{name}/new")
    device.unsubscribe(f"{name}/old")
    device.disconnect()
    publisher.publish(f"{name}/old", "unwanted")
    publisher.publish(f"{name}/new", "second")
    device = Device(version, name, expiry=600)
    device.receive("second")
    device.disconnect()
    publisher.publish(f"{name}/new", "discarded")
    device = Device(version, name)
    assert not device.is_resumed
    device.subscribe(f"{name}/last")
    publisher.publish(f"{name}/last", "last")
    device.receive("last")


@scenario(V3, V5)
def retained_message_is_replaced_and_cleared(version, name):
    publisher, device = Device(version), Device(version)
    for topic, payload in [("a", "old"), ("b", "cleared"), ("a", "new"), ("b", "")]:
        publisher.publish(f"{name}/{topic}", payload, retain=True)
    device.subscribe(f"{name}/#")
    assert device.receive("new").retain
    publisher.publish(f"{name}/c", "live", retain=True)
    assert not device.receive("live").retain


@scenario(V3, V5)
def will_follows_only_a_lost_connection(version, name):
    watcher = Device(version)
    watcher.subscribe(f"{name}/+")
    Device(version, f"{name}/polite", will=True).disconnect()
    Device(version, f"{name}/lost", will=True).vanish()
    check(watcher.receive("gone").topic, f"{name}/lost")


@scenario(V5)
def delayed_will_is_cancelled_by_resuming(version, name):
    watcher = Device(version)
    watcher.subscribe(f"{name}/+")
    late, soon = (properties(PacketTypes.WILLMESSAGE, WillDelayInterval=delay) for delay in (600, 1))
    Device(version, f"{name}/back", expiry=600, will=late).vanish()
    assert Device(version, f"{name}/back", expiry=600).is_resumed
    # A will that the first device should not have left would now arrive before this one.
    Device(version, f"{name}/away", expiry=600, will=soon).vanish()
    check(watcher.receive("gone").topic, f"{name}/away")


@scenario(V3, V5)
def second_connection_takes_the_session_over(version, name):
    first = Device(version, name, expiry=600)
    first.subscribe(name)
    second = Device(version, name, expiry=600)
    assert second.is_resumed
    reason = first.closed.get(timeout=TIMEOUT)
    if BROKER == "corriere":
        # Whether Mosquitto gives a reason depends on its release.
        check(reason, 0x8E if version == V5 else None)
    second.publish(name, "kept")
    second.receive("kept")


@scenario(V3, V5)
def client_id_of_another_user(version, name):
    Device(version, name, expiry=600).subscribe(name)
    other = Device(version, name, expiry=600, login=("bob", "right"))
    check(bool(other.is_resumed), differs(mosquitto=True, corriere=False))


@scenario(V3, V5)
def group_shares_its_messages(version, name):
    publisher, members = Device(version), [Device(version), Device(version)]
    members[1].messages = members[0].messages
    for member in members:
        check(member.subscribe(f"$share/group/{name}", 2), differs(mosquitto=2, corriere=1))
    for index in range(10):
        publisher.publish(name, str(index))
    check(sorted(int(members[0].receive().payload) for _ in range(10)), list(range(10)))
    members[0].disconnect()
    publisher.publish(name, "last")
    members[1].receive("last")


@scenario(V5)
def messages_and_sessions_expire(version, name):
    for suffix, expiry in [("long", 600), ("short", 1)]:
        device = Device(version, f"{name}/{suffix}", expiry=expiry)
        device.subscribe(name)
        device.disconnect()
    publisher = Device(version)
    publisher.publish(name, "stale", MessageExpiryInterval=1)
    publisher.publish(name, "fresh", MessageExpiryInterval=600)
    time.sleep(3)
    assert 0 < Device(version, f"{name}/long", expiry=600).receive("fresh").properties.MessageExpiryInterval < 600
    # Asking resumes the session, so a broker that is late gets a whole interval again.
    for _ in range(TIMEOUT // 3):
        device = Device(version, f"{name}/short", expiry=1)
        if not device.is_resumed:
            return
        device.disconnect()
        time.sleep(3)
    raise AssertionError("the session did not expire")


@scenario(V5)
def request_and_response_keep_their_properties(version, name):
    requester, responder = Device(version), Device(version)
    requester.subscribe(f"{name}/response")
    responder.subscribe(f"{name}/request", properties=properties(PacketTypes.SUBSCRIBE, SubscriptionIdentifier=7))
    sent = {
        "ResponseTopic": f"{name}/response",
        "CorrelationData": b"\0\xff",
        "ContentType": "text/plain",
        "PayloadFormatIndicator": 1,
        "UserProperty": [("z", "1"), ("a", "2"), ("z", "3"), ("JMSType", "4")],
    }
    requester.publish(f"{name}/request", "ping", **sent)
    received = responder.receive("ping").properties
    check({key: getattr(received, key) for key in sent}, sent)
    check(received.SubscriptionIdentifier, [7])
    responder.publish(received.ResponseTopic, "pong", CorrelationData=received.CorrelationData)
    check(requester.receive("pong").properties.CorrelationData, b"\0\xff")


@scenario(V5)
def subscription_options_apply(version, name):
    publisher, device = Device(version), Device(version)
    publisher.publish(name, "not replayed", retain=True)
    device.subscribe(name, 0, options=SubscribeOptions(qos=1, noLocal=True, retainAsPublished=True, retainHandling=2))
    device.publish(name, "own")
    publisher.publish(name, "foreign", retain=True)
    assert device.receive("foreign").retain


@scenario(V3, V5)
def permissions_apply(version, _name):
    refused = 0x87 if version == V5 else 0x80
    check(Device(version).subscribe("payroll"), differs(mosquitto=1, corriere=refused))
    if version == V5:
        assert "Not authorized" in tool("pub", version, "-t", "payroll", "-q", "1", "-m", "x", succeeds=False)
    else:
        device = Device(version)
        device.client.publish("payroll", "x", 1)
        check(device.answer(), differs(mosquitto="done", corriere=None))


@scenario(V5)
def connection_limit_applies(version, _name):
    # Nothing else may connect to this listener, not even a probe: a broker frees the place only
    # after it has closed.
    first = Device(version, over="one_connection")
    for other in (V3, V5):
        with contextlib.suppress(ConnectionError):
            assert Device(other, over="one_connection", code=None).code != 0
    first.disconnect()


@scenario(V3, V5)
def command_line_clients_use_sessions_and_retained_messages(version, name):
    for over in ["tcp", "tls"]:
        topic = f"{name}/{over}"
        session = ["-c", "-i", topic, "-q", "2", "-t", topic]
        tool("sub", version, *session, "-E", over=over)
        tool("pub", version, "-t", topic, "-q", "2", "-m", "queued", over=over)
        check(tool("sub", version, *session, "-C", "1", "-F", "%q %p", over=over), "2 queued")
        tool("pub", version, "-t", f"{topic}/state", "-q", "1", "-r", "-m", "on", over=over)
        check(tool("sub", version, "-t", f"{topic}/+", "-C", "1", "-F", "%r %p", over=over), "1 on")


@scenario(V5)
def service_answers_a_device(version, _name):
    if BROKER == "mosquitto":
        # This client stands in for the `#[jms_listener]`.
        def advise(client, _, request):
            advice = json.dumps({"heating": json.loads(request.payload)["celsius"] < 19})
            correlation = getattr(request.properties, "CorrelationData", b"none")
            reply = properties(PacketTypes.PUBLISH, CorrelationData=correlation)
            client.publish(request.properties.ResponseTopic, advice, properties=reply)

        service = Device(version)
        service.client.on_message = advise
        service.subscribe("sensors/#")
    answer = tool("rr", version, "-t", "sensors/kitchen", "-e", "thermostats/kitchen", "-m", '{"celsius": 17.5}')
    check(json.loads(answer), {"heating": True})
    device = Device(version)
    device.subscribe("thermostats/hall")
    device.publish("sensors/hall", '{"celsius": 21}', ResponseTopic="thermostats/hall", CorrelationData=b"\0\xff")
    answer = device.receive()
    check((json.loads(answer.payload), answer.properties.CorrelationData), ({"heating": False}, b"\0\xff"))


def run(entry):
    function, version = entry
    name = f"{function.__name__}-{'5' if version == V5 else '311'}"
    try:
        function(version, f"t/{name}")
    except Exception:
        return f"{name}: {traceback.format_exc()}"
    return None


def start_mosquitto(stack, certificate):
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    (directory / "users").write_text("ada:right\nbob:right\n")
    subprocess.run(["mosquitto_passwd", "-U", directory / "users"], check=True)
    (directory / "acl").write_text("".join(f"pattern readwrite {it}/#\n" for it in ["t", "sensors", "thermostats"]))
    # Without `user`, a Mosquitto that root starts changes to a user who cannot read these files.
    config = f"user root\nlog_type error\nset_tcp_nodelay true\npassword_file {directory}/users\nacl_file {directory}/acl\n"
    for name in LISTENERS:
        # Linux gives a bound port to nobody who asks for a free one, but lets Mosquitto listen on
        # it while we do not.
        reservation = stack.enter_context(socket.socket())
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        PORTS[name] = reservation.getsockname()[1]
        config += f"listener {PORTS[name]} 127.0.0.1\nsocket_domain ipv4\n"
        if name in ("ws", "wss"):
            config += "protocol websockets\n"
        if name in ("tls", "wss"):
            config += f"certfile {certificate}\nkeyfile {certificate}\n"
    (directory / "mosquitto.conf").write_text(config + "max_connections 1\n")
    process = stack.enter_context(subprocess.Popen(["/usr/sbin/mosquitto", "-c", directory / "mosquitto.conf"]))
    stack.callback(process.kill)
    while process.poll() is None:
        with contextlib.suppress(ConnectionRefusedError), socket.create_connection(("127.0.0.1", PORTS["tcp"])):
            return
        time.sleep(0.02)
    sys.exit("Mosquitto did not start")


def main():
    with contextlib.ExitStack() as stack:
        if BROKER == "mosquitto":
            start_mosquitto(stack, sys.argv[3])
        else:
            PORTS.update(zip(LISTENERS, map(int, sys.argv[3:])))
        # Mosquitto opens its listeners one by one, and answers only when all are open.
        Device(V5).disconnect()
        with ThreadPoolExecutor(4) as pool:
            failures = [failure for failure in pool.map(run, SCENARIOS) if failure]
        # These come last, because a broker may delay the logins that follow a failed one.
        Device(V3, login=("ada", "wrong"), code=5)
        Device(V5, login=("ada", "wrong"), code=0x87)
    if failures:
        sys.exit("\n".join(failures))
    print("ok", flush=True)
    # A normal exit would tear OpenSSL down under the Paho threads that are still reading.
    os._exit(0)


main()
