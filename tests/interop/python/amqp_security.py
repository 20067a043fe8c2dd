"""The client side of `../amqp.rs`. Usage: amqp_security.py HOST:PORT CA_FILE TEST"""

import sys
import unittest
import uuid

from proton import ConnectionException, Message, SSLDomain, ubyte
from proton.utils import BlockingConnection, LinkDetached, SendException

ADDRESS, CA_FILE = sys.argv.pop(1), sys.argv.pop(1)
LOGIN = dict(user="shop", password="secret", allowed_mechs="PLAIN")
ORDER = Message({"lines": [ubyte(1)]}, id=uuid.UUID(int=7), user_id=b"shop", durable=True)


def connect(**options):
    tls = SSLDomain(SSLDomain.MODE_CLIENT)
    tls.set_trusted_ca_db(CA_FILE)
    tls.set_peer_authentication(SSLDomain.VERIFY_PEER)
    return BlockingConnection("amqps://" + ADDRESS, timeout=120, ssl_domain=tls, **options)


class BeforeRestart(unittest.TestCase):
    def test_credentials_are_required(self):
        for options in [dict(LOGIN, password="guess"), dict(allowed_mechs="ANONYMOUS"), dict(sasl_enabled=False)]:
            with self.assertRaisesRegex(ConnectionException, "unauthorized-access"):
                connect(**options).create_sender("orders")

    def test_user_id_of_another_user_is_replaced(self):
        connection = connect(**LOGIN)
        receiver = connection.create_receiver(None, dynamic=True)
        connection.create_sender(receiver.remote_source.address).send(Message(user_id=b"admin"))
        self.assertEqual(receiver.receive().user_id, b"shop")
        connection.close()

    def test_permissions_apply_to_links_and_to_the_anonymous_relay(self):
        connection = connect(**LOGIN)
        self.assertRaisesRegex(LinkDetached, "no write permission", connection.create_sender, "payroll")
        self.assertRaisesRegex(LinkDetached, "no read permission", connection.create_receiver, "salaries")
        self.assertRaises(SendException, connection.create_sender(None).send, Message(address="payroll"))
        connection.create_sender("orders").send(ORDER)
        connection.close()


class AfterRestart(unittest.TestCase):
    def test_message_is_unchanged_and_names_its_sender(self):
        connection = connect(**LOGIN)
        received = connection.create_receiver("orders").receive()
        self.assertEqual(received.annotations, {"x-opt-JMSXUserID": "shop"})
        received.annotations = None
        self.assertEqual(received.encode(), ORDER.encode())
        connection.close()


unittest.main()
