"""Exercises the acceptor with Qpid Proton. Usage: proton_scenarios.py URL [TEST...]"""

import sys
import time
import unittest
import uuid

from proton import Condition, Delivery, Described, Endpoint, Message, Terminus, int32, symbol, ubyte, ulong
from proton.handlers import TransactionHandler
from proton.reactor import AtMostOnce, Container, Copy, DurableSubscription, Filter, ReceiverOption, Selector
from proton.utils import BlockingConnection, LinkDetached, SendException

URL = sys.argv.pop(1)


class Capabilities(ReceiverOption):
    def __init__(self, *names):
        self.names = names

    def apply(self, receiver):
        data = receiver.source.capabilities
        data.put_array(False, data.SYMBOL)
        data.enter()
        for name in self.names:
            data.put_symbol(name)
        data.exit()


class NoSource(ReceiverOption):
    def apply(self, receiver):
        receiver.source.type = Terminus.UNSPECIFIED


class Transaction(TransactionHandler):
    """A blocking wrapper for Proton's transactions."""

    def __init__(self, connection, settle=False):
        self.connection, self.is_finished = connection, False
        self.work = connection.container.declare_transaction(connection.conn, self, settle)
        connection.wait(lambda: self.work.id)

    def on_transaction_committed(self, event):
        self.is_finished = True

    on_transaction_aborted = on_transaction_committed

    def finish(self, fail):
        self.work.discharge(fail)
        self.connection.wait(lambda: self.is_finished)


def drain(receiver, credit=100):
    """Returns the available messages with their deliveries. Unlike a timeout, this proves that there are no more."""
    receiver.link.drain(credit)
    receiver.connection.wait(lambda: not receiver.link.draining() and not receiver.link.queued)
    incoming = receiver.fetcher.incoming
    return [incoming.popleft() for _ in range(len(incoming))]


def settle(delivery, outcome):
    delivery.update(outcome)
    delivery.settle()


def consume(receiver, credit=100):
    """Accepts the available messages and returns their bodies."""
    received = drain(receiver, credit)
    for _, delivery in received:
        settle(delivery, Delivery.ACCEPTED)
    return [message.body for message, _ in received]


