"""Logs in with SASL EXTERNAL and prints the sender of a message. Usage: amqp_certificate.py URL CA_PEM CLIENT_PEM"""

import sys

from proton import Message, SSLDomain
from proton.utils import BlockingConnection

url, ca, identity = sys.argv[1:]
tls = SSLDomain(SSLDomain.MODE_CLIENT)
tls.set_trusted_ca_db(ca)
tls.set_credentials(identity, identity, None)
tls.set_peer_authentication(SSLDomain.VERIFY_PEER)
connection = BlockingConnection(url, timeout=120, ssl_domain=tls, allowed_mechs="EXTERNAL")
connection.create_sender("orders").send(Message("order"))
print(connection.create_receiver("orders").receive().annotations["x-opt-JMSXUserID"])
connection.close()
