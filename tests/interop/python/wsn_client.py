"""Uses WS-Notification through zeep, in SOAP 1.1 and 1.2.

Usage: wsn_client.py BROKER_ADDRESS CONSUMER_URL
"""

import datetime
import pathlib
import sys

import zeep
from lxml import etree
from zeep.wsa import WsAddressingPlugin

SIMPLE = "http://docs.oasis-open.org/wsn/t-1/TopicExpression/Simple"

address, consumer = sys.argv[1:]
client = zeep.Client(str(pathlib.Path(__file__).with_name("wsn.wsdl")), plugins=[WsAddressingPlugin()])
client.transport.session.trust_env = False


def expect_fault(name, call):
    try:
        call()
    except zeep.exceptions.Fault as fault:
        assert etree.QName(fault.detail[0]).localname == name, fault
    else:
        raise AssertionError(f"expected {name}")


def order(text):
    element = etree.Element("{urn:shop}order")
    element.text = text
    return element


for binding in ["Soap11", "Soap12"]:
    def service(url):
        return client.create_service("{urn:wsn}" + binding, url)

    def subscribe(url):
        return broker.Subscribe({"Address": url}, {"TopicExpression": topic}, "PT10M")

    broker = service(f"http://{address}/wsn")
    topic = {"_value_1": f"orders.{binding}", "Dialect": SIMPLE}
    pull_address = broker.CreatePullPoint()
    pull_point, pulling = service(pull_address), subscribe(pull_address)
    assert pulling.TerminationTime - pulling.CurrentTime == datetime.timedelta(minutes=10)
    subscribe(consumer)
    expect_fault("SubscribeCreationFailedFault", lambda: subscribe("http://127.0.0.1:1/"))

    texts = ["tea & <milk>", "Köln"]
    broker.Notify([{"Topic": topic, "Message": {"_value_1": order(text)}} for text in texts])
    received = []
    while len(received) < len(texts):
        received += pull_point.GetMessages(1) or []
    assert [holder.Message._value_1.text for holder in received] == texts
    assert received[0].Message._value_1.tag == "{urn:shop}order"
    assert received[0].Topic._value_1 == topic["_value_1"]
    assert received[0].SubscriptionReference.Address == pulling.SubscriptionReference.Address

    subscription = service(pulling.SubscriptionReference.Address)
    renewed = subscription.Renew("PT1H")
    assert renewed.TerminationTime - renewed.CurrentTime == datetime.timedelta(hours=1)
    subscription.Unsubscribe()
    expect_fault("ResourceUnknownFault", subscription.Unsubscribe)
    pull_point.DestroyPullPoint()
    expect_fault("ResourceUnknownFault", pull_point.GetMessages)