class Scenarios(unittest.TestCase):
    def setUp(self):
        self.queue = self.id()
        self.topic = "topic://" + self.queue
        self.connection = self.connect()

    def connect(self, container_id=None):
        container = Container()
        container.container_id = container_id or container.container_id
        connection = BlockingConnection(URL, timeout=120, container=container)
        self.addCleanup(connection.close)
        return connection

    def send(self, address, /, *bodies, **fields):
        sender = self.connection.create_sender(address, name=str(uuid.uuid4()))
        for body in bodies:
            sender.send(Message(body, **fields))
        sender.close()

    def receiver(self, address, *options, connection=None, name=None):
        name = name or str(uuid.uuid4())
        return (connection or self.connection).create_receiver(address, name=name, options=list(options))

    def test_message_is_preserved(self):
        fields = dict(
            durable=True, priority=7, id=uuid.uuid4(), correlation_id=b"\0\1", subject="order", address="shop",
            reply_to="amqp://other/replies", content_encoding="identity", reply_to_group_id="eu",
            properties={"small": ubyte(200), "large": ulong(2**63)}, annotations={symbol("x-opt-route"): ["a", "b"]})
        receiver = self.receiver(self.queue)
        for body in ["caffè", bytes(range(256)) * 20_000, {"lines": [{"sku": symbol("a")}]}, [1, 2.5], 42, None]:
            self.send(self.queue, body, **fields)
            self.assertTrue(receiver.receive().encode() == Message(body, **fields).encode(), type(body))

    def test_presettled_messages_flow_in_order_across_credit_renewals(self):
        sender = self.connection.create_sender(self.queue, options=AtMostOnce())
        receiver = self.connection.create_receiver(self.queue, credit=50, name="fast", options=AtMostOnce())
        for number in range(3_000):
            sender.link.send(Message(number))
        self.assertEqual([receiver.receive().body for _ in range(3_000)], list(range(3_000)))
        receiver.close()
        self.assertEqual(consume(self.receiver(self.queue)), [])

    def test_each_outcome_affects_only_its_own_message(self):
        self.send(self.queue, "accepted", "released", "failed", "undeliverable", "rejected", "unsettled")
        receiver = self.receiver(self.queue)
        accepted, released, failed, undeliverable, rejected, _ = [delivery for _, delivery in drain(receiver)]
        failed.local.failed = undeliverable.local.undeliverable = True
        rejected.local.condition = Condition("shop:invalid", "unknown customer")
        settle(accepted, Delivery.ACCEPTED)
        settle(released, Delivery.RELEASED)
        settle(failed, Delivery.MODIFIED)
        settle(undeliverable, Delivery.MODIFIED)
        settle(rejected, Delivery.REJECTED)
        dead_letters = self.receiver("DLQ." + self.queue)
        self.assertEqual([(m.body, m.delivery_count) for m, _ in drain(receiver)], [("failed", 1), ("released", 0)])
        self.assertEqual(dead_letters.receive().body, "undeliverable")
        letter = dead_letters.receive()
        self.assertIn("unknown customer", letter.annotations["x-opt-dlqDeliveryFailureCause"])
        self.assertIn("unknown customer", letter.properties["dlqDeliveryFailureCause"])
        self.assertEqual(letter.properties["dlqOriginalDestination"], "queue://" + self.queue)
        self.assertEqual((letter.address, letter.body), ("DLQ." + self.queue, "rejected"))
        receiver.close()
        self.assertEqual(consume(self.receiver(self.queue)), ["released", "failed", "unsettled"])

    def test_selector_and_browser(self):
        for total in [5, 500]:
            self.send(self.queue, total, subject="order", properties={"total": int32(total)})
        browser = self.receiver(self.queue, Copy())
        self.assertEqual([consume(browser), consume(browser)], [[5, 500], []])
        self.assertEqual(consume(self.receiver(self.queue, Selector("total > 100 AND JMSType = 'order'"))), [500])

    def test_invalid_filters_are_rejected(self):
        with self.assertRaisesRegex(LinkDetached, "invalid-field"):
            self.receiver(self.queue, Selector("total >"))
        with self.assertRaisesRegex(LinkDetached, "unsupported filter"):
            self.receiver(self.queue, Filter({symbol("xquery"): Described(symbol("example:xquery"), "/")}))

    def test_topic_capability_and_no_local(self):
        everything = self.receiver(self.queue, Capabilities("topic"))
        no_local = self.receiver(self.topic, Filter({symbol("no-local"): Described(ulong(0x468C00000003), [])}))
        self.send(self.topic, "price")
        self.assertEqual([consume(everything), consume(no_local)], [["price"], []])

    def test_durable_subscription_lasts_until_its_link_is_closed(self):
        def subscribe(connection):
            return self.receiver(self.topic, DurableSubscription(), connection=connection, name="archive")

        subscribe(self.connect("ledger")).connection.close()
        self.send(self.topic, "first", "second", durable=True)
        receiver = subscribe(self.connect("ledger"))
        self.assertEqual(consume(receiver, credit=1), ["first"])
        receiver.close()
        receiver.connection.close()
        self.assertEqual(consume(subscribe(self.connect("ledger"))), [])

    def test_link_without_a_source_unsubscribes(self):
        def unsubscribe():
            connection = self.connect("audit")
            link = connection.container.create_receiver(connection.conn, name="archive", options=NoSource())
            connection.wait(lambda: link.state & Endpoint.REMOTE_ACTIVE)
            link.close()
            connection.wait(lambda: link.state & Endpoint.REMOTE_CLOSED)
            condition = link.remote_condition
            connection.close()
            return condition and condition.name

        for capabilities in [Capabilities(), Capabilities("shared")]:
            connection = self.connect("audit")
            self.receiver(self.topic, DurableSubscription(), capabilities, connection=connection, name="archive")
            connection.close()
            self.assertEqual([unsubscribe(), unsubscribe()], [None, "amqp:not-found"])

    def test_shared_subscription_is_scoped_to_the_container_unless_it_is_global(self):
        def subscribe(name, *capabilities):
            return self.receiver(self.topic, Capabilities("shared", *capabilities), connection=self.connect(), name=name)

        first, second, scoped = subscribe("bill|1", "global"), subscribe("bill|2", "global"), subscribe("bill")
        self.send(self.topic, 1, 2)
        self.assertEqual([consume(first, credit=1), consume(second), consume(scoped)], [[1], [2], [1, 2]])

    def test_shared_durable_subscription_survives_its_consumers(self):
        def subscribe():
            options = DurableSubscription(), Capabilities("shared", "global")
            return self.receiver(self.topic, *options, connection=self.connect(), name="ship")

        first, second = subscribe(), subscribe()
        first.close()
        second.connection.close()
        self.send(self.topic, "offline", durable=True)
        self.assertEqual(consume(subscribe()), ["offline"])

    def test_dynamic_node_is_reachable_through_the_anonymous_relay_until_it_is_closed(self):
        replies = self.connection.create_receiver(None, dynamic=True)
        relay, reply = self.connect().create_sender(None), Message("reply", address=replies.remote_source.address)
        relay.send(reply)
        self.assertEqual(consume(replies), ["reply"])
        replies.close()
        for message in [reply, Message("no address")]:
            self.assertRaises(SendException, relay.send, message)

    def test_transaction_receives_and_sends_atomically(self):
        self.send(self.queue, "order", durable=True)
        orders, emails = self.receiver(self.queue), self.receiver(self.queue + ".emails")
        sender = self.connection.create_sender(self.queue + ".emails")
        # After a rollback, Proton releases a delivery that it has not settled, which is not a
        # failed attempt.
        for fail, is_settled, failures in [(True, False, 0), (True, True, 0), (False, False, 1)]:
            transaction = Transaction(self.connection, is_settled)
            [(order, delivery)] = drain(orders)
            self.assertEqual(order.delivery_count, failures)
            transaction.work.accept(delivery)
            sent = transaction.work.send(sender.link, Message("email", durable=True))
            self.connection.wait(lambda: sent.settled)
            self.assertEqual(consume(emails), [])
            transaction.finish(fail)
        orders.close()
        self.assertEqual([consume(emails), consume(self.receiver(self.queue))], [["email"], []])

    def test_expiry_and_scheduling(self):
        in_one_hour = int(time.time() + 3600) * 1000
        self.send(self.queue, "later", annotations={symbol("x-opt-delivery-time"): in_one_hour})
        self.send(self.queue, "expired", ttl=0.001)
        self.assertEqual(self.receiver("DLQ." + self.queue).receive().body, "expired")
        self.send(self.queue, "soon", annotations={symbol("x-opt-delivery-delay"): 10})
        self.assertEqual(self.receiver(self.queue).receive().body, "soon")


unittest.main()
